"""Fold the journal into the jobs whose loss has gone wrong, and the steps that each skips. Pure."""

from collections import defaultdict

import msgspec

from gridctl.model.records import Note, given
from gridctl.model.recovery.divergence import Case, DivergenceEvent

_DAY_S = 86_400.0


class Divergences:
    """A controller that starts goes on from here, so no rollback is made twice and no cap begins anew."""

    def __init__(self) -> None:
        self.open: dict[str, Case] = {}  #: by job
        self.over: set[str] = set()  #: incidents that were closed because the loss is as usual again
        self.last_unix_s: dict[str, float] = {}  #: job -> when its last divergence was journaled
        self._skips: dict[str, tuple[list[int], float]] = {}  #: job -> its steps, and since when
        self._rollbacks_unix_s: dict[str, list[float]] = defaultdict(list)

    def skips(self, job: str, since_unix_s: float = 0.0) -> list[int]:
        """Return the steps that a job's ranks last reported to skip, unless that was before this time."""
        steps, t_unix_s = self._skips.get(job, ([], 0.0))
        return steps if t_unix_s >= since_unix_s else []

    def skips_by_job(self, since_unix_s: float) -> dict[str, list[int]]:
        """Return the jobs that have begun to skip steps since this time, and all their skipped steps."""
        return {job: steps for job in sorted(self._skips) if (steps := self.skips(job, since_unix_s))}

    def rollbacks_in_a_day(self, job: str, now_unix_s: float) -> int:
        """Return how often the job has gone back after a divergence within the last 24 hours."""
        return sum(now_unix_s - t_unix_s < _DAY_S for t_unix_s in self._rollbacks_unix_s.get(job, ()))

    def take(self, note: Note, t_unix_s: float) -> None:
        """Fold in one note."""
        if note.divergence is None:
            return
        job = given(note.job)
        event = msgspec.convert(note.divergence, DivergenceEvent)
        case = self.open.get(job)
        if event.event == "skips":
            self._skips[job] = event.skips, t_unix_s
        elif event.found:
            earlier = case.found if case else []
            self.open[job] = Case(given(note.incident), [*earlier, event.found], t_unix_s, t_unix_s)
            self.last_unix_s[job] = t_unix_s
        elif event.event == "over":
            self.open.pop(job, None)
            self.over.update(event.incidents)
        elif case and event.event == "went-back":
            case.has_gone_back = True
            case.left = case.reported = ""
            case.changed_unix_s = t_unix_s
            self._rollbacks_unix_s[job].append(t_unix_s)
        elif case and event.event == "reported":
            case.reported = given(note.text)
            case.changed_unix_s = t_unix_s
        elif case and event.event == "left":
            case.left = given(note.text)
            case.changed_unix_s = t_unix_s
