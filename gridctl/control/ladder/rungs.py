"""The rungs of the ladder. Each returns a plan to apply, or raises `Refused`."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial

from msgspec.structs import replace

from gridagent.job.ports import Clock
from gridctl.common.skipping import skip_if_refused
from gridctl.control.fleet.operations import Operations
from gridctl.control.fleet.polling.poller import Poll
from gridctl.control.ladder.observer import JobObserver
from gridctl.control.ladder.quicker_restart import why_restart_is_quicker
from gridctl.control.runs.manager import RunManager
from gridctl.detect.job.observation import JobObservation
from gridctl.errors import Refused
from gridctl.journal.rollout import by_standbys
from gridctl.journal.state import POLICY
from gridctl.model.display.live import Saved
from gridctl.model.fleet import Rank, spares, state_of
from gridctl.model.plans import PROPOSER, Plan, Request
from gridctl.model.recovery.ladder import Fault, RecoveryMethod
from gridctl.model.recovery.launches import Runner
from gridctl.model.recovery.proofs import STEPS_DIFFER
from gridctl.model.runbooks import FENCE, RECOVER_NODE, RECOVER_RANK, RESTART
from gridctl.model.runs import Run
from gridctl.runbook.engine.calls import to_node
from gridctl.runbook.restart.giving_up import GIVES_UP_TRAINING
from gridctl.runbook.swap.owners import park_args
from gridctl.runbook.swap.spares import standbys_of

_POLL_S_MIN, _POLL_S_MAX = 0.01, 0.1
#: How long a spare may take to park. It may import torch from a slow file system.
_PARK_S = 120.0
#: A task that parks its own spare has begun to do so within this time.
_PARK_BEGINS_S = 3.0
#: The other ranks notice a death within a step.
_STALL_S, _STALL_STEPS = 15.0, 3
#: A join that fails after so long has run into its deadline.
_SLOW_JOIN_S = 60.0


class Rungs:
    """Plans the rungs of the ladder for one fault of one job.

    Each public method returns a plan to apply, or raises `Refused`. It may first wait for the ranks to stall,
    or park spares.

    Args:
        poll: The latest statuses of the nodes.
        ops: Sends operations to agents.
        runs: Makes the plans.
        observer: Gathers what is known about the job.
        job: The job's name.
        incident: The incident to which the plans belong.
        bad_node: A node that still answers, but that the ranks should leave; "" for none.
        is_free: A restart does not count against --max-restarts, since the script is not its cause.
        saved: The job's newest checkpoint.
        have_slots_failed: A run has tried the slots of this stall, and may have used up the spares.
    """

    def __init__(
        self,
        poll: Poll,
        ops: Operations,
        runs: RunManager,
        observer: JobObserver,
        job: str,
        incident: str,
        bad_node: str,
        *,
        is_free: bool = False,
        saved: Saved | None = None,
        have_slots_failed: bool = False,
    ) -> None:
        self._poll = poll
        self._ops = ops
        self._runs = runs
        self._observer = observer
        self._job = job
        self._bad_node = bad_node
        self._is_free = is_free
        self._saved = saved
        self._have_slots_failed = have_slots_failed
        self._request = Request(job=job, incident=incident, who=PROPOSER)

    async def plan(self, method: RecoveryMethod, fault: Fault) -> Plan:
        """Plan one method of the ladder."""
        planners: dict[RecoveryMethod, Callable[[Fault], Awaitable[Plan]]] = {
            RecoveryMethod.FENCE: self.fence,
            RecoveryMethod.LIVE: self.live,
            RecoveryMethod.RESTART: self.restart,
            RecoveryMethod.DIFFERING: self.live_with_differences,
            RecoveryMethod.SHRINK: self.shrink,
            RecoveryMethod.SMALLER: partial(self.restart, may_shrink=True),
        }
        return await planners[method](fault)

    async def fence(self, fault: Fault) -> Plan:
        """Make the other ranks stop waiting for one that is stopped, or whose node is lost."""
        return await self._plan(runbook=FENCE, node=fault.node, rank=fault.rank)

    async def live(self, fault: Fault) -> Plan:
        """Replace the dead ranks, from a standby, a slot or a snapshot, if nothing is known to differ."""
        plan = await self.live_with_differences(fault)
        observed = self._observer.of(self._job)
        steps_lost = 0 if plan.uses_slots else plan.cost.steps_lost
        if why := why_restart_is_quicker(observed, steps_lost, self._saved):
            raise Refused("snapshot-too-old", why)
        # Whatever makes a new process differ would do so after a restart too. The repeated steps show
        # whether it does.
        differences = [blocker.text for blocker in plan.blockers if blocker.code != STEPS_DIFFER]
        if differences and not by_standbys(plan):
            raise Refused("not-identical", "; ".join(differences))
        return plan

    async def live_with_differences(self, fault: Fault) -> Plan:
        """Replace the dead ranks with whatever spares there are."""
        await self._wait_for_stall()
        if fault.kind == "lost" and not self._poll.nodes[fault.node].reachable:
            await self._park_in_place()
            return await self._replace_lost_node(fault.node)
        if self._bad_node:
            # A doubtful node is better than none.
            with skip_if_refused(f"moving {self._job} off {self._bad_node}"):
                return await self._plan(runbook=RECOVER_NODE, node=self._bad_node)
        await self._park_in_place()
        plan = await self._plan(runbook=RECOVER_RANK)
        moved = [
            move
            for move in plan.moves
            if move.target.node != move.origin and move.source.state_from != "shadow"
        ]
        if moved and (fault.is_of_script or fault.is_outage):
            raise Refused("no-spare", "an error of the script, or an outage, gets no spare on another node")
        return plan

    async def restart(self, fault: Fault, *, may_shrink: bool = False) -> Plan:
        """Start all ranks again; with `may_shrink`, as many as there is room for."""
        if (launch := self._observer.of(self._job).launch) is None:
            raise Refused("not-possible", f"{self._job} was started without --max-restarts")
        if launch.restarts >= launch.restarts_max and not self._is_free:
            raise Refused("restarts-used", f"all {launch.restarts_max} restarts of --max-restarts are used")
        plan = None
        if self._bad_node:
            with skip_if_refused(f"restarting {self._job} without {self._bad_node}"):
                plan = await self._plan(runbook=RESTART, node=self._bad_node, shrink=may_shrink)
        if plan is None:
            await self._park_for_runners()
            plan = await self._plan(runbook=RESTART, shrink=may_shrink)
        if plan.blockers and plan.blockers[0].code == GIVES_UP_TRAINING:
            raise Refused(GIVES_UP_TRAINING, plan.blockers[0].text)
        if plan.blockers:
            raise Refused(plan.blockers[0].code, f"{plan.blockers[0].text}; see `{plan.apply_command}`")
        return plan

    async def shrink(self, fault: Fault) -> Plan:
        """Go on without the dead ranks."""
        if fault.kind == "lost" and not self._poll.nodes[fault.node].reachable:
            return await self._plan(runbook=RECOVER_NODE, node=fault.node, assume_dead=True, shrink=True)
        return await self._plan(runbook=RECOVER_RANK, shrink=True)

    async def _replace_lost_node(self, node: str) -> Plan:
        """Slots are only a short cut, so a try with them must not cost the snapshots their spares."""
        try:
            return await self._plan(runbook=RECOVER_NODE, node=node, assume_dead=True)
        except Refused as error:
            if error.code != "no-spare" or not self._have_slots_failed:
                raise
        await self._wait_for_idle_runners()
        return await self._plan(runbook=RECOVER_NODE, node=node, assume_dead=True)

    async def _wait_for_idle_runners(self) -> None:
        """Wait until each of the job's idle runners has parked a spare, or does not try to."""
        began_s = self._poll.clock.monotonic_s()
        while (waited_s := self._poll.clock.monotonic_s() - began_s) < _PARK_S:
            observed = self._observer.of(self._job)
            idle = [r for r in observed.launch.answering if r.of.state == "idle"] if observed.launch else []
            lacking = Counter(runner.node.name for runner in idle)
            lacking -= Counter(_parked_for(self._job, observed, set(lacking)))
            if not any(r.of.parking or waited_s < _PARK_BEGINS_S for r in idle if r.node.name in lacking):
                return
            await _pause(self._poll.clock, began_s)
            await self._poll.poll_now(set(lacking))

    async def _plan(self, **fields: object) -> Plan:
        return await self._plan_request(replace(self._request, **fields))

    async def _plan_request(self, request: Request) -> Plan:
        return await self._runs.plan(request, poll_only=self._observer.nodes_of(self._job, with_spares=True))

    async def _wait_for_stall(self) -> None:
        began_s = self._poll.clock.monotonic_s()
        while (job := self._observer.of(self._job).job) and job.state != "standing":
            step_s = max(rank.step_s_median for rank in job.ranks)
            running = [rank for rank in job.ranks if rank.state == "training"]
            is_stuck = any(rank.stopped_unix_s for rank in running) or job.sessionless
            if (
                not running
                or is_stuck
                or self._poll.clock.monotonic_s() - began_s > max(_STALL_S, _STALL_STEPS * step_s)
            ):
                raise Refused("rank-silent", "not all other ranks wait in the aborted step")
            await _pause(self._poll.clock, began_s)
            await self._observer.refresh(self._job)

    async def _park_in_place(self) -> None:
        """Park a spare on the GPU of each dead rank, and wait for it. Failing that, plans use the pool."""
        began_s = self._poll.clock.monotonic_s()
        is_asked = False
        asked: set[str] = set()
        while (waited_s := self._poll.clock.monotonic_s() - began_s) < _PARK_S:
            observed = self._observer.of(self._job)
            lacking = _without_spare(self._job, observed)
            runners = {rank: r for rank, r in observed.holders.items() if r.answers}
            await self._ask_to_park([runners[r.rank] for r in lacking if r.rank in runners], asked)
            alone = [r for r in lacking if r.rank not in runners and not r.seat.container]
            if own := [r for r in alone if not r.seat.managed and not is_asked]:
                is_asked = True
                await self._park([(rank.node, park_args(rank.gpus, rank.owner)) for rank in own])
            elif not any(
                runners[rank.rank].of.parking or waited_s < _PARK_BEGINS_S
                if rank.rank in runners
                else bool(rank.seat.slot_of) and (waited_s < _STALL_S or self._is_parking(rank.node))
                for rank in lacking
            ):
                return
            await _pause(self._poll.clock, began_s)
            await self._poll.poll_now({rank.node for rank in lacking})

    def _is_parking(self, node: str) -> bool:
        status = self._poll.nodes[node].status
        return status is not None and self._job in status.parking

    async def _ask_to_park(self, runners: list[Runner], asked: set[str]) -> None:
        """Ask each runner whose rank has failed to park a spare, unless it is in `asked`; add it there."""
        if idle := [r for r in runners if r.of.state == "failed" and r.of.id not in asked]:
            asked.update(runner.of.id for runner in idle)
            calls = [to_node(r.node, "runner.park", self._job, {"session": r.of.id}, 5.0) for r in idle]
            # If this is refused, the runners park by themselves a little later.
            with skip_if_refused(f"parking the failed runners of {self._job}"):
                await self._ops.run_all(calls, POLICY)

    async def _park_for_runners(self) -> None:
        """Get a spare on the GPU of each runner that was killed, unless a scheduler owns that GPU."""
        observed = self._observer.of(self._job)
        gone = [r for r in observed.holders.values() if r.of.gone and state_of(r.node) == "ready"]
        gone = [r for r in gone if not (r.of.seat.allocation or r.of.seat.pod or r.is_of_gridctl_launch)]
        served = set(_parked_for(self._job, observed, {runner.node.name for runner in gone}))
        await self._park(
            [(r.node.name, park_args(r.gpus, r.of.owner)) for r in gone if r.node.name not in served]
        )

    async def _park(self, wanted: list[tuple[str, dict[str, object]]]) -> None:
        nodes = self._poll.nodes
        calls = (to_node(nodes[name], "spare.park", self._job, args, _PARK_S) for name, args in wanted)
        for call in calls:  # one by one: an agent serves one caller at a time
            with skip_if_refused(f"parking a spare on {call.node}"):
                await self._ops.run_leased(call, POLICY)


