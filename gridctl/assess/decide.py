"""Choose an action for a node from an escalation ladder, with reasons and the cost of each alternative.

The evidence sets the minimum action; costs choose among the options it leaves open. A forecast alone never
moves a job: if only the costs favour a swap, an operator decides. An action is automatic only if the site
has armed automation, the evidence is decisive and no cap is exceeded.
"""

from collections.abc import Callable

import msgspec

from gridagent.common.plural import plural
from gridctl.assess.costs import BASE_RATE, Cost, Part, cost_item, stall_cost, total
from gridctl.assess.forecast import DAY_H, NOT_THE_NODE, Forecast
from gridctl.model.display import units
from gridctl.model.health.actions import RECOVER
from gridctl.model.health.findings import SEVERITIES, Finding

#: The actions, totally ordered from the least to the most disruptive for job and node.
LADDER = (
    "none",
    "watch",
    "ask",
    "reset_after_job",
    "swap_in_window",
    "evacuate_device",
    "swap_now",
    "quarantine",
)
#: These move ranks off a node or a device: they are capped, and need a spare if ranks run there.
LEAVING = ("swap_in_window", "evacuate_device", "swap_now")
AUTOMATIC = ("evacuate_device", "swap_now")
#: Costs are compared over this many hours from now.
HORIZON_H = 24.0
#: The name of the cost of a swap's pause.
PAUSE = "pause"
_LATER = ("after_job", "after_restart", "window", "before_admission")
#: Fault domains that moving to another node would not help.
_SWAP_WONT_HELP = (*NOT_THE_NODE, "environment", "fabric")
#: Actions that affect only one device.
_DEVICE_ACTIONS = ("evacuate_and_reset_gpu", "evacuate_and_replace_gpu", "drain_and_reset_gpu")


class Case(msgspec.Struct, frozen=True, kw_only=True):
    """The inputs of a decision: a node, its findings, and what a swap would involve."""

    node: str
    verdict: str  #: from the watchdog
    findings: list[Finding]
    forecast: Forecast
    spare: Forecast  #: of the node that would take over
    ranks: int = 0  #: on the node; for a stalled job, all ranks without a process, on any node
    device_ranks: int = 0  #: those on the device of the first decisive finding
    spares: int = 0  #: ranks that could move to a spare now
    job_gpus: int = 0
    spare_gpus: int = 0  #: GPUs that cost more because the spare is used earlier
    pause_s: float = 0.0
    pause_basis: str = "estimate of the pause"
    step_s: float = 0.0  #: 0: unknown
    window_h: float = HORIZON_H
    recovery_h: float = 0.0
    recovery_basis: str = ""
    usd_per_gpu_h: float | None = None
    run: str = ""  #: the run that is already recovering the stalled job
    is_unattended: bool = False  #: The ladder recovers the stalled job, with or without a spare.
    held: str = ""  #: who holds the node, as text
    blocked: str = ""  #: why a plan would be refused, apart from spares, caps and holds
    spares_unusable: str = ""  #: why the parked spares cannot take the ranks
    caps: list[str] = []  #: limits that one more handover would exceed
    armed: bool = False
    person: str = ""  #: why only an operator may apply the existing plan; "" if there is no such reason


class Alternative(msgspec.Struct, frozen=True, kw_only=True):
    """An action and its expected cost within `HORIZON_H`. `refused`: why it is unavailable."""

    action: str
    cost: Cost
    refused: str = ""


class Choice(msgspec.Struct, frozen=True, kw_only=True):
    """A decision. `wanted` is what evidence and costs call for; `action` is what is actually done."""

    action: str
    wanted: str
    why: list[str]
    automatic: bool
    cheapest: str  #: among the available alternatives
    uncertain: bool  #: another action could be the cheapest within the forecast's range
    alternatives: list[Alternative]


def decide(case: Case) -> Choice:
    """Choose the action for a node. Deterministic."""
    if dead := [finding for finding in case.findings if finding.action == RECOVER]:
        return _recover(case, dead)
    evidence, why = _by_evidence(case)
    options = alternatives(case)
    cheapest = _cheapest(case, case.forecast.p)
    by_cost = _by_cost(case, _cheapest(case, case.forecast.p, refused_too=True))
    wanted = max(evidence, by_cost, key=LADDER.index)
    if wanted != evidence:
        why = [
            f"{wanted} {'costs' if wanted == cheapest else 'would cost'} least:"
            f" P(fault in {HORIZON_H:g} h) is {case.forecast.p_24h:.2g}, {case.forecast.basis}",
            *why,
        ]
    elif not case.forecast.present and case.forecast.basis != BASE_RATE:
        raised = (
            f"P(fault in {HORIZON_H:g} h) is {case.forecast.p_24h:.2g} where the base rate is"
            f" {case.forecast.base_24h:.2g}: {case.forecast.basis}"
        )
        why = [*why, raised]
    action, because = _allowed(case, wanted)
    return Choice(
        action=action,
        wanted=wanted,
        why=[*_operator_reasons(case, action), *because, *why],
        automatic=_automatic(case, action),
        cheapest=cheapest,
        uncertain=_uncertain(case, cheapest),
        alternatives=options,
    )


