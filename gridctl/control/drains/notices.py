"""Act before an end that has been announced: of a node, of some ranks' allocation, or of the whole job's.

Ranks with notice become a drain, and so a swap. If they are still there when the time runs out, the job
writes a checkpoint.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Coroutine
from typing import Any

from msgspec.structs import replace

from gridagent.wire.preemption import Preempt
from gridagent.wire.rehearsal import is_rehearsal
from gridctl.common.tasks import end_tasks
from gridctl.control.fleet.state import FleetState
from gridctl.control.scheduler.allocations import Allocations
from gridctl.errors import GridctlError
from gridctl.journal.state import POLICY
from gridctl.model.cluster.scheduler import NOTICE, SchedulerNode
from gridctl.model.fleet import Job, Rank
from gridctl.model.records import Audit, Note
from gridctl.runbook import lifetimes
from gridctl.runbook.kubernetes_nodes import NOTICE_TAINTS_S
from gridctl.runbook.lifetimes import Departure
from gridctl.runbook.scheduling import SchedulerView

#: The `what` of the audit record of a checkpoint or a stop that a notice has caused.
PREEMPTION = "preemption"
#: Kept in hand besides twice the estimate of a checkpoint: this loop, and the way to the ranks.
_MARGIN_S = 8.0
_EXIT_S = 4.0
_SAVE_S = 600.0

log = logging.getLogger("gridctl.control")


class Notices:
    """Keeps `FleetState.notices`. Each checkpoint or stop is journaled first, and ordered once."""

    def __init__(self, fleet: FleetState, allocations: Allocations) -> None:
        self._fleet, self._allocations = fleet, allocations
        self._tainted_unix_s: dict[tuple[str, str], float] = {}  #: node and taint -> when it was first seen
        self._held: set[tuple[str, float]] = set()  #: sessions and the times of their signals
        self._tasks: set[asyncio.Task[None]] = set()

    async def tick(self, jobs: list[Job]) -> None:
        """Raises `Refused` on a journal error."""
        fleet, now_unix_s = self._fleet, self._fleet.clock.unix_s()
        of_nodes, entries = self._of_nodes(now_unix_s), defaultdict[tuple[str, str], set[str]](set)
        due = []
        for job in jobs:
            if not lifetimes.live(job) or is_rehearsal(job.name) or self._allocations.end_of(job):
                continue
            own = []
            for rank, departure in lifetimes.departures(job, fleet.allocations, fleet.nodes, now_unix_s):
                if departure.is_signal and fleet.state.rollout.why_not_armed(
                    fleet.policy, job.name, {rank.node}
                ):
                    # Nobody confirms a swap within a grace time.
                    own.append((rank, _at_once(job, departure, now_unix_s)))
                else:
                    own.append((rank, departure))
                    entries[rank.node, departure.why].add(job.name)
            due.append(
                (job, own + [(r, of_nodes[r.node]) for r in lifetimes.live(job) if r.node in of_nodes])
            )
        for name, departure in self._of_spares(now_unix_s):
            entries[name, departure.why].update()
        found = [_entry(name, one.why, None) for name, one in sorted(of_nodes.items())]
        found += [_entry(name, why, sorted(names)) for (name, why), names in sorted(entries.items())]
        if found != fleet.notices.entries:
            fleet.notices = SchedulerView(found)
        if not fleet.read_only:
            self._held &= {
                signal for _, leaving in due for rank, _ in leaving if (signal := _signal_of(rank))
            }
            for job, leaving in due:
                self._follow(job, leaving, now_unix_s)

    async def close(self) -> None:
        await end_tasks(*self._tasks)

    def stop(self, job: Job, why: str) -> None:
        """Have the job write a checkpoint and exit to be requeued. Raises `Refused`."""
        if self._is_first(job, "stop", why, "writes a checkpoint and exits to be requeued"):
            self._start(job, lambda: self._send(job, lifetimes.live(job), Preempt("stop", why)))

    def _of_nodes(self, now_unix_s: float) -> dict[str, Departure]:
        fleet, found = self._fleet, {}
        tainted = {
            (name, taint.key)
            for name, node in fleet.kubernetes.nodes.items()
            for taint in node.taints
            if taint.key in NOTICE_TAINTS_S and name in fleet.nodes
        }
        self._tainted_unix_s = {key: self._tainted_unix_s.get(key, now_unix_s) for key in tainted}
        for (name, key), since_unix_s in self._tainted_unix_s.items():
            found[name] = Departure(f"it has the taint {key}", since_unix_s + NOTICE_TAINTS_S[key])
        for name, node in fleet.nodes.items():
            if node.reachable and node.status and (notice := node.status.preemption):
                found[name] = Departure(notice.why, notice.deadline_unix_s - node.skew_s)
        return found

    def _of_spares(self, now_unix_s: float) -> list[tuple[str, Departure]]:
        """Return the nodes whose spares of the pool are about to end, so that no rank moves there."""
        held = {
            (name, spare.seat.allocation)
            for name, node in self._fleet.nodes.items()
            for spare in (node.status.spares if node.status else ())
            if spare.seat.allocation in self._fleet.allocations and not spare.seat.slot_of
        }
        found = ((name, lifetimes.departure_from(self._fleet.allocations[n], now_unix_s)) for name, n in held)
        return [(name, departure) for name, departure in found if departure]

    def _follow(self, job: Job, leaving: list[tuple[Rank, Departure]], now_unix_s: float) -> None:
        home = lifetimes.allocation_of(job, self._fleet.allocations)
        if job.state == "training" and (text := lifetimes.grace_warning(job, home)):
            self._warn(job, text)
        may_stop = lifetimes.resumes_by_itself(job) and home is not None and home.may_requeue
        if home and home.end_unix_s and now_unix_s > lifetimes.stops_at_unix_s(job, home):
            self._last_resort(job, f"{home.title} is near its time limit", stops=may_stop)
        for rank, departure in leaving:
            if departure.is_signal and (signal := _signal_of(rank)) and signal not in self._held:
                self._held.add(signal)
                # A pod that has to be killed fails its Job.
                wait_s = min(max(0.0, departure.deadline_unix_s - now_unix_s - _EXIT_S), _SAVE_S)
                self._hold(job, rank, wait_s)
        if leaving:
            rank, first = min(leaving, key=lambda pair: pair[1].deadline_unix_s)
            if now_unix_s > first.deadline_unix_s - 2 * lifetimes.stopping_s(job) - _MARGIN_S:
                # A swap that is under way may still make it, and if not, a recovery follows at once.
                is_moving = bool(self._fleet.state.run_holding(job.name))
                self._last_resort(job, f"{rank.node}: {first.why}", stops=may_stop and not is_moving)

    def _last_resort(self, job: Job, why: str, *, stops: bool) -> None:
        if stops and job.state in ("training", "standing"):
            self.stop(job, why)
            return
        can_save = job.state == "training" and lifetimes.takes_checkpoints(job)
        if can_save and self._is_first(job, "save", why, "writes a checkpoint"):
            order = Preempt("save", why, self._fleet.state.new_id(size_bytes=8), _SAVE_S)
            self._start(job, lambda: self._send(job, lifetimes.live(job), order))

    def _hold(self, job: Job, rank: Rank, wait_s: float) -> None:
        self._start(job, lambda: self._send(job, [rank], Preempt("hold", wait_s=wait_s)))

    def _warn(self, job: Job, text: str) -> None:
        keys = [("grace", job.name, rank.session) for rank in job.ranks]
        if self._fleet.state.journaled_keys.isdisjoint(keys):
            self._fleet.state.write(Note(job=job.name, text=text, key=list(keys[0])))
            self._start(job, lambda: self._send(job, job.ranks[:1], Preempt("warn", text)))

    def _is_first(self, job: Job, action: str, why: str, effect: str) -> bool:
        state = self._fleet.state
        keys = [(PREEMPTION, action, why, rank.session) for rank in job.ranks]
        if not state.journaled_keys.isdisjoint(keys) or not all(r.protection.stops for r in job.ranks):
            return False
        self._fleet.checks.may_start(job.name)
        audit = Audit(what=PREEMPTION, who=POLICY, id=job.name, job=job.name, key=list(keys[0]))
        text = f"{job.name} {effect}, after step {job.step}: {why}"
        state.write(replace(audit, state=action, reason=why, text=text))
        return True

    async def _send(self, job: Job, ranks: list[Rank], order: Preempt) -> None:
        await self._allocations.check_not_over(job.name)
        errors = await self._fleet.ops.preempt(ranks, order)
        if errors and order.action in ("save", "stop"):
            text = f"{job.name} did not follow the order to {order.action}: {errors[0]}"
            self._fleet.state.write(Note(job=job.name, text=text))

    def _start(self, job: Job, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        async def run() -> None:
            try:
                await work()
            except GridctlError as error:
                log.warning("the notice of %s: %s", job.name, error)

        task = asyncio.create_task(run())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def _at_once(job: Job, departure: Departure, now_unix_s: float) -> Departure:
    saves_s = 2 * lifetimes.stopping_s(job) + _MARGIN_S if lifetimes.takes_checkpoints(job) else 0.0
    return replace(departure, deadline_unix_s=min(departure.deadline_unix_s, now_unix_s + saves_s - 1.0))


def _signal_of(rank: Rank) -> tuple[str, float] | None:
    notice = rank.protection.preemption
    return (rank.session, notice.t_unix_s) if notice and not notice.stopping else None


def _entry(name: str, why: str, jobs: list[str] | None) -> SchedulerNode:
    return SchedulerNode(name=name, scheduler=NOTICE, out=True, draining=True, reason=why, only_jobs=jobs)
