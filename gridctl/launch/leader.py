"""What the elected launcher does: it runs the controller, seats late nodes, and ends the job."""

import contextlib
import logging
import signal
from collections.abc import Collection

from msgspec.structs import replace

from gridagent.job import ending as end_rules
from gridagent.job.decide import decide
from gridagent.job.fence import is_pausing
from gridagent.job.status import EXIT_INTERRUPTED, EXIT_REQUEUE, EXIT_STOPPED, can_be_continued
from gridagent.job.timeouts import BATCH_NODE_LOST_S
from gridagent.job.view import JobView, LostBatchNode, Nodes
from gridagent.runner.placement import requeue
from gridagent.wire.heartbeats import Member, RunnerExit, Stop
from gridctl.common import job_losses
from gridctl.common.job_folder import BEAT_S, Ending, JobFolder, StopRequest, Term
from gridctl.launch import banner, jobs, settings
from gridctl.launch.election import Silence
from gridctl.launch.gathering import Launch
from gridctl.launch.heartbeats import Heartbeats
from gridctl.launch.notices import any_problem
from gridctl.launch.own_controller import OwnController
from gridctl.launch.records import JobRecord, Seat, Start, members_folder
from gridctl.launch.reporter import LastSave, Reporter
from gridctl.launch.space import SpaceCheck
from gridctl.launch.waiting_room import WaitingRoom, node_name
from gridctl.model.fleet import join_names
from gridctl.model.recovery.remarks import Remarks

#: A leader that reaches less than half of the live nodes for this long lets another lead.
_CUT_OFF_S = 8.0
#: After so many heartbeats without a signal, a node is taken to have no part in another's notice.
_NOTICE_BEATS = 1
#: For so long after a change, the leader looks more often.
_EAGER_S, _EAGER_PAUSE_S = 3.0, 0.1

log = logging.getLogger("gridctl.launch")


