"""Judge a quote. Pure: the caller supplies the nonce, the bindings and the policy."""

import hashlib
import re
from collections.abc import Iterator, Mapping
from itertools import count, zip_longest

import msgspec
from msgspec.structs import replace

from gridagent.wire.attestation import Quote, QuoteRequest, qualifying_data
from gridctl.model.cluster import hostlist
from gridctl.model.security.attestation import (
    ATTESTED,
    Attestation,
    AttestationPolicy,
    Baseline,
    Binding,
    MinVersions,
    Reference,
)
from gridctl.trust.tpm.structures import AttestationKey, NotAttested, parse_quote, signer_name

_PCR_BYTES = 32
_MEASURES = {
    0: "firmware",
    1: "firmware settings",
    2: "option ROMs",
    3: "option ROM settings",
    4: "boot loader",
    5: "partition table",
    7: "Secure Boot state",
    8: "kernel command line",
    9: "kernel and initrd",
    10: "IMA",
    11: "unified kernel image",
    14: "machine owner keys",
}
#: A node reports its own versions, and `int` refuses thousands of digits.
_VERSION_CHARS_MAX = 256
#: NVIDIA's, such as 96.00.9F.00.01.
_HEX_VBIOS = re.compile(r"[0-9a-f]{2}(\.[0-9a-f]{2}){1,4}")
_PRERELEASE = ("rc", "alpha", "beta", "pre", "dev")


def pcrs_to_quote(node: str, policy: AttestationPolicy) -> list[int]:
    """Return the PCRs that a verdict or a baseline of the node needs."""
    return sorted(set(policy.pcrs).union(*(reference.pcrs for reference in policy.references_of(node))))


def verify(
    node: str,
    request: QuoteRequest,
    quote: Quote,
    bindings: Mapping[str, Binding],
    policy: AttestationPolicy,
    since: Attestation | None = None,
) -> Attestation:
    """Return the verdict on a node's answer. With `since`, it must not have rebooted since that verdict."""
    try:
        found = _authenticate(node, request, quote, bindings)
    except NotAttested as error:
        return Attestation(node=node, cause=error.cause, text=str(error))
    if since and since.quote_sha256 and _boot(since) != _boot(found):
        return replace(found, cause="rebooted", text="it has rebooted since its earlier quote")
    verdicts = [_appraise(found, reference, policy) for reference in policy.references_of(node)]
    if not verdicts:
        text = "policy.toml has no reference values for it: record them with `gridctl attest baseline`"
        return replace(found, cause="no-reference", text=text)
    return min(verdicts, key=lambda verdict: (not verdict.attested, len(verdict.changed_pcrs)))


def unmeasured(pcrs: Mapping[int, str]) -> str:
    """Return why these values would fit any boot, or "". PCR 0 begins with the locality in its last byte."""
    if any(value[:-2].strip("0") and value.strip("f") for value in pcrs.values()):
        return ""
    return (
        f"nothing was measured into PCR {', '.join(map(str, sorted(pcrs)))}, so any boot would match: enable"
        " measured boot with SHA-256 in the firmware"
    )


def _boot(verdict: Attestation) -> tuple[object, ...]:
    return verdict.endorsement_key, verdict.boot_id, verdict.reset_count, verdict.restart_count


def _authenticate(
    node: str, request: QuoteRequest, quote: Quote, bindings: Mapping[str, Binding]
) -> Attestation:
    """Return what a quote proves, if the node's own TPM made it for this request."""
    if (binding := bindings.get(node)) is None:
        raise NotAttested("unbound", "no TPM is bound to it")
    quoted, key = parse_quote(quote.attest), binding.attestation_key
    if quoted.signer != signer_name(key):
        for other in bindings.values():
            if quoted.signer == signer_name(other.attestation_key):
                raise NotAttested("wrong-tpm", f"its quote is from the TPM of another node, {other.node}")
        advice = f"if its board was replaced, run `gridctl attest forget {node}`"
        raise NotAttested("wrong-tpm", f"its quote is not from the TPM that is bound to it; {advice}")
    if not AttestationKey(key).has_signed(quote.attest, quote.signature):
        raise NotAttested("wrong-tpm", "its quote is not signed by the TPM that is bound to it")
    if quote.claims.node != node:
        raise NotAttested("wrong-tpm", f"its quote was made for another node, {quote.claims.node!a}")
    if quoted.qualifying_data != qualifying_data(request, quote.claims):
        raise NotAttested("replayed", "its quote is replayed: it is not over this nonce and transfer key")
    if quoted.pcrs != sorted(set(request.pcrs)):
        raise NotAttested(
            "malformed", "its quote is of other PCRs than asked for; is the SHA-256 bank active?"
        )
    values = quote.values
    if len(values) != _PCR_BYTES * len(quoted.pcrs) or hashlib.sha256(values).digest() != quoted.digest:
        raise NotAttested("malformed", "its PCR values are not those that its TPM signed")
    return Attestation(
        node=node,
        pcrs=dict(zip(quoted.pcrs, values.hex(" ", _PCR_BYTES).split(), strict=True)),
        versions={**quote.claims.versions, "tpm": [quoted.firmware]},
        boot_id=quote.claims.boot_id,
        reset_count=quoted.reset_count,
        restart_count=quoted.restart_count,
        endorsement_key=binding.endorsement_key,
        quote_sha256=hashlib.sha256(quote.attest).hexdigest(),
        bound_sha256=hashlib.sha256(request.bound).hexdigest() if request.bound else "",
    )


