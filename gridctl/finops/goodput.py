"""Where GPU-hours went, what they cost, and what restarts would have cost."""

import math
import time

import msgspec

from gridagent.plural import plural
from gridctl.errors import UsageError
from gridctl.finops.figure import CONFIGURED, FRACTION, MEASURED, PRIOR, Figure, amount, derived, exact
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
from gridctl.finops.scenario import Scenario, assumptions, figure_table
from gridctl.history.report import charts
from gridctl.history.report.document import Block, Section, Table, Text
from gridctl.model.fleet import join_names

_PRICING = (USD_PER_GPU_H, GPUS_PER_NODE, NODE_KW, IDLE_NODE_KW, RESTART_H)
#: Used only without a record.
MODEL_INPUTS = (NODES, SPARES, FAULT_RATE, RECOVERY_S)
INPUTS = (*_PRICING, *MODEL_INPUTS)

USES = (
    "productive repeated_steps stalled swap_pauses checkpoint_stalls stragglers start_up idle_spares unknown"
).split()
GPU_H = "GPU-h"
_MODEL_DAYS = 30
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


def compute(scenario: Scenario, ledger: Ledger) -> Goodput:
    """Price a ledger or, if it is empty, a month of the scenario. Raises `UsageError`."""
    recorded = bool(ledger.jobs or ledger.spare_gpu_h)
    total, uses, restarts = _recorded(scenario, ledger) if recorded else _expected(scenario)
    parts = [_priced(use, uses[use], total.value, scenario) for use in USES]
    energy = [part.kwh for part in parts]
    kwh = derived(*_summed(energy), "kWh", energy)
    return Goodput(
        job=ledger.job,
        recorded=recorded,
        from_unix_s=ledger.from_unix_s if recorded else None,
        until_unix_s=ledger.until_unix_s if recorded else None,
        goodput=_scaled(uses["productive"], total.value),
        total=Part(name="total", share=1.0, gpu_h=total, usd=_usd(total, scenario), kwh=kwh),
        parts=parts,
        restarts=restarts,
        jobs={job: {use: own.gpu_h.get(use, 0.0) for use in USES} for job, own in ledger.jobs.items()},
        inputs=scenario.used(_PRICING if recorded else INPUTS),
        overstated_jobs=ledger.quorum_jobs,
    )


def _recorded(scenario: Scenario, ledger: Ledger) -> tuple[Figure, dict[str, Figure], Restarts]:
    jobs = ledger.jobs.values()
    gpu_h = {use: math.fsum(job.gpu_h.get(use, 0.0) for job in jobs) for use in USES}
    gpu_h["idle_spares"] = ledger.spare_gpu_h
    total = math.fsum(gpu_h.values())

    def measured(value: float, *uses: str) -> Figure:
        doubt = math.fsum(job.doubt_gpu_h.get(use, 0.0) for job in jobs for use in uses)
        high = value + doubt + gpu_h["unknown"] * ("productive" in uses)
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


def _expected(scenario: Scenario) -> tuple[Figure, dict[str, Figure], Restarts]:
    if (nodes := scenario.get(NODES)) is None:
        raise UsageError("no job has been recorded: give --nodes for the goodput to expect of a fleet")
    per_node, rate = scenario[GPUS_PER_NODE], scenario[FAULT_RATE]
    spares = scenario.get(SPARES) or exact(0, "nodes", PRIOR)
    job_gpu_h, spare_gpu_h = (n.value * per_node.value * _MODEL_DAYS * 24 for n in (nodes, spares))
    # An expectation is not a measurement, even if all its inputs are.
    size = [nodes, per_node, exact(_MODEL_DAYS, "d", "configured")]
    faults_per_h = [end * nodes.value / 24_000 for end in _ends(rate)]

    def lost(outage: Figure, unit_h: float, rates: list[float] = faults_per_h) -> Figure:
        """A fault during an outage begins it again, so the job runs if none came within an outage's time."""
        value, low, high = (
            -math.expm1(-faults * length * unit_h) * job_gpu_h
            for faults, length in zip(rates, _ends(outage), strict=True)
        )
        return derived(value, low, high, GPU_H, [*size, rate, outage], "one job on all nodes")

    uses = dict.fromkeys(USES, exact(0.0, GPU_H, PRIOR, "not modelled"))
    outage = (scenario[RESTART_H], 1.0) if _no_spares(spares) else (scenario[RECOVERY_S], 1 / 3600)
    uses["stalled"] = lost(*outage)
    uses["idle_spares"] = derived(spare_gpu_h, spare_gpu_h, spare_gpu_h, GPU_H, [*size, spares])
    uses["productive"] = _less(exact(job_gpu_h, GPU_H, PRIOR), uses["stalled"])
    value, low, high = (faults * _MODEL_DAYS * 24 for faults in faults_per_h)
    count, total = derived(value, low, high, "", [*size, rate]), job_gpu_h + spare_gpu_h
    # Both sides suffer the same faults.
    gains = [
        _less(lost(scenario[RESTART_H], 1, [faults] * 3), lost(*outage, [faults] * 3))
        for faults in faults_per_h
    ]
    saved = derived(gains[0].value, min(g.low for g in gains), max(g.high for g in gains), GPU_H, gains)
    if _no_spares(spares):
        saved = derived(0, 0, 0, GPU_H, [spares])
    restarts = _restarts(
        scenario, count, (uses["stalled"], lost(scenario[RESTART_H], 1), saved), uses["idle_spares"]
    )
    return derived(total, total, total, GPU_H, [*size, spares]), uses, restarts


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
    power = {"productive": busy, "repeated_steps": busy, "idle_spares": idle}.get(use, waiting)
    kwh = _product(gpu_h, derived(*_ends(_scaled(power, per_node.value)), "kW", [power, per_node]), "kWh")
    return Part(name=use, share=gpu_h.value / total_gpu_h, gpu_h=gpu_h, usd=_usd(gpu_h, scenario), kwh=kwh)


