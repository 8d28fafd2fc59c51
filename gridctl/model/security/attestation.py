"""Attestation: the site's rules, which TPM belongs to which node, and the controller's verdicts."""

import re
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from gridagent.common.toml_hints import OR_LIST
from gridctl.model.cluster import hostlist
from gridctl.model.cluster.name_patterns import matches, split
from gridctl.model.plans import Gate

ATTESTED, NOT_ATTESTED = "attested", "not_attested"
#: The kind of a plan's attesting call, the code of its refusal, and the kind of its incident.
ATTEST, REFUSAL, ATTESTATION_FAILED = "node.attest", "not-attested", "attestation_failed"
#: What a person types to confirm new reference values.
BASELINE = "baseline"
MODES = {
    "off": "quotes are taken only on request; set mode under [attestation] in policy.toml",
    "warn": "nodes that are not attested still get ranks, snapshots and keys",
    "require": "only attested nodes get ranks, snapshots and keys",
}
#: Any program can reset PCRs 16 and 23, so they prove nothing.
USABLE_PCRS = frozenset(range(23)) - {16}
#: Why a node is not attested; docs/security/keys-and-attestation.md explains each.
CAUSES = (
    "unverified no-ca unreachable no-tpm timeout unknown-ek unbound wrong-tpm malformed replayed rebooted"
    " unmeasured no-reference pcr version"
).split()


