"""Where GPU-hours went, what they cost, and what restarts would have cost."""

import math
import time
from collections.abc import Mapping

import msgspec

from gridagent.common.plural import plural
from gridctl.errors import UsageError
from gridctl.finops.figure import (
    CONFIGURED,
    FRACTION,
    KNOWN_SHARE_MIN,
    MEASURED,
    PRIOR,
    TOO_LITTLE,
    Figure,
    amount,
    derived,
    exact,
    too_little,
)
from gridctl.finops.inputs import Input, spend
from gridctl.finops.inputs.common import (
    FAULT_RATE,
    GPUS_PER_NODE,
    IDLE_NODE_KW,
    NODE_KW,
    NODES,
    RECOVERY_S,
    RESTART_H,
    SPARES,
    USD_PER_GPU_H,
)
from gridctl.finops.ledger import Ledger
from gridctl.finops.record import Record
from gridctl.finops.scenario import Scenario, assumptions, figure_table
from gridctl.finops.spend.expected import Expected
from gridctl.finops.spend.pool import job_fitted, with_pool
from gridctl.finops.spend.values import Values, completed, sampled
from gridctl.history.report import charts
from gridctl.history.report.document import Block, Section, Table, Text
from gridctl.history.review.facts import Cost
from gridctl.model.display.units import ASSUMED, money
from gridctl.model.fleet import join_names

_PRICING = (USD_PER_GPU_H, GPUS_PER_NODE, NODE_KW, IDLE_NODE_KW, RESTART_H)
#: Used only without a record.
MODEL_INPUTS = (NODES, SPARES, FAULT_RATE, RECOVERY_S)
INPUTS = (*_PRICING, *MODEL_INPUTS)

USES = (
    "productive repeated_steps stalled swap_pauses checkpoint_stalls stragglers start_up idle_spares unknown"
).split()
GPU_H = "GPU-h"
_UNUSED = ("idle_nodes", "broken_nodes")
#: The forecast's items by use.
_MODELLED = {
    "stalled": ("waiting", "restarts"),
    "swap_pauses": ("swap_pauses", "swap_overhead"),
    "checkpoint_stalls": ("checkpoint_stalls",),
}
_MODEL_DAYS = 30
_DRAWS_MIN, _DRAWS_MAX, _NODE_DRAWS_MAX = 40, 200, 1_000_000
_JOBS_SHOWN = 20


class Part(msgspec.Struct, frozen=True, kw_only=True):
    """One use of GPU-hours, or their total."""

    name: str
    share: float
    gpu_h: Figure
    usd: Figure
    kwh: Figure


class Restarts(msgspec.Struct, frozen=True, kw_only=True):
    """The interruptions that hot-swap handled, had each been a restart."""

    interruptions: Figure
    hot_swap_gpu_h: Figure
    restart_gpu_h: Figure
    restart_usd: Figure
    saved_usd: Figure
    saved_after_spares_usd: Figure | None  #: None for one job: spares belong to the fleet


