"""Estimate a plan's cost before it is confirmed, and choose its transport. Pure."""

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from gridagent.wire import BACKEND_MEMORY_BYTES, COPY_STEPS, SessionReport
from gridctl.assess.costs import Comparison, Situation, compare, priors
from gridctl.assess.fabric import slowest
from gridctl.assess.forecast import DAY_H, Forecast
from gridctl.errors import Refused
from gridctl.model.cluster.fabric import FabricPath
from gridctl.model.display import units
from gridctl.model.plans import Cost
from gridctl.model.policy import Policy
from gridctl.model.recovery.transfers import Transfer, TransferOutcome
from gridctl.runbook.swap.prediction import Predictor
from gridctl.runbook.swap.selection import Selection

#: Assumed for connecting a new communicator, which a stalled job waits for.
_CONNECT_S = 2.0

#: Assumed for a script whose start nobody has measured.
_STARTUP_S = 15.0
LEAD_STEPS = 3
WARMUP_STEPS = 3
#: In a stalled job, only as many as DDP needs to find its buckets: all ranks wait for each extra step.
WARMUP_STEPS_STALLED = 2
#: The steps in which a temporary standby is hot: while its cost is measured, the join, and the lead.
_HOT_STEPS = 3 + LEAD_STEPS


def choose_transport(
    selection: Selection, reports: Sequence[SessionReport], policy: Policy, predictor: Predictor
) -> Transfer:
    """Return the transport for the ranks of `reports`. Raises `Refused` if the requested one is ruled out."""

    def option(transport: str) -> Transfer:
        bytes_per_s, runs = predictor.bandwidth(transport)
        return Transfer(
            transport=transport,
            backend=predictor.backend,
            bytes_per_s=bytes_per_s,
            measured_runs=runs,
            probed=bool(predictor.probed_bytes_per_s(transport)),
        )

    requested, obstacle = selection.request.transport, _obstacle(reports, policy)
    if selection.leaves_domain:
        obstacle = "state goes to another tenant's node only encrypted"
    if requested == "backend" and obstacle:
        raise Refused(
            "not-possible", f"cannot use --transport backend: {obstacle}. Omit it to use encrypted TCP"
        )
    if requested:
        return replace(option(requested), why="as requested")
    tcp, backend = option("tcp"), option("backend")
    if not policy.allow_unencrypted_transport:
        return replace(tcp, why="the default; the optional allow_unencrypted_transport may be faster")
    if obstacle:
        return replace(tcp, why=obstacle)
    saved_s = predictor.state_bytes * (1 / tcp.bytes_per_s - 1 / backend.bytes_per_s)
    if selection.standing and saved_s < _CONNECT_S:
        return replace(tcp, why="connecting the job's backend would keep the job stalled for longer")
    if not backend.measured_runs:  # an assumption must not keep it from ever being measured
        return replace(backend, why="the policy allows it, and this run will measure it")
    if saved_s <= 0:
        return replace(tcp, why=f"the job's backend is no faster ({backend.bandwidth})")
    return replace(backend, why=f"faster than encrypted TCP ({tcp.bandwidth})")


def _obstacle(reports: Sequence[SessionReport], policy: Policy) -> str:
    """Return what rules the job's backend out, or ""."""
    if not policy.allow_unencrypted_transport:
        return "the job's backend needs allow_unencrypted_transport = true in policy.toml"
    if policy.attestation_mode == "require":
        return "the policy requires attestation, so state travels only under the attested key"
    for report in reports:
        if not report.backend:
            return f"the gridagent or the backend of rank {report.rank} cannot send state point to point"
        if report.device_free_bytes is not None and report.device_free_bytes < BACKEND_MEMORY_BYTES:
            return (
                f"rank {report.rank} has {units.size(report.device_free_bytes)} of free device memory,"
                f" and the job's backend needs {units.size(BACKEND_MEMORY_BYTES)}"
            )
    return ""