def _ends(figure: Figure) -> tuple[float, float, float]:
    return figure.value, figure.low, figure.high


def _summed(figures: list[Figure]) -> tuple[float, float, float]:
    value, low, high = map(math.fsum, zip(*map(_ends, figures), strict=True))
    return value, low, high


def _scaled(figure: Figure, whole: float) -> Figure:
    return derived(figure.value / whole, figure.low / whole, figure.high / whole, FRACTION, [figure])


def _less(one: Figure, other: Figure) -> Figure:
    return derived(one.value - other.value, one.low - other.high, one.high - other.low, GPU_H, [one, other])


def _product(one: Figure, other: Figure, unit: str) -> Figure:
    corners = [a * b for a in _ends(one) for b in _ends(other)]
    return derived(corners[0], min(corners), max(corners), unit, [one, other], "both inputs at their ends")


def _usd(gpu_h: Figure, scenario: Scenario) -> Figure:
    return _product(gpu_h, scenario[USD_PER_GPU_H], "USD")


def summary(result: Goodput) -> list[str]:
    """Return the result in plain sentences."""
    total, restarts = result.total, result.restarts
    whole = f"{_rounded(total.gpu_h, GPU_H)}, worth {_rounded(total.usd, 'USD')}"
    if result.recorded:
        whose = f"Job {result.job}" if result.job else "The fleet"
        lines = [f"{whose} used {whole}. Of that, {result.goodput} advanced training."]
        if result.overstated_jobs:
            lines[0] += (
                f" This overstates goodput: with quorum steps ({join_names(result.overstated_jobs)}),"
                " the time of a slow or absent replica counts as productive."
            )
    else:
        lines = [f"Of {whole} in {_MODEL_DAYS} days, expect at most {result.goodput} to advance training."]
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
    parts = [part for part in result.parts if result.recorded or part.gpu_h.value]
    rows = [
        [
            _label(part.name),
            *(_rounded(one, unit) for one, unit in ((part.gpu_h, ""), (part.usd, "USD"), (part.kwh, ""))),
        ]
        for part in (*parts, result.total)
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
        charts.Stack("GPU-hours by use", GPU_H, [charts.Part(_label(p.name), p.gpu_h.value) for p in parts]),
        Table(heads, rows),
    ]
    return [
        Section("Goodput", blocks),
        *_by_job(result),
        _against_restarts(result.restarts),
        assumptions(result.inputs),
    ]


def _rounded(figure: Figure, unit: str) -> str:
    """Round an exact total like its parts, or one of them could look larger than it."""
    interval = msgspec.structs.replace(figure, unit=unit).interval
    return amount(figure.value, unit) + (f" ({interval})" if interval else "")


def _label(use: str) -> str:
    return use.replace("_up", "-up").replace("_", " ")


def _scope(result: Goodput) -> str:
    if not result.recorded:
        alone = _no_spares(result.inputs.get(SPARES.name))
        cover = "no wait for repairs" if alone else "a spare ready for every fault"
        return (
            f"Expected, not recorded: one job on all nodes, and {cover}. Checkpoints,"
            " stragglers and start-up are not modelled."
        )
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
        share = amount(uses["productive"] / total, FRACTION) + ", overstated" * (
            job in result.overstated_jobs
        )
        rows.append([job, amount(total), share, loss])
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
