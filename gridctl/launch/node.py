"""One node's part in a start of a job, from its first rank to its last process."""

import contextlib
import logging
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from gridagent.job.decide import decide
from gridagent.job.status import EXIT_INTERRUPTED, EXIT_REQUEUE, EXIT_STOPPED
from gridagent.job.view import JobView, OwnNode
from gridagent.runner.relay import NOTICES
from gridagent.wire.heartbeats import Member
from gridagent.wire.levels import RESTART
from gridctl.common.bucket_output import BucketOutput
from gridctl.common.job_folder import Ending, JobFolder
from gridctl.launch import banner, levels, parts
from gridctl.launch.bucket_saves import BucketSaves
from gridctl.launch.contact import Contact
from gridctl.launch.election import Silence
from gridctl.launch.gathering import Launch
from gridctl.launch.job_id import job_id
from gridctl.launch.kept_checkpoints import KeptCheckpoints
from gridctl.launch.leader import Leader
from gridctl.launch.membership import Membership
from gridctl.launch.own_controller import OwnController
from gridctl.launch.own_ranks import OwnRanks, pass_error_on
from gridctl.launch.processes import Signals
from gridctl.launch.records import Seat, Start
from gridctl.launch.runners import Runners
from gridctl.launch.scratch import Scratch
from gridctl.launch.store import hosted_store

#: After Ctrl-C, ranks get as long as under torchrun. After SIGTERM they may be writing a checkpoint.
_INTERRUPTED_S, _TERMINATED_S = 30.0, 660.0
_TICK_S, _EAGER_TICK_S = 1.0, 0.05

log = logging.getLogger("gridctl.launch")


@dataclass(frozen=True, kw_only=True)
class Seated:
    """A launcher's place in a start of a job."""

    job: JobFolder  #: it is there only while the node may lead
    part: JobFolder  #: for this node's checkpoints and notes; the same, if the node always has `job`
    seat: Seat
    start: Start
    address: str
    contact: Contact
    trust: Mapping[str, bytes] | None = None  #: of a guest: see `parts.Agent`


@dataclass(frozen=True, kw_only=True)
class RankLine:
    """How a node's runners are started."""

    program: Sequence[str]  #: up to and including the options of `gridagent exec`
    environ: Mapping[str, str]  #: the variables that all ranks have in common
    own: OwnRanks


def _with_saves(line: RankLine, saves: BucketSaves) -> RankLine:
    """A job that has a save of its framework loads no checkpoint of gridctl's."""
    variables = levels.carried_saves_variables(saves.folder, has_save=saves.has_save)
    program = [*line.program, *(["--fresh"] if saves.has_save else [])]
    return replace(line, program=program, environ={**line.environ, **variables})


