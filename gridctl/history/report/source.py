"""Read a report's input: the incident's records, its node's other records of that time, and telemetry."""

import json
from typing import Any

import msgspec

from gridagent.common.journal import Record
from gridctl.errors import Refused
from gridctl.history import History, HistoryError
from gridctl.history.storage.tables import BOUNDARY_STEPS, quoted
from gridctl.model.records import is_well_formed

#: A plot extends this far before the first log line and after the last record.
MARGIN_S = 600.0
#: Only the beginning of a longer incident is plotted: a cutover is invisible in a plot of a week.
SHOWN_MAX_S = 6 * 3600.0
POINTS_MAX = 400
#: The node's other records are included from this long before the plotted window.
BEFORE_S = 3600.0
#: A node that was unreachable may report a phase this long after the incident was closed.
LATE_S = 86400.0
_SPAN_MAX_S = 3600.0
EARLIER_MAX = 10

Row = dict[str, Any]

METRICS = (
    "temp_c",
    "mem_temp_c",
    "ecc_sbe_total",
    "ecc_dbe_total",
    "ecc_sram_ue_total",
    "remap_corr_total",
    "remap_uncorr_total",
)


class Source(msgspec.Struct, frozen=True, kw_only=True):
    """A report's input. `blind` maps an empty telemetry table to its read error, or "" if there was none."""

    incident: str
    records: list[Record]  #: of the incident, in order
    around: list[Record]  #: of its node but no incident: suppressed findings and uncordons
    earlier: list[Row]
    merged: list[str]
    part_of: str = ""
    facts: Row
    from_unix_s: float
    to_unix_s: float
    samples: list[Row] = []
    progress: list[Row] = []
    boundary: list[Row] = []  #: steps near the cutovers
    blind: dict[str, str] = {}
    unread: int = 0  #: malformed records of the incident
    usd_per_gpu_h: float | None = None  #: the site's price; None: that of the incident's decisions, if any
    is_of_launch: bool = False  #: the history is that of one job of `gridctl launch`


def read(history: History, incident: str) -> Source:
    """Read a report's input. Raises `Refused` for an unknown incident, `HistoryError` if a query fails."""
    all_records = _incident_records(history, incident)
    records = [record for record in all_records if is_well_formed(record.kind, record.data)]
    opened = [record for record in records if record.kind == "incident"]
    if not opened:
        raise Refused(
            "unknown-incident", f"the journal has no incident {incident!r}: see `gridctl incidents`"
        )
    # A stall's incident may get its node later.
    node = next((str(r.data["node"]) for r in records if r.kind == "incident" and r.data.get("node")), "")
    job = _job(records)
    begin = min(
        _event_time(record) for record in records if record.data.get("type") == "finding" or record in opened
    )
    end = max(record.t_unix_s for record in records if not _is_manual(record))
    window = (begin - MARGIN_S, min(end, begin + SHOWN_MAX_S) + MARGIN_S)
    blind: dict[str, str] = {}
    return Source(
        incident=incident,
        records=records,
        around=_around(history, node, window[0] - BEFORE_S, end) if node else [],
        earlier=_earlier(history, node, incident, begin) if node else [],
        merged=_merged(history, incident),
        part_of=_part_of(history, incident),
        facts=_facts(history, node, begin) if node else {},
        from_unix_s=window[0],
        to_unix_s=window[1],
        samples=_query_telemetry(history, "samples", _samples(node, window), blind),
        progress=_query_telemetry(history, "progress", _progress(job, window), blind),
        boundary=_query_telemetry(
            history, "progress", _boundary_sql(job, window, _boundary_steps(records)), blind
        ),
        blind=blind,
        unread=len(all_records) - len(records),
    )


def _incident_records(history: History, incident: str) -> list[Record]:
    """Return all records of an incident, in order."""
    condition = f"incident = {quoted(incident)}"
    states = rows(
        history, f"SELECT seq, recorded_unix_s, state FROM row_incidents WHERE {condition} ORDER BY seq"
    )
    if not states:
        return []
    audits = rows(history, f"SELECT seq FROM row_audit WHERE {condition}")
    predicate = f"{condition} AND seq >= {states[0]['seq']}"
    if states[-1]["state"] == "closed":
        predicate += f" AND t_unix_s <= {states[-1]['recorded_unix_s'] + LATE_S!r}"
    found = _records(history, predicate)
    read = {record.seq for record in found}
    found += _records_by_seq(history, [row for row in (*states, *audits) if row["seq"] not in read])
    return sorted(found, key=lambda record: record.seq)


def _records_by_seq(history: History, found: list[Row]) -> list[Record]:
    """Return the full records behind these rows; full records are read only when needed."""
    seqs = ", ".join(str(row["seq"]) for row in found)
    return _records(history, f"seq IN ({seqs})") if seqs else []


def _records(history: History, where: str) -> list[Record]:
    found = rows(
        history,
        f"SELECT seq, t_unix_s, kind, actor, data, prev, hash FROM events WHERE {where} ORDER BY seq",
    )
    return [Record(**{**row, "data": _data(row["data"])}) for row in found]


def rows(history: History, sql: str) -> list[Row]:
    """Run a query and return its rows as dicts. Raises `HistoryError`."""
    columns, found = history.query(sql)
    return [dict(zip(columns, row, strict=True)) for row in found]


def _data(text: Any) -> Row:
    found = json.loads(text) if isinstance(text, str) else text
    return found if isinstance(found, dict) else {}


def _event_time(record: Record) -> float:
    """Return the event's time by its node's clock, unless that is off by more than a day."""
    timestamp = record.data.get("t_unix_s")
    if isinstance(timestamp, int | float) and abs(timestamp - record.t_unix_s) < LATE_S:
        return float(timestamp)
    return record.t_unix_s


