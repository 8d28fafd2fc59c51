"""Assess the nodes' current risk with `gridctl.assess`, and journal the choice for each incident.

Findings and verdicts come from the incident monitor, history from the journal, ranks and spares from the last
poll, prices and limits from policy.toml.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property
from itertools import takewhile
from typing import Any

import msgspec
from msgspec.structs import replace

from gridagent.wire import NodeStatus
from gridagent.wire.rehearsal import is_rehearsal
from gridctl.assess.decide import PAUSE, Case, Choice, decisive
from gridctl.assess.forecast import Forecast, NodeHistory, forecast
from gridctl.assess.handover_limits import DAY_S, HandoverRecord, exceeded_limits
from gridctl.assess.outlook import NodeRisk, outlook
from gridctl.assess.rates import Base, base_of
from gridctl.assess.risk import Known, indices, weights
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.detect.job import dead_ranks
from gridctl.errors import Refused
from gridctl.model.fleet import GIVEN_UP, Job, JobIndex, Node, Rank, spares
from gridctl.model.health.actions import RECOVER
from gridctl.model.health.findings import Finding
from gridctl.model.maintenance import TICKETS
from gridctl.model.plans import PROPOSER, Plan
from gridctl.model.records import DecisionRecord
from gridctl.model.recovery.transfers import TransferOutcome
from gridctl.model.runs import Incident
from gridctl.runbook.engine.gates import reasons_against_auto
from gridctl.runbook.swap import preflight
from gridctl.runbook.swap.prediction import Predictor
from gridctl.runbook.swap.spares import Chosen, choose

#: Owner of the cordons that gridctl set itself, which are not an operator's hold.
OURS = "gridctl"
#: A choice is journaled again if its pause changes by this share. Every swap in the fleet moves it a little.
_PAUSE_TOLERANCE = 0.05


class Assessor:
    """Computes everything from the controller's current state; caches nothing."""

    def __init__(self, fleet: KnownFleet, monitor: IncidentMonitor) -> None:
        self._monitor = monitor
        self._fleet = fleet
        self._weights = weights()
        #: Returns the size of one rank's state, as the job has described it; 0 if it has not.
        self.described_bytes: Callable[[Job], int] = lambda job: 0

    def all_risks(self) -> list[NodeRisk]:
        """Return the risk of every node, sorted by name."""
        view = self._view()
        return [self._node_risk(view, name) for name in sorted(self._fleet.nodes)]

    def summaries(self, names: Iterable[str]) -> dict[str, tuple[int, float, str]]:
        """Return each node's index, P(fault within 24 h) and its basis, without the costly decision."""
        view = self._view()
        return {name: self._summary(view, name) for name in names}

    def with_verdicts(self, nodes: list[Node]) -> list[Node]:
        """Return the nodes with their verdict and risk index filled in."""
        by_node, verdict = self.summaries(node.name for node in nodes), self._monitor.verdict
        tested = self._fleet.state.maintenance.tested
        return [
            msgspec.structs.replace(
                n,
                verdict=verdict(n.name),
                risk=by_node[n.name][0],
                findings=self._monitor.grounds(n.name),
                tested=tested(n.name),
            )
            for n in nodes
        ]

    def risk_for(self, node: str) -> NodeRisk:
        """Return one node's risk. Raises `Refused` for an unknown node."""
        if node not in self._fleet.nodes:
            raise Refused("unknown-node", f"the fleet has no node {node!r}; `gridctl nodes` lists them")
        return self._node_risk(self._view(), node)

    def forecasts(self, names: Iterable[str]) -> dict[str, Forecast]:
        """Return the forecasts of these nodes."""
        view = self._view()
        return {name: view.forecast(name) for name in names}

    def tick(self) -> None:
        """Journal changed choices for open incidents. Raises `Refused` on a journal error."""
        incidents = [i for i in self._fleet.state.incidents.open() if i.kind not in ("manual", *TICKETS)]
        if incidents:
            view = self._view()
            for incident in incidents:
                if incident.node in self._fleet.nodes:
                    self._update_choice(view, incident)

    def choice_for(self, incident: Incident) -> Choice:
        """Return the choice for an incident's node, journaling it if it changed."""
        return self._update_choice(self._view(), incident)

    def restraints(self, node: str, job: str) -> list[str]:
        """Return the holds and caps that forbid an automatic swap of the job off the node."""
        caps = self._view().exceeded_caps(node, job)
        return list(filter(None, [_hold_reason(self._fleet.nodes[node], job), *caps]))

    def _view(self) -> "_FleetView":
        return _FleetView(self._fleet, self._monitor, self._fleet.clock.unix_s(), self.described_bytes)

    def _update_choice(self, view: "_FleetView", incident: Incident) -> Choice:
        found = self._node_risk(view, incident.node, incident.job)
        choice = msgspec.to_builtins(found.choice)
        is_same_pause = math.isclose(
            _pause_gpu_h(choice), _pause_gpu_h(incident.choice), rel_tol=_PAUSE_TOLERANCE
        )
        if _choice_key(choice) != _choice_key(incident.choice) or not is_same_pause:
            forecast = {"p_24h": found.forecast.p_24h, "basis": found.forecast.basis}
            record = DecisionRecord.of(found.choice, type="choice", kind=incident.kind, **forecast)
            record.stalled = True if incident.kind in dead_ranks.KINDS else None
            self._fleet.state.write(replace(record, incident=incident.id, node=incident.node))
        return found.choice

    def _node_risk(self, view: "_FleetView", name: str, job: str = "") -> NodeRisk:
        return outlook(view.case(name, job), view.history(name), view.faults_30d(name), self._weights)

    def _summary(self, view: "_FleetView", name: str) -> tuple[int, float, str]:
        repaired_h_ago, found = view.history(name).repaired_h_ago, view.forecast(name)
        known = Known(
            verdict=view.verdict(name), faults_30d=view.faults_30d(name), repaired_h_ago=repaired_h_ago
        )
        findings, _ = view.findings(name)
        return indices(findings, known, self._weights)[0].index, found.p_24h, found.basis