def _appraise(found: Attestation, reference: Reference, policy: AttestationPolicy) -> Attestation:
    found, expected = replace(found, reference=reference.name), reference.values
    if changed := [index for index in sorted(expected) if found.pcrs.get(index) != expected[index]]:
        differences = "; ".join(
            f"{pcr_title(index)} is {found.pcrs.get(index, 'unknown')[:12]}, not {expected[index][:12]}"
            for index in changed
        )
        return replace(
            found, cause="pcr", changed_pcrs=changed, text=f"{differences} as in {reference.name!r}"
        )
    if text := unmeasured(expected):
        return replace(found, cause="unmeasured", text=text)
    if old := [
        *outdated(found.versions, policy.min_versions),
        *outdated(found.versions, reference.min_versions),
    ]:
        return replace(found, cause="version", text="; ".join(old))
    return replace(found, state=ATTESTED, cause="", text=f"its boot matches {reference.name!r}")


def pcr_title(index: int) -> str:
    """Return a PCR's number with what is usually measured into it."""
    return f"PCR {index} ({_MEASURES[index]})" if index in _MEASURES else f"PCR {index}"


def outdated(versions: Mapping[str, list[str]], minimums: MinVersions) -> Iterator[str]:
    """Yield a text for each version that is not known to reach its minimum."""
    for name, minimum in msgspec.structs.asdict(minimums).items():
        for version in (versions.get(name) or [""]) if minimum else ():
            if not version:
                yield f"its {name} version is unknown, and the minimum is {minimum}"
            elif not (reached := at_least(version, minimum, vbios=name == "vbios")):
                relation = "cannot be compared with" if reached is None else "is older than"
                yield f"its {name} version {version!a} {relation} the minimum, {minimum}"


def at_least(version: str, minimum: str, *, vbios: bool = False) -> bool | None:
    """Compare number by number. Return None if the two follow different schemes."""
    if max(len(version), len(minimum)) > _VERSION_CHARS_MAX:
        return None
    texts = [re.sub(r"^v(?=[0-9])", "", text.strip().lower()) for text in (version, minimum)]
    if vbios and any(map(_HEX_VBIOS.fullmatch, texts)):
        return texts[0] >= texts[1] if all(map(_HEX_VBIOS.fullmatch, texts)) else None
    ours, theirs = (re.findall("[0-9]+|[a-z]+", text) for text in texts)
    if not ours or ("." in minimum and "." not in version) or _model(texts[0]) != _model(texts[1]):
        return None
    for at, (has, needs) in enumerate(zip_longest(ours, theirs, fillvalue="")):
        if not needs:
            return not any(word in _PRERELEASE for word in ours[at:])
        if (has or "0").isdecimal() and needs.isdecimal():
            if int(has or 0) != int(needs):
                return int(has or 0) > int(needs)
        elif has != needs:
            is_suffix = at == len(theirs) - 1 and re.fullmatch("[a-z]? [a-z]", f"{has} {needs}")  # 2.4a
            return has > needs if is_suffix else None
    return True


def _model(version: str) -> str:
    """Return the name of a board that precedes its version, as in "U46 v2.72" or "113-M3000100-102"."""
    found = re.match(r"[^.]*[a-z][^.]*?[ ._-](?=v?[0-9])", version)
    return found[0] if found else ""


def baseline(verdicts: list[Attestation], policy: AttestationPolicy, *, named: bool) -> Baseline:
    """Return one reference for each group of nodes that booted alike and match none yet.

    A node that departs from its references may have been tampered with, so it must be `named`. It keeps the
    minimum versions of the nearest.
    """
    groups: dict[tuple[tuple[tuple[int, str], ...], MinVersions], list[str]] = {}
    failed, changed = [], []
    for verdict in verdicts:
        if verdict.attested:
            continue
        if verdict.cause not in ("no-reference", "pcr"):
            failed.append(verdict)
        elif text := unmeasured(verdict.pcrs):
            failed.append(replace(verdict, cause="unmeasured", text=text))
        elif verdict.changed_pcrs and not named:
            failed.append(replace(verdict, text=f"{verdict.text}; name the node to accept this change"))
        else:
            nearest = (
                r.min_versions for r in policy.references_of(verdict.node) if r.name == verdict.reference
            )
            key = tuple(verdict.pcrs.items()), next(nearest, MinVersions())
            groups.setdefault(key, []).append(verdict.node)
            if verdict.changed_pcrs:
                changed.append(verdict)
    taken = {reference.name for reference in policy.reference}
    names = (name for number in count(1) if (name := f"baseline-{number}") not in taken)
    references = [
        Reference(name=next(names), nodes=hostlist.compress(nodes), pcrs=dict(pcrs), min_versions=minimums)
        for (pcrs, minimums), nodes in sorted(groups.items(), key=lambda group: -len(group[1]))
    ]
    return Baseline(references=references, failed=failed, changed=changed)