class Goodput(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `gridctl finops goodput`."""

    job: str  #: "": the fleet
    recorded: bool  #: False: what a scenario leads one to expect
    from_unix_s: float | None
    until_unix_s: float | None
    goodput: Figure
    total: Part
    parts: list[Part]
    restarts: Restarts
    jobs: dict[str, dict[str, float]]  #: job -> use -> GPU-hours
    inputs: dict[str, Figure]
    overstated_jobs: list[str] = []  #: they take quorum steps
    missing_gpu_h: dict[str, float] = {}  #: see `Ledger`; beside `total`
    unused: list[Part] = []  #: idle and broken nodes, beside `total`
    lost: Part  #: all known uses but the productive one, with `unused`
    too_little: str = ""  #: why `goodput` says nothing


def compute(scenario: Scenario, ledger: Ledger, record: Record | None = None) -> Goodput:
    """Price a ledger or, if it is empty, a month of the scenario. Raises `UsageError`."""
    recorded = not ledger.is_empty
    figures = {} if recorded else _modelled(scenario, record or Record())
    total, uses, restarts = _recorded(scenario, ledger) if recorded else _expected(scenario, figures)
    parts = [_priced(use, uses[use], total.value, scenario) for use in USES]
    energy = [part.kwh for part in parts]
    kwh = derived(*_summed(energy), "kWh", energy)
    unused = [
        _priced(use, exact(gpu_h, GPU_H, MEASURED), total.value, scenario)
        for use, gpu_h in zip(_UNUSED, (ledger.idle_gpu_h, ledger.broken_gpu_h), strict=True)
        if recorded and not ledger.job
    ]
    return Goodput(
        unused=unused,
        lost=_lost([*parts[1:-1], *unused], scenario),
        too_little=_too_little({use: one.value for use, one in uses.items()}) if recorded else "",
        job=ledger.job,
        recorded=recorded,
        from_unix_s=ledger.from_unix_s if recorded else None,
        until_unix_s=ledger.until_unix_s if recorded else None,
        goodput=_scaled(uses["productive"], total.value),
        total=Part(name="total", share=1.0, gpu_h=total, usd=_usd(total, scenario), kwh=kwh),
        parts=parts,
        restarts=restarts,
        jobs={job: {use: own.gpu_h.get(use, 0.0) for use in USES} for job, own in ledger.jobs.items()},
        inputs=scenario.used(_PRICING) | {one.name: figures[one] for one in spend.TIME_INPUTS if figures},
        overstated_jobs=ledger.quorum_jobs,
        missing_gpu_h=ledger.missing_gpu_h,
    )


def _recorded(scenario: Scenario, ledger: Ledger) -> tuple[Figure, dict[str, Figure], Restarts]:
    jobs = ledger.jobs.values()
    gpu_h = {use: math.fsum(job.gpu_h.get(use, 0.0) for job in jobs) for use in USES}
    gpu_h["idle_spares"] = ledger.spare_gpu_h
    total = math.fsum(gpu_h.values())

    def measured(value: float, *uses: str) -> Figure:
        doubt = math.fsum(job.doubt_gpu_h.get(use, 0.0) for job in jobs for use in uses)
        high = value + doubt
        if "productive" in uses:
            high += gpu_h["unknown"]
        return derived(value, max(0.0, value - doubt), min(total, high), GPU_H, (), "the fleet's history")

    uses = {use: measured(gpu_h[use], use) for use in USES}
    restart_h, crashed = scenario[RESTART_H], sum(job.recovery_gpus for job in jobs)
    gpus = crashed + sum(job.swap_gpus for job in jobs)
    restart = derived(
        gpus * restart_h.value,
        crashed * restart_h.low,
        gpus * restart_h.high,
        GPU_H,
        [restart_h],
        "at the low end, no node that was swapped in time would have failed",
    )
    count = exact(sum(job.swaps + job.recoveries for job in jobs), "", MEASURED)
    lost = measured(sum(job.handover_gpu_h for job in jobs), "swap_pauses", "stalled")
    spares = None if ledger.job else uses["idle_spares"]
    return (
        exact(total, GPU_H, MEASURED),
        uses,
        _restarts(scenario, count, (lost, restart, _less(restart, lost)), spares),
    )


def _too_little(gpu_h: Mapping[str, float]) -> str:
    """Return why these hours, by use, show no goodput, or ""."""
    held = math.fsum(hours for use, hours in gpu_h.items() if use != "idle_spares")
    known = 1 - gpu_h["unknown"] / held if held else 0.0
    if known >= KNOWN_SHARE_MIN:
        return ""
    found = f"steps are known for {amount(known, FRACTION, 2)} of job time" if held else "no job ran"
    return too_little(found, amount(KNOWN_SHARE_MIN, FRACTION) if held else "one that reports steps")


def _lost(parts: list[Part], scenario: Scenario) -> Part:
    hours, energy = [part.gpu_h for part in parts], [part.kwh for part in parts]
    gpu_h, kwh = derived(*_summed(hours), GPU_H, hours), derived(*_summed(energy), "kWh", energy)
    share = math.fsum(part.share for part in parts)
    return Part(name="lost", share=share, gpu_h=gpu_h, usd=_usd(gpu_h, scenario), kwh=kwh)


def _modelled(scenario: Scenario, record: Record) -> dict[Input, Figure]:
    if scenario.get(NODES) is None:
        raise UsageError("no job has been recorded: give --nodes for the goodput to expect of a fleet")
    return completed(with_pool(job_fitted(scenario), record), record, spend.FORECAST_INPUTS)


def _month(values: Values) -> dict[str, float]:
    """Return a month's GPU-hours in the forecast's model: by use, and against restarts."""
    model, hours = Expected(values), _MODEL_DAYS * 24
    lost, bare = model.lost_gpu_h({}), model.lost_gpu_h({spend.SWAP_SUCCESS: 0.0})
    per_h = {use: sum(lost[item] for item in items) for use, items in _MODELLED.items()} | {
        "productive": max(0.0, values[NODES] * values[GPUS_PER_NODE] - sum(lost.values())),
        "idle_spares": values[SPARES] * values[GPUS_PER_NODE],
        "faults": values[NODES] * values[FAULT_RATE] / 24_000,
        "swapping": lost["restarts"] + lost["swap_pauses"],
        "restarting": bare["restarts"],
    }
    per_h["saved"] = per_h["restarting"] - per_h["swapping"]
    return {name: rate * hours for name, rate in per_h.items()}


def _expected(
    scenario: Scenario, figures: Mapping[Input, Figure]
) -> tuple[Figure, dict[str, Figure], Restarts]:
    nodes, spares, per_node = (figures[one] for one in (NODES, SPARES, GPUS_PER_NODE))
    count = min(_DRAWS_MAX, max(_DRAWS_MIN, _NODE_DRAWS_MAX // round(nodes.value)))
    central, *drawn = map(_month, sampled(figures, count))
    # An expectation is not a measurement, even if all its inputs are.
    rests_on = [exact(_MODEL_DAYS, "d", CONFIGURED), *(figures[one] for one in spend.TIME_INPUTS)]

    def figure(name: str, unit: str = GPU_H) -> Figure:
        if name not in central:
            return exact(0.0, GPU_H, PRIOR, "not modelled")
        ends = sorted(month[name] for month in drawn)
        return derived(
            central[name], ends[count // 20], ends[-1 - count // 20], unit, rests_on, "as forecast"
        )

    uses = {use: figure(use) for use in USES}
    compared = figure("swapping"), figure("restarting"), figure("saved")
    total = (nodes.value + spares.value) * per_node.value * _MODEL_DAYS * 24
    return (
        derived(total, total, total, GPU_H, [rests_on[0], nodes, spares, per_node]),
        uses,
        _restarts(scenario, figure("faults", ""), compared, uses["idle_spares"]),
    )


def _no_spares(spares: Figure | None) -> bool:
    """Return whether a person asked about a fleet without spares, in which nothing can be swapped."""
    return spares is not None and spares.source == CONFIGURED and not spares.value


def _restarts(
    scenario: Scenario, count: Figure, gpu_h: tuple[Figure, Figure, Figure], spares: Figure | None
) -> Restarts:
    lost, restart, saved = gpu_h
    return Restarts(
        interruptions=count,
        hot_swap_gpu_h=lost,
        restart_gpu_h=restart,
        restart_usd=_usd(restart, scenario),
        saved_usd=_usd(saved, scenario),
        saved_after_spares_usd=_usd(_less(saved, spares), scenario) if spares else None,
    )


def _priced(use: str, gpu_h: Figure, total_gpu_h: float, scenario: Scenario) -> Part:
    busy, idle, per_node = scenario[NODE_KW], scenario[IDLE_NODE_KW], scenario[GPUS_PER_NODE]
    # A GPU that waits in a collective draws something between the two.
    waiting = derived((busy.value + idle.value) / 2, idle.low, busy.high, "kW", [busy, idle])
    power = {
        "productive": busy,
        "repeated_steps": busy,
        **dict.fromkeys(("idle_spares", *_UNUSED), idle),
    }.get(use, waiting)
    kwh = _product(gpu_h, derived(*_ends(_scaled(power, per_node.value)), "kW", [power, per_node]), "kWh")
    return Part(
        name=use,
        share=gpu_h.value / (total_gpu_h or math.inf),
        gpu_h=gpu_h,
        usd=_usd(gpu_h, scenario),
        kwh=kwh,
    )


def _ends(figure: Figure) -> tuple[float, float, float]:
    return figure.value, figure.low, figure.high


def _summed(figures: list[Figure]) -> tuple[float, float, float]:
    value, low, high = map(math.fsum, zip(*map(_ends, figures), strict=True))
    return value, low, high


def _scaled(figure: Figure, whole: float) -> Figure:
    whole = whole or math.inf
    return derived(figure.value / whole, figure.low / whole, figure.high / whole, FRACTION, [figure])


def _less(one: Figure, other: Figure) -> Figure:
    return derived(one.value - other.value, one.low - other.high, one.high - other.low, GPU_H, [one, other])


def _product(one: Figure, other: Figure, unit: str) -> Figure:
    corners = [a * b for a in _ends(one) for b in _ends(other)]
    return derived(corners[0], min(corners), max(corners), unit, [one, other], "both inputs at their ends")


def _usd(gpu_h: Figure, scenario: Scenario) -> Figure:
    return _product(gpu_h, scenario[USD_PER_GPU_H], "USD")


def cost(result: Goodput) -> str:
    """Return what did not go into training, in a sentence that the review and the console share."""
    losses = sorted([*result.parts[1:-1], *result.unused], key=lambda part: -part.usd.value)
    items = ", ".join(f"{_label(p.name)} {_dollars(p.usd.value)}" for p in losses if p.usd.value >= 0.005)
    price, lost = result.inputs[USD_PER_GPU_H.name], result.lost
    at = ASSUMED if price.source == PRIOR else f"at {price.text}"
    least = "at least " if result.parts[-1].share >= 0.01 else ""  # unknown time may hide more
    return f"Lost and idle time cost {least}{_dollars(lost.usd.value)}{f' ({items})' if items else ''}, {at}."


def _dollars(usd: float) -> str:
    """Round large sums like the tables beside them."""
    return money(usd) if usd < 100 else amount(usd, "USD")


def period_cost(scenario: Scenario, ledger: Ledger) -> Cost:
    """Return the cost of a ledger that is not empty."""
    result = compute(scenario, ledger)
    return Cost(
        summary=cost(result),
        usd=result.lost.usd.value,
        gpu_h={part.name: part.gpu_h.value for part in (*result.parts[1:-1], *result.unused)},
        price_assumed=scenario[USD_PER_GPU_H].source == PRIOR,
    )


def summary(result: Goodput) -> list[str]:
    """Return the result in plain sentences."""
    total, restarts = result.total, result.restarts
    whole = f"{_rounded(total.gpu_h, GPU_H)}, worth {_rounded(total.usd, 'USD')}"
    if result.recorded:
        whose = f"Job {result.job}" if result.job else "The fleet"
        lines = [
            f"{whose} used {whole}. Of that, {result.goodput} advanced training."
            if not result.too_little
            else f"Goodput is unknown: {result.too_little}."
        ]
        if result.overstated_jobs:
            lines[0] += (
                f" This overstates goodput: with quorum steps ({join_names(result.overstated_jobs)}),"
                " the time of a slow or absent replica counts as productive."
            )
    else:
        pool = plural(round(result.inputs[SPARES.name].value), "spare")
        lines = [
            f"With {pool}, expect {result.goodput} to advance training, of {whole} in {_MODEL_DAYS} days."
        ]
    lines[0] += f" {cost(result)}"
    if missing := result.missing_gpu_h:
        lines.append(
            f"While it had fewer ranks than its full size, {join_names(missing)} also went without"
            f" {amount(math.fsum(missing.values()), GPU_H)} of training."
        )
    if _no_spares(result.inputs.get(SPARES.name)):
        lines.append("Without spares, every fault costs a restart and hot-swap saves nothing.")
    elif restarts.interruptions.value:
        count = (
            plural(round(restarts.interruptions.value), "interruption") if result.recorded else "the faults"
        )
        net = restarts.saved_after_spares_usd
        after = f", or {net} after paying for idle spares" if net and net != restarts.saved_usd else ""
        lines.append(
            f"Against restarts for {count}, hot-swap saves an estimated {restarts.saved_usd}{after}."
            " That is before its overhead and adoption: `gridctl finops restart` tells whether it pays."
        )
    return lines


def sections(result: Goodput) -> list[Section]:
    """Return the result as a part of a document."""
    parts = [part for part in result.parts if part.gpu_h.value]
    rows = [
        [
            _label(part.name) + (", besides" if part in result.unused else ""),
            *(_rounded(one, unit) for one, unit in ((part.gpu_h, ""), (part.usd, "USD"), (part.kwh, ""))),
        ]
        for part in (*parts, result.total, *result.unused)
        if part.gpu_h.value
    ]
    first = result.parts[0]
    heads = [
        "use",
        f"GPU-h, {first.gpu_h.source}",
        f"cost, {first.usd.source}",
        f"kWh, {result.total.kwh.source}",
    ]
    blocks: list[Block] = [
        *map(Text, summary(result)),
        Text(_scope(result)),
        *([] if result.too_little else _chart(parts)),
        Table(heads, rows),
    ]
    return [
        Section("Goodput", blocks),
        *_by_job(result),
        _against_restarts(result.restarts),
        assumptions(result.inputs),
    ]


def _chart(parts: list[Part]) -> list[Block]:
    """Return the chart, unless it would be one bar."""
    if sum(part.share >= 0.01 for part in parts) < 2:
        return []
    return [
        charts.Stack(
            "GPU-hours by use", GPU_H, [charts.ChartShare(_label(p.name), p.gpu_h.value) for p in parts]
        )
    ]


def _rounded(figure: Figure, unit: str) -> str:
    """Round an exact total like its parts, or one of them could look larger than it."""
    interval = msgspec.structs.replace(figure, unit=unit).interval
    return amount(figure.value, unit) + (f" ({interval})" if interval else "")


def _label(use: str) -> str:
    return use.replace("_up", "-up").replace("_", " ")


def _scope(result: Goodput) -> str:
    if not result.recorded:
        return "Expected by the forecast's model, not recorded. Stragglers and start-up are not modelled."
    begin, end = (
        time.strftime("%Y-%m-%d %H:%M", time.gmtime(t)) for t in (result.from_unix_s, result.until_unix_s)
    )
    return f"Recorded from {begin} to {end} UTC. Unknown time does not count as productive."


def _by_job(result: Goodput) -> list[Section]:
    if result.job or not result.jobs:
        return []
    rows = []
    for job, uses in sorted(result.jobs.items(), key=lambda item: -sum(item[1].values()))[:_JOBS_SHOWN]:
        total, worst = sum(uses.values()), max(USES[1:], key=uses.__getitem__)
        loss = f"{_label(worst)}: {amount(uses[worst], GPU_H)}" if uses[worst] else ""
        share = amount(uses["productive"] / total, FRACTION) + (
            ", overstated" if job in result.overstated_jobs else ""
        )
        rows.append([job, amount(total), TOO_LITTLE if _too_little(uses) else share, loss])
    title = "Goodput by job" if len(rows) == len(result.jobs) else f"Goodput of the {len(rows)} largest jobs"
    return [Section(title, [Table(["job", GPU_H, "goodput", "largest loss"], rows)])]


def _against_restarts(restarts: Restarts) -> Section:
    net = restarts.saved_after_spares_usd
    figures = {
        "interruptions": restarts.interruptions,
        "lost with hot-swap": restarts.hot_swap_gpu_h,
        "lost with restarts": restarts.restart_gpu_h,
        "cost of restarts": restarts.restart_usd,
        "saved": restarts.saved_usd,
        "saved, less idle spares": None if net == restarts.saved_usd else net,
    }
    table = figure_table({name: one for name, one in figures.items() if one})
    none = Text("No swap or recovery took place.")
    return Section("The same incidents with restarts", [table if restarts.interruptions.value else none])