class _FleetView:
    """A view of the fleet at one moment, which computes the values common to all nodes once."""

    def __init__(
        self,
        fleet: KnownFleet,
        monitor: IncidentMonitor,
        now_unix_s: float,
        described_bytes: Callable[[Job], int],
    ) -> None:
        self._described_bytes = described_bytes
        self._monitor = monitor
        self.now_unix_s = now_unix_s
        self._fleet = fleet
        self._nodes = fleet.nodes
        gpus = {name: node.status.gpus for name, node in fleet.nodes.items() if node.status}
        self._base: Base = base_of(fleet.state.record.known, fleet.state.record.fleet(now_unix_s, gpus))
        self._acts = [
            self._act(run.started_unix_s, run.plan.node, run.plan.job)
            for run in fleet.state.run_outlines.values()
            if run.plan.moves_job
            and run.plan.target_sessions  # not resets: their node was already empty
            and not (run.plan.traits.grows or run.plan.is_in_place)
            and not is_rehearsal(run.plan.job)
        ]
        self._chosen: dict[tuple[object, ...], Chosen] = {}
        self._gpus: dict[str, int] = {}  #: by job
        self._placed: dict[str, dict[str, list[Rank]]] = {}  #: job -> node -> its ranks there
        self._rank_bytes: dict[str, int] = {}  #: by job
        self._swap_plans: dict[str, list[Plan]] = {}  #: by job
        self._job_blockers: dict[str, str] = {}
        self._own_plans = {
            (plan.node, plan.job, plan.epoch_from): plan.id
            for plan in fleet.state.plan_outlines.values()
            if plan.who == PROPOSER
        }
        self._decided = {
            i.node
            for i in fleet.state.incidents.open()
            if i.decision.get("decision") == "swap_now"
            and i.decision.get("action") != RECOVER  # a dead rank is no verdict on its node
        }

    @cached_property
    def _jobs(self) -> JobIndex:
        return JobIndex(self._nodes.values())

    def _gpus_of(self, job: Job) -> int:
        if job.name not in self._gpus:
            self._gpus[job.name] = _gpus(job)
        return self._gpus[job.name]

    def _ranks_on(self, node: str, job: Job) -> list[Rank]:
        if job.name not in self._placed:
            by_node = self._placed[job.name] = {}
            for rank in job.ranks:
                by_node.setdefault(rank.node, []).append(rank)
        return self._placed[job.name].get(node, [])

    @cached_property
    def _with_spares(self) -> dict[str, Node]:
        return {spare.node: self._nodes[spare.node] for spare in spares(self._nodes.values())}

    @cached_property
    def _with_standby(self) -> set[str]:
        """The sessions that a standby follows."""
        return {spare.following.leader for spare in spares(self._with_spares.values()) if spare.following}

    def faults_30d(self, name: str) -> int:
        return len(self._fleet.state.record.faults_since(name, self.now_unix_s - 30 * DAY_S))

    def history(self, name: str) -> NodeHistory:
        return self._fleet.state.record.node(name, self.now_unix_s)

    def verdict(self, name: str) -> str:
        return "faulty" if name in self._decided else self._monitor.verdict(name)

    def forecast(self, name: str) -> Forecast:
        status = self._status(name)
        return forecast(
            self._base,
            [f for f in self._monitor.findings(name) if f.action != RECOVER],
            gpus=status.gpus if status else 0,
            node=self.history(name),
            faulty=self.verdict(name) == "faulty",
        )

    def case(self, name: str, about: str = "") -> Case:
        """Return the node's case. If jobs are stalled by ranks missing there, use `about` or the first."""
        policy, node = self._fleet.policy, self._nodes[name]
        findings, stalled = self.findings(name, about)
        job, ranks = self._missing_ranks(stalled) if stalled else self._ranks(name)
        device = next((f.device for f in findings if f.preempt_job), "")
        device_ranks = [rank for rank in ranks if device in {f"gpu:{gpu}" for gpu in rank.gpus}]
        chosen = self._spares(node, ranks, device_ranks)
        refusals = [blocker.text for blocker in chosen.blockers] if self._with_spares else []
        recovery_h = policy.recovery_h or self._base.known.priors.recovery.hours
        pause_s, pause_basis = self._pause(job, ranks)
        case = Case(
            node=name,
            verdict=self.verdict(name),
            findings=findings,
            forecast=self.forecast(name),
            spare=self.forecast(chosen.spares[0].node) if chosen.spares else self._typical(node),
            ranks=len(ranks),
            device_ranks=len(device_ranks),
            spares=len(chosen.spares),
            spares_unusable=next(iter(refusals), ""),
            job_gpus=self._gpus_of(job) if job else 0,
            pause_s=pause_s,
            pause_basis=pause_basis,
            step_s=max((rank.step_s_median for rank in ranks), default=0.0),
            window_h=policy.window_h,
            recovery_h=recovery_h,
            recovery_basis="policy.toml" if policy.recovery_h else self._base.known.priors.recovery.source,
            usd_per_gpu_h=policy.price_usd_per_gpu_h or None,
            run=self._run_on(stalled) if stalled else "",
            is_unattended=bool(stalled) and self._is_left_to_ladder(job),
            held=_hold_reason(node, job.name if job else ""),
            caps=self.exceeded_caps(name, job.name if job else ""),
            armed=bool(policy.auto) and not self._fleet.read_only,
            person=self._operator_reason(name, job),
        )
        # A fault is planned for at once, and the plan waits out what blocks it, such as a rank that is dying.
        if job is None or stalled or decisive(case):
            return case
        return msgspec.structs.replace(case, blocked=self._job_blocker(job))

    def exceeded_caps(self, node: str, job: str) -> list[str]:
        own = self._act(self.now_unix_s, node, job)
        return exceeded_limits(self._fleet.policy.caps, self._acts, own, len(self._nodes))

    def _typical(self, node: Node) -> Forecast:
        """Return the forecast of a node of this size about which nothing is known."""
        return forecast(self._base, gpus=node.status.gpus if node.status else 0)

    def _job_blocker(self, job: Job) -> str:
        """Return the first reason why the planner would refuse any swap in a job, or ""."""
        if job.name not in self._job_blockers:
            found = list(preflight.job_blockers(job))
            for name in sorted({rank.node for rank in job.ranks} & self._nodes.keys()):
                found += preflight.node_blockers(self._nodes[name], job.name, self._fleet.policy)
            self._job_blockers[job.name] = next((blocker.text for blocker in found if blocker.fatal), "")
        return self._job_blockers[job.name]

    def findings(self, name: str, about: str = "") -> tuple[list[Finding], str]:
        """Return the node's findings and the name of the stalled job that they include, if any."""
        found = self._monitor.findings(name)
        stalled = next((f.job for f in found if f.action == RECOVER and about in ("", f.job)), "")
        return [f for f in found if f.action != RECOVER or f.job == stalled], stalled

    def _missing_ranks(self, name: str) -> tuple[Job | None, list[Rank]]:
        """Return a stalled job and all its ranks without a known process; one plan covers them all."""
        job = self._jobs.get(name)
        return job, [rank for rank in job.ranks if rank.state in (*GIVEN_UP, "unknown")] if job else []

    def _operator_reason(self, node: str, job: Job | None) -> str:
        """Return why gridctl's newest plan to move the job's generation off the node needs an operator."""
        plan_id = self._own_plans.get((node, job.name, job.epoch)) if job else None
        policy, rollout = self._fleet.policy, self._fleet.state.rollout
        if plan_id is None:
            return rollout.why_not_armed(policy, job.name if job else "", [node])
        plan = self._fleet.state.plans[plan_id]
        if policy.unattended and plan.standing:  # the ladder applies it, whatever it loses
            return rollout.why_plan_waits(policy, plan)
        why = [rollout.why_plan_waits(policy, plan), *reasons_against_auto(plan, policy.auto_steps_lost_max)]
        return "; ".join(filter(None, why))

    def _is_left_to_ladder(self, job: Job | None) -> bool:
        if job is None or job.quorum or not self._fleet.policy.unattended:
            return False
        recovery = self._fleet.state.recoveries.open.get(job.name)
        return not (recovery and recovery.gave_up)

    def _run_on(self, job: str) -> str:
        return self._fleet.state.run_holding(job)

    def _ranks(self, name: str) -> tuple[Job | None, list[Rank]]:
        """Return the largest job with ranks on the node, and those ranks, including dead ones."""
        placed = ((job, self._ranks_on(name, job)) for job in self._jobs.on(self._nodes[name]))
        here = [(job, ranks) for job, ranks in placed if any(rank.state != "finished" for rank in ranks)]
        return max(here, key=lambda pair: (len(pair[0].ranks), pair[0].name), default=(None, []))

    def _spares(self, node: Node, ranks: list[Rank], device_ranks: list[Rank]) -> Chosen:
        """Return the spares that would take all ranks, or else the device's, or why there are none."""
        chosen = Chosen()
        for moved in (ranks, device_ranks):
            if moved and node.status and not chosen.spares:
                chosen = self._choose(node, node.status, moved)
        return chosen

    def _choose(self, node: Node, status: NodeStatus, ranks: list[Rank]) -> Chosen:
        """Choose as the planner does. Nodes that are alike share the answer, which checks each spare."""
        policy, first = self._fleet.policy, ranks[0]
        special = (
            self._monitor.findings(node.name)
            or node.name in self._with_spares
            or any(rank.session in self._with_standby for rank in ranks)
        )
        hardware = (status.gpu_model, status.driver, policy.require_same_rack and status.rack)
        key = (first.job, len(ranks), len(first.gpus), first.seat.fraction, *hardware)
        if key in self._chosen and not special:
            return Chosen(self._chosen[key].spares)  # without the blockers, which name another node
        chosen = choose(ranks, node, self._with_spares, policy)
        if not special:
            self._chosen[key] = chosen
        return chosen

    @cached_property
    def _outcomes(self) -> list[TransferOutcome]:
        return self._fleet.state.transfer_outcomes()

    def _swap_plans_of(self, job: str) -> list[Plan]:
        """Return the job's newest plan that hands ranks over, and then the others that have not expired."""
        if job not in self._swap_plans:
            state = self._fleet.state
            swaps = [
                plan
                for plan in reversed(state.plan_outlines.values())
                if plan.job == job and plan.target_sessions and plan.traits.cutover
            ]
            current = [plan for plan in swaps[1:] if self.now_unix_s < plan.expires_unix_s]
            self._swap_plans[job] = [state.plans[plan.id] for plan in swaps[:1] + current]
        return self._swap_plans[job]

    def _pause(self, job: Job | None, ranks: list[Rank]) -> tuple[float, str]:
        """Return the pause of moving these ranks, and its basis: their plan's, or else a prediction."""
        if job is None:
            return 0.0, "no job is paused"
        plans = self._swap_plans_of(job.name)
        for plan in takewhile(lambda plan: self.now_unix_s < plan.expires_unix_s, plans):
            if _is_plan_for(plan, job, ranks):
                return plan.cost.pause_s, "as planned"
        if job.name not in self._rank_bytes:
            planned_bytes = plans[0].cost.state_bytes // len(plans[0].moves) if plans else 0
            self._rank_bytes[job.name] = self._described_bytes(job) or planned_bytes
        rank_bytes = self._rank_bytes[job.name]
        travelling = [rank for rank in ranks if rank.session not in self._with_standby]
        gets_standbys = job.state != "standing" and rank_bytes > self._fleet.policy.shadow_above_bytes
        transfer = plans[0].cost.transfer if plans else None
        predictor = Predictor(
            outcomes=self._outcomes,
            job=job.name,
            state_bytes=rank_bytes * len(travelling or ranks),
            ranks=len(travelling) or 1,
            backend=transfer.backend if transfer else "",
            in_pause=bool(travelling) and not gets_standbys,
        )
        pause_s, _ = predictor.pause(transfer.transport if transfer else "tcp")
        if predictor.in_pause and not rank_bytes:
            return pause_s, "a lower bound: the size of the job's state is not known yet"
        return pause_s, "estimate of the pause"

    def _status(self, name: str) -> NodeStatus | None:
        return self._nodes[name].status if name in self._nodes else None

    def _act(self, t_unix_s: float, node: str, job: str) -> HandoverRecord:
        status = self._status(node)
        return HandoverRecord(
            t_unix_s=t_unix_s,
            node=node,
            job=job,
            rack=status.rack if status else "",
            nvlink_domain=status.nvlink_domain if status else "",
        )