async def _pause(clock: Clock, began_s: float) -> None:
    """Sleep between two polls, longer as the wait goes on.

    The first pauses are brief, because most waits are short and the job is stalled.
    """
    await asyncio.sleep(min(_POLL_S_MAX, max(_POLL_S_MIN, (clock.monotonic_s() - began_s) / 8)))


def _without_spare(job: str, observed: JobObservation) -> list[Rank]:
    """Return the dead ranks on ready nodes that have neither a standby nor a spare parked there."""
    followed = standbys_of(observed.ranks, observed.nodes)
    dead = [rank for rank in observed.ranks if rank.state == "lost" and rank.rank not in followed]
    dead = [rank for rank in dead if state_of(observed.nodes[rank.node]) == "ready"]
    parked = Counter(_parked_for(job, observed, {rank.node for rank in dead}))
    lacking = []
    for rank in dead:
        parked[rank.node] -= 1
        if parked[rank.node] < 0:
            lacking.append(rank)
    return lacking


def _parked_for(job: str, observed: JobObservation, names: set[str]) -> list[str]:
    """Return the node of each parked spare on these nodes that no other job owns."""
    found = spares(observed.nodes[name] for name in names)
    return [spare.node for spare in found if spare.state == "parked" and spare.seat.slot_of in ("", job)]


def is_used_up(method: RecoveryMethod, tried: list[Run], *, can_restart: bool) -> bool:
    """Return whether a recovery goes on to the next method, after these runs of this one. Pure."""
    # One "not-possible" may be the spare's fault, but two point to the script.
    if len(tried) >= method.tries_max or sum(run.code == "not-possible" for run in tried) > 1:
        return True
    # Every spare would need as long to find its place in a stream of data.
    joins = (step for run in tried for step in run.steps if step.name == "join" and step.code)
    is_slow = any(step.ended_unix_s - step.started_unix_s > _SLOW_JOIN_S for step in joins)
    return is_slow and can_restart and method is RecoveryMethod.LIVE


def rung_of(plan: Plan) -> str:
    """Return the rung under which a plan is journaled: see `RecoveryMethod`."""
    if plan.traits.fences or plan.traits.restarts:
        return plan.runbook
    if plan.request and plan.request.shrink:
        return "shrink"
    return "standby" if by_standbys(plan) else "snapshot"