def _is_manual(record: Record) -> bool:
    """Return whether a person made the record. It may come a month later, so it does not mark the end."""
    return record.kind == "audit" or (record.kind == "incident" and "who" in record.data)


def _job(records: list[Record]) -> str:
    """Return the incident's job, or else that of its plans."""
    named = [record.data.get("job") for record in records]
    planned = [plan.get("job") for r in records if isinstance(plan := r.data.get("plan"), dict)]
    return str(next(filter(None, [*named, *planned]), ""))


def _boundary_steps(records: list[Record]) -> list[int]:
    """Return the boundary steps of the cutovers."""
    values = [
        value for record in records for value in record.data.get("values") or [] if isinstance(value, dict)
    ]
    return [value["boundary_step"] for value in values if isinstance(value.get("boundary_step"), int)]


def _around(history: History, node: str, begin: float, end: float) -> list[Record]:
    """Return the node's records of that time that belong to no incident."""
    condition = f"node = {quoted(node)} AND coalesce(incident, '') = '' AND recorded_unix_s >= {begin!r}"
    predicate = f"{condition} AND recorded_unix_s <= {end + MARGIN_S!r}"
    found = rows(
        history,
        f"SELECT seq FROM row_findings WHERE {predicate}"
        f" UNION SELECT seq FROM row_decisions WHERE {predicate}"
        f" UNION SELECT seq FROM row_audit WHERE what = 'uncordon' AND {condition}",
    )
    return [record for record in _records_by_seq(history, found) if is_well_formed(record.kind, record.data)]


def _earlier(history: History, node: str, incident: str, begin: float) -> list[Row]:
    """Return the node's earlier incidents, newest first. `row_incidents` is faster than the full view."""
    return rows(
        history,
        "SELECT incident, coalesce(arg_max(kind, seq), '') AS kind, min(t_unix_s) AS opened_unix_s"
        f" FROM row_incidents WHERE node = {quoted(node)} AND incident <> {quoted(incident)}"
        f" GROUP BY incident HAVING opened_unix_s < {begin!r}"
        f" ORDER BY opened_unix_s DESC, incident LIMIT {EARLIER_MAX}",
    )


def _merged(history: History, incident: str) -> list[str]:
    """Return the incidents that are currently merged into this one."""
    found = rows(
        history,
        "SELECT incident FROM row_incidents WHERE incident IS NOT NULL GROUP BY incident"
        " HAVING arg_max(coalesce(merged_into, ''), seq) FILTER (state = 'open' OR merged_into IS NOT NULL)"
        f" = {quoted(incident)} ORDER BY incident",
    )
    return [row["incident"] for row in found]


def _part_of(history: History, incident: str) -> str:
    found = rows(history, f"SELECT incident FROM incident_members WHERE member = {quoted(incident)}")
    return str(found[0]["incident"]) if found else ""


def _facts(history: History, node: str, begin: float) -> Row:
    found = rows(
        history,
        f"SELECT arg_max(data, seq) AS data FROM row_facts WHERE node = {quoted(node)}"
        f" AND recorded_unix_s <= {begin + MARGIN_S!r}",
    )
    return _data(found[0]["data"]) if found and found[0]["data"] else {}


def _query_telemetry(history: History, table: str, sql: str, blind: dict[str, str]) -> list[Row]:
    """Query a telemetry table, which a history may lack."""
    try:
        found = rows(history, sql)
    except HistoryError as error:
        lacks = "does not exist" in str(error)
        blind[table] = "" if lacks else str(error).splitlines()[0]
        return []
    if not found:
        blind.setdefault(table, "")
    return found


def _bucket_s(window: tuple[float, float]) -> float:
    return max(1.0, (window[1] - window[0]) // POINTS_MAX)


def _within(window: tuple[float, float]) -> str:
    return f"t_unix_s BETWEEN {window[0]!r} AND {window[1]!r}"


def _samples(node: str, window: tuple[float, float]) -> str:
    names = ", ".join(map(quoted, METRICS))
    # A one-hour row may start before the window.
    predicate = f"{_within((window[0] - _SPAN_MAX_S, window[1]))} AND t_unix_s + span_s > {window[0]!r}"
    t = f"floor(greatest(t_unix_s, {window[0]!r}) / {_bucket_s(window)!r}) * {_bucket_s(window)!r}"
    return (
        f"SELECT device, metric, {t} AS t, avg(value) AS value FROM samples WHERE node = {quoted(node)}"
        f" AND metric IN ({names}) AND {predicate} GROUP BY ALL ORDER BY metric, device, t"
    )


def _progress(job: str, window: tuple[float, float]) -> str:
    t = f"floor(t_unix_s / {_bucket_s(window)!r}) * {_bucket_s(window)!r}"
    return (
        f"SELECT rank, {t} AS t, avg(loss) FILTER (isfinite(loss)) AS loss,"
        " avg(step_s) FILTER (isfinite(step_s)) AS step_s"
        f" FROM progress WHERE job = {quoted(job)} AND {_within(window)} GROUP BY ALL ORDER BY rank, t"
    )


def _boundary_sql(job: str, window: tuple[float, float], boundaries: list[int]) -> str:
    near = [
        f"step BETWEEN {boundary_step - BOUNDARY_STEPS} AND {boundary_step + BOUNDARY_STEPS - 1}"
        for boundary_step in boundaries
    ] or ["false"]
    return (
        "SELECT step, avg(loss) FILTER (isfinite(loss)) AS loss,"
        " avg(step_s) FILTER (isfinite(step_s)) AS step_s"
        f" FROM progress WHERE job = {quoted(job)} AND {_within(window)} AND ({' OR '.join(near)})"
        " GROUP BY step ORDER BY step"
    )
