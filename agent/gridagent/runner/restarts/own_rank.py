"""The rank of a runner with restarts, from the start of its process to that one's exit."""

from collections.abc import Iterable

from msgspec.structs import replace

from gridagent.inject.constants import START_FOLDER
from gridagent.job.ending import status_for
from gridagent.job.status import EXIT_KILLED, EXIT_LEFT, EXIT_REQUEUE, shell_status
from gridagent.job.timeouts import KILL_GRACE_S
from gridagent.job.view import Cause, State
from gridagent.runner.child import Child
from gridagent.runner.output import write_whole
from gridagent.runner.placement import place
from gridagent.runner.placement.exit_barrier import check_in_for_all_but
from gridagent.runner.ports import Ports
from gridagent.runner.reports import RankReport
from gridagent.runner.restarts import failure, levels
from gridagent.runner.restarts.first_error import FirstError
from gridagent.runner.restarts.parts import Parts
from gridagent.runner.restarts.spares import Spares
from gridagent.runner.restarts.status import OwnStatus
from gridagent.wire.levels import CHECKPOINT, LIVE, RESTART, LevelReport, Lowering
from gridagent.wire.runner import TELLS_FAULTS, End, Failure


class OwnRank:
    """Starts the rank, and keeps the runner's status up to date with it. Only for the main thread."""

    def __init__(self, ports: Ports, parts: Parts, status: OwnStatus, spares: Spares) -> None:
        self.was_asked_to_save = False
        self.status_after_signal: int | None = None  #: with which it has exited since the runner's signal
        self._ports = ports
        self._parts = parts
        self._status = status
        self._spares = spares
        self._worker = ports.worker
        self._clock = ports.clock
        self._environ = ports.environ
        self._launcher_tells_faults = TELLS_FAULTS in ports.environ
        self._first_error: FirstError | None = None  #: of the first process, while it has not trained
        self._untold = ""  #: its failure, while the log does not have it from this runner
        ports.worker.on_gone = self._on_gone

    @property
    def saves_when_told(self) -> bool:
        """Whether SIGTERM makes it write a checkpoint."""
        return self._status.holds_rank and self._status.level_report.level in (LIVE, CHECKPOINT)

    def start(self, rank: int, *, resume: bool) -> None:
        """Start the command as `rank`, and enter the state "running". Raises `LaunchError`."""
        command, router, now = self._parts.command, self._parts.router, self._status.now
        self._become(rank)
        if router:
            self._environ.update(router.begin(self._environ))
        more = [] if resume else self._parts.resume_args.for_start(command.argv)
        argv, environment = command.prepare_rank(now.job, now.world_size, resume=resume, more=more)
        self._ports.files.label_output(now.job, rank, "restart" if now.state == State.STOPPED else "start")
        child = self._worker.start(argv, environment)
        is_first = not now.started_unix_s
        if self._launcher_tells_faults and is_first and not (now.attempt or (router and router.is_needed)):
            self._first_error = FirstError(self._ports.files.home.launch, write_whole)
            child.output.divert(self._first_error.write)
        if command.wrapper and is_first:
            self._ports.files.check_container(child)
        self._status.generation = 0
        self.was_asked_to_save = False
        self._spares.parking.on_rank_running()
        self._parts.state_pipe.tell_started(now.attempt)
        self._follow_level(())  # first, or the last process's steps would count as this one's
        self._status.enter(
            State.RUNNING, rank=rank, failure=None, process="", started_unix_s=self._clock.unix_s()
        )

    def observe(self) -> None:
        """Take in the reports of the runner's process, and its exit."""
        exit_status = self._worker.poll()
        if (child := self._worker.child) is None:
            return
        if self._worker.was_terminated and self._status.now.state in (State.STOPPED, State.ENDED):
            return
        if child.report.ranks:
            self._follow_session(child.report)
        elif child.report.session and self._status.now.state == State.RUNNING:  # it has handed its rank over
            self._status.enter(State.IDLE, rank=-1, process="")
        self._follow_progress(child, has_finished=exit_status == 0)
        if self._parts.command.wrapper:
            exit_status = self._status_below_wrapper(child, exit_status)
        if exit_status is not None:
            self._on_exit(child, exit_status)

    def fail(self, how: Failure) -> None:
        report = self._status.level_report
        self._spares.parking.wait_for_restart()
        self._parts.resume_args.note_failure(how, has_trained=report.has_trained or report.has_stepped)
        self._status.enter(State.FAILED, failure=how)
        self._status.publish()
        self._untold = how.text
        if not self._launcher_tells_faults:
            self.tell_failure()

    def tell_failure(self) -> None:
        """Name the rank's failure in the job's log, once."""
        if not self._untold:
            return
        waits = "waiting for gridctl" if self._status.has_agent else "no agent runs on this node"
        notice = f"{self._status.who} has failed ({self._untold}); {waits}"
        self._untold = ""
        if self._launcher_tells_faults:
            self._parts.state_pipe.tell_failure(notice)
        else:
            self._ports.say(notice)

    def lower(self, lowering: Lowering | None) -> None:
        """Have its next process start at a lower level."""
        now = self._status.now
        if now.level is None or lowering is None or lowering.level == now.level.allowed:
            return
        self._status.change(level=levels.lowered(now.level, lowering, self._environ))
        if now.local_rank <= 0 and not lowering.is_refusal:
            self._ports.say(
                f"{now.job} keeps failing ({lowering.why}). In case that gridctl is the cause, it"
                f" starts again at the level {lowering.level}"
            )

    def end(self, order: End) -> None:
        """End it, because its job is over."""
        now = self._status.now
        is_told_by_launcher = self._launcher_tells_faults and (now.local_rank or order.needs_person)
        self._parts.state_pipe.tell_verdict(order)
        if order.status and not is_told_by_launcher:
            self._status.log(f"exits with status {shell_status(order.status)}: {order.why}")
        self._status.end = order
        self._worker.terminate(KILL_GRACE_S if now.grace_s is None else now.grace_s)
        if not self._worker.is_in_grace:
            self._worker.kill()
        self._status.enter(State.FINISHED if now.state == State.FINISHED else State.ENDED)
        if (store := self._parts.store) and order.node_ranks and not order.status:
            check_in_for_all_but(order.node_ranks, (store.host, store.port))

    def _become(self, rank: int) -> None:
        self._environ.update(place.rank_variables(self._environ, rank, self._status.now.local_rank))

    def _follow_session(self, report: RankReport) -> None:
        """Keep what the rank's session says. The controller needs it after the process has died."""
        command, status = self._parts.command, self._status
        command.program = report.program or command.program
        status.generation = report.epoch
        self._spares.parking.on_rank_running()
        self._spares.are_useful = command.wrapper is None or bool(command.program)
        if self._worker.is_spare or status.now.state == State.IDLE:  # it has taken a rank, or got it back
            self._worker.is_spare = False
            status.enter(State.RUNNING, failure=None, started_unix_s=self._clock.unix_s())
            status.peers.count_as_vouched()
            self._become(report.ranks[0])  # or its warm Python would be of no use to a restart
        now = status.now
        if not now.process and now.started_unix_s:
            took_s = self._clock.unix_s() - now.started_unix_s
            status.change(startup_s=max(now.startup_s, took_s), last_startup_s=took_s)
        if now.sizes and report.size_limits:
            status.change(sizes=replace(now.sizes, limits=report.size_limits))
        status.change(rank=report.ranks[0], process=report.session)

    def _follow_progress(self, child: Child, *, has_finished: bool) -> None:
        monitor, status = self._parts.monitor, self._status
        monitor.child = child if status.holds_rank and not self._worker.is_suspended else None
        monitor.looks = status.now.rank == 0
        if not status.holds_rank:
            return
        counts = child.collectives[0], child.step, child.output.size_bytes
        status.progress.observe(*counts, self._clock.monotonic_s(), self._clock.unix_s())
        if child.step or monitor.activity.trained_unix_s:
            self._close_first_error()
        has_finished = has_finished and not self._worker.cancellation.is_requested
        self._follow_level(child.level_reports.values(), has_finished=has_finished)

    def _follow_level(self, reports: Iterable[LevelReport], *, has_finished: bool = False) -> None:
        """Keep what the rank says of its level, and notice when a step down has cured its failure."""
        now = self._status.now
        if (before := now.level) is None:
            return
        level = levels.with_report(before, reports)
        ran_s = self._clock.unix_s() - now.started_unix_s
        if level.lowering and levels.is_confirmed_now(level, ran_s, has_finished=has_finished):
            level = levels.lowered(level, replace(level.lowering, is_confirmed=True), self._environ)
        if is_refused := bool(level.report.refusal) and level.allowed != RESTART:
            refusal = Lowering(level=RESTART, why=level.report.refusal, is_confirmed=True, is_refusal=True)
            level = levels.lowered(level, refusal, self._environ)
        if level.report.refusal:
            self._status.change(process="")
        self._status.change(level=level)
        has_news = (level.report.level, level.lowering) != (before.report.level, before.lowering)
        if has_news and level.report.level and (now.rank == 0 or is_refused):
            self._parts.state_pipe.tell_level(level)

    def _status_below_wrapper(self, child: Child, exit_status: int | None) -> int | None:
        files = self._ports.files
        if exit_status is None and self._status.holds_rank and child.has_lost_session:
            # The other ranks must not wait for the wrapper's remaining lines.
            exit_status = files.hidden_status_of(child) or None
        return None if exit_status is None else files.status_of(child, exit_status)

    def _on_exit(self, child: Child, exit_status: int) -> None:
        status, cancellation = self._status, self._worker.cancellation
        had_rank = status.holds_rank
        ended_unix_s = self._clock.unix_s()
        was_oom_killed = shell_status(exit_status) == EXIT_KILLED and child.was_oom_killed
        if had_rank and not exit_status:
            child.let_survivors_go(self._environ.get(START_FOLDER, ""))
        # It is closed only once all of the process's output has passed.
        first_error, self._first_error = self._first_error, None
        output = self._worker.collect(exit_status)
        self._first_error = first_error
        self._close_first_error(has_failed=bool(exit_status))
        if not had_rank:
            self._spares.parking.on_spare_exit(exit_status)
            return
        if child.report.session:
            self._ports.files.note_exit(child.report.session, exit_status, cancellation.note)
        if cancellation.is_requested:
            self.status_after_signal = exit_status
        elif leaving := child.report.leaving or status.level_report.leaving:
            needs_person = status.level_report.needs_person
            cause = Cause.NEEDS_PERSON if needs_person else Cause.TOLD_TO_LEAVE
            self.end(End(status_for(cause), leaving, needs_person=needs_person))
        elif exit_status == EXIT_LEFT and child.report.session:
            status.enter(State.IDLE, rank=-1, process="")
        elif self.was_asked_to_save:  # some scripts save and exit with 0, and are not done
            status.enter(State.STOPPED)
        elif exit_status == 0:
            status.enter(State.FINISHED)
        else:
            how = failure.describe(exit_status, output, ended_unix_s, oom_killed=was_oom_killed)
            # The recovery of a killed rank must not wait for the storage test.
            is_killed = shell_status(exit_status) in (EXIT_KILLED, EXIT_REQUEUE)
            self.fail(how if is_killed else replace(how, storage=self._parts.storage.problem()))

    def _on_gone(self) -> None:
        self._parts.monitor.forget_child()
        self._status.note_suspension()
        self._close_first_error()

    def _close_first_error(self, *, has_failed: bool = False) -> None:
        if self._first_error and (line := self._first_error.close(has_failed=has_failed)):
            self._status.log(f"has the same traceback as another rank: {line}")
        self._first_error = None
