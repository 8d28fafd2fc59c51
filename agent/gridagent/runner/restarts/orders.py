"""The controller's orders to a runner."""

from collections import deque
from collections.abc import Callable
from typing import Any, TypeVar

import msgspec
from msgspec.structs import replace

from gridagent import wire
from gridagent.common.local.agent_link import LinkError
from gridagent.inject.constants import SAVE_SIGNAL
from gridagent.job.decide import decide
from gridagent.job.decision import Verdict
from gridagent.job.timeouts import FENCE_S, PAUSE_NEWS_DELAY_S
from gridagent.job.view import JobView, State
from gridagent.runner.options import Options
from gridagent.runner.placement import place
from gridagent.runner.ports import Ports
from gridagent.runner.restarts.own_rank import OwnRank
from gridagent.runner.restarts.parts import Parts
from gridagent.runner.restarts.spares import Spares
from gridagent.runner.restarts.status import CALM_PAUSE_S, OwnStatus
from gridagent.runner.spec import LaunchError
from gridagent.wire.rulings import Evidence, Ground
from gridagent.wire.runner import (
    SKIP_STEPS,
    TELLS_FAULTS,
    AwaitCheckpoint,
    Begin,
    End,
    Failure,
    Park,
    Roster,
    Start,
    Stop,
)
from gridagent.wire.sizes import FIRST_BATCH

T = TypeVar("T")
_POLL_S = 0.01
_NO_SESSION = wire.Blocker("not-possible", "its script has no Session, or none yet", fatal=True)


