"""Back-test `finops spares` and `finops forecast` on the public InfiniteHBD trace, beside a binomial model.

Each model is fitted on one half of the trace and judged on the other. The trace has no prices, so the
forecast is judged by the faults and the node-hours out of service, from which its spend follows.

usage: python benchmarks/finops_backtest.py PATH/fault_trace.json [--nodes 400]
"""

import argparse
import json
import math
from collections import Counter
from pathlib import Path

import numpy as np

from gridctl.finops.inputs.spares import CORRELATION, DOWN_FRACTION
from gridctl.finops.measure import fault_rate, repair_time
from gridctl.finops.record import NodeRecord, Outage, Record
from gridctl.finops.scenario import Scenario
from gridctl.finops.spares.down import Down
from gridctl.finops.spares.fit import fitted
from gridctl.finops.spend.forecast import by_month
from gridctl.finops.spend.hourly import HOURS_PER_MONTH

SUBSETS = 200
MODELS = {"beta-binomial": {}, "binomial": {"correlation": "0"}}
Span = tuple[int, float, float]  #: node, from, until, in seconds
Window = tuple[float, float]


def read_trace(path: Path) -> tuple[list[Span], float]:
    """Return the outages and the trace's end. A node's overlapping faults are one outage."""
    events = sorted(json.loads(path.read_text()), key=lambda event: event["event_time"])
    numbers: dict[str, int] = {}
    since: dict[int, float] = {}
    faults: Counter[int] = Counter()
    spans = []
    for event in events:
        node, t_s = numbers.setdefault(event["node_id"], len(numbers)), event["event_time"] * 86400
        faults[node] += 1 if event["event_type"] == "fault_start" else -1
        since.setdefault(node, t_s)
        if not faults[node]:
            spans.append((node, since.pop(node), t_s))
    return spans + [(node, t_s, math.inf) for node, t_s in since.items()], events[-1]["event_time"] * 86400


def learn(spans: list[Span], nodes: int, window: Window) -> Scenario:
    """Fit on what a controller would have known at the window's end."""
    begin, end = window
    record = Record(
        from_unix_s=begin,
        until_unix_s=end,
        nodes=[NodeRecord(name=str(node), from_unix_s=begin) for node in range(nodes)],
        outages=[
            Outage(node=str(node), from_unix_s=max(start, begin), until_unix_s=stop if stop <= end else None)
            for node, start, stop in spans
            if start < end and stop > begin
        ],
    )
    faults = sum(begin <= start < end for _, start, _ in spans)
    return fitted(Scenario(dict([fault_rate(faults, record.node_days), *repair_time(record)])), record)


def judge_spares(scenario: Scenario, spans: list[Span], groups: np.ndarray, window: Window) -> None:
    times = np.arange(*window, 900)
    down = np.zeros((groups.shape[1], len(times)))
    for node, start, stop in spans:
        down[node, (start <= times) & (times < stop)] = 1
    counts, size = groups @ down, int(groups[0].sum())
    print(f" {size} nodes, {counts.mean() / size:.2%} down")
    for name, edits in MODELS.items():
        model = Down(scenario.value(DOWN_FRACTION), scenario.edited(edits).value(CORRELATION))
        low, high, p95, p99 = (model.quantile(size, level) for level in (0.1, 0.9, 0.95, 0.99))
        print(
            f"  {name:14} 95 %: {p95} spares, enough {(counts <= p95).mean():.1%};"
            f" 99 %: {p99} spares, enough {(counts <= p99).mean():.1%};"
            f" nodes down within P10 to P90 {((low <= counts) & (counts <= high)).mean():.1%}"
        )
    print(f"  in hindsight, 99 % took {np.quantile(counts, 0.99, method='inverted_cdf'):.0f} spares")


def judge_months(scenario: Scenario, spans: list[Span], nodes: int, window: Window) -> None:
    edges = np.arange(*window, HOURS_PER_MONTH * 3600)
    _, starts, stops = np.array(spans).T
    seen = {
        "faults": np.histogram(starts, edges)[0],
        "down_node_h": np.diff([(stops.clip(max=t) - starts.clip(max=t)).sum() / 3600 for t in edges]),
    }
    for quantity, values in seen.items():
        print(f" {quantity} by month: {', '.join(f'{value:.0f}' for value in values)}")
        for name, edits in MODELS.items():
            asked = scenario.edited({**edits, "nodes": str(nodes), "months": str(len(values))})
            bands = [getattr(month, quantity) for month in by_month(asked, Record())]
            inside = sum(band.p10 <= value <= band.p90 for band, value in zip(bands, values, strict=True))
            print(f"  {name:14} {inside} of {len(values)} within {bands[0].p10:.0f} to {bands[0].p90:.0f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("trace", type=Path, nargs="?", help="fault_trace.json, or its folder")
    parser.add_argument("--nodes", type=int, default=400, help="the trace omits nodes that never failed")
    given = parser.parse_args()
    if not given.trace:
        print("skipped: give the path of InfiniteHBD's fault_trace.json")
        return
    try:
        spans, end_s = read_trace(given.trace / "fault_trace.json" if given.trace.is_dir() else given.trace)
    except (OSError, ValueError, LookupError, TypeError) as error:
        parser.error(f"cannot read {given.trace} as an InfiniteHBD trace: {error}")
    if (named := max(spans)[0] + 1) > given.nodes:
        parser.error(f"the trace names {named} nodes: raise --nodes")
    rng, halves = np.random.default_rng(0), ((0.0, end_s / 2), (end_s / 2, end_s))
    for title, (known, unseen) in (("first", halves), ("second", halves[::-1])):
        scenario = learn(spans, given.nodes, known)
        print(f"fitted on the {title} half, judged on the other")
        for name, figure in scenario.figures.items():
            print(f" {name}: {figure}, {figure.source}: {figure.basis}")
        for size in (32, 128, given.nodes):
            groups = np.array([rng.permutation(given.nodes) < size for _ in range(SUBSETS)])
            judge_spares(scenario, spans, groups, unseen)
        judge_months(scenario, spans, given.nodes, unseen)


if __name__ == "__main__":
    main()
