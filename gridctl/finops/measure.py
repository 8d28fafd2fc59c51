"""Read a fleet's record from its history, and estimate the inputs that it shows."""

import math
import statistics
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence

import msgspec

from gridagent.common.plural import plural
from gridctl.assess.rates import Gamma, prior_of, tables
from gridctl.finops.figure import (
    EVENTS_MIN,
    MEASURED,
    NODE_DAYS_MIN,
    PRIOR,
    Figure,
    Source,
    amount,
    too_little,
)
from gridctl.finops.inputs import Input, common
from gridctl.finops.record import NodeRecord, Outage, Record
from gridctl.finops.scenario import Scenario
from gridctl.history import History

_NODES = """
SELECT node, min(from_unix_s), max(from_unix_s), max(gpus), arg_max(spare, from_unix_s)
FROM node_spans GROUP BY node ORDER BY node"""
_EVENTS = """
SELECT node, t_unix_s, what, kind FROM (
    SELECT node, t_unix_s, fault AS seq, 'fault' AS what, kind FROM faults
    UNION ALL SELECT node, t_unix_s, seq, 'healthy', '' FROM row_findings
        WHERE type = 'verdict' AND kind = 'healthy'
    UNION ALL SELECT node, t_unix_s, seq, what, '' FROM row_audit WHERE what IN ('cordon', 'uncordon')
    UNION ALL SELECT node, t_unix_s, seq, 'cordon', '' FROM row_runs WHERE state = 'done'
) WHERE node IN (SELECT node FROM faults) ORDER BY t_unix_s, seq"""
_STALLS = "SELECT lasted(from_unix_s, until_unix_s) AS s FROM stands WHERE s IS NOT NULL ORDER BY s"
_CHECKPOINT = """
SELECT arg_max(bytes, seq) AS size FROM checkpoints WHERE bytes > 0 AND NOT rehearsed(job)
GROUP BY job ORDER BY size DESC LIMIT 1"""

_Event = tuple[float, str, str]  #: when, what, and a fault's kind
_Estimate = tuple[str, Figure]


def read_record(history: History, listed: Collection[str] = ()) -> Record:
    """Return the record up to the journal's newest entry: what came later was perhaps not watched.

    A node that is no longer `listed` counts only in the fault rate, until it was last heard of.
    """
    seen = history.query(_NODES)[1]
    if not seen:
        return Record()
    ((until_unix_s,),) = history.query("SELECT max(t_unix_s) FROM records")[1]
    events: dict[str, list[_Event]] = defaultdict(list)
    for name, t_unix_s, what, kind in history.query(_EVENTS)[1]:
        events[name].append((min(t_unix_s, until_unix_s), what, kind or ""))
    nodes, departed_s = [], 0.0
    for name, first_unix_s, last_unix_s, gpus, spare in seen:
        if not listed or name in listed:
            nodes.append(NodeRecord(name=name, from_unix_s=first_unix_s, gpus=gpus or 0, spare=bool(spare)))
        else:
            departed_s += max([last_unix_s, *(event[0] for event in events[name])]) - first_unix_s
    class_of = tables().class_of
    record = Record(
        from_unix_s=min([until_unix_s, *(node.from_unix_s for node in nodes)]),
        until_unix_s=until_unix_s,
        nodes=nodes,
        outages=[
            Outage(node=node.name, from_unix_s=begin, until_unix_s=end, fault_class=class_of(kind))
            for node in nodes
            for begin, end, kind in _outages(events[node.name])
        ],
    )
    faults = sum(what == "fault" for own in events.values() for _, what, _ in own)
    stalls_s = [stall_s for (stall_s,) in history.query(_STALLS)[1]]
    estimates = [
        *_sizes(record, spares_known=any(row[-1] is not None for row in seen)),
        fault_rate(faults, record.node_days + departed_s / 86400),
        *repair_time(record),
        *_mean(common.RECOVERY_S, stalls_s, len(stalls_s), f"{len(stalls_s):,} stalls that a swap ended"),
        *(
            _estimate(common.CHECKPOINT_TB, size / 1e12, "the largest job's newest checkpoint")
            for (size,) in history.query(_CHECKPOINT)[1]
        ),
    ]
    return msgspec.structs.replace(record, figures=dict(estimates))


def read_outages(history: History) -> Iterator[Outage]:
    """Yield each node's times out of service, without their class."""
    events: dict[str, list[_Event]] = defaultdict(list)
    for name, t_unix_s, what, _ in history.query(_EVENTS)[1]:
        events[name].append((t_unix_s, what, ""))
    for name, own in events.items():
        yield from (Outage(node=name, from_unix_s=begin, until_unix_s=end) for begin, end, _ in _outages(own))


