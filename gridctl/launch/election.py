"""Elect the launcher that runs the controller: whoever creates the file of the next term leads."""

from gridagent.common.clock import SYSTEM_CLOCK
from gridagent.job.ports import Clock
from gridctl.common.job_folder import BEAT_S, LEADER_SILENT_S, JobFolder, Term

#: Candidates take turns, so that the preferred one wins unless it is gone too.
_TURN_S, _TURNS_MAX = 1.0, 4


class Silence:
    """How long something has not changed. Time in which this process could not look does not count.

    Args:
        seen: what is there at first.
        silent_s: for how long somebody else has seen that unchanged.
    """

    def __init__(
        self, clock: Clock, period_s: float = BEAT_S, seen: object = None, silent_s: float = 0.0
    ) -> None:
        self._clock = clock
        self._period_s = period_s
        self._seen = seen
        self._looked_s = self._clock.monotonic_s()
        self.silent_s = silent_s

    def observe(self, value: object, *, counts: bool = True) -> float:
        """Take what is there now, and return for how long that has been so.

        Unless it `counts`, nothing could have changed since the last look.
        """
        now_s = self._clock.monotonic_s()
        passed_s = min(now_s - self._looked_s, 2 * self._period_s) if counts else 0.0
        self.silent_s = self.silent_s + passed_s if value == self._seen else 0.0
        self._seen = value
        self._looked_s = now_s
        return self.silent_s


class Election:
    """One launcher's part in it. `turn` is 0 for the preferred leader. Methods raise `OSError`."""

    def __init__(self, job: JobFolder, start: int, node: str, turn: int, clock: Clock = SYSTEM_CLOCK) -> None:
        self._job = job
        self._start = start
        self._node = node
        self._turn = turn
        self._silence = Silence(clock)
        self.term = 0  #: in which this launcher leads; 0: it does not
        self.leader: Term | None = None  #: the last record of this start's leader
        self.is_superseded = False  #: the job has been started again without this launcher

    def observe(self, newest: tuple[int, Term | None], *, stands: bool) -> None:
        """Follow the `newest` term and, if this launcher `stands`, succeed a leader that is gone.

        Call it each second.
        """
        number, found = newest
        if self.term != number:
            self.term = 0
        if found and found.start == self._start:
            self.leader = found
        silent_s = self._silence.observe((number, found))
        if found and found.start > self._start:
            self.is_superseded = True
        elif stands and not self.term and silent_s >= self._patience_s(number, found):
            self._claim(number + 1)

    def publish(self, record: Term) -> None:
        """As the leader, write a heartbeat."""
        self._job.files.overwrite(self._job.term_file(self.term), record)
        self.leader = record
        if record.has_resigned:
            self.term = 0
            self._turn = _TURNS_MAX + 1

    def _patience_s(self, number: int, found: Term | None) -> float:
        turn_s = min(self._turn, _TURNS_MAX + 1) * _TURN_S
        has_had_no_leader = not number or (found is not None and found.start < self._start)
        if has_had_no_leader and not self._turn:
            return 0.0
        return turn_s if found and found.has_resigned and not has_had_no_leader else LEADER_SILENT_S + turn_s

    def _claim(self, number: int) -> None:
        if self._job.files.newest(self._job.starts) > self._start:
            self.is_superseded = True
        elif self._job.files.claim(self._job.term_file(number), Term(start=self._start, node=self._node)):
            self.term = number


def turn_of(position: int, count: int) -> int:
    """Return a node's turn. The last is first: it may be a spare, and the first runs Slurm's batch script."""
    return min(count - 1 - position, _TURNS_MAX) if position < count else _TURNS_MAX
