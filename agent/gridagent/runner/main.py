"""The runner: it stays between a launcher and a command, and restarts the command for the controller.

The runner itself decides only whether its own rank may still run. Without a controller it still ends with its
job, and suspends a rank that is blocked while it is cut off from the other runners.
"""

import contextlib
import ctypes
import math
import os
import secrets
import signal
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from pathlib import Path
from typing import Any, TypeVar

import msgspec
from msgspec.structs import replace

from gridagent import wire
from gridagent.common.home import AgentConfig, Home
from gridagent.common.local.agent_link import Link, LinkError
from gridagent.common.local.environment import ATTEMPT, EXIT_LEFT, EXIT_REQUEUE, hold_s, seat_from_environment
from gridagent.common.local.program import hidden_status_of, status_of_task
from gridagent.common.notice import print_notice
from gridagent.inject.gridagent_levels import SAVE_SIGNAL, START_FOLDER
from gridagent.job import fence
from gridagent.node.exits import notes
from gridagent.node.exits.process import shell_status
from gridagent.node.exits.starts import announce_start
from gridagent.node.output.capture import drain, label
from gridagent.node.users.names import own_uid, session_of
from gridagent.runner import failure, levels
from gridagent.runner.activity import Monitor
from gridagent.runner.calls import Calls
from gridagent.runner.cancellation import Cancellation, ending_signals
from gridagent.runner.checkpoints import CheckpointWatch
from gridagent.runner.child import Child
from gridagent.runner.children import KILL_S, Children
from gridagent.runner.containers import watch_for_container
from gridagent.runner.first_error import FirstError
from gridagent.runner.lockstep import Lockstep
from gridagent.runner.options import Options, read_sizes
from gridagent.runner.output import write_whole
from gridagent.runner.parking import Parking
from gridagent.runner.peers import Peers, View
from gridagent.runner.placement import place
from gridagent.runner.placement.detect import find_store
from gridagent.runner.placement.exit_barrier import check_in
from gridagent.runner.placement.requeue import requeue_if_due, status_after
from gridagent.runner.registry import announce
from gridagent.runner.relay import NOTICES, Witness
from gridagent.runner.rendezvous import RendezvousPort
from gridagent.runner.reports import REPORT_TO, RankReport
from gridagent.runner.resume_args import ResumeArgs
from gridagent.runner.routing import router_from
from gridagent.runner.spec import LaunchError, own_gpus, session_environment
from gridagent.runner.state_pipe import StatePipe
from gridagent.runner.storage import StorageTest
from gridagent.runner.timers import Timers
from gridagent.runner.user_command import UserCommand
from gridagent.wire.levels import CHECKPOINT, LIVE, RESTART, LevelReport, Lowering, level_of
from gridagent.wire.rulings import Action, Evidence, Ground, blocked_after_s, rule
from gridagent.wire.runner import (
    GRACE_S,
    LAUNCHED,
    REPLACES,
    SHORT_GRACE_S,
    SHUTDOWN_TIMEOUT,
    SKIP_STEPS,
    TELLS_FAULTS,
    USES_ALL_RESTARTS,
    AwaitCheckpoint,
    Begin,
    End,
    Failure,
    Origin,
    Park,
    Roster,
    RunnerStatus,
    Start,
    Stop,
)
from gridagent.wire.sizes import FIRST_BATCH

T = TypeVar("T")
_TICK_S = 0.05
_PUBLISH_S = 1.5
#: The tick while nothing is due. It is a little longer than the time between a rank's own reports, so that
#: those reports are the only wake-ups.
_CALM_TICK_S = 1.2
#: Long enough for the peers to see how this runner ends.
_LINGER_S = 4.0
#: Warming up waits until the rank has loaded its own libraries.
_WARM_AFTER_S = 3.0
#: A rank that reports no steps is taken to have started up after this long.
_START_UP_S = 20.0
#: If its launcher tells the faults, a runner names its rank's only once it has waited this long.
_UNTOLD_S = 15.0
#: A borrowed runner waits this long for its restart.
_UNUSED_S = 120.0
#: A restart has stopped all runners within this time, or never will.
_CALLED_OFF_S = 60.0
#: A rank waits this long for its node's test. It then starts untested, before it would count as hung.
_TEST_S = 280.0
_PR_SET_CHILD_SUBREAPER = 36
_NO_SESSION = wire.Blocker("not-possible", "its script has no Session, or none yet", fatal=True)


