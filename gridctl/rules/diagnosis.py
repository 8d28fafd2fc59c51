"""Build diagnoses from classified hardware events."""

from collections.abc import Iterable, Sequence
from typing import Any

from gridctl.model.diagnosis import Diagnosis, Why
from gridctl.rules.classify import Meaning, by_rule
from gridctl.rules.hardware import hardware
from gridctl.rules.rulings import EVENTS_MAX, clean, safe

_EVIDENCE_MAX = 5


def build_diagnosis(
    classified: Meaning,
    evidence: Iterable[str],
    *,
    pci: str | None = None,
    sxid: int | None = None,
    count: int | None = 1,
    lines: int | None = None,
    events: Sequence[dict[str, Any]] = (),
) -> Diagnosis:
    """Return the diagnosis for an already classified event."""
    return Diagnosis(
        kind=classified.kind,
        severity=classified.severity,
        action=classified.action,
        fault=classified.fault,
        preempt_job=classified.preempt,
        when=classified.when,
        why=Why(
            rule=classified.rule,
            evidence=[
                *(clean(line) for line, _ in zip(evidence, range(_EVIDENCE_MAX), strict=False)),
                classified.meaning,
            ],
            source=classified.source,
        ),
        xid=classified.xid,
        sxid=sxid,
        pci=address(pci),
        event_count=count,
        raw_lines=lines,
        events=[safe(event) for event in events[:EVENTS_MAX]],
    )


def address(name: str | None) -> str | None:
    """Return a GPU's name if it is a PCI address, and None for an index or UUID."""
    return name if name and ":" in name else None


def rule(name: str, evidence: Iterable[str], more: str = "", **rest: Any) -> Diagnosis:
    """Return the diagnosis for a row of hardware.tsv; `rest` is passed to `build_diagnosis`."""
    return build_diagnosis(by_rule(hardware().rules[name], more=more), evidence, **rest)
