"""What the history shows of each node class."""

import math
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

import msgspec

from gridagent.common.plural import plural
from gridctl.finops.figure import MEASURED, WRITTEN_BYTES_MIN, Figure, amount, derived, exact, too_little
from gridctl.finops.inputs.scorecard import BOOLEAN, CHECKPOINT, ENCRYPTION, HANDOFF, POWER
from gridctl.finops.record import Outage, Record
from gridctl.history import History
from gridctl.history.storage.tables import BOUNDARY_STEPS
from gridctl.model.display import units

UNCLASSIFIED = "unclassified"


class Swap(msgspec.Struct, frozen=True, kw_only=True):
    """A committed handover from a node of the class, and the job's losses on each side of it."""

    run: str
    node: str
    job: str
    step: int | None
    training_loss_before: float | None = None
    training_loss_after: float | None = None
    validation_loss_before: float | None = None
    validation_loss_after: float | None = None
    diverged: bool = False  #: the validation loss after it was not finite


class Fault(msgspec.Struct, frozen=True, kw_only=True):
    """A fault, with what a vendor asks for."""

    t_unix_s: float
    node: str
    serial: str
    kind: str
    incident: str


class Evidence(msgspec.Struct, frozen=True, kw_only=True):
    """The record of a node class."""

    name: str
    nodes: int = 0
    node_h: float = 0.0
    drivers: list[str] = []  #: the newest of each node; "" is unknown
    figures: dict[str, Figure] = {}  #: by metric
    too_little: dict[str, str] = {}  #: by metric: why what was seen gives no figure
    power_limit_w: float | None = None
    mtbf_h: Figure | None = None
    mtbf_least_h: float = 0.0  #: 95 %, one-sided; known even without a fault
    mttr_h: Figure | None = None
    faults: list[Fault] = []
    swaps: list[Swap] = []


#: A node that has lost a GPU reports a smaller class, which must not take the blame.
_CLASSES = f"""
WITH classes AS (
    SELECT node, from_unix_s, until_unix_s, driver, serial,
           coalesce(arg_max(nullif(node_class, ''), gpus) OVER (PARTITION BY node, gpu_model),
                    arg_max(nullif(node_class, ''), gpus) OVER (PARTITION BY node), '{UNCLASSIFIED}') AS class
    FROM node_spans)"""
_THEN = "ASOF JOIN classes c ON x.node = c.node AND x.t_unix_s >= c.from_unix_s"
_SPANS = (
    "SELECT class, node, from_unix_s, until_unix_s, coalesce(driver, '') FROM classes ORDER BY from_unix_s"
)
_FAULTS = f"""
SELECT class, x.t_unix_s, x.node, coalesce(serial, ''), coalesce(kind, ''), coalesce(incident, '')
FROM (FROM faults ANTI JOIN (FROM incident_states WHERE verdict = 'false_alarm') USING (incident)) x {_THEN}
ORDER BY ALL"""
_COMMITS = "(SELECT *, started_unix_s AS t_unix_s FROM handovers WHERE outcome = 'commit')"
_PAUSES = f"""
SELECT class, quantile_disc(pause_ms, 0.05), median(pause_ms), quantile_disc(pause_ms, 0.95), count(*),
       median(state_bytes), count(*) FILTER (len(json_keys(key_ids)) > 0)
FROM {_COMMITS} x {_THEN} WHERE pause_ms >= 0 GROUP BY class"""
_WRITES = f"""
SELECT class, quantile_disc(pace, 0.05), median(pace), quantile_disc(pace, 0.95), count(*),
       median(bytes), count(*)
FROM (SELECT t_unix_s, one.node AS node, one.bytes AS bytes, one.write_s / one.bytes * 1e12 AS pace
      FROM (SELECT t_unix_s, unnest(json_transform(data -> '$.slowest',
                   '[{{"node": "VARCHAR", "write_s": "DOUBLE", "bytes": "DOUBLE"}}]')) AS one
            FROM row_checkpoints WHERE NOT rehearsed(job))) x {_THEN}
WHERE isfinite(pace) AND pace > 0 GROUP BY class, bytes >= {WRITTEN_BYTES_MIN} ORDER BY median(bytes)"""
#: The time and the generation keep out other runs of the job's name, and steps that were rolled back.
_SWAPS = f"""
SELECT class, run, x.node, coalesce(x.job, ''), boundary_step,
       avg(loss) FILTER (step < boundary_step AND p.epoch < x.epoch AND p.t_unix_s <= x.ended_unix_s),
       avg(loss) FILTER (step >= boundary_step AND p.epoch = x.epoch AND p.t_unix_s >= x.t_unix_s)
FROM {_COMMITS} x {_THEN}
CROSS JOIN range(-{BOUNDARY_STEPS}, {BOUNDARY_STEPS}) near(steps)
LEFT JOIN progress p ON p.job = x.job AND p.step = boundary_step + steps
                    AND abs(p.t_unix_s - x.t_unix_s) < 21600
GROUP BY 1, 2, 3, 4, 5 ORDER BY min(x.t_unix_s), run"""
_POWER = f"""
SELECT class, median(held_w), median(limit_w), count(*) FROM (
    SELECT class, max(mean_w) FILTER (minutes = 10) AS held_w, arg_max(limit_w, t_unix_s) AS limit_w FROM (
        SELECT node, device, max(t_unix_s) AS t_unix_s, avg(value) FILTER (metric = 'power_w') AS mean_w,
               bit_count(bit_or(1 << (floor(t_unix_s / 60) % 10)::INTEGER)
                         FILTER (metric = 'power_w')) AS minutes,
               max(value) FILTER (metric = 'power_limit_w') AS limit_w
        FROM samples
        WHERE metric IN ('power_w', 'power_limit_w') AND device LIKE 'gpu:%' AND t_unix_s >= {{since_unix_s}}
        GROUP BY node, device, floor(t_unix_s / 600)) x {_THEN}
    GROUP BY class, x.node, device)
WHERE isfinite(held_w) GROUP BY class"""
_POWER_DAYS = 7