class Node:
    """Raises `OSError` or `LaunchFailed` before any rank has started, and never afterwards."""

    def __init__(
        self, launch: Launch, seated: Seated, line: RankLine, signals: Signals, secret: str = ""
    ) -> None:
        job, seat, start = seated.job, seated.seat, seated.start
        ports = launch.ports
        self._ports = ports
        self._clock = ports.clock
        self._part = seated.part
        self._contact = seated.contact
        self._launch = launch
        self._job = job
        self._seat = seat
        self._start = start
        self._address = seated.address
        self._signals = signals
        self._inherited = ports.processes.descendants()  #: the user's own, which are not ours to end
        self._scratch: Scratch | None = None
        self._agent: parts.Agent | None = None
        self._kept_checkpoints: KeptCheckpoints | None = None
        self._saves: BucketSaves | None = None
        self._has_finished = False
        if not start.in_site_fleet:
            self._scratch = ports.scratch()
            keys: dict[str, object] = (
                {"check": ["/bin/sh", "-c", launch.node_check]} if launch.node_check else {}
            )
            keys |= {"checkpoint_object": f"{start.bucket}/checkpoints"} if start.bucket else {}
            own_disk = None if start.shares_folder else seated.part.path
            if start.bucket:
                self._kept_checkpoints = ports.kept_checkpoints(
                    self._scratch.disk.parent, start.bucket, job_id(seated.part, start)
                )
                own_disk = self._kept_checkpoints.path
                if secret and launch.place.total == 1 and start.level != RESTART:
                    name = job_id(seated.part, start)
                    self._saves = BucketSaves(start.bucket, name, secret, own_disk / "saves")
                    line = _with_saves(line, self._saves)
            self._agent = parts.Agent(
                seated.part,
                self._scratch,
                seat.node,
                seated.address,
                keys,
                ports,
                own_disk=own_disk,
                trust=seated.trust,
            )
        program = [*line.program, *([f"--home={self._agent.home}"] if self._agent else [])]
        self._own = line.own
        if self._scratch and not (
            line.own.log_folder or line.own.extras.log_dir
        ):  # for the files of `@record`
            self._own = replace(line.own, log_folder=str(self._scratch.disk / "logs"))
        first_rank = start.first_rank(seat.position, launch.ranks_per_node)
        self._runners = Runners(
            program, launch.script.command, line.environ, seat.position, first_rank, self._own, ports
        )
        self._kill_s: float | None = None  #: when runners that were told to end are killed
        self._told_to_end_s = 0.0
        self._has_announced_grace = False
        self._is_saving = False
        self._leaderless = Silence(ports.clock, _TICK_S)  #: counts once all runners have exited
        self._url = ""
        #: The level that the job's log has named last.
        self._level = RESTART if start.level == RESTART or not launch.script.framework else ""
        self._kept = ""  #: the level at which the job has been told to stay
        self._witness = ports.processes.start_witness()

    def run(self) -> Ending:
        """Run until the job has ended, or this node leaves it. Nothing of the node is left afterwards."""
        agent = self._agent
        with contextlib.ExitStack() as stack:
            if self._scratch:
                stack.callback(self._scratch.remove)
            if self._saves:
                self._saves.start()
            stack.callback(self._leave_last_state)
            if self._scratch and agent:
                target = self._part.output / self._seat.node
                self._scratch.keep_if_killed(agent.home / "output", target)
                bucket = BucketOutput(self._start.bucket, self._seat.job) if self._start.bucket else None
                copy = self._ports.output_copy(
                    agent.home / "output", agent.log, target, self._seat.start, bucket
                )
                stack.callback(copy.close)
            janitors = [self._scratch.janitor_pid] if self._scratch else []
            kept = [*self._inherited, *janitors]
            stack.callback(self._ports.processes.end_descendants, kept)
            stack.callback(self._witness.close)
            if agent:
                stack.callback(agent.stop)
            if self._start.has_store and not self._seat.position:
                stack.enter_context(
                    hosted_store(self._launch.script.python_with_torch, self._start.master_port)
                )
            self._runners.start()
            membership = Membership(
                self._job,
                self._contact,
                self._seat,
                self._start,
                self._report(None),
                self._lead,
                self._signals.wake,
                self._ports,
                has_own_log=not self._launch.place.shares_log,
            )
            stack.callback(membership.close)
            ending = self._loop(membership)
            self._has_finished = ending.status == 0
            if self._has_finished:
                kept += self._ports.processes.left_by_ranks()
            else:
                pass_error_on(self._own.log_folder, self._ports.environ)
            return ending

    def _leave_last_state(self) -> None:
        why_needed = self._saves.close(has_finished=self._has_finished) if self._saves else ""
        if self._kept_checkpoints:
            self._kept_checkpoints.close(why_needed)

    def _lead(self, term: int, lost: list[str], may_give_way: bool) -> Leader:
        controller = None
        if self._scratch and not self._start.folder_lack:
            daemon = parts.Controller(self._job, self._scratch, term, self._address, self._ports)
            controller = OwnController(daemon, self._ports)
        return Leader(
            self._launch, self._job, self._seat, self._start, controller, lost=lost, may_give_way=may_give_way
        )

    def _loop(self, membership: Membership) -> Ending:
        while True:
            self._pass_signals_on(membership)
            self._runners.poll()
            if self._launch.place.total > 1:
                self._runners.tell(membership.folder_news)
            self._wait_for_save(membership)
            self._announce_long_grace()
            self._announce_levels()
            notices = self._runners.take_notices()
            if notices and not membership.has_told_fault:
                self._ports.say(*notices)
            self._tend_agent()
            own = self._report(membership)
            membership.report(own)
            if ending := self._ending(membership, own):
                return ending
            is_starting = self._agent is not None and self._agent.is_running and not self._url
            timeout_s = _EAGER_TICK_S if is_starting else _TICK_S
            if self._signals.wait(self._runners.pipes, timeout_s):
                # A runner closes its pipe a moment before it can be waited for.
                self._clock.sleep(_EAGER_TICK_S / 5)

    def _announce_levels(self) -> None:
        """Say what the ranks have reported that protects the job, and keep a step down that has helped."""
        for level in self._runners.take_levels():
            lowering = level.lowering
            if lowering and lowering.is_confirmed and lowering.level not in (self._start.level, self._kept):
                self._kept = lowering.level
                levels.keep_lowering(self._job, lowering)
                if not lowering.is_refusal:
                    self._ports.say(banner.own_fault_line(self._job.name, lowering))
            is_late = self._kept == RESTART and level.in_effect[0] != RESTART  # another rank has refused
            if level.in_effect[0] != self._level and not is_late:
                self._level = level.in_effect[0]
                self._ports.say(*banner.level_lines(level))

    def _tend_agent(self) -> None:
        if (agent := self._agent) is None or self._start.folder_lack:
            return
        before = agent.problem
        try:
            agent.keep_running()
        except Exception as error:  # the training must go on whatever happens here
            log.debug("the agent's start", exc_info=True)
            agent.problem = repr(error)
        self._url = agent.url or self._url
        if agent.problem and not before:
            self._ports.say(
                f"{self._seat.node} is UNPROTECTED, and trains on: its agent fails ({agent.problem})"
            )
        elif before and not agent.problem:
            self._ports.say(f"{self._seat.node} is protected again")

    def _pass_signals_on(self, membership: Membership) -> None:
        for number in self._signals.take():
            is_notice = number in NOTICES and number not in self._own.extras.ending_signals
            if is_notice and self._witness.has_seen_notice():
                continue
            is_repeat = number == signal.SIGINT and self._kill_s is not None
            self._runners.send_signal(signal.SIGKILL if is_repeat else number)
            if not is_notice:
                self._end_within(_TERMINATED_S if number == signal.SIGTERM else _INTERRUPTED_S)
        if (stop := membership.stop) and self._kill_s is None:
            self._runners.send_signal(signal.SIGTERM)
            may_save = stop.status in (EXIT_REQUEUE, EXIT_STOPPED) and not membership.has_lost_host
            self._end_within(_TERMINATED_S if may_save else _INTERRUPTED_S)
        if membership.is_superseded or (
            self._kill_s is not None and self._clock.monotonic_s() > self._kill_s
        ):
            self._runners.send_signal(signal.SIGKILL)

    def _announce_long_grace(self) -> None:
        """Say once why ranks that torchrun would have killed by now are still there."""
        now_s = self._clock.monotonic_s()
        if self._kill_s is None or self._has_announced_grace or not self._runners.busy:
            return
        if self._told_to_end_s + _INTERRUPTED_S < now_s < self._kill_s - _TICK_S:
            self._has_announced_grace = True
            self._ports.say(
                f"the ranks on {self._seat.node} have not ended yet, and may be saving. They are killed in"
                f" {self._kill_s - now_s:.0f} s, or at Ctrl-C; --shutdown-timeout sets that time"
            )

    def _wait_for_save(self, membership: Membership) -> None:
        """Give ranks that save after a Ctrl-C, on this node or on another, the time that SIGTERM gives."""
        is_here = self._signals.ending == signal.SIGINT
        is_elsewhere = membership.stop is not None and membership.stop.status == EXIT_INTERRUPTED
        if self._is_saving or not (self._runners.is_saving and (is_here or is_elsewhere)):
            return
        self._is_saving = True
        self._kill_s = None
        self._end_within(_TERMINATED_S)
        if is_here and not (self._launch.place.shares_log and self._seat.position):
            self._ports.say(
                "Ctrl-C: the job saves a checkpoint, and then stops. Press Ctrl-C again to end it at once"
            )

    def _end_within(self, grace_s: float) -> None:
        given_s = self._own.extras.shutdown_s
        grace_s = grace_s if given_s is None else given_s
        self._told_to_end_s = self._told_to_end_s or self._clock.monotonic_s()
        self._kill_s = min(self._kill_s or float("inf"), self._clock.monotonic_s() + grace_s)

    def _report(self, membership: Membership | None) -> Member:
        runners = self._runners
        return Member(
            name=self._seat.node,
            position=self._seat.position,
            index=self._launch.place.index,
            slurm_node=self._ports.environ.get("SLURMD_NODENAME", ""),
            url=self._url,
            agent_problem=self._agent.problem if self._agent else "",
            busy=runners.busy,
            has_roster=runners.has_roster,
            attempt=runners.attempt,
            idle=runners.idle,
            finished=runners.finished,
            sound=runners.sound,
            pauses_of=runners.pauses_of,
            cut_short_attempt=runners.cut_short_attempt,
            exits=list(runners.exits),
            failure=runners.failure,
            is_suspended=runners.is_suspended,
            signal=self._signals.ending,
            # That this node has lost the host says nothing about the others, which may train on.
            stop=membership.stop if membership and not membership.has_lost_host else None,
        )

    def _ending(self, membership: Membership, own: Member) -> Ending | None:
        """Return how this launcher exits; None while it must stay."""
        if membership.ending:
            return membership.ending
        if not own.is_done:
            return None
        node = OwnNode(
            member=own,
            folder=str(self._job.path),
            is_superseded=membership.is_superseded,
            is_told_alone=membership.is_told_alone,
            lost_host=membership.stop if membership.has_lost_host else None,
            leaderless_s=self._leaderless.observe(membership.heard_s),
        )
        decision = decide(JobView(own_node=node), self._clock.monotonic_s())
        return Ending(status=decision.status, why=decision.why, speaker=own.name) if decision.is_end else None
