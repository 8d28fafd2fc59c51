"""Build diagnoses from rules and evidence."""

import re
from collections.abc import Iterable
from itertools import islice
from typing import Any

from msgspec.structs import replace

from gridctl.model.health.diagnosis import Diagnosis, Why
from gridctl.rules.classify import Meaning, by_rule
from gridctl.rules.cluster import rules
from gridctl.rules.hardware import hardware

_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u200b-\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
_EVIDENCE_CHARS_MAX = 240
#: Characters of a line beyond this are never shown.
SHOWN_CHARS_MAX = 2 * _EVIDENCE_CHARS_MAX
#: Most lines of evidence of a rule of hardware.tsv, and of cluster.tsv.
_HARDWARE_LINES_MAX, _CLUSTER_LINES_MAX = 5, 6
#: Most events or devices that one diagnosis lists.
_EVENTS_MAX = 4096


def build_diagnosis(
    classified: Meaning,
    evidence: Iterable[str],
    *,
    pci: str | None = None,
    sxid: int | None = None,
    count: int | None = 1,
    lines: int | None = None,
    events: Iterable[dict[str, Any]] = (),
    evidence_max: int = _HARDWARE_LINES_MAX,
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
            evidence=[*map(clean, islice(evidence, evidence_max)), classified.meaning],
            source=classified.source,
        ),
        xid=classified.xid,
        sxid=sxid,
        pci=address(pci),
        event_count=count,
        raw_lines=lines,
        events=[_clean_event(event) for event in islice(events, _EVENTS_MAX)],
    )


def address(name: str | None) -> str | None:
    """Return a GPU's name if it is a PCI address, and None for an index or UUID."""
    return name if name and ":" in name else None


def rule(name: str, evidence: Iterable[str], more: str = "", **rest: Any) -> Diagnosis:
    """Return the diagnosis for a row of hardware.tsv; `rest` is passed to `build_diagnosis`."""
    return build_diagnosis(by_rule(hardware().rules[name], more=more), evidence, **rest)


def diagnosis_for_rule(
    rule_id: str,
    evidence: Iterable[str],
    *,
    events: Iterable[dict[str, Any]] = (),
    event_count: int | None = 1,
    raw_lines: int | None = None,
) -> Diagnosis:
    """Return the diagnosis for a row of cluster.tsv."""
    return build_diagnosis(
        by_rule(rules()[rule_id]),
        evidence,
        count=event_count,
        lines=raw_lines,
        events=events,
        evidence_max=_CLUSTER_LINES_MAX,
    )


def with_remarks(diagnosis: Diagnosis, *remarks: str) -> Diagnosis:
    """Return the diagnosis with further evidence. The rule's meaning stays the last line."""
    *seen, meaning = diagnosis.why.evidence
    return replace(diagnosis, why=replace(diagnosis.why, evidence=[*seen, *map(clean, remarks), meaning]))


def clean(text: object) -> str:
    """Return untrusted text as one short line without control characters."""
    line = _CONTROL.sub(" ", str(text)[:SHOWN_CHARS_MAX])
    return line if len(line) <= _EVIDENCE_CHARS_MAX else line[: _EVIDENCE_CHARS_MAX - 3] + "..."


def _clean_event(event: dict[str, Any]) -> dict[str, Any]:
    """Return the event with `clean` applied to its strings."""
    return {key: clean(value) if isinstance(value, str) else value for key, value in event.items()}
