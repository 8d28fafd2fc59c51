"""Tell from samples of a rank's processes whether it makes progress, and learn its rhythm. Pure.

Trackers and other children of a rank keep writing whether or not it trains. So once training is under way,
only the rank's collectives, its checkpoints, and what its training thread prints or writes are progress.
"""

import statistics
from collections import deque
from typing import NamedTuple

#: How many samples with progress end the start-up, and how many with new collectives show the rhythm.
_START_UP_SAMPLES, _RHYTHM_SAMPLES = 4, 8
#: A process that uses less than this share of a core is only waiting.
_BUSY_SHARE = 0.1
#: A download, an upload or a copy exceeds this rate, and a tracker does not.
_BULK_BYTES_PER_S = 200e3
#: A tracker works in bursts, so work is judged over so many samples.
_WINDOW_SAMPLES = 10
#: In a longer gap between two samples the runner was suspended, or waited for a file system.
_SEEN_S_MAX = 3.0


class Sample(NamedTuple):
    """What is seen of a rank at one moment."""

    t_s: float
    collectives: int = -1  #: how many it has begun; -1: unknown
    own_marks: object = None  #: changes when its training thread writes, or a checkpoint grows; None: unknown
    all_marks: object = None  #: changes when any of its processes prints or writes
    #: Size of the stack dumps that were requested, which the training thread writes too.
    stacks_bytes: int = 0
    #: since the last sample: CPU time used or waited for by the training processes, and by the others
    own_cpu_s: float = 0.0
    other_cpu_s: float = 0.0
    moved_bytes: int = 0  #: read and written by all its processes since the last sample
    waits_for_child: bool = False
    is_held: bool = False  #: it is stopped, or stalled by another rank
    step: int = 0  #: as its `Session` or its framework reports it


class ProgressMeter:
    """Judges from successive samples whether one process of a rank makes progress.

    After each `take`, `has_progressed` says whether training advanced, and `has_worked` whether the processes
    at least used the CPU or moved data.

    Args:
        longest_quiet_s: The longest pause between two signs of progress in the rank's earlier processes.
    """

    def __init__(self, longest_quiet_s: float = 0.0) -> None:
        self.longest_quiet_s = longest_quiet_s
        self.has_progressed = self.has_worked = False  #: since the sample before the last
        self.has_trained = False  #: its progress was more than a start-up
        self.quiet_s = 0.0  #: for how long it was seen without progress
        self._samples: deque[Sample] = deque(maxlen=_WINDOW_SAMPLES + 1)
        #: When the rank last made progress. None if the present pause is not the rank's own doing.
        self._progressed_s: float | None = None
        self._own_changes = self._collective_changes = 0
        self._collective_s = 0.0
        self._gaps_s: deque[float] = deque(maxlen=4 * _RHYTHM_SAMPLES)

    @property
    def rhythm_s(self) -> float:
        """The usual time between samples with new collectives; 0 if that is not known yet."""
        return round(statistics.median(self._gaps_s), 1) if len(self._gaps_s) >= _RHYTHM_SAMPLES else 0.0

    def take(self, now: Sample) -> None:
        last = self._samples[-1] if self._samples else None
        self._samples.append(now)
        if last is None:
            self.has_progressed = self.has_worked = True
            return
        has_collective = (now.collectives, now.step) != (last.collectives, last.step)
        was_asked = len({sample.stacks_bytes for sample in list(self._samples)[-3:]}) > 1
        has_written = now.own_marks != last.own_marks and not was_asked
        is_bulk = self._exceeds("moved_bytes", _BULK_BYTES_PER_S)
        others_work = self._exceeds("other_cpu_s", _BUSY_SHARE)
        is_under_way = self._is_under_way(now)
        # Without collectives, the command may only be a driver, whose child does the training.
        is_driver = self._collective_changes < _START_UP_SAMPLES and (others_work or now.waits_for_child)
        counts_all = not is_under_way or now.own_marks is None or is_bulk or is_driver
        self.has_progressed = (
            has_collective or has_written or (counts_all and now.all_marks != last.all_marks)
        )
        self.has_worked = is_bulk or others_work or self._exceeds("own_cpu_s", _BUSY_SHARE)
        self.has_trained = self.has_progressed and is_under_way
        is_reset = self.has_progressed or now.is_held
        self.quiet_s = 0.0 if is_reset else self.quiet_s + min(now.t_s - last.t_s, _SEEN_S_MAX)
        self._note_pause(now)
        if has_written or has_collective:
            self._own_changes += 1
        if has_collective:
            if self._collective_changes >= _START_UP_SAMPLES // 2:
                self._gaps_s.append(now.t_s - self._collective_s)
            self._collective_changes += 1
            self._collective_s = now.t_s

    def _note_pause(self, now: Sample) -> None:
        if now.is_held:
            self._progressed_s = None
        elif self.has_progressed:
            if self.has_trained and self._progressed_s is not None:
                self.longest_quiet_s = max(self.longest_quiet_s, round(now.t_s - self._progressed_s))
            self._progressed_s = now.t_s

    def _is_under_way(self, now: Sample) -> bool:
        changes = self._collective_changes if now.collectives > 0 or now.step else 0
        return changes >= _START_UP_SAMPLES or self._own_changes >= 2 * _START_UP_SAMPLES

    def _exceeds(self, field: str, per_s: float) -> bool:
        """Return whether a rate is above a limit, both in the last sample and over the window."""
        samples = list(self._samples)
        return all(
            sum(getattr(sample, field) for sample in some[1:]) > per_s * (some[-1].t_s - some[0].t_s)
            for some in (samples[-2:], samples)
        )