class Orders:
    """Each order arrives in a thread of the agent's link.

    One that changes the state or starts a process waits until the main thread has run it, in `run_next`.
    """

    def __init__(
        self, ports: Ports, parts: Parts, options: Options, status: OwnStatus, rank: OwnRank, spares: Spares
    ) -> None:
        self.has_served = False  #: a restart has made use of this runner
        self._ports = ports
        self._parts = parts
        self._options = options
        self._status = status
        self._rank = rank
        self._spares = spares
        self._clock = ports.clock
        self._worker = ports.worker
        self._environ = ports.environ
        self._waiting: deque[Callable[[], None]] = deque()
        handlers: dict[str, Callable[[dict[str, Any]], Any]] = {
            "roster": lambda args: self._in_main_thread(self._set_roster, msgspec.convert(args, Roster)),
            "begin": lambda args: self._in_main_thread(self.begin, msgspec.convert(args, Begin)),
            "park": lambda _: self._in_main_thread(self._park, Park()),
            "checkpoint": lambda args: self._await_checkpoint(msgspec.convert(args, AwaitCheckpoint)),
            "stop": lambda args: self._stop(msgspec.convert(args, Stop)),
            "start": lambda args: self._in_main_thread(self._start, msgspec.convert(args, Start)),
            "end": lambda args: self._in_main_thread(rank.end, msgspec.convert(args, End)),
            "stacks": self._stacks,
            "look": lambda _: parts.monitor.look_soon(),
            "seal": self._seal,
            "describe": self._describe,
        }
        status.link.handlers |= handlers

    @property
    def are_waiting(self) -> bool:
        return bool(self._waiting)

    def run_next(self) -> None:
        """Run the order that has waited longest, if there is one."""
        if self._waiting:
            self._waiting.popleft()()

    def begin(self, order: Begin) -> None:
        """Start the rank that has waited for its node's test, or fail it."""
        now = self._status.now
        if not now.awaits_test:
            return
        try:
            if order.is_fault:
                raise LaunchError(order.result)
            if now.local_rank <= 0:
                self._ports.say(order.result)
            self._rank.start(now.rank, resume=now.resumes)
        except LaunchError as error:
            kind = "device" if order.is_fault else "status"
            self._rank.fail(Failure(kind, str(error), 1, self._clock.unix_s()))

    def _in_main_thread(self, work: Callable[[T], Any], order: T) -> Any:
        is_done = self._clock.event()
        results: list[Any] = []

        def run() -> None:
            try:
                if self._worker.cancellation.is_requested or self._status.end:
                    raise LinkError("this runner is exiting")
                results.append(work(order) or {})
            except (LaunchError, LinkError, OSError) as error:
                results.append(error)
            self._status.publish()
            is_done.set()

        self._waiting.append(run)
        self._ports.process.wake()
        is_done.wait()
        if isinstance(results[0], Exception):
            raise results[0]
        return results[0]

    def _set_roster(self, roster: Roster, *, afresh: bool = False) -> None:
        now = self._status.now
        if now.state != State.IDLE and roster.attempt != now.attempt:
            raise LinkError(f"this runner is in attempt {now.attempt}, not {roster.attempt}")
        self._status.peers.set(roster.node, roster.peers, afresh=afresh)
        self._status.change(
            launch=roster.launch,
            attempt=roster.attempt,
            restarts=roster.restarts,
            origin=roster.origin or now.origin,
        )
        self._parts.state_pipe.tell_roster()
        if roster.world_size and now.sizes:
            ranks_per_node = now.sizes.ranks_per_node
            self._environ.update(place.size_variables(self._environ, roster.world_size, ranks_per_node))
            self._status.change(world_size=roster.world_size)

    def _park(self, _order: Park) -> None:
        self._spares.parking.skip_pause()
        self._spares.keep_ready()

    def _await_checkpoint(self, order: AwaitCheckpoint) -> Any:
        """Wait for a checkpoint, and reply whether one was seen.

        If `order` says so, first signal the script to save. The wait ends early if the rank exits, since the
        restart is then due anyway.
        """
        monitor, status = self._parts.monitor, self._status
        before_unix_s = monitor.activity.checkpoint_unix_s
        child = self._worker.child
        if order.signal and child and status.level_report.saves_when_asked:
            child.tree.signal_handlers(SAVE_SIGNAL)
        elif order.signal and child and (number := self._options.checkpoint_signal):
            self._rank.was_asked_to_save = True  # first, since the script may exit at once
            self._rank.was_asked_to_save = child.tree.signal_handlers(number)
        seen = monitor.await_checkpoint(order, before_unix_s, lambda: status.now.state == State.RUNNING)
        return {"seen": seen or status.now.state == State.STOPPED}

    def _stop(self, order: Stop) -> Any:
        self._in_main_thread(self._begin_stop, order)
        # A rank on a silent node has got on for as long as this one, and is suspended once it is blocked too.
        blocked_s = self._clock.monotonic_s() + self._status.blocked_in_s + CALM_PAUSE_S
        while self._worker.is_in_grace:
            self._clock.sleep(_POLL_S)
        rendezvous = self._in_main_thread(self._end_stop, order)
        if order.silent:
            fenced_s = max(blocked_s, self._status.peers.fenced_at_s(order.silent))
            self._clock.sleep(max(0.0, fenced_s - self._clock.monotonic_s()))
            self._outwait_pause()
        return rendezvous

    def _outwait_pause(self) -> None:
        """A rank on a silent node runs on for as long as the folder tells it that the job only pauses."""
        progress = self._status.progress
        while (
            left_s := FENCE_S + PAUSE_NEWS_DELAY_S - progress.since_pause_s(self._clock.monotonic_s())
        ) > 0:
            self._clock.sleep(left_s + _POLL_S)

    def _begin_stop(self, order: Stop) -> None:
        now = self._status.now
        is_running = now.state == State.RUNNING
        if order.attempt < (now.attempt + 1 if is_running else now.attempt):
            raise LinkError(f"this runner is in attempt {now.attempt} already")
        if order.evidence and is_running:
            fault = self._as_seen_here(order.evidence, order.together_unix_s)
            decision = decide(JobView(fault=fault), self._clock.monotonic_s())
            if decision.verdict is not Verdict.RESTART:
                self._status.publish_soon()  # or the next try would rest on the same old status
                raise LinkError(f"rank {now.rank} is not stopped: {decision.why}")
        self._worker.terminate(order.grace_s)
        # From now on it vouches for no old process.
        self._status.enter(State.STOPPED, attempt=order.attempt, process="")
        self._status.generation = 0

    def _as_seen_here(self, evidence: Evidence, planned_unix_s: float) -> Evidence:
        """Return the controller's evidence, with whether the rank has got on since its plan."""
        progress = self._status.progress
        has_progressed = progress.together_unix_s > planned_unix_s
        if evidence.ground is Ground.SILENCE:
            progress_unix_s = self._parts.monitor.activity.progress_unix_s
            has_progressed = progress.has_broken_silence(planned_unix_s, progress_unix_s)
        return replace(evidence, has_progressed=has_progressed)

    def _check_is_stopped(self, attempt: int) -> None:
        now = self._status.now
        if (now.state, now.attempt) != (State.STOPPED, attempt):
            raise LinkError(f"this runner is {now.state} in attempt {now.attempt}")

    def _end_stop(self, order: Stop) -> Any:
        self._check_is_stopped(order.attempt)
        if not self._worker.kill():
            rank = self._status.now.rank
            raise LinkError(f"a process of rank {rank} cannot be killed: it is stuck in the kernel")
        return wire.plain(self._parts.rendezvous.reserve()) if order.master else {}

    def _start(self, order: Start) -> None:
        attempt = order.roster.attempt
        self._check_is_stopped(attempt)
        self._set_roster(order.roster, afresh=True)
        self._parts.rendezvous.release()
        self.has_served = True
        self._rank.lower(order.lowering)
        if order.rank < 0:
            self._status.enter(State.IDLE, rank=-1, failure=None)
            return
        self._environ.update(place.rendezvous_variables(self._environ, order.rendezvous, attempt))
        if order.skips is not None:
            self._environ[SKIP_STEPS] = ",".join(map(str, order.skips))
        if order.first_batch is not None:
            self._environ[FIRST_BATCH] = msgspec.json.encode(order.first_batch).decode()
        try:
            self._rank.start(order.rank, resume=order.resume)
        except LaunchError as error:
            self._status.change(rank=order.rank, started_unix_s=self._clock.unix_s())
            self._rank.fail(Failure("status", str(error), 1, self._clock.unix_s()))
            return
        if TELLS_FAULTS not in self._environ:
            self._status.log(f"starts again, as attempt {attempt}")

    def _stacks(self, _args: object) -> Any:
        child = self._worker.child
        return msgspec.to_builtins(child.stacks() if child else [])

    def _seal(self, args: dict[str, Any]) -> str:
        from gridagent.common.local.surroundings import seal

        return seal(self._status.now.job, args, self._parts.command.wrapper, self._parts.command.program)

    def _describe(self, _args: object) -> Any:
        now = self._status.now
        about = now.job, now.rank, now.world_size, 0, 0, self._ports.process.pid
        return wire.plain(wire.SessionReport("rank", *about, blockers=[_NO_SESSION]))
