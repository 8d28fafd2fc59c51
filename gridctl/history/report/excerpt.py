"""Extract a recording for `gridctl replay` from the stored data of an incident's nodes.

Nothing is invented: a finding whose log line or value is not stored becomes a note, and every gap is listed.
There are no heartbeats, so a replay cannot detect a silent node.
"""

import ast
import contextlib
import datetime
import heapq
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any

import msgspec

from gridagent.common.journal import Record
from gridagent.common.plural import plural
from gridagent.wire import StreamRecord
from gridctl.history import History, HistoryError
from gridctl.history.report.source import Source, rows
from gridctl.history.storage.tables import quoted
from gridctl.model.health.findings import WatchedNode
from gridctl.model.plans import Plan
from gridctl.ports.recording.reader import Header, Job

#: Time span per query; a day of a node's telemetry would not fit in memory.
CHUNK_S = 300.0
#: Only the beginning of a longer incident is extracted.
EXCERPT_MAX_S = 3600.0
MARGIN_S = 600.0

#: How a finding quotes the text of an Xid.
_XID = re.compile(r"""Xid ([0-9]{1,5}): .*: ('(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")""", re.DOTALL)


class Excerpt(msgspec.Struct, frozen=True, kw_only=True):
    """A recording to write. `records` can be iterated once; `lacking` is complete only after that."""

    header: Header
    start_unix_s: float
    records: Iterator[StreamRecord]
    lacking: list[str]


def excerpt(history: History, source: Source, spooled: Sequence[StreamRecord]) -> Excerpt:
    """Extract a recording. `spooled` has the node's records from an evidence archive, in order.

    Raises `HistoryError` if the journal cannot be queried.
    """
    begin, end = source.from_unix_s, min(source.to_unix_s, source.from_unix_s + EXCERPT_MAX_S + 2 * MARGIN_S)
    opened = next(record.data for record in source.records if record.kind == "incident")
    node, plan = str(opened.get("node", "")), _plan(source.records)
    _start(begin)  # before a query fails less clearly
    job = plan.job if plan else str(opened.get("job") or "")
    ranks = _ranks(plan) if plan else _stored_ranks(history, job, (begin, end))
    nodes = sorted({node, *ranks.values()} - {""})
    lacking = ["heartbeats, probes and node notes are not stored: silent nodes cannot be detected"]
    known = _span(spooled)
    before_spool_unix_s = max(begin, known[0] - 0.001) if spooled else end
    logged = [
        r for r in _log_records(source, node, before_spool_unix_s) if not known[0] <= r.t_unix_s <= known[1]
    ]
    if unquoted := sum(record.kind == "note" for record in logged):
        lacking.append(f"no log line for {plural(unquoted, 'finding')}: included as notes")
    if kept := sum(record.kind == "log" for record in logged):
        lacking.append(
            f"{plural(kept, 'log line')} taken from findings, truncated if long;"
            " earlier versions omitted the process"
        )
    if not spooled:
        lacking.append(f"no spool of {node or 'any node'}: no evidence archive is available")
    records = heapq.merge(
        logged,
        [record for record in spooled if begin <= record.t_unix_s <= end],
        _samples(history, nodes, (begin, end), {node: known}, lacking),
        _steps(history, job, (begin, end), {node: known}, lacking),
        key=lambda record: record.t_unix_s,
    )
    first = list(islice(records, 1))
    start_unix_s = min(max(begin, first[0].t_unix_s), end) if first else begin
    return Excerpt(
        header=Header(
            recording=1,
            name=source.incident,
            start=_start(start_unix_s),
            excerpt=True,
            nodes=[_watched_node(name, source.facts if name == node else {}) for name in nodes],
            jobs=[Job(id=job, ranks=ranks)] if ranks else [],
        ),
        start_unix_s=start_unix_s,
        records=chain(first, records),
        lacking=lacking,
    )


def _start(begin_unix_s: float) -> str:
    """Format the start time. Raises `HistoryError` if it is out of range."""
    try:
        begin = datetime.datetime.fromtimestamp(begin_unix_s, datetime.UTC)
    except (ValueError, OverflowError, OSError):
        raise HistoryError(f"invalid start time {begin_unix_s!r} s after 1970: a clock was wrong") from None
    return begin.isoformat(timespec="milliseconds")


def _plan(records: Iterable[Record]) -> Plan | None:
    """Return the newest plan that moves ranks off the node."""
    found = None
    for record in records:
        if record.kind == "plan":
            with contextlib.suppress(msgspec.ValidationError):
                plan = msgspec.convert(record.data["plan"], Plan)
                found = plan if plan.moves else found
    return found


def _ranks(plan: Plan) -> dict[str, str]:
    """Return rank -> node, as it was before the plan was applied."""
    members = {str(member.rank): member.node for member in plan.members if member.role == "survivor"}
    return {**members, **{str(move.rank): move.origin or move.source.node for move in plan.moves}}


def _stored_ranks(history: History, job: str, window: tuple[float, float]) -> dict[str, str]:
    """Return rank -> node, by each rank's first stored step."""
    sql = (
        f"SELECT rank, arg_min(node, t_unix_s) AS node FROM progress WHERE job = {quoted(job)}",
        "GROUP BY rank ORDER BY rank",
    )
    found: dict[str, str] = {}
    for row in chain.from_iterable(_chunks(history, sql, window, "progress", [])) if job else ():
        found.setdefault(str(row["rank"]), row["node"])
    return found


def _watched_node(name: str, facts: dict[str, Any]) -> WatchedNode:
    gpus = facts.get("gpus")
    return WatchedNode(
        name=name,
        rack=str(facts.get("rack", "")),
        nvlink_domain=str(facts.get("nvlink_domain", "")),
        cooling_zone=str(facts.get("cooling_zone", "")),
        gpus=gpus if isinstance(gpus, int) else 0,
        driver=str(facts.get("driver", "")),
    )


