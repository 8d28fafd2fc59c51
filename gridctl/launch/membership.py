"""A launcher's contact with the job's folder: its heartbeat, the election, and the leader's orders.

All of it happens in one thread. A folder that hangs must not keep a signal from the ranks.
"""

import logging
import math
from collections.abc import Callable

from msgspec.structs import replace

from gridagent.job.decide import decide
from gridagent.job.ending import accepts, binds
from gridagent.job.timeouts import FENCE_S
from gridagent.job.view import JobView, SilentHost
from gridagent.wire.heartbeats import Member, Stop
from gridagent.wire.runner import FolderNews
from gridctl.common.job_folder import BEAT_S, Ending, JobFolder, Term
from gridctl.launch.contact import Contact
from gridctl.launch.election import Election, Silence, turn_of
from gridctl.launch.leader import Leader
from gridctl.launch.notices import HostHasProblem, any_problem
from gridctl.launch.ports import Ports
from gridctl.launch.records import Seat, Start

_EAGER_PAUSE_S = 0.1
_LEAVE_S = 20.0
#: A leader that has given way because it was cut off does not do so again for this long.
_GIVE_WAY_AGAIN_S = 600.0

log = logging.getLogger("gridctl.launch")


def added_lines(before: list[str], now: list[str]) -> list[str]:
    """Return the lines that were appended to a list which keeps only its last few. Lines may repeat."""
    known = max(count for count in range(len(before) + 1) if before[len(before) - count :] == now[:count])
    return now[known:]