def decisive(case: Case) -> bool:
    """Return whether the node has a decisive finding or the verdict `faulty`."""
    return case.verdict == "faulty" or any(
        f.preempt_job and f.fault not in NOT_THE_NODE for f in case.findings
    )


# --------------------------------------------------------------------------------------------------


def _by_evidence(case: Case) -> tuple[str, list[str]]:
    """Return the action that the findings call for, and their reasons."""
    rungs = [(_action_for(finding), finding) for finding in case.findings]
    worst = max((rung for rung, _ in rungs), key=LADDER.index, default="none")
    why = [line for rung, finding in rungs if rung == worst for line in finding.why]
    if decisive(case):
        why = [line for f in case.findings if f.preempt_job for line in f.why] or why
        return ("swap_now" if case.ranks else "quarantine"), why or [
            "the watchdog has judged the node faulty"
        ]
    if case.verdict == "blind":
        return max(worst, "watch", key=LADDER.index), [
            "no telemetry: state unknown, not confirmed faulty",
            *why,
        ]
    return worst, why or ["no significant findings"]


def _action_for(finding: Finding) -> str:
    """Return the action that one non-decisive finding calls for."""
    severity = SEVERITIES.index(finding.severity)
    if finding.fault in NOT_THE_NODE or severity < SEVERITIES.index("warning"):
        return "none"
    critical = severity >= SEVERITIES.index("critical")
    if finding.fault in _SWAP_WONT_HELP:
        return "ask" if critical else "watch"
    if finding.when in _LATER:
        return "reset_after_job"
    return "ask" if critical else "watch"


def _by_cost(case: Case, cheapest: str) -> str:
    """Return the action that the costs call for: "none" without a significant finding."""
    seen = any(
        _action_for(finding) != "none" and finding.fault not in _SWAP_WONT_HELP for finding in case.findings
    )
    if case.ranks and seen and case.forecast.p_24h > case.forecast.base_24h:
        return cheapest
    return "none"


def _allowed(case: Case, wanted: str) -> tuple[str, list[str]]:
    """Return the permitted action, and the reasons if it differs from `wanted`."""
    if case.held and wanted not in ("none", "watch"):
        return "watch", [f"{case.held}: gridctl leaves the decision to whoever holds the node"]
    if wanted not in LEAVING:
        return wanted, []
    if wanted == "swap_now" and 0 < case.device_ranks <= case.spares < case.ranks and _is_single_device(case):
        reasons = [f"too few spares for all {case.ranks} ranks, and only one device is faulty"]
        refused = _why_unavailable(case, "evacuate_device")
        return ("ask", case.caps or [refused]) if refused else ("evacuate_device", reasons)
    if refused := _why_unavailable(case, wanted):
        return "ask", [f"{wanted} is blocked: {refused}"]
    if wanted in AUTOMATIC and not decisive(case):
        return "ask", ["a forecast alone never moves a job: an operator must decide"]
    return wanted, []


def _automatic(case: Case, action: str) -> bool:
    return case.armed and action in AUTOMATIC and not case.person


def _operator_reasons(case: Case, action: str) -> list[str]:
    """Return the reason, if any, why an otherwise automatic action waits for an operator."""
    waits = case.armed and action in AUTOMATIC and case.person
    return [f"an operator must apply the plan: {case.person}"] if waits else []


def _is_single_device(case: Case) -> bool:
    """Return whether all decisive findings concern one GPU and can be fixed on that GPU alone."""
    causes = [finding for finding in case.findings if finding.preempt_job]
    devices = {finding.device for finding in causes}
    return (
        len(devices) == 1
        and devices.pop().startswith("gpu:")
        and all(finding.action in _DEVICE_ACTIONS for finding in causes)
    )


def _why_unavailable(case: Case, action: str) -> str:
    """Return why an action is unavailable, or "" if it is available."""
    if case.held and action not in ("none", "watch"):
        return case.held
    if action not in LEAVING:
        return ""
    needed = case.device_ranks if action == "evacuate_device" else case.ranks
    if not needed:
        return "no rank runs there"
    if case.blocked:
        return case.blocked
    if case.spares < needed:
        lacking = f"needs {plural(needed, 'spare')}, {case.spares or 'none'} available"
        return f"{lacking} ({case.spares_unusable})" if case.spares_unusable else lacking
    return "; ".join(case.caps)


# --------------------------------------------------------------------------------------------------