_Rows = list[tuple[Any, ...]]


def read_evidence(history: History, record: Record) -> list[Evidence]:
    """Return each class's record. A node that has left the fleet counts until it was last heard of."""

    def by_class(sql: str) -> dict[str, _Rows]:
        found = defaultdict(list)
        for name, *row in history.query(f"{_CLASSES}\n{sql}")[1]:
            found[name].append(tuple(row))
        return found

    spans, faults, swaps, pauses, writes = map(by_class, (_SPANS, _FAULTS, _SWAPS, _PAUSES, _WRITES))
    power = by_class(_POWER.format(since_unix_s=record.until_unix_s - _POWER_DAYS * 86400))
    return [
        msgspec.structs.replace(
            _reliability(name, spans[name], [Fault(**_fields(Fault, row)) for row in faults[name]], record),
            figures=dict(_figures(pauses[name], writes[name], power[name])),
            too_little=_too_small(writes[name]),
            power_limit_w=power[name][0][1] if power[name] else None,
            swaps=[Swap(**_fields(Swap, row)) for row in swaps[name]],
        )
        for name in sorted(spans)
    ]


def _fields(kind: type[msgspec.Struct], row: tuple[Any, ...]) -> dict[str, Any]:
    return dict(zip(kind.__struct_fields__, row, strict=False))


def _reliability(name: str, spans: _Rows, faults: list[Fault], record: Record) -> Evidence:
    last_unix_s = {fault.node: fault.t_unix_s for fault in faults}
    last_unix_s |= {node.name: record.until_unix_s for node in record.nodes}
    node_h = sum(max(0, (end or last_unix_s.get(node, 0)) - begin) for node, begin, end, _ in spans) / 3600
    drivers = {node: driver for node, _, _, driver in spans}
    begun = {(fault.node, min(fault.t_unix_s, record.until_unix_s)) for fault in faults}
    outages = [one for one in record.outages if (one.node, one.from_unix_s) in begun]
    basis = f"{plural(len(faults), 'fault')} in {amount(node_h, 'node-hours')}"
    return Evidence(
        name=name,
        nodes=len(drivers),
        node_h=node_h,
        drivers=sorted(set(drivers.values())),
        mtbf_h=_hours_each(node_h, len(faults), basis),
        mtbf_least_h=node_h / -math.log(0.05) if not faults else _ends_h(node_h, len(faults))[0],
        mttr_h=_repair_time(outages, record.until_unix_s),
        faults=faults,
    )


def _repair_time(outages: list[Outage], until_unix_s: float) -> Figure | None:
    """Open outages add their time but no repair; leaving them out would drop the longest."""
    ended = sum(one.until_unix_s is not None for one in outages)
    out_h = sum((one.until_unix_s or until_unix_s) - one.from_unix_s for one in outages) / 3600
    return _hours_each(out_h, ended, f"{plural(ended, 'repair')}, and {len(outages) - ended} under way")


def _hours_each(hours: float, events: int, basis: str) -> Figure | None:
    return derived(hours / events, *_ends_h(hours, events), "h", (), basis) if events else None


def _ends_h(hours: float, events: int) -> tuple[float, float]:
    """Return the exact 90 % interval of the time between Poisson events."""
    from scipy.special import gammaincinv

    return hours / float(gammaincinv(events + 1, 0.95)), hours / float(gammaincinv(events, 0.05))


def _too_small(writes: _Rows) -> dict[str, str]:
    if not writes or (size_bytes := writes[-1][4]) >= WRITTEN_BYTES_MIN:
        return {}
    found = f"a node writes {units.size(size_bytes)} of a checkpoint"
    return {CHECKPOINT.name: too_little(found, units.size(WRITTEN_BYTES_MIN))}


def _figures(pauses: _Rows, writes: _Rows, power: _Rows) -> Iterator[tuple[str, Figure]]:
    for metric, rows, event in ((HANDOFF, pauses, "swap"), (CHECKPOINT, writes, "checkpoint")):
        for low, median, high, count, size_bytes, encrypted in rows:
            size = f" of {units.size(size_bytes)}" if size_bytes else ""
            basis = f"median, P5 and P95 of {plural(count, event)}{size}"
            if metric is HANDOFF or size_bytes >= WRITTEN_BYTES_MIN:
                yield metric.name, derived(median, low, high, metric.unit, (), basis)
            if encrypted:
                basis = f"gridctl encrypted {encrypted} of {plural(count, event)}"
                yield ENCRYPTION.name, exact(1, BOOLEAN, MEASURED, basis)
    for held_w, limit_w, gpus in power:
        limit = "unknown" if limit_w is None else amount(limit_w, "W")
        basis = (
            f"highest 10-minute mean in {_POWER_DAYS} days, median of {plural(gpus, 'GPU')}; limit {limit}"
        )
        yield POWER.name, exact(held_w, POWER.unit, MEASURED, basis)