class Runner:
    """Runs the command of one rank or spare, and starts it again when the controller says so.

    A job has one runner for each rank and spare. The runner's `os.environ` is that of its command.
    `RunnerStatus.state` is one of:

    * "running": its rank runs, waits for its node's test, or is suspended because it is cut off.
    * "idle": it has no rank, and may keep a spare parked.
    * "failed": its rank has failed, and it waits for the controller.
    * "stopped": its rank was stopped for a restart.
    * "finished": its rank has exited with status 0.
    * "cancelled": it has received a terminating signal.
    * "ended": the job is over, as the controller, a peer or its own rank has said.

    Only the main thread, in `run`, changes the state and starts processes. The controller's commands arrive
    in threads of the agent link, and `_in_loop` passes those that change the state to the main thread.
    `Monitor` and `Peers` have threads of their own. The constructor raises `LaunchError`.

    Args:
        home: The agent's home.
        config: The agent's configuration.
        argv: The command as the user wrote it.
        options: The options for restarts.
        status: Gives `job`, `world_size`, `local_rank`, `resumes`, `borrowed` and `attempt`.
        name: The runner's id, if the controller knows it in advance.
        program: The command and folder of what a wrapper starts, if this runner is below that wrapper.
    """

    def __init__(
        self,
        home: Home,
        config: AgentConfig,
        argv: list[str],
        options: Options,
        status: RunnerStatus,
        name: str = "",
        program: tuple[list[str], str] | None = None,
    ) -> None:
        self._home = home
        self._options = options
        self._state_pipe = StatePipe()
        os.environ.update(session_environment(home, config, status.job), GRIDAGENT_SLOT=status.job)
        self._id = name or session_of(own_uid(), secrets.token_hex(8))  # own_uid reads those variables
        os.environ[ATTEMPT] = str(status.attempt)
        status = msgspec.structs.replace(status, hold_s=hold_s())
        self._command = UserCommand(home, config, argv, program)
        self._resume_args = ResumeArgs(options.resume_words, options.checkpoint_folder)
        self._store = find_store(os.environ)
        self._epoch = 0
        self._end: End | None = None
        self._status = _first_status(status, options, config.host, has_store=bool(self._store))
        try:
            self._peers = Peers(config.host, self._view)
        except OSError as error:
            raise LaunchError(f"cannot listen on {config.host}: {error}; check agent.toml") from error
        self._change(port=self._peers.port)
        # The first rank 0 may have an address on a faster network than its agent's.
        master = os.environ.get("MASTER_ADDR", "") if os.environ["RANK"] == "0" and not name else ""
        self._rendezvous = RendezvousPort(master or config.host, self._peers.family)
        self._monitor = Monitor(CheckpointWatch(options.checkpoint_folder, argv))
        self._storage = StorageTest(argv)
        self._child: Child | None = None
        self._stuck: Child | None = None  #: a former child with a process that could not be killed
        self._witness = Witness(own_session=True)
        self._router = router_from(os.environ)
        write = self._router.write if self._router and self._router.is_needed else None
        self._is_routed = write is not None
        self._first_error: FirstError | None = None  #: of the first process, while it has not trained
        self._children = Children(self._command.folder, self._witness.pids, write)
        self._ending_signals = ending_signals(os.environ)
        self._calls = Calls()
        self._cancellation = Cancellation()
        self._parking = Parking()
        self._timers = Timers(tick_s_max=2 * _CALM_TICK_S)
        self._lockstep = Lockstep()
        self._grace_until_s = 0.0  #: of the rank that has got SIGTERM from this runner
        self._asked_to_save = False
        self._untold = ""  #: the failure of its rank, while the log does not have it from this runner
        self._has_served = False  #: Once this is set, a borrowed runner without a rank returns to the pool.
        self._published_s = 0.0
        self._published: RunnerStatus | None = None
        self._link = Link(str(home.socket), self._hello, has_steps=False)
        self._link.handlers |= {
            "roster": lambda args: self._in_loop(self._set_roster, msgspec.convert(args, Roster)),
            "begin": lambda args: self._in_loop(self._begin, msgspec.convert(args, Begin)),
            "park": lambda _: self._in_loop(self._park_now, Park()),
            "checkpoint": lambda args: self._await_checkpoint(msgspec.convert(args, AwaitCheckpoint)),
            "stop": lambda args: self._stop(msgspec.convert(args, Stop)),
            "start": lambda args: self._in_loop(self._start, msgspec.convert(args, Start)),
            "end": lambda args: self._in_loop(self._finish, msgspec.convert(args, End)),
            "stacks": self._stacks,
            "look": lambda _: self._monitor.look_soon(),
            "seal": self._seal,
            "describe": lambda _: wire.plain(self._describe()),
        }

    @property
    def has_held_rank(self) -> bool:
        return bool(self._status.started_unix_s)

    @property
    def was_cancelled(self) -> bool:
        return self._cancellation.is_requested

    @property
    def _level_report(self) -> LevelReport:
        return self._status.level.report if self._status.level else LevelReport()

    @property
    def _saves_when_told(self) -> bool:
        """Whether SIGTERM makes its rank write a checkpoint."""
        has_rank = self._child is not None and self._status.rank >= 0 and not self._status.parking
        return has_rank and self._level_report.level in (LIVE, CHECKPOINT)

    def run(self, rank: int, spare: Child | None = None) -> int:
        """Run as `rank`, or with -1 as a spare, and return the job's exit status.

        `spare` is a process that is about to take a rank live. Raises `LaunchError`.
        """
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1)
        for number in (*self._ending_signals, *NOTICES):
            signal.signal(number, self._on_signal)
        self._calls.wake_on_signals()
        self._home.launch.mkdir(mode=0o700, parents=True, exist_ok=True)
        entry = announce(self._home.launch, self._status.job, self._status.seat)
        has_torch = self._command.has_torch()
        self._child = spare
        self._parking.is_useful = rank < 0 and not self._status.borrowed and has_torch
        if spare:
            self._has_served = True
            self._children.adopt(spare)
            self._change(parking=True)
        has_node_pid = REPORT_TO not in os.environ
        if rank >= 0:
            if has_node_pid:
                announce_start(os.environ, os.getpid())
            if self._options.tests_nodes:
                self._enter("running", rank=rank, awaits_test=True, started_unix_s=time.time())
            else:
                self._run_rank(rank, resume=self._status.resumes)
        else:
            self._state_pipe.tell(self._status.state, 0)
        self._link.start()
        status = self._loop()
        self._children.end_warm()
        self._kill()
        self._publish()
        self._link.wait_for_commands(1.0)
        self._link.close(wire.Farewell("finished"))
        if rank >= 0 and has_node_pid:
            notes.write_child(
                notes.folder_of(self._home.socket), os.getpid(), status, self._cancellation.note
            )
        Path(entry.name).unlink(missing_ok=True)
        if not self._status.borrowed:
            status = status_after(self._cancellation.note, status) if self._status.rank >= 0 else status
            requeue_if_due(status, lambda: self._cancellation.signal_count)
        drain()
        return shell_status(status)

    def _loop(self) -> int:
        self._timers.start()
        while True:
            inbox = self._child.inbox_to_wait_on if self._child else None
            is_calm = self._is_calm() and (inbox is not None or self._child is None)
            self._calls.run_next(_CALM_TICK_S if is_calm else _TICK_S, inbox)
            self._timers.tick()
            if self._status.state == "failed" and (self.was_cancelled or self._timers.in_state_s > _UNTOLD_S):
                self._tell_failure()
            if self.was_cancelled and self._status.state in ("running", "failed", "stopped", "idle"):
                if self._status.suspended:  # it may have a successor, whose checkpoint it would overwrite
                    self._kill()
                elif self._child and _is_stopped(self._child):  # or it could neither save nor end
                    self._child.tree.send_signal(signal.SIGCONT)
                if self._saves_when_told:
                    self._state_pipe.tell_saving()
                self._enter("cancelled")
            if self._status.awaits_test and self._timers.in_state_s > _TEST_S:
                self._begin(Begin(f"gridctl has not tested its node within {_TEST_S:.0f} s"))
            self._check_child()
            self._check_peers()
            if (status := self._final_status()) is not None:
                return status
            self._keep_ready()
            self._publish()

    def _is_calm(self) -> bool:
        """Return whether nothing is due before the next calm tick, unless a signal or a report comes."""
        soon_s = time.monotonic() + 2 * _CALM_TICK_S
        is_steady = self._status.state in ("running", "idle") and self._timers.in_state_s > _CALM_TICK_S
        is_cut_off = any(c.silent_unix_s or c.has_lapsed(soon_s) for c in self._peers.contacts)
        return is_steady and not (is_cut_off or self.was_cancelled or self._status.suspended)

    # --------------------------------------------------------------------------------------- its rank

    def _become_rank(self, rank: int) -> None:
        os.environ.update(place.rank_variables(os.environ, rank, self._status.local_rank))

    def _route_output(self) -> None:
        if self._router:
            os.environ.update(self._router.begin(os.environ))

    def _run_rank(self, rank: int, *, resume: bool) -> None:
        """Start the command as `rank`, and enter the state "running". Raises `LaunchError`."""
        if self._stuck:
            raise LaunchError("a process of the last attempt cannot be killed, and may hold the GPU")
        self._become_rank(rank)
        self._route_output()
        more = [] if resume else self._resume_args.for_start(self._command.argv)
        argv, environment = self._command.prepare_rank(
            self._status.job, self._status.world_size, resume=resume, more=more
        )
        drain(1.0)
        label(self._status.job, rank, "restart" if self._status.state == "stopped" else "start")
        self._child = self._children.start(argv, environment)
        if TELLS_FAULTS in os.environ and not (
            self._status.started_unix_s or self._status.attempt or self._is_routed
        ):
            self._first_error = FirstError(self._home.launch, write_whole)
            self._child.output.divert(self._first_error.write)
        if self._command.wrapper and not self._status.started_unix_s:
            watch_for_container(self._child.tree, self._home.root)
        self._epoch = 0
        self._grace_until_s = 0.0
        self._asked_to_save = False
        self._parking.on_rank_running()
        self._state_pipe.tell_started(self._status.attempt)
        self._follow_level(())  # first, or the last process's steps would count as this one's
        self._enter("running", rank=rank, failure=None, process="", parking=False, started_unix_s=time.time())

    def _terminate(self, grace_s: float) -> None:
        """Give the rank SIGTERM and a grace. One that is suspended or stopped might write too late."""
        child = self._child
        if child is None or self._status.parking or self._grace_until_s or not grace_s:
            return
        if self._status.suspended or _is_stopped(child):
            return
        self._grace_until_s = time.monotonic() + (
            min(grace_s, SHORT_GRACE_S) if child.report.stalled else grace_s
        )
        child.terminate()

    def _is_in_grace(self) -> bool:
        child = self._child
        return child is not None and time.monotonic() < self._grace_until_s and child.is_terminating

    def _kill(self) -> bool:
        """Kill the rank or spare, and return whether none of its processes is left."""
        if (child := self._child) is None:
            return True
        is_gone = self._kill_tree(child)
        self._forget(child)
        return is_gone

    def _kill_tree(self, child: Child) -> bool:
        """Kill a child's processes, and return whether they are gone. If not, report the runner as stuck.

        A process that waits in a driver or a file system outlives SIGKILL, and keeps its GPU's memory.
        """
        if not (is_gone := child.tree.kill(KILL_S)):
            self._stuck = child
            self._change(is_stuck=True)
            self._publish()
        return is_gone

    def _forget(self, child: Child, *, has_failed: bool = False) -> str:
        self._child = None
        self._monitor.forget_child()
        self._grace_until_s = 0.0
        self._note_suspended(False)
        self._change(parking=False)
        output = self._children.forget(child)
        self._close_first_error(has_failed=has_failed)
        return output

    def _close_first_error(self, *, has_failed: bool = False) -> None:
        if self._first_error and (line := self._first_error.close(has_failed=has_failed)):
            self._log(f"has the same traceback as another rank: {line}")
        self._first_error = None

    def _check_child(self) -> None:
        self._children.reap_orphans()
        self._children.read_warm_reports()
        if self._stuck and self._stuck.tree.kill(0.0):
            self._stuck = None
            self._change(is_stuck=False)
        if (child := self._child) is None:
            return
        status = child.poll()
        if self._grace_until_s and self._status.state in ("stopped", "ended"):
            return  # how it exits says nothing about the job
        report = child.report
        if report.ranks:
            self._follow_session(report)
        elif report.session and self._status.state == "running":  # it has handed its rank over
            self._enter("idle", rank=-1, process="")
        has_rank = self._status.rank >= 0 and not self._status.parking
        self._monitor.child = child if has_rank and not self._status.suspended else None
        self._monitor.looks = self._status.rank == 0
        if has_rank:
            counts = child.collectives[0], child.step, child.output.size_bytes
            self._lockstep.observe(*counts, time.monotonic(), time.time())
            if child.step or self._monitor.activity.trained_unix_s:
                self._close_first_error()
            self._follow_level(
                child.level_reports.values(), has_finished=status == 0 and not self.was_cancelled
            )
        is_orphaned = status is None and has_rank and self._command.wrapper and child.has_lost_session
        if is_orphaned and (hidden := hidden_status_of(self._home.socket, child.task)):
            status = hidden  # the other ranks must not wait for the wrapper's remaining lines
        if status is not None:
            if self._command.wrapper and child.task:
                status = status_of_task(self._home.socket, child.task, status)
            self._child_exited(child, status, has_rank=has_rank)

    def _follow_session(self, report: RankReport) -> None:
        """Keep what the rank's session says. The controller needs it after the process has died."""
        self._command.program = report.program or self._command.program
        self._epoch = report.epoch
        self._parking.on_rank_running()
        self._parking.is_useful = self._command.wrapper is None or bool(self._command.program)
        if self._status.parking or self._status.state == "idle":  # it has taken a rank, or got it back
            self._enter("running", parking=False, failure=None, started_unix_s=time.time())
            self._peers.count_as_vouched()
            self._become_rank(report.ranks[0])  # or its warm Python would be of no use to a restart
        status = self._status
        if not status.process and status.started_unix_s:
            took_s = time.time() - status.started_unix_s
            self._change(startup_s=max(status.startup_s, took_s), last_startup_s=took_s)
        if status.sizes and report.size_limits:
            self._change(sizes=replace(status.sizes, limits=report.size_limits))
        self._change(rank=report.ranks[0], process=report.session)

    def _follow_level(self, reports: Iterable[LevelReport], *, has_finished: bool = False) -> None:
        """Keep what the rank says of its level, and notice when a step down has cured its failure."""
        if (before := self._status.level) is None:
            return
        level = levels.with_report(before, reports)
        ran_s = time.time() - self._status.started_unix_s
        if level.lowering and levels.is_confirmed_now(level, ran_s, has_finished=has_finished):
            level = levels.lowered(level, replace(level.lowering, is_confirmed=True))
        self._change(level=level)
        has_news = (level.report.level, level.lowering) != (before.report.level, before.lowering)
        if has_news and level.report.level and self._status.rank == 0:
            self._state_pipe.tell_level(level)

    def _lower(self, lowering: Lowering | None) -> None:
        level = self._status.level
        if level is None or lowering is None or lowering.level == level.allowed:
            return
        self._change(level=levels.lowered(level, lowering))
        if self._status.local_rank <= 0:
            print_notice(
                f"{self._status.job} keeps failing ({lowering.why}). In case that gridctl is the cause, it"
                f" starts again at the level {lowering.level}"
            )

    def _child_exited(self, child: Child, status: int, *, has_rank: bool) -> None:
        report = child.report
        ended_unix_s = time.time()
        oom_killed = status in (-9, 137) and child.was_oom_killed
        if status:
            self._kill_tree(child)  # its children may hold the GPU
        elif has_rank:
            child.let_survivors_go(os.environ.get(START_FOLDER, ""))
        output = self._forget(child, has_failed=bool(status))
        if has_rank and report.session:
            notes.write_child(
                notes.folder_of(self._home.socket), report.session, status, self._cancellation.note
            )
        if not has_rank:
            self._parking.on_spare_exit(status)
        elif self.was_cancelled:
            self._cancellation.rank_status = status
        elif leaving := report.leaving or self._level_report.leaving:
            self._finish(End(EXIT_REQUEUE, leaving, needs_person=self._level_report.needs_person))
        elif status == EXIT_LEFT and report.session:
            self._enter("idle", rank=-1, process="")
        elif self._asked_to_save:  # some scripts save and exit with 0, which does not mean that they are done
            self._enter("stopped")
        elif status == 0:
            self._enter("finished")
        else:
            how = failure.describe(status, output, ended_unix_s, oom_killed=oom_killed)
            # The recovery of a killed rank must not wait for the storage test.
            # A wrapper passes a kill on as status 137.
            is_killed = shell_status(status) in (128 + signal.SIGKILL, EXIT_REQUEUE)
            self._fail(how if is_killed else replace(how, storage=self._storage.problem()))

    def _fail(self, how: Failure) -> None:
        self._parking.on_rank_failure()
        self._resume_args.note_failure(
            how, has_trained=self._level_report.has_trained or self._level_report.has_stepped
        )
        self._enter("failed", failure=how)
        self._publish()
        self._untold = how.text
        if TELLS_FAULTS not in os.environ:
            self._tell_failure()

    def _tell_failure(self) -> None:
        if not self._untold:
            return
        waits = "waiting for gridctl" if self._has_agent() else "no agent runs on this node"
        notice = f"{self._who} has failed ({self._untold}); {waits}"
        self._untold = ""
        if TELLS_FAULTS in os.environ:
            self._state_pipe.tell_failure(notice)
        else:
            print_notice(notice)

    def _has_agent(self) -> bool:
        """Return whether an agent is connected, or is expected to be.

        The agent of `gridctl launch` may still be starting. If it fails to, the launcher ends the job.
        """
        return self._link.connected.is_set() or LAUNCHED in os.environ

    def _keep_ready(self) -> None:
        """Keep a spare on a GPU that has no rank, and a warm Python beside one that has."""
        state = self._status.state
        if self.was_cancelled or self._stuck or self._status.awaits_test or self._parking.has_given_up:
            return
        may_park = self._parking.is_useful and self._may_be_live()
        if state in ("idle", "failed") and may_park and not self._child:
            self._park()
        elif state == "idle" and self._has_unused_warm_spare():
            self._kill()  # its imports have seen the rank that it was meant for, which is elsewhere now
        elif self._options.keeps_warm and self._expects_rank() and self._has_started_up():
            self._children.keep_warm(self._command.argv, needs_room=self._options.warms_if_free)

    def _has_unused_warm_spare(self) -> bool:
        """The peers may tell of a handover before the spare that has taken the rank does."""
        child = self._child
        if child is None or not (child.was_warm and self._status.parking):
            return False
        child.poll()
        return not child.report.session

    def _has_started_up(self) -> bool:
        """Return whether a warm Python would no longer compete with the rank's own start."""
        child = self._child
        trains = child is None or child.step > 0 or not self._options.warms_if_free
        return self._timers.in_state_s > (_WARM_AFTER_S if trains else _START_UP_S)

    def _may_be_live(self) -> bool:
        return level_of(os.environ) == LIVE and self._level_report.loaded in ("", LIVE)

    def _expects_rank(self) -> bool:
        """Return whether the next restart is likely to start a rank here."""
        status = self._status
        may_grow = status.sizes is not None and status.world_size < status.sizes.full_ranks
        return status.state == "running" or (status.state == "idle" and may_grow)

    def _park(self) -> None:
        if not self._parking.begin_attempt():
            return
        with contextlib.suppress(LaunchError, LinkError):
            if not self._link.request("node", {}, 1.0)["cordoned"]:
                replaces = self._status.state == "failed"
                self._route_output()
                argv, environment = self._command.prepare_spare(replaces=replaces)
                self._child = self._children.start(argv, environment, replaces=replaces)
                self._change(parking=True)

    # -------------------------------------------------------------------------------------- its peers

    def _view(self) -> View:
        view = View(self._id, self._status.state, self._status.attempt, self._epoch, self._end)
        return replace(view, program=self._command.program, has_lost_spares=self._peers.has_lost_spares)

    def _check_peers(self) -> None:
        own = self._view()
        contacts = self._peers.contacts
        self._timers.count_alone(all(contact.silent_unix_s for contact in contacts))
        views = [contact.view for contact in contacts if contact.view]
        self._adopt_end(views)
        if not self._command.program and (program := max((view.program for view in views), default="")):
            self._command.program = program
            self._parking.is_useful = self._parking.is_useful or not self._status.borrowed
        news = self._state_pipe.folder_news()
        news = news if self._status.launch else None  # without a roster, a spare does not know the attempt
        if own.state == "failed" and any(contact.is_ahead(own) for contact in contacts):
            self._enter("idle", rank=-1, process="", failure=None)  # its rank was recovered elsewhere
        elif own.state == "stopped" and not self._child and self._timers.in_state_s > _CALLED_OFF_S:
            self._rejoin()
        elif own.state == "running":
            self._fence(
                fence.standing(own, contacts, news, time.monotonic(), is_at_home=self._peers.is_at_home)
            )

    def _rejoin(self) -> None:
        """Become a spare if the job runs, although the restart that has stopped this runner never came.

        The ranks may have refused that restart, or this node was cut off in its midst.
        """
        views = (one.view for one in self._peers.contacts if one.view and not one.silent_unix_s)
        attempt = max((view.attempt for view in views if view.state == "running"), default=-1)
        if attempt > (self._status.attempt if self._status.rank >= 0 else -1):
            self._enter("idle", attempt=attempt, rank=-1, failure=None)

    def _fence(self, standing: fence.Standing) -> None:
        if standing.is_replaced:
            if self._may(Action.END, Evidence(Ground.REPLACED, "the job has gone on without this process")):
                self._kill()
                self._enter("idle", rank=-1, process="")
            return
        if self._status.suspended:
            self._suspend(not standing.is_vouched_for)
        else:
            self._suspend(bool(standing.unheard) and self._may_suspend(standing))
        self._timers.count_suspended(self._status.suspended and not standing.waits_for_folder)

    def _may_suspend(self, standing: fence.Standing) -> bool:
        """Nobody else sees the progress of a job's only node, so its spares take the job for blocked."""
        is_only_node = standing.waits_for_folder
        state = "cut off" if is_only_node else "blocked and cut off"
        text = f"{state} from {standing.unheard}, it may have been replaced"
        is_blocked = self._child is not None and (is_only_node or self._blocked_in_s() < 0)
        return self._may(Action.SUSPEND, Evidence(Ground.UNHEARD, text, is_blocked=is_blocked))

    def _blocked_in_s(self) -> float:
        """Return in how many seconds the rank counts as blocked, unless it gets on with the others."""
        return blocked_after_s(self._monitor.activity.rhythm_s) - self._lockstep.apart_s(time.monotonic())

    def _may(self, action: Action, evidence: Evidence) -> bool:
        """Return whether to act on the rank. If so, say why, in the job's log and to the controller."""
        ruling = rule(action, evidence)
        if ruling.acts:
            self._log(f"is {'suspended' if action is Action.SUSPEND else 'ended'}: {evidence.text}")
            self._change(ruling=ruling, ruled_unix_s=time.time())
        return ruling.acts

    def _adopt_end(self, views: list[View]) -> None:
        """End this runner too if a peer has been told to end."""
        is_leaving = self._child is not None and bool(self._child.report.leaving)  # its script may be saving
        if self._end or self.was_cancelled or is_leaving:
            return
        if end := next((view.end for view in views if view.end), None):
            self._finish(replace(end, node_ranks=[]))

    def _suspend(self, wanted: bool) -> None:
        """Suspend the rank's processes with SIGSTOP, or continue them.

        A suspended process cannot write a checkpoint, and loses nothing if only the network was down.
        """
        if self._child and wanted != self._status.suspended:
            for _ in range(2):  # again for a process that was forked meanwhile
                self._child.tree.send_signal(signal.SIGSTOP if wanted else signal.SIGCONT)
            self._note_suspended(wanted)

    def _note_suspended(self, is_suspended: bool) -> None:
        if is_suspended != self._status.suspended:
            self._change(suspended=is_suspended)
            self._state_pipe.tell_suspended(is_suspended)

    def _final_status(self) -> int | None:
        """Return the status for the launcher; None while the job runs or may run again."""
        status = self._status
        if self._end:
            is_due = self._timers.in_state_s > _TICK_S * 4 and not self._is_in_grace()
            return self._end.status if is_due else None
        if self.was_cancelled and (self._child is None or status.rank < 0 or status.parking):
            has_unfinished_rank = status.state == "cancelled" and status.rank >= 0
            return self._cancellation.exit_status(has_unfinished_rank=has_unfinished_rank)
        if status.borrowed and status.state == "idle" and not self._child:
            return 0 if self._has_served or self._timers.in_state_s > _UNUSED_S else None
        if self._has_job_finished():
            return 0
        return None if status.state == "finished" else self._status_on_giving_up()

    def _has_job_finished(self) -> bool:
        """Return whether a runner whose rank has finished, or that has none, need not wait for its peers."""
        states = {contact.view and contact.view.state for contact in self._peers.contacts}
        are_done = states <= {"finished", "idle"}
        if self._status.state == "finished":
            waits = self._status.launch and (self._timers.in_state_s < _LINGER_S or not are_done)
            return not (waits and self._timers.alone_s < hold_s())
        return self._status.state == "idle" and are_done and "finished" in states

    def _status_on_giving_up(self) -> int | None:
        """Return the status once no restart can come, or none has come in time."""
        status = self._status
        if status.failure and not (status.launch or self._has_agent() or self._timers.in_state_s < 1):
            return status.failure.status
        if self._timers.waited_s(status.state) <= hold_s() or status.state == "cancelled":
            return None
        self._log(f"gives up: gridctl has not restarted the job within {hold_s():g} s")
        # The job may have gone on without this node. Its launcher would take this for the script's status.
        if status.failure and not (LAUNCHED in os.environ and failure.is_from_outside(status.failure)):
            return status.failure.status
        return EXIT_LEFT if REPORT_TO in os.environ else EXIT_REQUEUE

    # ------------------------------------------------------------------------------------ its commands

    def _in_loop(self, work: Callable[[T], Any], order: T) -> Any:
        """Run a command in the main thread, which alone changes the state and starts processes."""
        result: Future[Any] = Future()

        def call() -> None:
            try:
                if self.was_cancelled or self._end:
                    raise LinkError("this runner is exiting")
                value = work(order)
                self._publish()
                result.set_result(value or {})
            except (LaunchError, LinkError, OSError) as error:
                result.set_exception(error)

        self._calls.put(call)
        return result.result()

    def _set_roster(self, roster: Roster, *, afresh: bool = False) -> None:
        if self._status.state != "idle" and roster.attempt != self._status.attempt:
            raise LinkError(f"this runner is in attempt {self._status.attempt}, not {roster.attempt}")
        self._peers.set(roster.node, roster.peers, afresh=afresh)
        self._change(launch=roster.launch, attempt=roster.attempt, restarts=roster.restarts)
        self._change(origin=roster.origin or self._status.origin)
        self._state_pipe.tell_roster()
        if roster.world_size and (sizes := self._status.sizes):
            os.environ.update(place.size_variables(os.environ, roster.world_size, sizes.ranks_per_node))
            self._change(world_size=roster.world_size)

    def _begin(self, order: Begin) -> None:
        if not self._status.awaits_test:
            return
        try:
            if order.is_fault:
                raise LaunchError(order.result)
            if self._status.local_rank <= 0:
                print_notice(order.result)
            self._run_rank(self._status.rank, resume=self._status.resumes)
        except LaunchError as error:
            self._fail(Failure("device" if order.is_fault else "status", str(error), 1, time.time()))

    def _park_now(self, _order: Park) -> None:
        self._parking.skip_pause()
        self._keep_ready()

    def _await_checkpoint(self, order: AwaitCheckpoint) -> Any:
        """Wait for a checkpoint, and reply whether one was seen.

        If `order` says so, first signal the script to save. The wait ends early if the rank exits, since the
        restart is then due anyway.
        """
        before_unix_s = self._monitor.activity.checkpoint_unix_s
        child = self._child
        if order.signal and child and self._level_report.saves_when_asked:
            child.tree.signal_handlers(SAVE_SIGNAL)
        elif order.signal and child and (number := self._options.checkpoint_signal):
            self._asked_to_save = True  # first, since the script may exit at once
            self._asked_to_save = child.tree.signal_handlers(number)
        seen = self._monitor.await_checkpoint(order, before_unix_s, lambda: self._status.state == "running")
        return {"seen": seen or self._status.state == "stopped"}

    def _stop(self, order: Stop) -> Any:
        self._in_loop(self._begin_stop, order)
        # A rank on a silent node has got on for as long as this one, and is suspended once it is blocked too.
        blocked_s = time.monotonic() + self._blocked_in_s() + _CALM_TICK_S if order.silent else 0.0
        while self._is_in_grace():
            time.sleep(_TICK_S / 5)
        rendezvous = self._in_loop(self._end_stop, order)
        time.sleep(max(0.0, max(blocked_s, self._peers.fenced_at_s(order.silent)) - time.monotonic()))
        return rendezvous

    def _begin_stop(self, order: Stop) -> None:
        attempt_min = self._status.attempt
        if self._status.state == "running":
            attempt_min += 1
        if order.attempt < attempt_min:
            raise LinkError(f"this runner is in attempt {self._status.attempt} already")
        if order.evidence and self._status.state == "running":
            has_progressed = self._lockstep.together_unix_s > order.together_unix_s
            if order.evidence.ground is Ground.SILENCE:
                progress_unix_s = self._monitor.activity.progress_unix_s
                has_progressed = self._lockstep.has_broken_silence(order.together_unix_s, progress_unix_s)
            ruling = rule(Action.RESTART, replace(order.evidence, has_progressed=has_progressed))
            if not ruling.acts:
                self._published_s = -math.inf  # or the next try would rest on the same old status
                raise LinkError(f"rank {self._status.rank} is not stopped: {ruling.why_not}")
        self._terminate(order.grace_s)
        self._enter("stopped", attempt=order.attempt, process="")  # from now on it vouches for no old process
        self._epoch = 0

    def _end_stop(self, order: Stop) -> Any:
        if (self._status.state, self._status.attempt) != ("stopped", order.attempt):
            raise LinkError(f"this runner is {self._status.state} in attempt {self._status.attempt}")
        if not self._kill():
            raise LinkError(
                f"a process of rank {self._status.rank} cannot be killed: it is stuck in the kernel"
            )
        if not order.master:
            return {}
        return wire.plain(self._rendezvous.reserve())

    def _start(self, order: Start) -> None:
        if (self._status.state, self._status.attempt) != ("stopped", order.roster.attempt):
            raise LinkError(f"this runner is {self._status.state} in attempt {self._status.attempt}")
        self._set_roster(order.roster, afresh=True)
        self._rendezvous.release()
        self._has_served = True
        self._lower(order.lowering)
        if order.rank < 0:
            self._enter("idle", rank=-1, failure=None)
            return
        os.environ.update(place.rendezvous_variables(os.environ, order.rendezvous, order.roster.attempt))
        if order.skips is not None:
            os.environ[SKIP_STEPS] = ",".join(map(str, order.skips))
        if order.first_batch is not None:
            os.environ[FIRST_BATCH] = msgspec.json.encode(order.first_batch).decode()
        try:
            self._run_rank(order.rank, resume=order.resume)
        except LaunchError as error:
            self._change(rank=order.rank, started_unix_s=time.time())
            self._fail(Failure("status", str(error), 1, time.time()))
            return
        if TELLS_FAULTS not in os.environ:
            self._log(f"starts again, as attempt {order.roster.attempt}")

    def _finish(self, order: End) -> None:
        speaks_for_node = TELLS_FAULTS not in os.environ or not self._status.local_rank
        self._state_pipe.tell_verdict(order)
        if order.status and speaks_for_node and not (order.needs_person and TELLS_FAULTS in os.environ):
            self._log(f"exits with status {shell_status(order.status)}: {order.why}")
        self._end = order
        self._terminate(GRACE_S if self._status.grace_s is None else self._status.grace_s)
        if not self._is_in_grace():
            self._kill()
        self._enter("finished" if self._status.state == "finished" else "ended")
        if self._store and order.node_ranks and not order.status:
            launchers = int(os.environ.get("GROUP_WORLD_SIZE", "0"))
            for node_rank in set(range(launchers)).difference(order.node_ranks):
                with contextlib.suppress(RuntimeError, ImportError):  # without its store no launcher waits
                    check_in((self._store.host, self._store.port), node_rank, launchers)

    def _stacks(self, _args: object) -> Any:
        child = self._child
        return msgspec.to_builtins(child.stacks() if child else [])

    def _seal(self, args: dict[str, Any]) -> str:
        from gridagent.common.local.surroundings import seal

        return seal(self._status.job, args, self._command.wrapper, self._command.program)

    def _describe(self) -> wire.SessionReport:
        status = self._status
        return wire.SessionReport(
            "rank", status.job, status.rank, status.world_size, 0, 0, os.getpid(), blockers=[_NO_SESSION]
        )

    def _on_signal(self, number: int, _frame: object) -> None:
        if number == signal.SIGINT and LAUNCHED in os.environ and self._saves_when_told:
            number = signal.SIGTERM  # the launcher ends the job at a second Ctrl-C
        if number in self._ending_signals:
            self._cancellation.record(number)
        elif self._witness.has_seen_notice():
            return
        if (child := self._child) and not self._status.parking:
            child.relay.send(number)

    # -------------------------------------------------------------------------------------- its status

    def _change(self, **changes: Any) -> None:
        self._status = replace(self._status, **changes)

    def _enter(self, state: str, **changes: Any) -> None:
        self._timers.on_new_state()
        self._change(state=state, changed_unix_s=time.time(), **{"awaits_test": False, **changes})
        failed = self._status.failure
        self._state_pipe.tell(state, shell_status(failed.status) if failed else 0)

    def _hello(self) -> wire.Hello:
        activity = self._monitor.activity_of(self._child)
        activity = replace(activity, together_unix_s=self._lockstep.together_unix_s)
        status = replace(self._published or self._status, activity=activity)
        about = self._id, os.getpid(), status.job, status.rank, status.world_size
        return wire.Hello("runner", *about, runner=status, roots=self._command.roots)

    def _publish(self) -> None:
        contacts = self._peers.contacts
        status = replace(
            self._status,
            peers=[replace(contact.peer, excused=contact.excused) for contact in contacts],
            missing={c.peer.node: c.silent_unix_s for c in contacts if c.silent_unix_s},
        )
        if status != self._published or time.monotonic() - self._published_s > _PUBLISH_S:
            self._published = status
            self._published_s = time.monotonic()
            self._link.send(self._hello())

    @property
    def _who(self) -> str:
        holder = f"rank {self._status.rank}" if self._status.rank >= 0 else "a spare"
        return f"{holder} of {self._status.job}"

    def _log(self, text: str) -> None:
        print_notice(f"{self._who} {text}")


