"""Lay out a review as sections of plain blocks, which are rendered as Markdown or HTML. Pure."""

import datetime

from gridctl.history.report.document import Block, Clock, Document, Items, Section, Table, Text
from gridctl.history.review.facts import Review

_ROWS_MAX = 20


def document(review: Review, zone: datetime.tzinfo | None) -> Document:
    """Lay out a review. Equal reviews and zones give equal documents."""
    clock = Clock(zone)
    sections = [
        Section("Summary", [Items([(line, "") for line in _summary(review, clock)])]),
        Section("Service levels and error budget", _targets(review)),
        Section("Budget and forecast", _budget(review)),
        Section("New incidents by kind", _kinds(review)),
        Section("Still open", _open(review, clock)),
        Section("Risk movers", _movers(review)),
        Section("Spares", _spares(review)),
        Section("Nodes with repeated faults", _repeats(review)),
        Section("Operator overrides", _overrides(review, clock)),
    ]
    return Document(f"Review of week {review.week}", sections)


def _summary(review: Review, clock: Clock) -> list[str]:
    moves = review.moves
    pause = (
        ""
        if moves.pause_ms_median is None
        else (f"; pauses: median {moves.pause_ms_median:.0f} ms, longest {moves.pause_ms_max:.0f} ms")
    )
    verdicts = ", ".join(f"{name.replace('_', ' ')} {n}" for name, n in review.verdicts.items())
    lines = [
        f"from {clock.format(review.from_unix_s)} to {clock.format(review.until_unix_s)}",
        review.cost.summary,
        f"incidents: {review.opened} opened, {review.closed} closed" + (f" ({verdicts})" if verdicts else ""),
        f"node faults: {review.faults}",
        f"handovers: {moves.committed} committed, {moves.turned_back} aborted or not reached,"
        f" {moves.by_policy} started automatically{pause}; steps lost: {moves.steps_lost}",
    ]
    return ["the week is not over: figures are up to now", *lines] if review.unended else lines


def _table(heads: list[str], rows: list[list[str]], none: str) -> list[Block]:
    if not rows:
        return [Text(none)]
    more: list[Block] = [Text(f"... and {len(rows) - _ROWS_MAX} more")] if len(rows) > _ROWS_MAX else []
    return [Table(heads, rows[:_ROWS_MAX]), *more]


def _targets(review: Review) -> list[Block]:
    rows = [[target.name, target.target, target.was, target.budget_left] for target in review.targets]
    return _table(["objective", "target", "actual", "budget left"], rows, "no data for this week")


def _budget(review: Review) -> list[Block]:
    budget = review.budget
    if budget.crossed:
        return [Text(budget.summary), Items([(f"threshold crossed: {line}", "") for line in budget.crossed])]
    return [Text(budget.summary + ("" if budget.crossed is None else " No threshold was crossed."))]


def _kinds(review: Review) -> list[Block]:
    return _table(["kind", "incidents"], [[kind, str(n)] for kind, n in review.kinds], "none")


def _open(review: Review, clock: Clock) -> list[Block]:
    rows = [
        [
            incident.incident,
            incident.kind,
            incident.node,
            clock.format(incident.opened_unix_s),
            "yes" if incident.acked else "no",
        ]
        for incident in review.left_open
    ]
    return _table(["incident", "kind", "node", "since", "acknowledged"], rows, "none")


def _movers(review: Review) -> list[Block]:
    rows = [
        [mover.node, str(mover.before), str(mover.after), "; ".join(mover.why[:3])] for mover in review.movers
    ]
    return _table(["node", "index before", "index now", "because of"], rows, "no index has changed")


def _spares(review: Review) -> list[Block]:
    spares = review.spares
    if spares.nodes_at_end is None:
        known = "number of spares unknown: the history has no node facts for that period"
        return [Text(f"{known}. Used during the week: {spares.taken}")]
    return [
        Text(
            f"nodes with a spare: {spares.nodes_at_end} at the end, {spares.nodes_least} at the minimum;"
            f" used during the week: {spares.taken}"
        )
    ]


def _repeats(review: Review) -> list[Block]:
    rows = [
        [repeat.node, str(repeat.in_week), str(repeat.faults), ", ".join(repeat.kinds)]
        for repeat in review.repeats
    ]
    return _table(["node", "faults in the week", "in 30 days", "kinds"], rows, "none")


def _overrides(review: Review, clock: Clock) -> list[Block]:
    rows = [
        [clock.format(override.t_unix_s), override.incident, override.node, override.what]
        for override in review.overrides
    ]
    return _table(["when", "incident", "node", "what"], rows, "none recorded in the journal")
