"""Journal the size of each job, and give a job that has shrunk its ranks back when nodes are free."""

import asyncio
import logging
import math
from collections import Counter, defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field

import msgspec

from gridagent.common.backoff import backoff_s
from gridagent.common.plural import plural
from gridagent.wire.preemption import Preempt
from gridagent.wire.rehearsal import is_rehearsal
from gridagent.wire.rulings import Evidence, Ground
from gridctl.common.skipping import skip_if_refused
from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.state import FleetState
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.ladder.observer import JobObserver
from gridctl.control.maintenance.node_tests import NodeTests
from gridctl.control.runs.manager import RunManager
from gridctl.control.runs.planner import Planner
from gridctl.control.runs.restart_plans import shunned_nodes
from gridctl.control.runs.unasked import apply_by_policy
from gridctl.detect.job.observation import JobObservation
from gridctl.errors import GridctlError, Refused
from gridctl.journal.state import POLICY
from gridctl.model.display.units import elapsed
from gridctl.model.fleet import Job, join_names, spares, state_of
from gridctl.model.health.node_tests import PASSED, UNKNOWN
from gridctl.model.plans import GROWN, PROPOSER, Request
from gridctl.model.records import Note
from gridctl.model.recovery.sizes import SizeChange
from gridctl.model.runbooks import GROW
from gridctl.runbook import lifetimes
from gridctl.runbook.engine.gates import ACCEPTED
from gridctl.runbook.restart import growth
from gridctl.runbook.restart.resizing import allowed_sizes

#: The assumed cost of a restart apart from the script's start-up, and of a start-up that was not measured.
_RESTART_S, _STARTUP_S = 5.0, 10.0
#: The pause after a refusal or a failure. It doubles each time, up to the maximum.
_RETRY_S, _RETRY_S_MAX = 15.0, 3600.0
#: For how long a job's lost nodes and failed grows count.
_LATELY_S = 86_400.0
#: How many grows may fail within that time.
_FAILURES_MAX = 3
#: A node is taken untested after this many inconclusive tests, as happens if its agent has no torch.
_UNKNOWN_TESTS = 2
_RUN_S = 7200.0

log = logging.getLogger("gridctl.control")


@dataclass
class _Watch:
    """What the controller remembers of a job that has shrunk.

    It is not journaled: a new controller merely starts waiting again.
    """

    free_since_unix_s: dict[str, float] = field(default_factory=dict)  #: by node
    tests: Counter[str] = field(default_factory=Counter)  #: by node, since it became free
    announced: set[str] = field(default_factory=set)  #: the free nodes that the job's log has named
    retry_s: float = 0.0
    refusals: int = 0