def _is_stopped(child: Child) -> bool:
    return any(process.state == "T" for process in child.tree.processes())


def _first_status(status: RunnerStatus, options: Options, host: str, *, has_store: bool) -> RunnerStatus:
    """Return `status` with what the options and the launcher's environment say."""
    sizes = read_sizes(os.environ)
    node_rank = os.environ.get("GROUP_RANK", "") if has_store else ""
    has_adapter = "GRIDAGENT_AUTO" in os.environ and level_of(os.environ) != RESTART
    has_grace = LAUNCHED in os.environ and os.environ.get(SHUTDOWN_TIMEOUT, "").isdecimal()
    return replace(
        status,
        restarts_max=options.restarts_max,
        uses_all_restarts=USES_ALL_RESTARTS in os.environ,
        grace_s=float(os.environ[SHUTDOWN_TIMEOUT]) if has_grace else None,
        replaces_pid=int(os.environ.pop(REPLACES, "0")),
        launched_unix_s=time.time(),
        origin=Origin(time.time(), status.resumes),
        node_rank=int(node_rank) if node_rank.isdecimal() else -1,
        host=host,
        hang_s=options.hang_s,
        checkpoint_signal=options.checkpoint_signal.name if options.checkpoint_signal else "",
        gpus=own_gpus(os.environ.get("CUDA_VISIBLE_DEVICES", ""), max(status.local_rank, 0)),
        seat=seat_from_environment(os.environ),
        level=levels.level_from(os.environ),
        sizes=sizes and replace(sizes, expects_session=status.resumes or has_adapter),
    )