def _outages(events: Sequence[_Event]) -> Iterator[tuple[float, float | None, str]]:
    """An outage ends with an uncordon, or when a node that nobody took out of service is healthy again."""
    begin: float | None = None
    healthy: float | None = None
    cause, cordoned = "", False
    for t_unix_s, what, kind in events:
        if what == "fault" and (begin is None or healthy is not None):
            if begin is not None:
                yield begin, healthy, cause
            begin, healthy, cause, cordoned = t_unix_s, None, kind, False
        elif what == "cordon":
            cordoned = True
        elif what == "healthy" and healthy is None and not cordoned:
            healthy = t_unix_s
        elif what == "uncordon" and begin is not None:
            # A cordon that came after the recovery had another reason.
            yield begin, healthy if cordoned and healthy is not None else t_unix_s, cause
            begin = None
    if begin is not None:
        yield begin, healthy, cause


def _estimate(
    wanted: Input, value: float, basis: str, ends: Sequence[float] = (), source: Source = MEASURED
) -> _Estimate:
    low, high = min([value, *ends]), max([value, *(min(end, wanted.highest) for end in ends)])
    return wanted.name, Figure(value=value, low=low, high=high, unit=wanted.unit, source=source, basis=basis)


def _sizes(record: Record, *, spares_known: bool) -> Iterator[_Estimate]:
    out = {outage.node for outage in record.outages if outage.until_unix_s is None}
    serving = [node for node in record.nodes if node.name not in out]
    spares = sum(node.spare for node in serving)
    if len(serving) > spares:
        yield _estimate(common.NODES, len(serving) - spares, "neither spare nor out after a fault")
    elif record.nodes:
        yield _estimate(common.NODES, len(record.nodes), "all nodes")
    if spares_known:
        yield _estimate(common.SPARES, spares, "nodes on which a spare waits")
    if gpus := [node.gpus for node in record.nodes if node.gpus]:
        yield _estimate(common.GPUS_PER_NODE, statistics.mode(gpus), "the most common node")


def fault_rate(faults: int, node_days: float) -> _Estimate:
    """Return the measured rate, or the prior if the record shows too little."""
    basis, exposure = f"{plural(faults, 'fault')} in {amount(node_days, 'node-days')}", node_days / 1000
    if faults >= EVENTS_MIN and node_days >= NODE_DAYS_MIN:
        ends = [Gamma(shape=faults + more, rate=exposure).quantile(p) for more, p in ((0, 0.05), (1, 0.95))]
        return _estimate(common.FAULT_RATE, faults / exposure, basis, ends)
    prior = Scenario()[common.FAULT_RATE]
    if node_days < NODE_DAYS_MIN:  # a new fleet's first faults are those of its drills
        return common.FAULT_RATE.name, msgspec.structs.replace(
            prior, basis=f"{prior.basis}; {too_little(basis, f'{NODE_DAYS_MIN} node-days')}"
        )
    rate = prior_of(prior.low, prior.value, prior.high).updated(faults, exposure)
    ends = [rate.quantile(0.05), rate.quantile(0.95)]
    return _estimate(common.FAULT_RATE, rate.mean, f"{prior.basis}, updated with {basis}", ends, PRIOR)


def repair_time(record: Record) -> Iterator[_Estimate]:
    """Open outages add their time but no repair; leaving them out would drop the longest."""
    hours = [((one.until_unix_s or record.until_unix_s) - one.from_unix_s) / 3600 for one in record.outages]
    ended = sum(one.until_unix_s is not None for one in record.outages)
    if record.node_days >= NODE_DAYS_MIN:
        yield from _mean(
            common.REPAIR_H, hours, ended, f"{ended:,} repairs, and {len(hours) - ended:,} under way"
        )


def _mean(wanted: Input, times: Sequence[float], ended: int, basis: str) -> Iterator[_Estimate]:
    """The interval is Student's on the logarithm of the mean, because durations are skewed."""
    if ended >= EVENTS_MIN and (total := math.fsum(times)) > 0:
        from scipy.special import stdtrit

        error = statistics.stdev(times) / statistics.fmean(times) / math.sqrt(ended)
        mean, spread = total / ended, math.exp(stdtrit(ended - 1, 0.95) * error)
        yield _estimate(wanted, mean, basis, (mean / spread, mean * spread))