def _gpus(job: Job) -> int:
    """On CPU a rank counts as one device."""
    return sum(len(rank.gpus) for rank in job.ranks) or len(job.ranks)


def _is_plan_for(plan: Plan, job: Job, ranks: list[Rank]) -> bool:
    """Return whether a plan moves just these ranks, of the job as it is now."""
    is_current = plan.epoch_from == job.epoch and plan.standing == (job.state == "standing")
    return is_current and {move.rank for move in plan.moves} == {rank.rank for rank in ranks}


def _hold_reason(node: Node, job: str) -> str:
    """Return the operator's cordon or the freeze that forbids a move, or ""."""
    status = node.status
    if status is None:
        return ""
    if status.cordoned and status.cordon_owner != OURS:
        return f"cordoned by {status.cordon_owner or 'unknown'}: {status.cordon_reason or 'no reason given'}"
    frozen: Sequence[str] = [scope for scope in status.frozen if scope in ("fleet", job)]
    return f"frozen: {', '.join(frozen)}" if frozen else ""


def _choice_key(choice: Mapping[str, Any]) -> Any:
    """Return the parts that identify a choice, leaving out the figures, which change with every sample."""
    options = [(option["action"], bool(option.get("refused"))) for option in choice.get("alternatives", [])]
    return (*(choice.get(key) for key in ("action", "wanted", "automatic", "cheapest")), options)


def _pause_gpu_h(choice: Mapping[str, Any]) -> float:
    """Return what a choice expects a swap's pause to cost; 0 if no rank would move."""
    parts = (part for option in choice.get("alternatives", []) for part in option["cost"]["parts"])
    return next((float(part["gpu_h"]) for part in parts if part["name"] == PAUSE), 0.0)