class Growth:
    """Journals the size of each job, and grows a job that has shrunk once free nodes make that pay.

    There is one per controller. It grows jobs only under `auto = "unattended"`, and tests a node before a job
    grows onto it.
    """

    def __init__(
        self,
        fleet: FleetState,
        monitor: IncidentMonitor,
        planner: Planner,
        runs: RunManager,
        tests: NodeTests,
    ) -> None:
        self._fleet = fleet
        self._monitor = monitor
        self._planner = planner
        self._runs = runs
        self._tests = tests
        self._observer = JobObserver(fleet, monitor)
        self._watches: dict[str, _Watch] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}

    async def tick(self) -> None:
        """Journal changed sizes, and start the grows that are due. Raises `Refused` on a journal error."""
        if self._fleet.read_only:
            return
        names = {job.name for job in self._monitor.jobs if job.absent or job.sizes}
        names = {name for name in names if not is_rehearsal(name)} | self._fleet.state.sizes.smaller.keys()
        self._tasks = {name: task for name, task in self._tasks.items() if not task.done()}
        for name in sorted(names):
            observed = self._observer.of(name)
            self._journal_size(name, observed)
            if name in self._fleet.state.sizes.smaller and observed.job:
                self._consider(observed.job, observed)
        self._watches = {
            name: one for name, one in self._watches.items() if name in self._fleet.state.sizes.smaller
        }

    async def close(self) -> None:
        await cancel_all(*self._tasks.values())

    def _journal_size(self, name: str, observed: JobObservation) -> None:
        state = self._fleet.state
        job = observed.job
        known = state.sizes.smaller.get(name)
        if job and job.state == "training" and observed.is_alive:
            ranks = job.world_size - len(job.absent)
            full_ranks = job.sizes.full_ranks if job.sizes else job.world_size
            change = SizeChange(
                ranks=ranks, full_ranks=full_ranks, gpus_per_rank=max(1, len(job.ranks[0].gpus))
            )
            text = f"{name} runs on {ranks} of its {plural(full_ranks, 'rank')}"
        elif known and not observed.is_alive:
            change = msgspec.structs.replace(known, ranks=0)
            text = f"{name} has ended while it was smaller"
        else:
            return
        if change.ranks != (known.ranks if known else change.full_ranks):
            tenant = state.tenants.tenant_of(name, "") or state.sizes.tenants.get(name) or None
            state.write(Note(job=name, tenant=tenant, text=text, size=msgspec.to_builtins(change)))

    def _consider(self, job: Job, observed: JobObservation) -> None:
        """Track the free nodes, and begin to grow the job if that is due."""
        watch = self._watches.setdefault(job.name, _Watch())
        now_unix_s = self._fleet.clock.unix_s()
        room = self._room(job, observed)
        watch.free_since_unix_s = {name: watch.free_since_unix_s.get(name, now_unix_s) for name in room}
        watch.tests = Counter({name: watch.tests[name] for name in room})
        if (
            job.name in self._tasks
            or self._fleet.clock.monotonic_s() < watch.retry_s
            or not self._may_grow(job, observed)
        ):
            return
        losses = self._fleet.state.recoveries.losses(job.name, now_unix_s - _LATELY_S)
        free = {
            name: growth.FreeNode(
                ranks=len(gpus), free_s=now_unix_s - watch.free_since_unix_s[name], losses=losses[name]
            )
            for name, gpus in room.items()
        }
        ranks = job.world_size - len(job.absent)
        sizes, restart_s = _sizes_and_cost(job, observed)
        home = lifetimes.allocation_of(job, self._fleet.allocations)
        left_s = home.end_unix_s - now_unix_s if home and home.end_unix_s else math.inf
        warm_up_s = 0.0 if job.absent else _cold_startup_s(observed)
        if taken := growth.nodes_to_take(ranks, sizes, free, restart_s, left_s, warm_up_s=warm_up_s):
            gpus = {name: sorted(set().union(*room[name])) for name in taken}
            self._tasks[job.name] = asyncio.create_task(self._grow(job.name, watch, gpus))
        elif (wait_s := growth.time_to_wait_s(ranks, sizes, free, restart_s, warm_up_s)) < left_s:
            self._announce(job, watch, wait_s)

    def _announce(self, job: Job, watch: _Watch, wait_s: float) -> None:
        """Say once, in the journal and in the job's log, why free nodes are not taken yet."""
        if watch.announced == watch.free_since_unix_s.keys():
            return
        watch.announced = set(watch.free_since_unix_s)
        text = (
            f"{job.name} grows onto {join_names(watch.announced)} in about {elapsed(wait_s)},"
            f" when that pays for the restart; `gridctl grow {job.name}` does it now"
        )
        self._fleet.state.write(Note(job=job.name, text=text))
        self._tasks[job.name] = asyncio.create_task(self._print_in_log(job, text))

    async def _print_in_log(self, job: Job, text: str) -> None:
        with skip_if_refused(f"telling {job.name} when it grows"):
            await self._fleet.ops.preempt(job.ranks[:1], Preempt("warn", text))

    def _may_grow(self, job: Job, observed: JobObservation) -> bool:
        fleet = self._fleet
        state = self._fleet.state
        is_busy = job.name in state.recoveries.open or job.name in state.divergences.open
        if (
            not fleet.policy.unattended
            or is_busy
            or state.run_holding(job.name)
            or lifetimes.is_disturbed(job)
        ):
            return False
        if state.rollout.why_not_armed(fleet.policy, job.name, set()):
            return False
        return bool(job.absent) or _can_save(job, observed)

    def _room(self, job: Job, observed: JobObservation) -> dict[str, list[list[int]]]:
        """Return the free places for a rank on each healthy node. A place is a list of GPUs."""
        fleet = self._fleet
        launch = observed.launch
        room: dict[str, list[list[int]]] = defaultdict(list)
        # A live grow needs a parked process. A restart takes the job's idle runners themselves, and not the
        # spares that those runners have parked.
        for runner in launch.answering if launch and not job.absent else ():
            if runner.of.state == "idle":
                room[runner.node.name].append(runner.gpus)
        owners = ("", job.name) if job.absent else ("",)
        for spare in spares(fleet.nodes.values()):
            if spare.state == "parked" and spare.seat.slot_of in owners:
                room[spare.node].append(spare.gpus)
        since_unix_s = launch.launched_unix_s if launch else fleet.clock.unix_s() - _LATELY_S
        tested = fleet.state.maintenance
        bad = shunned_nodes(fleet, self._monitor, set(room))
        bad |= tested.failed_since(since_unix_s) | tested.slow_since(since_unix_s)
        return {
            name: gpus
            for name, gpus in room.items()
            if name not in bad and state_of(fleet.nodes[name]) == "ready"
        }

    async def _grow(self, job: str, watch: _Watch, gpus: dict[str, list[int]]) -> None:
        try:
            if untested := {name: own for name, own in gpus.items() if self._needs_test(job, name, watch)}:
                await self._test(job, watch, untested)  # the next tick looks at what is left
            else:
                await self._apply(job, gpus.keys())
                watch.refusals = 0
        except GridctlError as error:
            watch.refusals += 1
            pause_s = backoff_s(watch.refusals, _RETRY_S, _RETRY_S_MAX)
            watch.retry_s = self._fleet.clock.monotonic_s() + pause_s
            self._note_refusal(job, watch, error)

    def _note_refusal(self, job: str, watch: _Watch, error: GridctlError) -> None:
        code = error.code if isinstance(error, Refused) else ""
        key = ["growth", job, code, str(min(watch.free_since_unix_s.values(), default=0.0))]
        try:
            self._fleet.state.write_once(Note(job=job, text=f"{job} does not grow yet: {error}", key=key))
        except Refused:
            log.warning("%s does not grow yet: %s", job, error)

    def _needs_test(self, job: str, name: str, watch: _Watch) -> bool:
        """Return whether the node lacks a test from this boot, and from after the job last lost it."""
        state = self._fleet.state
        status = self._fleet.nodes[name].status
        last = state.maintenance.tests.get(name)
        if last is None or status is None or last.boot_id != status.boot_id:
            return True
        if state.recoveries.losses(job, last.t_unix_s)[name]:
            return True
        return last.verdict != PASSED and not (
            last.verdict == UNKNOWN and watch.tests[name] >= _UNKNOWN_TESTS
        )

    async def _test(self, job: str, watch: _Watch, gpus: dict[str, list[int]]) -> None:
        self._fleet.checks.may_start(job)
        if all(watch.tests[name] >= _UNKNOWN_TESTS for name in gpus):
            watch.tests.subtract(gpus.keys())
            raise Refused("not-now", f"{join_names(gpus)} has not passed its test")
        watch.tests.update(gpus.keys())
        results = await self._tests.test(gpus, f"{job} is to grow")
        self._tests.quarantine_failed(result for result in results if not result.is_shared)

    async def _apply(self, job: str, nodes: Collection[str]) -> None:
        """Grow onto these nodes and no others. Raises `Refused`."""
        fleet = self._fleet
        fleet.checks.may_start(job)
        if fleet.state.recoveries.growth_undone_unix_s.get(job, 0.0) > fleet.clock.unix_s() - _LATELY_S:
            raise Refused(
                "not-now", f"it has failed at a larger size today; `gridctl grow {job}` tries again"
            )
        if self._failures(job) >= _FAILURES_MAX:
            raise Refused(
                "not-now", f"{_FAILURES_MAX} tries have failed today; `gridctl grow {job}` tries again"
            )
        request = Request(runbook=GROW, job=job, who=PROPOSER)
        plan = await self._planner.plan_without_incident(request, without=fleet.nodes.keys() - set(nodes))
        if doubts := [blocker for blocker in plan.blockers if blocker.code not in (GROWN, *ACCEPTED)]:
            raise Refused(doubts[0].code, f"{doubts[0].text}; `gridctl grow {job}` shows the plan")
        reason = f"{join_names({move.target.node for move in plan.moves})} can take ranks"
        run = await apply_by_policy(self._fleet, self._runs, plan, Evidence(Ground.WANTED, reason))
        await self._runs.wait(run.id, _RUN_S)
        await self._observer.refresh(job)
        if (ended := fleet.state.run(run.id)).state != "done":
            raise Refused("step-failed", f"run {run.id} is {ended.state}: {ended.text}")

    def _failures(self, job: str) -> int:
        """Count the job's automatic grows that have failed lately. A person's abort uses up all tries."""
        state = self._fleet.state
        count = 0
        for run in state.runs_of(job):
            is_failed_growth = run.plan.requested_runbook == GROW and run.state != "done"
            is_recent = run.started_unix_s > self._fleet.clock.unix_s() - _LATELY_S
            if is_failed_growth and is_recent and state.run(run.id).who == POLICY:
                count += _FAILURES_MAX if run.id in state.operator_runs else 1
        return count


