"""Format the recommendation for a node, the rejected alternatives, and findings with their evidence."""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import msgspec

from gridctl.model.display import units
from gridctl.model.display.units import priced
from gridctl.model.health.findings import SEVERITIES
from gridctl.tui.data.times import clock
from gridctl.tui.widgets.text import short

if TYPE_CHECKING:
    from gridctl.assess.costs import Cost
    from gridctl.assess.decide import Alternative, Choice

#: Maximum widths in cells of a word, a sentence and a log line.
WORD, SENTENCE, RAW = 60, 400, 1100
FINDINGS_MAX = 50


class ReportedFinding(msgspec.Struct, frozen=True, kw_only=True):
    """A finding, effective or suppressed, as the journal and the controller report it."""

    type: str = "finding"
    t_unix_s: float = 0.0
    device: str = ""
    kind: str = ""
    severity: str = "info"
    action: str = ""
    preempt_job: bool = False
    why: list[str] = []
    raw: list[str] = []
    rule: str = ""


def choice_lines(choice: "Choice", p_24h: float | None, basis: str) -> Iterator[str]:
    """Yield the recommended action, its reasons, and the cost of each alternative."""
    wanted = "" if choice.wanted == choice.action else f" (wanted: {short(choice.wanted, WORD)})"
    yield f"  {short(choice.action, WORD)}{', automatic' if choice.automatic else ''}{wanted}"
    for line in choice.why:
        yield f"  because {short(line, SENTENCE)}"
    if p_24h is not None:
        yield f"  forecast: P(fault in 24 h) {p_24h:.2g}: {short(basis, SENTENCE)}"
    close = "; a close call" if choice.uncertain else ""
    yield f"  cheapest available: {short(choice.cheapest, WORD)}{close}"
    if choice.alternatives:
        yield "  alternatives, with the expected loss within 24 h:"
    for alternative in choice.alternatives:
        yield from _alternative(alternative, chosen=alternative.action == choice.action)


def _alternative(alternative: "Alternative", *, chosen: bool) -> Iterator[str]:
    refused = f"  REFUSED: {short(alternative.refused, SENTENCE)}" if alternative.refused else ""
    mark = ">" if chosen else " "
    yield f"  {mark} {short(alternative.action, WORD):<18} {_cost(alternative.cost)}{refused}"
    for part in alternative.cost.parts:
        yield f"      {short(part.name, WORD)} {units.gpu_time(part.gpu_h)}: {short(part.how, SENTENCE)}"


def _cost(cost: "Cost") -> str:
    return f"{units.gpu_time(cost.gpu_h)}, {priced(cost.gpu_h, cost.usd)}"


def finding_lines(found: Sequence[ReportedFinding]) -> Iterator[str]:
    """Yield the newest finding of each device, kind and rule, worst first, with its log lines."""
    newest: dict[tuple[str, str, str, str], list[ReportedFinding]] = {}
    for finding in found:
        newest.setdefault((finding.type, finding.device, finding.kind, finding.rule), []).append(finding)
    ordered = sorted(newest.values(), key=lambda same: (same[-1].type != "finding", -_weight(same[-1])))
    for same in ordered[:FINDINGS_MAX]:
        yield from _format_finding(same[-1], len(same))
    if len(ordered) > FINDINGS_MAX:
        yield f"  and {len(ordered) - FINDINGS_MAX} more of equal or lower priority"


def _format_finding(entry: ReportedFinding, times: int) -> Iterator[str]:
    suppressed = "" if entry.type == "finding" else f" ({short(entry.type, WORD)}: not acted on)"
    decisive = ", decisive" if entry.preempt_job else ""
    when = f"{clock(entry.t_unix_s)}  " if entry.t_unix_s else ""
    repeats = f", reported {times} times" if times > 1 else ""
    what = f"{short(entry.device, WORD)}: {short(entry.kind, WORD)}: {short(entry.severity, WORD).upper()}"
    yield f"  {when}{what}{decisive}{suppressed}{repeats}"
    for line in entry.why:
        yield f"      {short(line, SENTENCE)}"
    for line in entry.raw:
        yield f"      | {short(line, RAW)}"
    if entry.rule:
        yield f"      by rule {short(entry.rule, WORD)}"


def _weight(entry: ReportedFinding) -> int:
    return SEVERITIES.index(entry.severity) if entry.severity in SEVERITIES else len(SEVERITIES)
