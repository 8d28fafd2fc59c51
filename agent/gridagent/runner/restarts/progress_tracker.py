"""Tell whether a rank's step or collective count advances. Pure.

A rank whose count advances cannot have been replaced, whatever its runner hears of the others.
Writing files proves nothing here: that is just what a replaced rank must not do.
"""

#: In a longer gap between two looks, the runner was suspended together with its rank, as by Slurm.
_GAP_S_MAX = 5.0
#: The monitor has seen by then whether the training thread itself has printed.
_MONITOR_LAG_S = 2.5


class ProgressTracker:
    """Follows one runner's rank. It reads no file, so a file system that hangs cannot deceive it."""

    def __init__(self) -> None:
        self.together_unix_s = 0.0  #: when the rank last got on; 0: it has never run
        self._together_s = float("-inf")
        self._paused_s = float("-inf")
        self._observed_s = float("inf")
        self._mark: object = None

    def observe(
        self, collectives: int, step: int, output_bytes: int, now_s: float, now_unix_s: float
    ) -> None:
        """Take the rank's counts. Its output counts only if neither collectives nor steps are known."""
        if (gap_s := now_s - self._observed_s) > _GAP_S_MAX:
            self._together_s += gap_s
            self._paused_s += gap_s
        self._observed_s = now_s
        mark = (collectives, step) if collectives > 0 or step else output_bytes
        if mark != self._mark:
            self._mark = mark
            self._together_s = now_s
            self.together_unix_s = now_unix_s

    def has_broken_silence(self, planned_unix_s: float, progress_unix_s: float) -> bool:
        """Return whether a rank that was taken for hung has got on since its restart was planned.

        Args:
            planned_unix_s: `together_unix_s` at that time.
            progress_unix_s: the monitor's last sign of progress, which leaves a child's output out.
        """
        is_by_output = isinstance(self._mark, int)
        has_printed_all_along = is_by_output and planned_unix_s > progress_unix_s + _MONITOR_LAG_S
        return self.together_unix_s > planned_unix_s and not has_printed_all_along

    def apart_s(self, now_s: float) -> float:
        """Return for how long the rank has not got on."""
        return now_s - self._together_s

    def note_pause(self, paused_s: float) -> None:
        """Take the last moment at which the job was known to pause by itself."""
        self._paused_s = max(self._paused_s, paused_s)

    def since_pause_s(self, now_s: float) -> float:
        return now_s - self._paused_s