class Leader:
    """Works in a thread of its own, from its election until `close`. `record` is for its heartbeat.

    Args:
        controller: None in a site's fleet, and in a folder that is unfit for one.
        lost: the nodes that the last leader has found lost.
        may_give_way: whether it resigns when it is cut off. If all nodes are, one has to stay.
    """

    def __init__(
        self,
        launch: Launch,
        job: JobFolder,
        seat: Seat,
        start: Start,
        controller: OwnController | None,
        *,
        lost: Collection[str],
        may_give_way: bool,
    ) -> None:
        ports = launch.ports
        self._ports = ports
        self._clock = ports.clock
        self.record = Term(start=seat.start, node=seat.node, lost=sorted({*lost} - {seat.node}))
        self.stop: Stop | None = None
        self.ending: Ending | None = None  #: set once nothing is left to do
        self._launch = launch
        self._job = job
        self._seat = seat
        self._start = start
        self._controller = controller
        self._may_give_way = may_give_way
        self._period_s = max(BEAT_S, launch.place.total / 100)
        self._room = WaitingRoom(launch.top, launch.place.group, ports, is_new=launch.place.shares_log)
        self._reporter = Reporter(job, seat.start, launch.line, controller, ports)
        self._space = SpaceCheck(job, seat.node, ports.clock)
        self._beats = Heartbeats(
            members_folder(job, seat.start), start, seat.node, lost, self._period_s, ports
        )
        self._members = self._beats.members
        self._has_lacked_space = False
        self._replaced: set[str] = set()  #: gone while the controller was there to recover their ranks
        self._recovered: set[str] = set()  #: gone, and the job has run without them
        self._without_ranks = Silence(ports.clock, self._period_s)
        self._cut_off = Silence(ports.clock, self._period_s)
        self._urls: dict[str, str] | None = None
        self._batch_host: str | None = None
        self._problem = ""
        self._wake = ports.clock.event()
        self._is_closing = False
        self._thread = ports.clock.start_thread(self._run)

    def wake(self) -> None:
        """Look at the heartbeats now."""
        self._wake.set()

    def close(self) -> None:
        """Stop leading. The controller is killed: another may be leading already."""
        self._is_closing = True
        self._wake.set()
        self._thread.join(2 * BEAT_S)
        if self._controller:
            self._controller.close(wait_s=0.0)

    def _run(self) -> None:
        began_s = self._clock.monotonic_s()
        while not (self._is_closing or self.ending):
            self._wake.clear()
            try:
                self._tick()
                self._problem = ""
            except Exception as error:  # the training must go on whatever happens here
                problem = any_problem(self._job.top, error)
                if problem != self._problem:
                    self._ports.say(
                        f"the leader on {self._seat.node} has a problem, and tries again: {problem}"
                    )
                    log.debug("the leader's traceback", exc_info=True)
                self._problem = problem
            is_changing = self._clock.monotonic_s() - began_s < _EAGER_S or any(
                m.exits for m in self._beats.live
            )
            self._wake.wait(self._period_s * (_EAGER_PAUSE_S if is_changing else 1.0))

    def _tick(self) -> None:
        self._beats.read()
        # At once, since the controller may be slow to answer what follows.
        pause_looks = self.record.pause_looks + 1 if is_pausing(self._beats.fresh) else 0
        self.record = replace(self.record, pause_looks=pause_looks)
        live = self._beats.live
        lost = sorted(member.name for member in self._beats.gone)
        unprotected = self._tend_controller()
        self._reporter.tend(has_failure=any(member.failure for member in live))
        if _gets_on(live):
            self._recovered = set(lost)
        if not unprotected:
            self._replaced = set(lost)
        are_done = bool(live) and all(member.is_done for member in live)
        self._decide_stop(live, lost, are_done=are_done, is_protected=not unprotected)
        is_ending = bool(self.stop) or end_rules.is_ending(self._beats.fresh)
        if not is_ending:
            self._announce_lost_spares()
            self._announce_edits()
        attempt = self._beats.attempt
        self.record = replace(
            self.record,
            url=self._controller.url if self._controller else "",
            lost=lost,
            lost_without_ranks=self._beats.gone_without_ranks,
            attempt=attempt,
            finished={n: m.finished for n, m in self._members.items() if m.finished and m.attempt == attempt},
            news=self._reporter.news,
            has_told_fault=self._reporter.has_open_fault,
            is_ending=is_ending,
            told_alone=[] if is_ending else self._beats.told_alone(),
            stop=(self.stop.status, self.stop.why) if self.stop else None,
            ruling=self.stop.ruling if self.stop else None,
        )
        if are_done and self.stop:
            self._conclude(live, self.stop)
        elif not is_ending:
            self._seat_late_nodes(live)

    def _decide_stop(
        self, live: list[Member], lost: list[str], *, are_done: bool, is_protected: bool
    ) -> None:
        """Ask the job core whether the job ends. An order is reconsidered once all nodes have followed it."""
        if self.stop and not all(end_rules.binds(self.stop, member) for member in live):
            self.stop = None  # a node that was taken for lost is back, and trains
        if self.stop is None or are_done:
            view = JobView(ordered=self.stop, nodes=self._nodes(live, is_protected=is_protected))
            if stop := decide(view, self._clock.monotonic_s()).stop:
                self.stop = replace(stop, unheard=stop.unheard or lost)

    # ------------------------------------------------------------------------------------------ the nodes

    def _announce_lost_spares(self) -> None:
        for member in self._beats.gone:
            if member.is_spare and member.name not in self.record.lost:
                self._ports.say(
                    f"the spare {member.name} is lost. Run the same line on another node, and it joins"
                )

    def _announce_edits(self) -> None:
        """A restart runs the files as they are now, which their author may have meant for another job."""
        attempt = self._beats.attempt
        if attempt > self.record.attempt and (changed := self._launch.script.changed_files()):
            names = join_names(changed)
            self._ports.say(
                f"WARNING: the ranks have restarted with files that were EDITED since the launch: {names}"
            )

    def _seat_late_nodes(self, live: list[Member]) -> None:
        """Take a launcher that comes late, or in place of a lost one, as a spare."""
        place = self._launch.place
        if len(live) >= place.total or not place.group or self._start.ranks:
            return
        shape = (place.nodes, place.spares, self._launch.ranks_per_node)
        sizes = place.sizes.text if place.sizes else ""
        indexes = {member.index for member in live} - {None}
        for applicant in self._room.applicants():
            has_flags = (applicant.shape, applicant.sizes) == (shape, sizes)
            fits = has_flags and (applicant.has_site_agent or not self._start.in_site_fleet)
            fits = fits and not (self._start.shares_folder and applicant.is_guest)
            if fits and applicant.index not in indexes and self._room.claim([applicant]):
                name = node_name(applicant.host, self._members)
                position = max(place.nodes, len(self._members))
                self._beats.add(Member(name=name, position=position, index=applicant.index, idle=1))
                self._room.answer(applicant, replace(self._seat, node=name, position=position))
                return

    # ------------------------------------------------------------------------------------- the controller

    def _tend_controller(self) -> str:
        """Return why the job is unprotected, or ""."""
        if (controller := self._controller) is None or self._is_closing:
            return self._start.folder_lack
        before = self.record.unprotected
        urls = {name: member.url for name, member in self._members.items() if member.url}
        if urls != self._urls:
            asks_slurm = self._launch.place.started_by.answers_controller()
            with contextlib.suppress(OSError):  # on a full disk the controller keeps the nodes that it has
                settings.write_fleet(self._job, urls, asks_slurm=asks_slurm)
                self._urls = urls
        lack = self._space.problem()
        if self._has_lacked_space and not lack:
            controller.forget_failures()
        self._has_lacked_space = bool(lack)
        trouble = controller.tend()
        unprotected = lack or trouble
        if unprotected != before:
            text = f"the job is UNPROTECTED, and trains on: {unprotected}"
            self._ports.say(text if unprotected else "the job is protected again")
            self.record = replace(self.record, unprotected=unprotected)
        listening = sum(bool(member.url and not member.agent_problem) for member in self._beats.fresh)
        is_cut_off = (
            controller.reachable is not None and listening > 2 and 2 * controller.reachable < listening
        )
        if (
            self._cut_off.observe(None if is_cut_off else self._clock.monotonic_s()) > _CUT_OFF_S
            and self._may_give_way
        ):
            self.record = replace(self.record, has_resigned=True)
        return unprotected

    # -------------------------------------------------------------------------------------------- the end

    def _nodes(self, live: list[Member], *, is_protected: bool) -> Nodes:
        beats = self._beats
        # In a site's fleet, borrowed spares may have the ranks.
        has_ranks = self._start.in_site_fleet or any(m.busy for m in live) or self._has_unheard_ranks()
        has_controller = bool(self._controller and self._controller.url)
        request = self._stop_request()
        return Nodes(
            live=live,
            world_size=sum(self._start.ranks) or self._launch.world_size,
            unreplaced=[member for member in beats.gone if member.name not in self._replaced],
            lost=[(member, beats.silent_s(member.name)) for member in beats.gone if has_controller],
            is_protected=is_protected,
            without_ranks_s=self._without_ranks.observe(self._clock.monotonic_s() if has_ranks else None),
            may_lack_node=beats.is_any_unheard_since_failure,
            stop_request=request.text if request else "",
            host=self._start.host,
            told_alone=beats.told_alone(_NOTICE_BEATS),
            nodes_min=self._nodes_min(),
            batch_node=self._batch_node_view(),
        )

    def _nodes_min(self) -> int:
        """Kubernetes replaces a pod that is told to end, and a site's fleet may lend a spare."""
        place = self._launch.place
        may_get_node = place.started_by.replaces_launchers or self._start.in_site_fleet
        if may_get_node or not self._reporter.saves_at_stop:
            return 0
        return place.sizes.nodes_min if place.sizes else place.nodes

    def _has_unheard_ranks(self) -> bool:
        """Return whether a node with ranks has lost the folder, but is still heard over the network."""
        silent = {member.name for member in self._beats.gone if member.busy and not member.has_left}
        return bool(silent and self._controller and silent & self._controller.heard_nodes())

    def _stop_request(self) -> StopRequest | None:
        with contextlib.suppress(OSError):
            return self._job.stop_request(self._seat.start)
        return None

    def _lost_batch_node(self) -> Member | None:
        """Return the node that ran the batch script, if it is lost. srun and the job's log went with it."""
        lost = [member for member in self._beats.gone if not member.has_left]
        if not (lost and self._launch.place.shares_log):
            return None
        self._batch_host = self._batch_host or requeue.batch_host()
        return next((member for member in lost if member.slurm_node == self._batch_host != ""), None)

    def _batch_node_view(self) -> LostBatchNode | None:
        member = self._lost_batch_node()
        if member is None or (silent_s := self._beats.silent_s(member.name)) < BATCH_NODE_LOST_S:
            return None  # too early to trouble the controller
        has_finished = member.name in self.record.finished
        controller = self._controller
        if has_finished or not (controller and controller.url):
            return LostBatchNode(
                name=member.name, silent_s=silent_s, has_finished=has_finished, has_controller=False
            )
        return LostBatchNode(
            name=member.name,
            silent_s=silent_s,
            is_heard=member.name in controller.heard_nodes(),
            may_yet_save=bool(self._launch.script.framework) and controller.is_recovering(self._job.name),
            may_train=controller.may_train_on(self._job.name, member.name),
        )

    def _conclude(self, live: list[Member], stop: Stop) -> None:
        """All runners have exited. End the controller, requeue if that is due, and tell the others."""
        exits = [one for member in live for one in member.exits]
        status = stop.status
        loss = self._record_loss() if status else ""
        why = stop.why or (loss if status == EXIT_REQUEUE else "")
        advice = end_rules.advice_of(exits) if status == EXIT_REQUEUE else ""
        why = advice or why
        was_asked_to_stop = status == EXIT_STOPPED and self._stop_request() is not None
        if status == EXIT_INTERRUPTED and any(member.signal == signal.SIGINT for member in live):
            with contextlib.suppress(OSError):  # the controller journals it as it does `gridctl jobs stop`
                self._job.files.claim(
                    self._job.stop_file(self._seat.start), StopRequest("a person", "Ctrl-C")
                )
        digest, states, save = self._close_controller(status)
        self._keep_sites_remarks(exits)
        cause = why or _signal_of(live) or self._reporter.last_fault
        ending = Ending(
            status=status,
            why=why,
            digest=digest,
            speaker=live[0].name,
            cause=cause,
            unsaved=save.unsaved,
            saved_step=save.saved_step,
            remarks=self._reporter.remarks.text,
            has_diverged=bool(self._reporter.remarks.diverged),
            needs_person=bool(advice),
        )
        # With the batch script gone, only another start can end the Slurm job. It finds the job finished.
        may_requeue = self._launch.place.started_by.can_requeue and not (was_asked_to_stop or advice)
        if may_requeue and (status == EXIT_REQUEUE or self._lost_batch_node()):
            if self._launch.place.shares_log:  # srun passes nothing on after a requeue
                self._ports.say(*banner.last_lines(self._job.name, ending))
                ending = replace(ending, speaker="")
            if status == 0:
                self._write(ending)
            self._requeue(live, states)
        self._write(ending)
        self.record = replace(self.record, url="", status=status, news=self._reporter.news)
        self.ending = ending

    def _keep_sites_remarks(self, exits: list[RunnerExit]) -> None:
        """A job without a controller of its own learns them only with its order to end."""
        if self._controller is None and (end := next((one.end for one in exits if one.end), None)):
            self._reporter.keep(Remarks(doubts=end.doubts, diverged=end.diverged))

    def _close_controller(self, status: int) -> tuple[list[str], dict[str, str], LastSave]:
        """Return its last answers: the digest, the nodes' states, and what was saved."""
        if (controller := self._controller) is None:
            return [], {}, LastSave()
        record = self._job.files.read(self._job.record_file, JobRecord)
        digest = controller.digest(record.created_unix_s if record else 0.0, self._job.name if status else "")
        self._reporter.report(is_last=True, was_stopped=bool(status))
        states = controller.node_states()
        save = LastSave()
        if can_be_continued(status):
            is_by_ctrl_c = status == EXIT_INTERRUPTED and not self._launch.script.framework
            save = self._reporter.last_save(expected_save=is_by_ctrl_c)
        if status == 0 and jobs.has_checkpoint(self._job):
            controller.keep_newest_checkpoint(self._job.name)
        controller.close()
        return digest, states, save

    def _requeue(self, live: list[Member], states: dict[str, str]) -> None:
        bad = (m for m in self._members.values() if m not in live or states.get(m.name, "ready") != "ready")
        was_terminated = any(member.signal == signal.SIGTERM for member in live)
        bad_nodes = {member.slurm_node for member in bad} - {""}
        self._launch.place.started_by.requeue(bad_nodes, was_terminated=was_terminated)

    def _record_loss(self) -> str:
        """The controller may have been on the lost node, and its journal then says nothing of that."""
        lost = [m.name for m in self._beats.gone if m.busy and not (m.has_left or m.name in self._recovered)]
        if not lost:
            return ""
        lost_unix_s = self._clock.unix_s() - max(map(self._beats.silent_s, lost))
        loss = job_losses.Loss(t_unix_s=lost_unix_s, what=f"it has lost {join_names(lost)}", nodes=lost)
        job_losses.record(self._job, self._seat.start, loss)
        return loss.what

    def _write(self, ending: Ending) -> None:
        with contextlib.suppress(OSError):  # on a full disk the heartbeat tells the others
            self._job.files.overwrite(self._job.ending_file(self._seat.start), ending)


def _signal_of(live: list[Member]) -> str:
    number = next((member.signal for member in live if member.signal), 0)
    return f"it has received {signal.Signals(number).name}" if number else ""


def _gets_on(live: list[Member]) -> bool:
    """A spare that has just joined counts as busy until its runners have reported, but has no roster."""
    return any(member.busy and member.has_roster for member in live) and all(map(_is_at_work, live))


def _is_at_work(member: Member) -> bool:
    """Return whether its ranks get on, or it waits as a spare."""
    return not member.is_blocked if member.busy else bool(member.idle)
