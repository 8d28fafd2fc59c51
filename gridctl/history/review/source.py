"""Query the history for a review's data."""

import json
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from gridctl.assess.fault_history import FleetRecord
from gridctl.assess.rates import tables
from gridctl.assess.risk import NODE, Known, RiskPart, indices, weights
from gridctl.history import History
from gridctl.history.query.ask import QueryOptions, compose, questions
from gridctl.history.review.facts import Mover, Moves, Open, Override, Repeat, Review, Spares, Target
from gridctl.model.policy import Policy

_LIMITS = {"recover": "{:g} s", "pause": "{:g} ms"}
_MONTH_S = 30 * 86400.0
#: The confirming user of runs that the site's policy starts automatically.
_POLICY = "policy"
_MOVING = ("swap_now", "evacuate_device", "swap_in_window")

Row = dict[str, Any]


class JournalRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A record of the journal."""

    t_unix_s: float
    kind: str
    data: Mapping[str, Any]


def movers(entries: Iterable[JournalRecord], from_unix_s: float, until_unix_s: float) -> list[Mover]:
    """Return the nodes whose index changed in the period, largest change first. `entries` are in order."""
    record = FleetRecord(tables())
    before: dict[str, tuple[int, list[RiskPart]]] | None = None
    for entry in entries:
        if before is None and entry.t_unix_s >= from_unix_s:
            before = _indices(record, from_unix_s)
        record.take(entry.kind, entry.data, entry.t_unix_s)
    after = _indices(record, until_unix_s)
    before = after if before is None else before
    found = [_mover(name, before.get(name, (0, [])), after[name]) for name in after]
    changed = [mover for mover in found if mover.before != mover.after]
    return sorted(changed, key=lambda mover: (-abs(mover.after - mover.before), mover.node))


def _mover(name: str, before: tuple[int, list[RiskPart]], after: tuple[int, list[RiskPart]]) -> Mover:
    had, has = Counter(map(_describe_part, before[1])), Counter(map(_describe_part, after[1]))
    gone = [f"no longer: {what}" for what in had - has]
    return Mover(node=name, before=before[0], after=after[0], why=[*(has - had), *gone])


def _describe_part(part: RiskPart) -> str:
    return part.what if part.device == NODE else f"{part.device}: {part.what}"


def _indices(record: FleetRecord, now_unix_s: float) -> dict[str, tuple[int, list[RiskPart]]]:
    found = {}
    for name in record.nodes():
        faults = [t for t, _ in record.faults_since(name, now_unix_s - _MONTH_S) if t <= now_unix_s]
        known = Known(
            faults_30d=len(faults),
            repaired_h_ago=record.node(name, now_unix_s).repaired_h_ago,
        )
        index = indices(record.live(name), known, weights())[0]
        found[name] = (index.index, index.parts)
    return found


def read(
    history: History,
    name: str,
    from_unix_s: float,
    until_unix_s: float,
    now_unix_s: float,
    targets: list[Target],
) -> Review:
    """Return a week's review. Raises `HistoryError`."""
    queries = _WeekQueries(history, from_unix_s, min(until_unix_s, now_unix_s))
    return Review(
        week=name,
        from_unix_s=from_unix_s,
        until_unix_s=until_unix_s,
        unended=now_unix_s < until_unix_s,
        opened=queries.number("SELECT count(*) FROM incidents WHERE {opened_unix_s}"),
        closed=queries.number("SELECT count(*) FROM incidents WHERE {closed_unix_s}"),
        verdicts=queries.verdicts(),
        kinds=[(row["kind"], row["n"]) for row in queries.rows(_KINDS)],
        faults=queries.number("SELECT count(*) FROM faults WHERE {t_unix_s}"),
        moves=queries.moves(),
        targets=targets,
        movers=movers(queries.entries(), from_unix_s, queries.end),
        spares=queries.spares(),
        repeats=queries.repeats(),
        overrides=sorted(queries.overrides(), key=lambda override: (override.t_unix_s, override.incident)),
        left_open=[_open_incident(row) for row in queries.rows(_OPEN)],
    )


def _open_incident(row: Row) -> Open:
    return Open(
        incident=row["incident"],
        kind=row["kind"],
        node=row["node"] or "",
        opened_unix_s=row["opened_unix_s"],
        acked=row["held_unix_s"] is not None,
    )


