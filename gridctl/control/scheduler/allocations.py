"""Follow the allocations of running jobs and of spares, and ask about one before acting on its job."""

import asyncio
import logging
from collections.abc import Callable, Iterator

from gridctl.common.skipping import skip_if_refused
from gridctl.common.tasks import end_tasks
from gridctl.control.fleet.files import HomeFiles
from gridctl.control.fleet.polling.poller import Poll
from gridctl.control.scheduler.manager import Schedulers
from gridctl.errors import GridctlError, Refused
from gridctl.model.cluster.scheduler import Allocation
from gridctl.model.fleet import ACTIVE_STATES, Job, JobIndex
from gridctl.runbook import lifetimes

_POLL_S, _DISTURBED_POLL_S = 15.0, 1.0
#: A stalled job waits no longer for a scheduler's word. If that is away, it cannot end the job either.
ASK_S = 2.0
#: How long an allocation is remembered after its last process.
_KEPT_S = 900.0

log = logging.getLogger("gridctl.control")


class Allocations:
    """Keeps `known` current. `on_answer` is called once a stall may be reported."""

    def __init__(
        self,
        files: HomeFiles,
        poll: Poll,
        known: dict[str, Allocation],
        schedulers: Schedulers,
        on_answer: Callable[[], None],
    ) -> None:
        self._files = files
        self._poll = poll
        self._known = known
        self._schedulers = schedulers
        self._on_answer = on_answer
        self._running: set[tuple[str, int]] = set()  #: with how often each had been requeued
        self._asked_s: dict[str, float] = {}  #: when the last question began that was answered
        self._stalls: dict[str, tuple[frozenset[str], float]] = {}  #: job -> its dead, and since when
        self._tasks: set[asyncio.Task[None]] = set()
        self._asking: asyncio.Task[None] | None = None
        self._polled_s = float("-inf")
        self._error = ""
        self._tried: set[str] = set()

    async def tick(self, jobs: list[Job]) -> None:
        """Ask in the background about those that are new or due, or whose job is disturbed."""
        now_s = self._poll.clock.monotonic_s()
        used = set(self._used(jobs))
        self._stalls = {j.name: self._stalls[j.name] for j in jobs if j.name in self._stalls}
        for name in [name for name, at_s in self._asked_s.items() if now_s - at_s > _KEPT_S]:
            if name not in used:
                del self._asked_s[name]
                self._known.pop(name, None)
                self._running = {pair for pair in self._running if pair[0] != name}
        if self._asking and not self._asking.done():
            return
        disturbed = (job for job in jobs if lifetimes.live(job) and lifetimes.is_disturbed(job))
        homes = {seat.home for job in disturbed if (seat := lifetimes.home_of(job))}
        due = {name for name in homes if now_s - self._asked_s.get(name, 0.0) >= _DISTURBED_POLL_S}
        due |= used - self._tried
        if now_s - self._polled_s >= _POLL_S:
            due = used
            self._polled_s = now_s
        if due:
            self._tried = (self._tried | due) & used
            self._asking = self._start(due)

    async def close(self) -> None:
        await end_tasks(*self._tasks)

    def end_of(self, job: Job) -> lifetimes.End | None:
        """Return why the job is over, by what is known."""
        seat = lifetimes.home_of(job)
        was_running = seat is not None and (seat.home, seat.requeues) in self._running
        return lifetimes.end_of(job, self._known, self._poll.nodes, was_running=was_running)

    async def ask(self, job: Job) -> lifetimes.End | None:
        """Like `end_of`, by what the scheduler says now."""
        if seat := lifetimes.home_of(job):
            task = self._start({seat.home})
            await asyncio.wait([task], timeout=ASK_S)
            if task.done() and not self._error:
                return self.end_of(job)
        # An old answer may be of the time before these processes: a suspended Job may run again.
        found = lifetimes.allocation_of(job, self._known)
        return self.end_of(job) if found is None or found.is_certain else None

    async def check_not_over(self, name: str) -> None:
        """Raise `Refused` if the scheduler or the launcher has ended the job."""
        job = JobIndex(self._poll.nodes.values()).get(name) if name else None
        if job and (end := await self.ask(job)):
            raise Refused("job-over", f"{name} is over: {end.why}")

    def is_in_doubt(self, job: Job) -> bool:
        """Return whether a job's stall is, or may yet turn out to be, only its end."""
        dead = frozenset(rank.session for rank in job.ranks if rank.state not in ACTIVE_STATES)
        seat = lifetimes.home_of(job)
        now_s = self._poll.clock.monotonic_s()
        if job.name not in self._stalls or self._stalls[job.name][0] != dead:
            self._stalls[job.name] = dead, now_s
            if seat and self._has_scheduler:
                self._start({seat.home}).add_done_callback(lambda _: self._answered())
        since_s = self._stalls[job.name][1]
        is_asked = not (seat and self._has_scheduler) or self._asked_s.get(seat.home, 0.0) >= since_s
        statuses = filter(None, (self._poll.nodes[rank.node].status for rank in job.ranks))
        awaits_exits = lifetimes.may_have_lost_launcher(job) and any(job.name in s.exiting for s in statuses)
        return awaits_exits or (not is_asked and now_s - since_s < ASK_S) or self.end_of(job) is not None

    @property
    def _has_scheduler(self) -> bool:
        return bool(self._files.config.slurm or self._files.config.kubernetes)

    def _answered(self) -> None:
        # The next tick meets the journal's error too.
        with skip_if_refused("reacting to the scheduler's answer", repeats=True):
            self._on_answer()

    def _used(self, jobs: list[Job]) -> Iterator[str]:
        if not self._has_scheduler:
            return
        seats = [rank.seat for job in jobs for rank in lifetimes.live(job)]
        seats += [s.seat for node in self._poll.nodes.values() if node.status for s in node.status.spares]
        yield from {name for seat in seats for name in (seat.home, seat.allocation) if name}

    def _start(self, ids: set[str]) -> asyncio.Task[None]:
        task = asyncio.create_task(self._read(ids))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _read(self, ids: set[str]) -> None:
        began_s = self._poll.clock.monotonic_s()
        try:
            found = await self._schedulers.allocations(ids)
        except GridctlError as error:
            if str(error) != self._error:
                log.warning("cannot ask the scheduler about running jobs: %s", error)
            self._error = str(error)
            return
        self._error = ""
        latest = {name for name in ids if began_s > self._asked_s.get(name, 0.0)}
        self._asked_s |= dict.fromkeys(latest, began_s)
        for one in (one for one in found if one.id in latest):
            self._known[one.id] = one
            if one.state != "ended":
                self._running.add((one.id, one.requeues))