def _span(records: Sequence[StreamRecord]) -> tuple[float, float]:
    """Return the time range of the records; an empty range if there are none."""
    times = [record.t_unix_s for record in records]
    return (min(times), max(times)) if times else (0.0, -1.0)


def _log_records(source: Source, node: str, mapped_by_unix_s: float) -> list[StreamRecord]:
    """Rebuild the log lines that findings quote, as the driver printed them; other findings become notes."""
    found = [r for r in (*source.records, *source.around) if r.data.get("type") in ("finding", "suppressed")]
    pcis = {_place(r, node): str(r.data["pci"]) for r in found if r.data.get("pci")}
    made: dict[tuple[float, str], StreamRecord] = {}
    seen = set[tuple[str, str]]()
    for record in found:
        data = record.data
        t, place = float(data.get("t_unix_s", record.t_unix_s)), _place(record, node)
        source_node = place[0]
        lines = _lines(data, data.get("pci") or pcis.get(place) or "")
        for line in lines:
            # Earlier lines may repeat a previous finding's.
            if line == lines[-1] or (source_node, line) not in seen:
                made.setdefault((t, line), _record(t, source_node, "log", {"source": "kmsg", "line": line}))
                seen.add((source_node, line))
        if not lines:
            text = f"{data.get('type')} {data.get('kind')} on {data.get('device')}: {data.get('why')}"
            made.setdefault((t, text), _record(t, source_node, "note", {"text": text}))
    # As late as possible: these only name the devices, and are no sign of life.
    mapped_unix_s = min([mapped_by_unix_s, *(t for t, _ in made)])
    mapped = [
        _record(mapped_unix_s, source_node, "sample", {"device": device, "pci": pci, "v": {}})
        for (source_node, device), pci in pcis.items()
    ]
    return sorted([*mapped, *made.values()], key=lambda record: record.t_unix_s)


def _lines(data: dict[str, Any], pci: str) -> list[str]:
    """Return a finding's kernel log lines; for an earlier version's record, rebuild them from its quotes."""
    raw = data.get("raw")
    if isinstance(raw, list) and raw and not str(data.get("rule")).startswith("source."):
        return [*map(str, raw)]
    quoted = [match for line in data.get("why", []) if (match := _XID.fullmatch(str(line)))]
    return [f"NVRM: Xid (PCI:{pci}): {m[1]}, {ast.literal_eval(m[2])}" for m in quoted] if pci else []


def _place(record: Record, node: str) -> tuple[str, str]:
    """Return the node and the device of a finding."""
    return str(record.data.get("node") or node), str(record.data.get("device"))


def _record(t_unix_s: float, node: str, kind: str, v: dict[str, Any]) -> StreamRecord:
    return StreamRecord(seq=0, boot="", t_unix_s=t_unix_s, node=node, kind=kind, v=v)


def _samples(
    history: History,
    nodes: list[str],
    window: tuple[float, float],
    known: dict[str, tuple[float, float]],
    lacking: list[str],
) -> Iterator[StreamRecord]:
    """Yield each metric's last value per stored span; a one-minute span gives one value."""
    names, spans, count = ", ".join(map(quoted, nodes)) or "''", set[float](), 0
    sql = (
        'SELECT t_unix_s, span_s, node, device, metric, "last" AS value FROM samples'
        f" WHERE node IN ({names})",
        "ORDER BY t_unix_s, node, device, metric",
    )
    for found in _chunks(history, sql, window, "samples", lacking):
        grouped: dict[tuple[float, str, str], dict[str, Any]] = {}
        for row in found:
            spans.add(float(row["span_s"]))
            values = grouped.setdefault((float(row["t_unix_s"]), row["node"], row["device"]), {})
            values[row["metric"]] = row["value"]
        for (t, node, device), v in grouped.items():
            if not _covers(known, node, t):
                count += 1
                yield _record(t, node, "sample", {"device": device, "v": v})
    if count == 0:
        lacking.append("no samples are stored for that period")
    elif max(spans) > 1:
        lacking.append(f"only one sample per {max(spans):.0f} s: values in between are missing")


def _steps(
    history: History,
    job: str,
    window: tuple[float, float],
    known: dict[str, tuple[float, float]],
    lacking: list[str],
) -> Iterator[StreamRecord]:
    count = 0
    sql = (
        "SELECT t_unix_s, node, job, rank, step, step_s, loss, grad_norm FROM progress"
        f" WHERE job = {quoted(job)}",
        "ORDER BY t_unix_s, rank, step",
    )
    for found in _chunks(history, sql, window, "progress", lacking) if job else ():
        for row in found:
            t, node = float(row.pop("t_unix_s")), row.pop("node")
            if not _covers(known, node, t):
                count += 1
                yield _record(t, node, "progress", row)
    if count == 0:
        lacking.append("no steps are stored for that period")


def _covers(known: dict[str, tuple[float, float]], node: str, t: float) -> bool:
    begin, end = known.get(node, (0.0, -1.0))
    return begin <= t <= end


def _chunks(
    history: History, sql: tuple[str, str], window: tuple[float, float], table: str, lacking: list[str]
) -> Iterator[list[dict[str, Any]]]:
    """Yield the rows of each time chunk; nothing if the history lacks the table."""
    begin, end = window
    while begin < end:
        until = min(begin + CHUNK_S, end)
        try:
            yield rows(history, f"{sql[0]} AND t_unix_s >= {begin!r} AND t_unix_s < {until!r} {sql[1]}")
        except HistoryError as error:
            if "does not exist" not in str(error):
                lacking.append(f"{table} cannot be read: {str(error).splitlines()[0]}")
            return
        begin = until