def _can_save(job: Job, observed: JobObservation) -> bool:
    """Return whether the job is known to write checkpoints, so that a restart loses next to nothing."""
    if (launch := observed.launch) is None:
        return False
    if job.sessionless and launch.sizes and launch.sizes.limits:  # its script is still starting
        return False
    saves_on_signal = any(runner.of.checkpoint_signal for runner in launch.answering)
    return lifetimes.takes_checkpoints(job) or saves_on_signal or launch.checkpoint_unix_s > 0


def _sizes_and_cost(job: Job, observed: JobObservation) -> tuple[list[int], float]:
    """Return the numbers of ranks that the job may grow to, and the seconds that this costs it."""
    if job.absent or observed.launch is None:  # a live grow pauses it no longer than a swap
        return list(range(job.world_size, job.world_size - len(job.absent), -1)), 0.0
    latest_s = max((runner.of.last_startup_s for runner in observed.holders.values()), default=0.0)
    startup_s = latest_s or _cold_startup_s(observed)
    saving_s = lifetimes.stopping_s(job) if lifetimes.takes_checkpoints(job) else 0.0
    return allowed_sizes(observed.launch), _RESTART_S + startup_s + saving_s


def _cold_startup_s(observed: JobObservation) -> float:
    """Return the longest that the job's script has taken to start."""
    runners = observed.launch.runners if observed.launch else []
    return max((runner.of.startup_s for runner in runners), default=0.0) or _STARTUP_S