class MinVersions(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The oldest versions that count as patched; empty: any."""

    driver: str = ""  #: of the GPU's driver
    bios: str = ""  #: of the node's firmware
    vbios: str = ""  #: of the GPU's firmware
    kernel: str = ""  #: of Linux
    tpm: str = ""  #: of the TPM's firmware

    def __post_init__(self) -> None:
        for name, version in msgspec.structs.asdict(self).items():
            if version and not re.fullmatch(
                r"[^<>=~^*]{1,100}", version if re.search("[0-9]", version) else ""
            ):
                raise ValueError(f'{name} must be one version, such as "550.90.07", not {version[:60]!a}')


class Reference(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One good boot of a class of nodes, `[[attestation.reference]]`."""

    name: str  #: the reference's name
    nodes: Annotated[str, OR_LIST] = "*"  #: names or patterns; never what a node says about itself
    pcrs: dict[int, str]  #: SHA-256 values, in hexadecimal
    min_versions: MinVersions = MinVersions()  #: in addition to those for all nodes

    def __post_init__(self) -> None:
        check_pcrs(list(self.pcrs))
        if not split(self.nodes):
            raise ValueError("nodes is empty; leave it out to mean all")
        for index, value in self.values.items():
            if not re.fullmatch("[0-9a-f]{64}", value):
                raise ValueError(f"pcrs: the value of PCR {index} must be 64 hexadecimal digits (SHA-256)")

    @property
    def values(self) -> dict[int, str]:
        """The PCRs in one spelling: tpm2_pcrread prints 0x and capitals."""
        return {index: value.strip().lower().removeprefix("0x") for index, value in self.pcrs.items()}

    def as_toml(self) -> str:
        """Return the table for the end of policy.toml."""
        minimums = msgspec.structs.asdict(self.min_versions)
        keys = {
            "name": self.name,
            "nodes": self.nodes,
            **{f"pcrs.{index}": value for index, value in sorted(self.values.items())},
            **{f"min_versions.{name}": version for name, version in minimums.items() if version},
        }
        lines = (f"{key} = {msgspec.json.encode(value).decode()}\n" for key, value in keys.items())
        return "[[attestation.reference]]\n" + "".join(lines)


def check_pcrs(pcrs: list[int]) -> None:
    """Raise `ValueError` unless these PCRs can prove something."""
    if not pcrs:
        raise ValueError("pcrs is empty; name at least one PCR")
    if unusable := set(pcrs) - USABLE_PCRS:
        raise ValueError(f"pcrs: use 0 to 15 or 17 to 22, which no program can reset, not {min(unusable)}")


class AttestationPolicy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """`[attestation]` of policy.toml."""

    #: "warn" reports nodes that are not attested; "require" gives them no ranks, snapshots or keys
    mode: Literal["off", "warn", "require"] = "off"
    #: The TPM makers' CAs: a file or folder, relative to policy.toml, or the PEM text itself.
    endorsement_ca: str = "trust/endorsement.pem"
    pcrs: list[int] = msgspec.field(default_factory=lambda: list(range(8)))  #: what a baseline records
    timeout_s: Annotated[float, Meta(gt=0, le=120)] = 15.0  #: for one attestation
    interval_s: Annotated[float, Meta(ge=1, le=86_400)] = 600.0  #: between routine quotes of a node
    min_versions: MinVersions = MinVersions()
    reference: list[Reference] = []

    def __post_init__(self) -> None:
        check_pcrs(self.pcrs)

    def references_of(self, node: str) -> list[Reference]:
        return [reference for reference in self.reference if matches(reference.nodes, node)]


class Binding(msgspec.Struct, frozen=True, kw_only=True):
    """An attestation key that was proven to be in the same TPM as a certified endorsement key."""

    node: str
    endorsement_key: str  #: SHA-256 of the public key
    attestation_key: bytes  #: TPM2B_PUBLIC
    certificate: bytes
    intermediates: list[bytes] = []


class Attestation(msgspec.Struct, frozen=True, kw_only=True):
    """The controller's verdict on one node at one moment."""

    node: str
    state: str = NOT_ATTESTED
    cause: str = "unverified"  #: one of `CAUSES`; empty if attested
    text: str = ""
    t_unix_s: float = 0.0  #: when the quote was asked for
    reference: str = ""  #: the one that matches, or else the nearest
    changed_pcrs: list[int] = []
    # The rest is set only if the quote was genuine and fresh.
    pcrs: dict[int, str] = {}
    versions: dict[str, list[str]] = {}
    boot_id: str = ""
    reset_count: int = 0  #: the TPM's own count of boots
    restart_count: int = 0  #: and of resumes since the last
    endorsement_key: str = ""
    quote_sha256: str = ""
    bound_sha256: str = ""  #: of the transfer's key, if any

    @property
    def attested(self) -> bool:
        return self.state == ATTESTED

    @property
    def versions_text(self) -> str:
        return ", ".join(f"{name} {'/'.join(found)}" for name, found in self.versions.items())


def by_text(verdicts: list[Attestation]) -> list[str]:
    """Return a line for each distinct explanation, led by its nodes."""
    nodes: dict[str, list[str]] = {}
    for verdict in verdicts:
        nodes.setdefault(verdict.text, []).append(verdict.node)
    return [f"{hostlist.compress(names)}: {text}" for text, names in nodes.items()]


class Attestations(msgspec.Struct, frozen=True, kw_only=True):
    """Verdicts, and what the policy does with them."""

    mode: str
    nodes: list[Attestation]


class Selection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Nodes by name or pattern; empty: all."""

    nodes: str = ""


class Baseline(msgspec.Struct, frozen=True, kw_only=True):
    """The reference values that the policy lacks for some nodes as they are now."""

    references: list[Reference]
    failed: list[Attestation] = []  #: nodes that are left out
    changed: list[Attestation] = []  #: nodes that it covers although they depart from their references

    def notes(self) -> list[str]:
        """Return what a person should know before accepting it."""
        lines = [f"this accepts a change on {line}" for line in by_text(self.changed)]
        for other in self.references[1:]:
            first = self.references[0]
            if differing := [
                str(index) for index, value in other.pcrs.items() if first.pcrs.get(index) != value
            ]:
                lines.append(f"{other.nodes} booted unlike {first.nodes}: PCR {', '.join(differing)}")
        lines += [f"left out {line}" for line in by_text(self.failed)]
        return lines if lines or self.references else ["nothing to add: no node lacks a matching reference"]


class BaselineApproval(msgspec.Struct, frozen=True, kw_only=True):
    """Reference values that a person has seen, to be added to policy.toml."""

    references: Annotated[list[Reference], Meta(min_length=1)]
    gate: Gate
