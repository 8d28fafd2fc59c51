"""Turn the quotes of known-good nodes into reference values."""

from itertools import count

from msgspec.structs import replace

from gridctl.model.cluster import hostlist
from gridctl.model.security.attestation import (
    Attestation,
    AttestationPolicy,
    Baseline,
    MinVersions,
    Reference,
)
from gridctl.trust.tpm.verifier import unmeasured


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
            changed += [verdict] * bool(verdict.changed_pcrs)
    taken = {reference.name for reference in policy.reference}
    names = (name for number in count(1) if (name := f"baseline-{number}") not in taken)
    references = [
        Reference(name=next(names), nodes=hostlist.compress(nodes), pcrs=dict(pcrs), min_versions=minimums)
        for (pcrs, minimums), nodes in sorted(groups.items(), key=lambda group: -len(group[1]))
    ]
    return Baseline(references=references, failed=failed, changed=changed)
