"""Build diagnoses from the rows of cluster.tsv and the limits of cluster.toml."""

import re
import tomllib
from collections.abc import Iterable
from functools import cache
from typing import Any

import msgspec

from gridctl.model.diagnosis import Diagnosis, Why
from gridctl.rules.tables import PolicyRow, parse_table, read_data_file

_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u200b-\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
_EVIDENCE_CHARS_MAX = 240
#: Characters of a line beyond this are never shown.
SHOWN_CHARS_MAX = 2 * _EVIDENCE_CHARS_MAX
_EVIDENCE_MAX = 6
#: Most events or devices that one diagnosis lists.
EVENTS_MAX = 4096


class Rule(PolicyRow, frozen=True, kw_only=True):
    """The conclusion of one rule. `meaning` describes it."""

    rule: str
    kind: str
    meaning: str
    fault: str


class Limits(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The contents of cluster.toml; each number is explained there."""

    nic: dict[str, float]
    fleet: dict[str, float]
    hang: dict[str, float]
    lemon: dict[str, float]
    checkpoint: dict[str, float]
    resume: dict[str, float]


@cache
def rules() -> dict[str, Rule]:
    """Return all rules by id."""
    return {row.rule: row for row in parse_table(read_data_file("cluster.tsv"), Rule, "cluster.tsv")}


@cache
def limits() -> Limits:
    """Return the limits that ship with gridctl."""
    return msgspec.convert(tomllib.loads(read_data_file("cluster.toml")), Limits)


def clean(text: object) -> str:
    """Return untrusted text as one short line without control characters."""
    line = _CONTROL.sub(" ", str(text)[:SHOWN_CHARS_MAX])
    return line if len(line) <= _EVIDENCE_CHARS_MAX else line[: _EVIDENCE_CHARS_MAX - 3] + "..."


def diagnosis_for_rule(
    rule_id: str,
    evidence: Iterable[str],
    *,
    events: Iterable[dict[str, Any]] = (),
    event_count: int | None = 1,
    raw_lines: int | None = None,
) -> Diagnosis:
    """Return the diagnosis of a rule for this evidence. `rule_id` must be in cluster.tsv."""
    row = rules()[rule_id]
    seen = [clean(line) for line, _ in zip(evidence, range(_EVIDENCE_MAX), strict=False)]
    return Diagnosis(
        kind=row.kind,
        severity=row.severity,
        action=row.action,
        fault=row.fault,
        preempt_job=row.preempt == "yes",
        when=row.when,
        why=Why(rule=row.rule, evidence=[*seen, row.meaning], source=row.source),
        event_count=event_count,
        raw_lines=raw_lines,
        events=[safe(event) for event, _ in zip(events, range(EVENTS_MAX), strict=False)],
    )


def safe(event: dict[str, Any]) -> dict[str, Any]:
    """Return the event with `clean` applied to its strings."""
    return {key: clean(value) if isinstance(value, str) else value for key, value in event.items()}
