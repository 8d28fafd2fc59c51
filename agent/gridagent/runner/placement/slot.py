"""`gridagent exec --spares N`: a runner that alternates between rank and spare, in a job without restarts.

A scheduler ends a job when its tasks have ended, and a rank's process exits when the rank moves away. So the
runner stays, and parks a spare unless its node is cordoned. It never kills a process that may be a rank.
"""

import contextlib
import signal
import sys
from typing import Any

from gridagent.common.home import AgentConfig
from gridagent.errors import AgentError
from gridagent.job.decision import Decision
from gridagent.job.status import EXIT_LEFT, EXIT_REQUEUE, shell_status
from gridagent.job.timeouts import FILE_DELAY_S, RANKS_SILENT_S
from gridagent.job.view import AllRanks, JobView, RankEnd
from gridagent.runner import hook
from gridagent.runner.child import Child
from gridagent.runner.parking import Parking
from gridagent.runner.placement import exit_barrier
from gridagent.runner.placement.heartbeat_file import HeartbeatFile
from gridagent.runner.placement.requeue import is_preempted
from gridagent.runner.ports import Ports
from gridagent.runner.registry import announce_parking
from gridagent.runner.spec import LaunchError

#: The file does not say whose exit it reports.
_SOME_RANK = -1


class InSlot:
    """A `Placement`. It hears of the other ranks through a `HeartbeatFile`, and of its own from the agent.

    Args:
        ports: The runner's.
        config: The agent's configuration.
        job: The job's name.
        rank_args: The `gridagent` arguments that start its rank; [] for a task that begins as a spare.
        argv: The ranks' command.
    """

    ending_signals: tuple[int, ...] = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
    pause_s = 1.0

    def __init__(
        self, ports: Ports, config: AgentConfig, job: str, rank_args: list[str], argv: list[str]
    ) -> None:
        self._ports = ports
        self._worker = ports.worker
        self._home = ports.files.home
        self._job = job
        self._rank_args = rank_args
        self._argv = argv
        self._wrapper = hook.wrapper_of(argv, config.env_allow)
        self._heartbeat = HeartbeatFile(job, ports.clock)
        self._parking = Parking(ports.clock)
        self._is_parking = contextlib.ExitStack()  #: open while a spare is starting
        self._rank_session: dict[str, Any] = {}  #: of the worker, as the agent has listed it
        self._is_parked = False
        self._was_agent_silent = False
        self._rank_end: RankEnd | None = None  #: of the last process, if that has ended as a rank
        self._own_failure = 0
        self._has_released_barrier = False
        ports.environ["GRIDAGENT_SLOT"] = job

    def signal_for(self, number: int) -> int:
        return number

    def begin(self) -> None:
        if self._rank_args:
            command = [sys.executable, "-m", "gridagent", *self._rank_args]
            child = self._worker.start(command, self._ports.environ, is_wrapper=bool(self._wrapper))
            if self._wrapper:
                self._ports.files.check_container(child)
        self._ports.process.wake()

    def observe(self) -> JobView:
        worker = self._worker
        status = worker.poll()
        if child := worker.child:
            self._find_session(child)
            if status is not None:
                self._on_exit(child, self._ports.files.status_of(child, status))
            elif worker.has_rank:
                self._heartbeat.beat(self._rank_session.get("seat", {}).get("program", ""))
        self._heartbeat.look()
        if worker.child and (worker.has_rank or worker.cancellation.is_requested or not self._is_parked):
            return JobView(is_waiting_for_rank=True)
        own = self._rank_end
        end = own if own and not own.is_recoverable else self._heartbeat.end
        ranks = AllRanks(
            world_size=0,
            ends={_SOME_RANK: end} if end else {},
            alive_s=self._heartbeat.changed_s,
            silent_s=RANKS_SILENT_S,
            delay_s=FILE_DELAY_S,
            hears_only_last_exit=True,
            own_failure=self._own_failure,
        )
        cancel = worker.cancellation.view(
            has_rank=own is not None, rank_status=own.status if own else None, is_preempted=is_preempted
        )
        return JobView(cancel=cancel, ranks=ranks)

    def follow(self, _decision: Decision) -> None:
        self._release_barrier()
        may_park = self._heartbeat.program or self._wrapper is None
        if self._worker.child or self._worker.cancellation.is_requested or not may_park:
            return
        if self._parking.begin_attempt() and (node := self._ask_agent()) and not node.get("cordoned"):
            self._park()

    def end(self, decision: Decision) -> None:
        own = self._rank_end
        is_cancelled = self._worker.cancellation.is_requested
        if own and own.is_recoverable and is_cancelled and decision.status == EXIT_REQUEUE:
            self._heartbeat.report_leaving()
        elif own and not own.is_recoverable:
            self._heartbeat.report_end(shell_status(decision.status))
        elif decision.why and not self._heartbeat.end:
            self._ports.say(f"{self._heartbeat.path}: {decision.why}")
        self._release_barrier()

    def _park(self) -> None:
        park = ["park", f"--home={self._home.root.absolute()}"]
        line = hook.spare_line(self._argv, self._ports.environ, self._wrapper, self._heartbeat.program, park)
        self._rank_end = None
        try:
            self._worker.start(*line, is_spare=True, is_wrapper=bool(self._wrapper))
        except LaunchError as error:
            self._ports.say(str(error))
            self._parking.on_spare_exit(1)
        else:
            self._is_parking.enter_context(announce_parking(self._home.launch, self._job))

    def _find_session(self, child: Child) -> None:
        if self._rank_session:
            return
        node = self._ask_agent()
        self._was_agent_silent = self._was_agent_silent or not node
        self._rank_session = _session(node, "ranks", child)
        self._is_parked = bool(_session(node, "spares", child))
        if self._rank_session:
            self._worker.is_spare = False
            self._parking.on_rank_running()
        if self._rank_session or self._is_parked:
            self._is_parking.close()

    def _on_exit(self, child: Child, status: int) -> None:
        had_rank = self._worker.has_rank
        # No spare can take over from a rank that has died before it had a session.
        is_recoverable = bool(status and (self._rank_session or self._was_agent_silent))
        self._ports.files.note_exit(child.pid, status, self._worker.cancellation.note)
        self._worker.collect(status)
        self._is_parking.close()
        self._rank_session = {}
        self._is_parked = False
        self._was_agent_silent = False
        if not had_rank:  # srun may kill the ranks for a task that fails, though it only had a spare
            self._parking.on_spare_exit(status)
        elif status != EXIT_LEFT:
            may_go_on = is_recoverable or self._is_stopped_to_resume()
            self._rank_end = RankEnd(status, self._ports.clock.monotonic_s(), may_go_on)
            self._own_failure = shell_status(status)
            if status == EXIT_REQUEUE and is_recoverable:
                self._heartbeat.report_leaving()

    def _is_stopped_to_resume(self) -> bool:
        """Whatever such a rank's status, the other ranks may still be saving."""
        cancel = self._worker.cancellation.view(has_rank=True)
        return cancel is not None and cancel.resumes

    def _release_barrier(self) -> None:
        end = self._heartbeat.end
        if end and end.status == 0 and not self._has_released_barrier:
            self._has_released_barrier = True
            exit_barrier.release_if_stuck()

    def _ask_agent(self) -> dict[str, Any]:
        from gridagent.runner.agent_client import query_agent  # a runner with restarts needs no TLS

        try:
            return query_agent(self._home)
        except AgentError:
            return {}


def _session(node: dict[str, Any], kind: str, child: Child) -> dict[str, Any]:
    """Return the child's entry in the node's status."""
    entries = node.get(kind, [])
    is_its = (
        one for one in entries if one["pid"] == child.pid or one.get("seat", {}).get("task") == child.task
    )
    return next(is_its, {})