_KINDS = "SELECT kind, count(*) AS n FROM incidents WHERE {opened_unix_s} GROUP BY kind ORDER BY n DESC, kind"
_OPEN = """
    WITH held AS (  -- closing an incident clears its acknowledgement
        SELECT incident, max(a.t_unix_s) AS held_unix_s FROM audit a
        WHERE what = 'ack' AND a.t_unix_s < {end} AND NOT EXISTS (
            FROM row_incidents r
            WHERE r.incident = a.incident AND r.seq > a.seq AND r.state = 'closed'
              AND r.recorded_unix_s < {end})
        GROUP BY incident
    )
    SELECT incident, kind, node, opened_unix_s, held_unix_s
    FROM incident_states LEFT JOIN held USING (incident)
    WHERE opened_unix_s < {end} AND (closed_unix_s IS NULL OR closed_unix_s >= {end})
    ORDER BY opened_unix_s, incident
"""
_MOVES = """
    SELECT count(*) FILTER (outcome = 'commit')                              AS committed,
           count(*) FILTER (outcome IS DISTINCT FROM 'commit' AND ended_unix_s IS NOT NULL) AS turned_back,
           count(*) FILTER (h.who = '{policy}')                              AS by_policy,
           median(pause_ms) FILTER (outcome = 'commit')                      AS pause_ms_median,
           max(pause_ms) FILTER (outcome = 'commit')                         AS pause_ms_max,
           coalesce(sum(p.steps_lost) FILTER (outcome = 'commit'), 0)        AS steps_lost
    FROM handovers h JOIN plans p USING (plan)
    WHERE {started_unix_s}
"""
_REPEATS = """
    SELECT node, count(*) AS faults, count(*) FILTER ({t_unix_s}) AS in_week,
           list(DISTINCT kind ORDER BY kind) AS kinds
    FROM faults
    WHERE t_unix_s >= {month} AND t_unix_s < {end}
    GROUP BY node
    HAVING count(*) > 1 AND count(*) FILTER ({t_unix_s}) > 0
    ORDER BY faults DESC, node
"""
#: Each incident's last recommended action of the week, and its first handover.
_CHOSEN = """
    WITH chosen AS (
        SELECT incident, arg_max(action, seq) AS action, max(t_unix_s) AS t_unix_s
        FROM decisions WHERE type = 'choice' AND {t_unix_s} GROUP BY incident
    ), moved AS (
        SELECT incident, min(started_unix_s) AS t_unix_s, arg_min(who, started_unix_s) AS who
        FROM handovers GROUP BY incident
    )
    SELECT i.incident, i.node, i.state, i.closed_unix_s, i.verdict_by, c.action, c.t_unix_s AS chosen_unix_s,
           m.t_unix_s AS moved_unix_s, m.who
    FROM incidents i JOIN chosen c USING (incident) LEFT JOIN moved m USING (incident)
"""
_REVERTED = """
    SELECT a.t_unix_s, a.incident, coalesce(a.node, r.node) AS node, a.what, a.who, a.reason
    FROM audit a LEFT JOIN runs r USING (run)
    WHERE a.what IN ('aborted', 'rolled-back', 'rollback') AND a.who <> '{policy}' AND {a.t_unix_s}
      AND NOT rehearsed(r.job)
"""
_FALSE_ALARMS = """
    SELECT closed_unix_s AS t_unix_s, incident, node, verdict_by FROM incidents
    WHERE verdict = 'false_alarm' AND {closed_unix_s} AND decisions > 0
"""