def estimate_cost(
    selection: Selection,
    reports: Sequence[SessionReport],
    policy: Policy,
    outcomes: Sequence[TransferOutcome],
    forecasts: Mapping[str, Forecast],
    paths: Sequence[FabricPath] = (),
) -> Cost:
    """Estimate the pause, the preparation time, and the cost of acting now versus waiting.

    Args:
        outcomes: of earlier runs, oldest first.
        forecasts: by node; a missing node gets the base rate.

    Raises:
        Refused: the requested transport is ruled out.
    """
    pairs = list(zip(selection.moves, reports, strict=False))
    following = [r for move, r in pairs if move.source.state_from == "shadow" and move in selection.to_parked]
    step_bytes = sum(map(_step_bytes, following))
    streamed = [report for move, report in pairs if not move.source.state_from]
    travelling = [*streamed, *following]
    predictor = Predictor(
        outcomes=outcomes,
        job=selection.job.name,
        state_bytes=_state_bytes(travelling or reports),
        ranks=len(travelling) or 1,
        backend=reports[0].backend if reports else "",
        way=slowest(((move.source.node, move.target.node) for move in selection.moves), paths),
        in_pause=bool(streamed or selection.way.back),  # loading a snapshot counts like receiving it
    )
    transfer = choose_transport(selection, travelling, policy, predictor) if travelling else None
    pause_s, why = predictor.pause(transfer.transport if transfer else "tcp")
    slowed_s = 0.0
    # A stalled job has no step boundary to wait for.
    steps = WARMUP_STEPS_STALLED if selection.standing else WARMUP_STEPS + LEAD_STEPS
    if transfer and following:
        transfer = replace(transfer, standby_step_s=predictor.standby_step_s(transfer.transport, step_bytes))
        slowed_s = predictor.state_bytes / transfer.bytes_per_s
        # Gradients follow what is copied: half of them in all.
        slowed_s += (COPY_STEPS / 2 + _HOT_STEPS) * transfer.standby_step_s
        steps += COPY_STEPS
    if selection.proves:
        sent_bytes = sum(proof_bytes(r, policy) for move, r in pairs if move in selection.to_parked)
        slowed_s += sent_bytes / predictor.bandwidth("tcp")[0]
        steps += COPY_STEPS + policy.proofs.steps
    startup_s = 0.0
    if selection.to_parked:
        startup_s, startup_basis = _startup(selection, reports)
        why = f"{why}; {startup_basis}"
    step_s = max((report.step_s_median for report in reports), default=0.0)
    preparation_s = startup_s + slowed_s + steps * step_s
    # A stalled job also waits through the preparation.
    waits_s = pause_s + (preparation_s if selection.standing else slowed_s)
    pause_gpu_h = pause_s / 3600 * _gpus(selection)
    comparison = _compare(selection, policy, forecasts, waits_s + selection.way.steps_lost * step_s)
    cost = Cost(
        steps_lost=selection.way.steps_lost,
        shadow_bytes_per_step=step_bytes,
        shadow_memory_bytes=step_bytes + _state_bytes(following),
        pause_s=pause_s,
        slowed_s=slowed_s,
        preparation_s=preparation_s,
        state_bytes=_state_bytes(reports),
        usd=pause_gpu_h * policy.price_usd_per_gpu_h if policy.price_usd_per_gpu_h else None,
        pause_gpu_h=pause_gpu_h,
        basis=why,
        transfer=transfer,
        now_gpu_h=comparison.now.gpu_h,
    )
    if selection.traits.grows:  # it forestalls no fault
        return cost
    return replace(
        cost,
        deferred_gpu_h=comparison.deferred.gpu_h,
        defer_h=policy.window_h,
        p_fault=comparison.p_fault,
        p_fault_basis=comparison.p_fault_basis,
        comparison=_lines(comparison),
    )


def _startup(selection: Selection, reports: Sequence[SessionReport]) -> tuple[float, str]:
    """Return how long a spare takes to start the script, and the basis of that."""
    times_s = [rank.startup_s for rank in selection.job.ranks] + [report.startup_s for report in reports]
    # A rank's time includes its wait for the ranks that were launched after it. A spare waits for nobody.
    if startup_s := min(filter(None, times_s), default=0.0):
        return startup_s, f"the script's fastest start took {units.duration(startup_s)}"
    return _STARTUP_S, f"{units.duration(_STARTUP_S)} assumed for the script's start"


def _compare(
    selection: Selection, policy: Policy, forecasts: Mapping[str, Forecast], lost_s: float
) -> Comparison:
    """Compare acting now, which costs the job `lost_s`, with waiting."""
    situation = Situation(
        job_gpus=_gpus(selection),
        spare_gpus=0,  # a parked spare costs the same whether it is used today or tomorrow
        pause_s=lost_s,
        defer_h=policy.window_h,
        recovery_h=policy.recovery_h or None,
        usd_per_gpu_h=policy.price_usd_per_gpu_h or None,
        stalled=selection.standing,
        **_fault_probabilities(selection, policy.window_h, forecasts),
    )
    return compare(situation, priors())


def _gpus(selection: Selection) -> int:
    """On CPU a rank counts as one device."""
    return sum(len(rank.gpus) for rank in selection.job.ranks) or len(selection.job.ranks)


def _state_bytes(reports: Sequence[SessionReport]) -> int:
    return sum(sum(report.state_bytes.values()) for report in reports)


def _step_bytes(report: SessionReport) -> int:
    """Gradients are as large as parameters; everything but the optimizer state is sent in each step."""
    return sum(size for part, size in report.state_bytes.items() if part != "optimizer")


def proof_bytes(report: SessionReport, policy: Policy) -> int:
    """Return what a rank sends for shadow steps: its state as to a standby, then its collectives' results."""
    copy_bytes = sum(report.state_bytes.values()) + COPY_STEPS // 2 * _step_bytes(report)
    return copy_bytes + policy.proofs.steps * report.collective_bytes


def _lines(comparison: Comparison) -> list[str]:
    lines = [
        f"{when}: {part.name} {units.gpu_time(part.gpu_h)} ({part.how}; {part.basis})"
        for when, cost in (("now", comparison.now), ("later", comparison.deferred))
        for part in cost.parts
        if part.gpu_h
    ]
    return lines + (
        ["a close call: within the range of P(fault) either could be cheaper"] if comparison.uncertain else []
    )


def _fault_probabilities(
    selection: Selection, hours: float, forecasts: Mapping[str, Forecast]
) -> dict[str, Any]:
    """Return the fault probabilities of the source node and the first target, if they have forecasts."""
    probabilities: dict[str, Any] = {}
    if source := forecasts.get(selection.request.node):
        probabilities |= {"p_fault": source.p(hours), "p_fault_basis": source.basis}
        if hours == DAY_H:
            probabilities["p_fault_range"] = source.p_24h_range
    if selection.moves and (target := forecasts.get(selection.moves[0].target.node)):
        probabilities |= {"p_after": target.p(hours), "p_after_basis": target.basis}
    return probabilities