def _recover(case: Case, dead: list[Finding]) -> Choice:
    """Choose the action for a job stalled on dead ranks. Caps and forecasts do not apply."""
    wanted = "swap_now"
    action, because = wanted, list[str]()
    if case.run:
        because = [f"run {case.run} is recovering the job"]
    elif case.held:
        action, because = "watch", [f"{case.held}: gridctl leaves the decision to whoever holds the node"]
    elif case.spares < case.ranks and case.is_unattended and _automatic(case, wanted):
        because = ["no spare is ready: gridctl starts one, or tries the next way to recover the job"]
    elif case.spares < case.ranks:
        ranks = f"{case.ranks} rank{'s have' if case.ranks > 1 else ' has'} no process"
        park = "park one (`gridagent park` on a free node); the job is waiting"
        action, because = "ask", [f"{ranks}, {plural(case.spares, 'spare')} available: {park}"]
    elif any(finding.fault in NOT_THE_NODE for finding in dead):
        action = "ask"
    refused = "" if action == wanted else "; ".join(because)
    pause = f"{plural(case.job_gpus, 'GPU')} x {units.duration(case.pause_s)}"
    basis = case.recovery_basis or BASE_RATE
    waiting = stall_cost(case.usd_per_gpu_h, case.job_gpus, case.recovery_h, basis)
    moved = _cost_item(case, PAUSE, case.pause_s / 3600 * case.job_gpus, pause, case.pause_basis)
    return Choice(
        action=action,
        wanted=wanted,
        why=[*_operator_reasons(case, action), *because, *(line for finding in dead for line in finding.why)],
        automatic=_automatic(case, action),
        cheapest="watch" if refused else wanted,
        uncertain=False,
        alternatives=[
            Alternative(action="watch", cost=waiting),
            Alternative(action=wanted, cost=total([moved]), refused=refused),
        ],
    )


def alternatives(case: Case) -> list[Alternative]:
    """Return the possible actions with their expected costs, least disruptive first."""
    if not case.ranks:
        idle = total([cost_item(case.usd_per_gpu_h, "no rank runs there", 0.0, "no job is paused", "given")])
        return [
            Alternative(action=rung, cost=idle, refused=_why_unavailable(case, rung))
            for rung in ("none", "watch", "quarantine")
        ]
    rungs = ["watch", "reset_after_job", "swap_in_window", "swap_now"]
    if case.device_ranks:
        rungs.insert(3, "evacuate_device")
    return [
        Alternative(
            action=rung, cost=_cost(case, rung, case.forecast.p), refused=_why_unavailable(case, rung)
        )
        for rung in rungs
    ]


def _cost(case: Case, rung: str, p: Callable[[float], float]) -> Cost:
    """Return an action's expected cost within the horizon. `p(hours)` is the node's fault probability."""
    window_h = min(case.window_h, HORIZON_H)
    pause_gpu_h = case.pause_s / 3600 * case.job_gpus
    pause = f"{plural(case.job_gpus, 'GPU')} x {units.duration(case.pause_s)}"
    if rung in ("watch", "reset_after_job"):
        return total([_recovery(case, "recovery if it fails", p(HORIZON_H), HORIZON_H, case.forecast)])
    if rung == "swap_in_window":
        first, later_h = p(window_h), HORIZON_H - window_h
        left, spare = 1 - first, case.spare.p(later_h)
        how = f"{left:.2g} x {pause}"
        return total(
            [
                _recovery(case, "recovery if it fails first", first, window_h, case.forecast),
                _cost_item(case, "pause in the window", left * pause_gpu_h, how, case.pause_basis),
                _recovery(case, "recovery if the spare fails", left * spare, later_h, case.spare),
            ]
        )
    earlier = f"{plural(case.spare_gpus, 'GPU')} x {window_h:g} h"
    return total(
        [
            _cost_item(case, PAUSE, pause_gpu_h, pause, case.pause_basis),
            _cost_item(case, "spare in use earlier", case.spare_gpus * window_h, earlier, "given"),
            _recovery(case, "recovery if the spare fails", case.spare.p(HORIZON_H), HORIZON_H, case.spare),
        ]
    )


def _recovery(case: Case, name: str, p: float, hours: float, about: Forecast) -> Part:
    lost = f", about {case.recovery_h * 3600 / case.step_s:.0f} steps" if case.step_s else ""
    how = f"P {p:.2g} in {hours:g} h x {case.recovery_h:g} h{lost} x {plural(case.job_gpus, 'GPU')}"
    basis = f"{about.basis}; recovery: {case.recovery_basis or BASE_RATE}"
    return _cost_item(case, name, p * case.recovery_h * case.job_gpus, how, basis)


def _cost_item(case: Case, name: str, gpu_h: float, how: str, basis: str) -> Part:
    return cost_item(case.usd_per_gpu_h, name, gpu_h, how, basis)


def _cheapest(case: Case, p: Callable[[float], float], *, refused_too: bool = False) -> str:
    """Return the available action with the lowest expected cost; on a tie, the less disruptive one."""
    if not case.ranks:
        return "none"
    rungs = [
        r for r in ("watch", "swap_in_window", "swap_now") if refused_too or not _why_unavailable(case, r)
    ]
    return min(rungs, key=lambda rung: (_cost(case, rung, p).gpu_h, LADDER.index(rung)))


def _uncertain(case: Case, cheapest: str) -> bool:
    """Return whether an end of the forecast's range, as a constant hazard, favours another action."""

    def constant(p_24h: float) -> Callable[[float], float]:
        return lambda hours: 1 - (1 - p_24h) ** (hours / DAY_H)

    return any(_cheapest(case, constant(edge)) != cheapest for edge in case.forecast.p_24h_range)