class Membership:
    """The main thread calls `report`, and reads the attributes.

    Args:
        lead: returns the leader for a term that this launcher has won. It is told which nodes were lost
            before, and whether it may give way.
        on_news: is called in the thread when an attribute may have changed.
        has_own_log: the leader's lines about faults do not reach this node's log by themselves.
    """

    def __init__(
        self,
        job: JobFolder,
        contact: Contact,
        seat: Seat,
        start: Start,
        own: Member,
        lead: Callable[[int, list[str], bool], Leader],
        on_news: Callable[[], None],
        ports: Ports,
        *,
        has_own_log: bool = False,
    ) -> None:
        self._ports = ports
        self._clock = ports.clock
        self.stop: Stop | None = None
        self.ending: Ending | None = None
        self.is_job_ending = False
        self.is_told_alone = False  #: this node has got a signal, and the job goes on without it
        self.has_told_fault = False  #: as in `Term`
        self.heard_s = self._clock.monotonic_s()  #: when a leader was last heard
        self.folder_news = FolderNews(self._clock.monotonic_s(), 0)
        self._folder_asked_s = math.inf  #: when the last read that it has answered began
        self._folder_back_s = -math.inf  #: when it first answered after its last outage
        self._job = job
        self._seat = seat
        self._own = own
        self._lead = lead
        self._on_news = on_news
        self._contact = contact
        self._start = start
        turn = turn_of(seat.position, len(start.nodes)) if start.shares_folder else 0
        self._election = Election(job, seat.start, seat.node, turn, ports.clock)
        self._blocked = Silence(ports.clock)
        self._unreached = Silence(ports.clock)
        self._host_answers = 0  #: how often it has shown that it lives, without news of a leader
        self.has_lost_host = False
        self._leader: Leader | None = None
        self._has_own_log = has_own_log
        self._news: list[str] | None = None  #: the leader's, as last seen
        self._has_warned = False  #: as the leader, that the job is unprotected
        self._beat = 0
        self._pause_looks = 0  #: the leader's, as last seen
        self._gave_way_s = float("-inf")
        self._problem = ""
        self._wake = ports.clock.event()
        self._is_closing = False
        self._thread = ports.clock.start_thread(self._run)

    @property
    def is_superseded(self) -> bool:
        """Whether the job has been started again without this launcher."""
        return self._election.is_superseded

    def report(self, own: Member) -> None:
        """Have this in the next heartbeat, which is written at once if anything has changed."""
        if own != self._own:
            self._own = own
            self._wake.set()

    def close(self) -> None:
        """Leave the job. If it goes on, another launcher leads at once."""
        self._own = replace(self._own, has_left=self.ending is None)
        self._is_closing = True
        self._wake.set()
        self._thread.join(_LEAVE_S)

    def _run(self) -> None:
        is_last = False
        while not is_last:
            self._wake.clear()
            is_last = self._is_closing
            try:
                self._tick(is_last=is_last)
                self._note_problem("")
            except Exception as error:  # the training must go on whatever happens here
                log.debug("the heartbeat's traceback", exc_info=True)
                self._note_problem(any_problem(self._job.top, error))
                self._host_answers += isinstance(error, HostHasProblem)
            self._check_host()
            if not is_last:
                self._wake.wait(_EAGER_PAUSE_S if self._own.is_done and self.is_job_ending else BEAT_S)
        if self._leader:
            self._leader.close()

    def _check_host(self) -> None:
        """Without a host, a job that is blocked must start again. Only a bucket lets another take over."""
        if self._leader and not self._contact.may_lead:
            self._leader.close()
            self._leader = None
            self._election.term = 0
        silent_s = self._unreached.observe((self.heard_s, self._host_answers))
        # After a suspension the ranks look blocked for a moment, and the host may have come back meanwhile.
        is_steady = self._blocked.observe(self._own.is_blocked) > 2 * BEAT_S
        if self._start.shares_folder or self._contact.may_lead or self.has_lost_host:
            return
        host = SilentHost(
            name=self._start.host,
            silent_s=silent_s,
            has_bucket=bool(self._start.bucket),
            has_ranks=bool(self._own.busy),
            is_blocked=self._own.is_blocked and is_steady,
        )
        if stop := decide(JobView(host=host), self._clock.monotonic_s()).stop:
            self.has_lost_host = True
            self.stop = self.stop or stop
            self._on_news()

    def _note_problem(self, problem: str) -> None:
        if problem and not self._problem:
            self._ports.say(f"the job may be UNPROTECTED on {self._seat.node}, and trains on: {problem}")
        elif self._problem and not problem:
            self._ports.say(f"{self._seat.node} can use the job's folder again")
        self._problem = problem

    def _tick(self, *, is_last: bool) -> None:
        contact, seat, election = self._contact, self._seat, self._election
        if self.ending:
            return
        self._beat += 1
        began_s = self._clock.monotonic_s()
        contact.write_heartbeat(replace(self._own, beat=self._beat))
        before = election.leader
        ending = contact.ending() if self._own.is_done and not self._leader else None
        election.observe(contact.newest_term(), stands=contact.may_lead and not (is_last or ending))
        self._follow_election(is_last=is_last)
        if record := election.leader:
            self._repeat(record.news)
            self._end_warning(record)
            self.has_told_fault = record.has_told_fault
            self.is_job_ending = record.is_ending
            self.is_told_alone = seat.node in record.told_alone
            self.stop = self.stop or self._order_in(record)
            if record != before:
                self.heard_s = self._clock.monotonic_s()
            self._note_folder_news(record, min(began_s, contact.confirmed_s))
            is_stopping = self.stop is not None
            if (
                not ending
                and record.status is not None
                and accepts(record.status, self._own, is_stopping=is_stopping)
            ):
                # The disk may have had no room for more than the status.
                ending = contact.ending() or Ending(status=record.status)
        self.ending = (self._leader.ending if self._leader else None) or ending
        if self.stop or self.ending or self.is_superseded:
            self._on_news()

    def _note_folder_news(self, record: Term, asked_s: float) -> None:
        """While the leader takes this node for lost, a spare may be given its ranks.

        It may also decide on that just as the folder answers again, and before it sees this node there.
        """
        before = self.folder_news
        if asked_s - self._folder_asked_s > FENCE_S:
            self._folder_back_s = asked_s
        self._folder_asked_s = asked_s
        is_in_doubt = self._seat.node in record.lost or asked_s - self._folder_back_s < FENCE_S
        heard_s = before.heard_s if is_in_doubt else asked_s
        is_pause_news = record.pause_looks not in (0, self._pause_looks)
        self._pause_looks = record.pause_looks
        paused_s = heard_s if is_pause_news else before.paused_s
        self.folder_news = FolderNews(heard_s, max(before.attempt, record.attempt), paused_s)
        if record.attempt > before.attempt:
            self._on_news()

    def _repeat(self, news: list[str]) -> None:
        is_due = self._has_own_log and self._news is not None and not self._leader
        if is_due and (lines := added_lines(self._news or [], news)):
            self._ports.say(*lines)
        self._news = news

    def _end_warning(self, record: Term) -> None:
        """A full folder ends a term. The next leader does not know what this one has warned of."""
        if self._leader:
            self._has_warned = bool(self._leader.record.unprotected)
        elif self._has_warned and record.node != self._seat.node and record.url and not record.unprotected:
            self._has_warned = False
            self._ports.say("the job is protected again")

    def _order_in(self, record: Term) -> Stop | None:
        stop = Stop(*record.stop, record.ruling, record.lost) if record.stop else None
        return stop if stop and binds(stop, self._own) else None

    def _follow_election(self, *, is_last: bool) -> None:
        election = self._election
        if self._leader and not election.term:
            self._leader.close()
            self._leader = None
        if election.term and not self._leader:
            if election.leader:
                self._ports.say(
                    f"{self._seat.node} takes over from {election.leader.node}, and runs the controller"
                )
                if election.leader.status is not None:  # it has ended a job that goes on here
                    self._job.ending_file(self._seat.start).unlink(missing_ok=True)
            lost = election.leader.lost if election.leader else []
            may_give_way = (
                self._start.shares_folder and self._clock.monotonic_s() - self._gave_way_s > _GIVE_WAY_AGAIN_S
            )
            self._leader = self._lead(election.term, lost, may_give_way)
        if leader := self._leader:
            record = leader.record
            if record.has_resigned:
                self._gave_way_s = self._clock.monotonic_s()
            resigns = record.has_resigned or (is_last and not leader.ending)
            if resigns:
                leader.close()
                self._leader = None
            election.publish(replace(record, beat=self._beat, has_resigned=resigns))
            if self._own.is_done or not record.url:
                leader.wake()
