"""A runner in a job with restarts. The controller restarts it, and its peers vouch for it.

Without a controller it still ends with its job, and suspends a rank that is blocked while it is cut off.
"""

import signal

from msgspec.structs import replace

from gridagent import wire
from gridagent.common.local.environment import ATTEMPT
from gridagent.job.decision import Decision, Verdict
from gridagent.job.timeouts import REPLY_S
from gridagent.job.view import JobView, Launcher, OwnRunner, RankFailure, State
from gridagent.runner.cancellation import ending_signals
from gridagent.runner.child import Child
from gridagent.runner.options import Options
from gridagent.runner.ports import Ports
from gridagent.runner.reports import IN_POD
from gridagent.runner.restarts.failure import is_from_outside
from gridagent.runner.restarts.orders import Orders
from gridagent.runner.restarts.own_rank import OwnRank
from gridagent.runner.restarts.parts import Parts
from gridagent.runner.restarts.spares import Spares
from gridagent.runner.restarts.status import CALM_PAUSE_S, OwnStatus
from gridagent.wire.heartbeats import Stop
from gridagent.wire.runner import LAUNCHED, Begin, RunnerStatus

_EAGER_PAUSE_S = 0.05
#: If its launcher tells the faults, a runner names its rank's only once it has waited this long.
_UNTOLD_S = 15.0
#: A rank waits this long for its node's test. It then starts untested, before it would count as hung.
_TEST_S = 280.0
_LAST_REPLIES_S = 1.0


