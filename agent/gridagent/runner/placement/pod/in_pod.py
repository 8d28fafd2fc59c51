"""A runner on one GPU of a pod, in a job without restarts. It hears of the other ranks from its pod."""

import secrets
import signal
import sys

from gridagent.job.decision import Decision, Verdict
from gridagent.job.status import EXIT_LEFT, shell_status
from gridagent.job.timeouts import KILL_GRACE_S
from gridagent.job.view import JobView, PodRank
from gridagent.node.exits import notes
from gridagent.runner.cancellation import TERMINATING_SIGNALS
from gridagent.runner.child import Child
from gridagent.runner.parking import FAILURES_MAX, Parking
from gridagent.runner.placement.pod.channel import Channel, PodNews, RankNews
from gridagent.runner.ports import Ports
from gridagent.runner.reports import RankReport
from gridagent.wire.heartbeats import Stop

_PID_MAX = 1 << 22


class InPod:
    """A `Placement`. It runs a rank, and parks a spare whenever it has none.

    Args:
        ports: The runner's.
        descriptor: Its end of the `Channel` to the pod's main process.
        rank_line: The command and environment of its rank; None if it begins as a spare.
    """

    ending_signals: tuple[int, ...] = TERMINATING_SIGNALS
    pause_s = 0.25

    def __init__(
        self, ports: Ports, descriptor: int, rank_line: tuple[list[str], dict[str, str]] | None
    ) -> None:
        self._ports = ports
        self._worker = ports.worker
        self._channel = Channel(descriptor, PodNews)
        self._rank_line = rank_line
        self._parking = Parking(ports.clock)
        self._news = PodNews()
        self._report = RankReport()  #: the last of its process
        self._outdated_since_s: float | None = None
        self._reason: notes.Note | None = None  #: why this runner ends its process

    def signal_for(self, number: int) -> int:
        return number

    def begin(self) -> None:
        if self._rank_line:
            self._report = RankReport([int(self._ports.environ["RANK"])])
            self._worker.start(*self._rank_line)

    def observe(self) -> JobView:
        worker = self._worker
        self._news = [self._news, *self._channel.receive()][-1]
        status = worker.poll()
        if child := worker.child:
            self._follow_report(child)
            if status is not None:
                self._on_exit(self._ports.files.status_of(child, status))
        if self._news.is_over and not self._reason:
            self._reason = self._note("ended", -signal.SIGTERM)
            worker.terminate(KILL_GRACE_S)
        is_saving = worker.cancellation.is_requested and worker.has_rank and not self._news.is_over
        return JobView(
            ordered=Stop(0, "") if self._news.is_over else None,
            is_waiting_for_rank=is_saving or worker.is_in_grace,
            cancel=worker.cancellation.view(has_rank=False),
            pod_rank=self._own_rank(),
        )

    def follow(self, decision: Decision) -> None:
        if decision.verdict is Verdict.FENCE:
            self._ports.say(f"a runner fences its process of rank {self._report.ranks[0]}: {decision.why}")
            self._note_end(-signal.SIGKILL, self._note("retired"))
        is_ending = self._news.is_over or self._worker.cancellation.is_requested
        home = self._ports.files.home
        if self._worker.child or self._worker.is_stuck or is_ending or home.cordon_flag.exists():
            return
        if self._parking.begin_attempt():
            command = [sys.executable, "-m", "gridagent", "park", f"--home={home.root}"]
            self._worker.start(command, self._ports.environ, is_spare=True)

    def end(self, _decision: Decision) -> None:
        self._note_end(-signal.SIGKILL, self._reason)

    def _follow_report(self, child: Child) -> None:
        if child.report.session:
            self._report = child.report
        report = self._report
        self._worker.is_spare = not report.ranks
        self._channel.send(RankNews(report.ranks, report.epoch, report.recoverable))

    def _own_rank(self) -> PodRank | None:
        report, now_s = self._report, self._ports.clock.monotonic_s()
        if report.ranks[:1] != [self._news.rank] or self._news.generation <= report.epoch:
            self._outdated_since_s = None
            return None
        self._outdated_since_s = self._outdated_since_s or now_s
        return PodRank(newest_generation=self._news.generation, outdated_s=now_s - self._outdated_since_s)

    def _on_exit(self, status: int) -> None:
        report = self._report
        reason = self._worker.cancellation.note or self._reason
        self._worker.collect(status)
        # A script that saves and exits with 0 on SIGTERM has not finished its training.
        if self._reason or self._worker.cancellation.is_requested or status == EXIT_LEFT:
            self._parking.on_rank_running()
        elif report.ranks:
            self._channel.send(RankNews(report.ranks, report.epoch, report.recoverable, shell_status(status)))
            self._parking.on_rank_running()
            if not (status and report.recoverable):
                self._parking.give_up()
        elif self._parking.on_spare_exit(status):
            count = f"{self._parking.failures} of {FAILURES_MAX}"
            self._ports.say(f"a spare has exited with status {shell_status(status)} ({count})")
        self._note_end(status, reason)

    def _note(self, what: str, status: int | None = None) -> notes.Note:
        return notes.Note(what, self._ports.clock.unix_s(), status=status)

    def _note_end(self, status: int, reason: notes.Note | None) -> None:
        """Tell the pod that no rank runs here, and the agent how one has ended.

        The note does not use the process's pid: on the node, that number is another process's.
        """
        report = self._report
        self._report = RankReport()
        self._channel.send(RankNews())
        if not report.ranks:
            return
        unused_pid = _PID_MAX + 1 + secrets.randbits(30)
        if not report.session:
            self._ports.files.note_start(self._ports.environ, unused_pid)
        self._ports.files.note_exit(report.session or unused_pid, status, reason)