class _WeekQueries:
    def __init__(self, history: History, begin: float, end: float) -> None:
        self._history = history
        self._begin = begin
        self.end = end

    def rows(self, sql: str) -> list[Row]:
        """Run `sql`. {end}, {month} and {policy} expand to values, {COLUMN} to "COLUMN is in the week"."""
        values = {"end": repr(self.end), "month": repr(self.end - _MONTH_S), "policy": _POLICY}
        columns = ("t_unix_s", "a.t_unix_s", "opened_unix_s", "closed_unix_s", "started_unix_s")
        for name in columns:
            values[name] = f"({name} >= {self._begin!r} AND {name} < {self.end!r})"
        for name, text in values.items():
            sql = sql.replace("{" + name + "}", text)
        names, found = self._history.query(sql)
        return [dict(zip(names, row, strict=True)) for row in found]

    def number(self, sql: str) -> int:
        return int(next(iter(self.rows(sql)[0].values())) or 0)

    def verdicts(self) -> dict[str, int]:
        verdict = "coalesce(verdict, 'unmarked') AS verdict"
        sql = f"SELECT {verdict}, count(*) AS n FROM incidents WHERE {{closed_unix_s}} GROUP BY 1 ORDER BY 1"
        return {row["verdict"]: row["n"] for row in self.rows(sql)}

    def moves(self) -> Moves:
        (row,) = self.rows(_MOVES)
        return Moves(**{**row, "steps_lost": int(row["steps_lost"])})

    def repeats(self) -> list[Repeat]:
        return [Repeat(**row) for row in self.rows(_REPEATS)]

    def spares(self) -> Spares:
        waited = self.rows(
            "SELECT node, from_unix_s, until_unix_s, taken_by FROM spares WHERE from_unix_s < {end}"
        )
        known = self.number("SELECT count(*) FROM node_spans WHERE spare IS NOT NULL AND from_unix_s < {end}")
        moments = [self._begin, *(row["until_unix_s"] for row in waited if row["until_unix_s"] is not None)]
        counts = [_waiting(waited, t) for t in moments if self._begin <= t < self.end]
        taken = self.number(
            "SELECT count(*) FROM (SELECT unnest(list_distinct(targets)) FROM handovers"
            " WHERE outcome = 'commit' AND {started_unix_s})"
        )
        return Spares(
            nodes_at_end=_waiting(waited, self.end) if known else None,
            nodes_least=min([*counts, _waiting(waited, self.end)]) if known else None,
            taken=taken,
        )

    def overrides(self) -> list[Override]:
        found = [
            _override(
                row, f"{row['who']} reverted a run ({row['what']}): {row['reason'] or 'no reason given'}"
            )
            for row in self.rows(_REVERTED)
        ]
        for row in self.rows(_FALSE_ALARMS):
            by = row["verdict_by"] or "an unknown user"
            found.append(_override(row, f"{by} marked it as a false alarm after a decision was made"))
        for row in self.rows(_CHOSEN):
            if row["moved_unix_s"] is None and row["action"] in _MOVING and row["verdict_by"]:
                text = f"gridctl recommended {row['action']}; the incident was closed without a handover"
                found.append(_override({**row, "t_unix_s": row["closed_unix_s"]}, text))
            elif row["moved_unix_s"] is not None and row["action"] not in _MOVING and row["who"] != _POLICY:
                text = f"gridctl recommended {row['action']}; {row['who']} moved the ranks"
                found.append(_override({**row, "t_unix_s": row["moved_unix_s"]}, text))
        return found

    def entries(self) -> list[JournalRecord]:
        """Return the findings, decisions and uncordons up to the end, in order."""
        sql = """
            SELECT kind, data, t_unix_s FROM events
            WHERE (kind IN ('finding', 'decision') OR (kind = 'audit' AND data ->> '$.what' = 'uncordon'))
              AND t_unix_s < {end}
            ORDER BY seq
        """
        return [
            JournalRecord(t_unix_s=row["t_unix_s"], kind=row["kind"], data=json.loads(row["data"]))
            for row in self.rows(sql)
        ]


def _waiting(waited: list[Row], t: float) -> int:
    return sum(
        row["from_unix_s"] <= t and (row["until_unix_s"] is None or t < row["until_unix_s"]) for row in waited
    )


def _override(row: Row, what: str) -> Override:
    return Override(
        t_unix_s=row["t_unix_s"], incident=row["incident"] or "", node=row["node"] or "", what=what
    )


def levels(
    history: History, policy: Policy, site: Path, from_unix_s: float, until_unix_s: float
) -> list[Target]:
    """Return each objective's target, result and remaining error budget. Raises `HistoryError`."""
    period = QueryOptions(since_unix_s=from_unix_s, until_unix_s=until_unix_s)
    names, rows = history.query(compose(history, questions(site)["slo"], period, policy))
    found = (dict(zip(names, row, strict=True)) for row in rows)
    return [
        Target(
            name=row["objective"],
            target=f"{row['target']:.1%}" + _within(row["objective"], row["limit"]),
            was=f"{row['good']} of {row['events']}" if row["events"] else "no events",
            budget_left=_budget(row["budget_left"]),
            missed=round(row["budget_left"] or 0, 2) < 0,
        )
        for row in found
    ]


def _within(objective: str, limit: float | None) -> str:
    return "" if limit is None else f" within {_LIMITS.get(objective, '{:g}').format(limit)}"


def _budget(left: float | None) -> str:
    if left is None:
        return "unknown"
    return f"{abs(left):.0%}" if round(left, 2) >= 0 else f"none: spent {1 - left:,.1f} times"