class WithRestarts:
    """A `Placement`. A job has one such runner for each rank and spare.

    Args:
        ports: The runner's.
        parts: What it needs besides.
        options: The options for restarts.
        first: Gives `job`, `world_size`, `local_rank`, `resumes`, `borrowed` and `attempt`.
        rank: With which it begins; -1 for a spare.
        spare: A process that has started this runner, and is about to take a rank live.
    """

    def __init__(
        self,
        ports: Ports,
        parts: Parts,
        options: Options,
        first: RunnerStatus,
        rank: int,
        spare: Child | None = None,
    ) -> None:
        ports.environ[ATTEMPT] = str(first.attempt)
        self.ending_signals = ending_signals(ports.environ)
        self._ports = ports
        self._parts = parts
        self._options = options
        self._first_rank = rank
        self._adopted = spare
        self._worker = ports.worker
        self._launcher = Launcher.OTHER
        if IN_POD in ports.environ:
            self._launcher = Launcher.POD
        elif LAUNCHED in ports.environ:
            self._launcher = Launcher.GRIDCTL
        self._status = OwnStatus(ports, parts, options, first)
        self._spares = Spares(ports, parts, options, self._status)
        self._rank = OwnRank(ports, parts, self._status, self._spares)
        self._orders = Orders(ports, parts, options, self._status, self._rank, self._spares)

    @property
    def has_held_rank(self) -> bool:
        return bool(self._status.now.started_unix_s)

    @property
    def pause_s(self) -> float:
        if self._orders.are_waiting:
            return 0.0
        status, child = self._status, self._worker.child
        soon_s = self._ports.clock.monotonic_s() + 2 * CALM_PAUSE_S
        is_steady = (
            status.now.state in (State.RUNNING, State.IDLE) and status.timers.in_state_s > CALM_PAUSE_S
        )
        is_cut_off = any(peer.silent_unix_s or peer.has_lapsed(soon_s) for peer in status.peers.contacts)
        is_troubled = is_cut_off or self._worker.cancellation.is_requested or self._worker.is_suspended
        wakes_us = child is None or child.inbox_to_wait_on is not None
        return CALM_PAUSE_S if is_steady and wakes_us and not is_troubled else _EAGER_PAUSE_S

    def signal_for(self, number: int) -> int:
        if number == signal.SIGINT and self._launcher is Launcher.GRIDCTL and self._rank.saves_when_told:
            return signal.SIGTERM  # the launcher ends the job at a second Ctrl-C
        return number

    def begin(self) -> None:
        status, rank = self._status, self._first_rank
        self._ports.files.register(status.now.job, status.now.seat)
        self._spares.are_useful = rank < 0 and not status.now.borrowed and self._parts.command.has_torch()
        if self._adopted:
            self._worker.adopt(self._adopted)
        if self._is_known_by_pid:
            self._ports.files.note_start(self._ports.environ, self._ports.process.pid)
        if rank < 0:
            self._parts.state_pipe.tell(State.IDLE, 0)
        elif self._options.tests_nodes:
            status.enter(
                State.RUNNING, rank=rank, awaits_test=True, started_unix_s=self._ports.clock.unix_s()
            )
        else:
            self._rank.start(rank, resume=status.now.resumes)
        status.link.start()
        status.timers.start()

    def observe(self) -> JobView:
        status = self._status
        self._orders.run_next()
        status.timers.tick()
        is_cancelled = self._worker.cancellation.is_requested  # once, since a signal may come at any moment
        if status.now.state == State.FAILED and (is_cancelled or status.timers.in_state_s > _UNTOLD_S):
            self._rank.tell_failure()
        if is_cancelled and status.now.state in (State.RUNNING, State.FAILED, State.STOPPED, State.IDLE):
            self._enter_cancelled()
        if status.now.awaits_test and status.timers.in_state_s > _TEST_S:
            self._orders.begin(Begin(f"gridctl has not tested its node within {_TEST_S:.0f} s"))
        self._rank.observe()
        self._learn_from_peers()
        return self._view(is_cancelled=is_cancelled)

    def follow(self, decision: Decision) -> None:
        status = self._status
        if decision.ruling:
            status.log(f"is {'ended' if decision.verdict is Verdict.FENCE else 'suspended'}: {decision.why}")
            status.change(ruling=decision.ruling, ruled_unix_s=self._ports.clock.unix_s())
        if decision.verdict is Verdict.FENCE:
            status.enter(State.IDLE, rank=-1, process="")
        elif decision.verdict is Verdict.BECOME_SPARE:
            status.enter(State.IDLE, attempt=decision.attempt, rank=-1, process="", failure=None)
        status.note_suspension()
        status.timers.count_suspended(self._worker.is_suspended and decision.has_deadline)
        self._spares.keep_ready()
        status.publish()

    def end(self, decision: Decision) -> None:
        status = self._status
        if decision.why and not status.end:
            status.log(f"gives up: {decision.why}")
        status.publish()
        status.link.wait_for_commands(_LAST_REPLIES_S)
        status.link.close(wire.Farewell("finished"))
        if self._is_known_by_pid:
            self._ports.files.note_exit(
                self._ports.process.pid, decision.status, self._worker.cancellation.note
            )

    @property
    def _is_known_by_pid(self) -> bool:
        """Whether the agent takes this runner for its first rank, until that has a session."""
        return self._first_rank >= 0 and self._launcher is not Launcher.POD

    def _enter_cancelled(self) -> None:
        worker = self._worker
        if worker.is_suspended:  # it may have a successor, whose checkpoint it would overwrite
            worker.kill()
        elif worker.child and worker.is_stopped:  # or it could neither save nor end
            worker.child.tree.send_signal(signal.SIGCONT)
        if self._rank.saves_when_told:
            self._parts.state_pipe.tell_saving()
        self._status.enter(State.CANCELLED)

    def _learn_from_peers(self) -> None:
        """Take over the order to end that a peer has got, and the program that a spare must stop at."""
        status, command, child = self._status, self._parts.command, self._worker.child
        contacts = status.peers.contacts
        status.timers.count_alone(all(contact.silent_unix_s for contact in contacts))
        reports = [contact.report for contact in contacts if contact.report]
        may_be_saving = self._worker.cancellation.is_requested or bool(child and child.report.leaving)
        if not (status.end or may_be_saving) and (end := next((one.end for one in reports if one.end), None)):
            self._rank.end(replace(end, node_ranks=[]))
        if not command.program and (program := max((one.program for one in reports), default="")):
            command.program = program
            self._spares.are_useful = self._spares.are_useful or not status.now.borrowed

    def _view(self, *, is_cancelled: bool) -> JobView:
        status, now = self._status, self._status.now
        cancel = None
        if is_cancelled:
            cancel = self._worker.cancellation.view(
                has_rank=now.rank >= 0,
                is_unfinished=now.state == State.CANCELLED and now.rank >= 0,
                rank_status=self._rank.status_after_signal,
            )
        is_waiting = is_cancelled and status.holds_rank
        if status.end:
            is_waiting = status.timers.in_state_s <= REPLY_S or self._worker.is_in_grace
        return JobView(
            ordered=Stop(status.end.status, status.end.why) if status.end else None,
            is_waiting_for_rank=is_waiting,
            cancel=cancel,
            runner=self._own_runner(),
        )

    def _own_runner(self) -> OwnRunner:
        status, now = self._status, self._status.now
        folder = status.exchange_folder_news()
        return OwnRunner(
            report=status.for_peers(),
            hold_s=self._ports.hold_s,
            launcher=self._launcher,
            in_state_s=status.timers.in_state_s,
            has_rank=now.rank >= 0,
            has_process=self._worker.child is not None,
            failure=RankFailure(now.failure.status, is_from_outside(now.failure)) if now.failure else None,
            is_blocked=status.blocked_in_s < 0,
            is_suspended=self._worker.is_suspended,
            suspended_s=status.timers.suspended_s,
            has_agent=status.has_agent,
            has_roster=bool(now.launch),
            is_borrowed=now.borrowed,
            has_served=self._orders.has_served or self._adopted is not None,
            peers=status.peers.contacts,
            alone_s=status.timers.alone_s,
            is_on_only_node=status.peers.is_on_only_node,
            folder=folder if now.launch else None,  # without a roster, a spare does not know the attempt
        )
