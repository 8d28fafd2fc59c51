"""Fold the journal into the times in which jobs were smaller than their full size. Pure."""

from collections import defaultdict

import msgspec

from gridctl.model.records import Note, given
from gridctl.model.recovery.sizes import SizeChange, SmallerSpan


class SizeRecords:
    """Only a job that has been smaller has records."""

    def __init__(self) -> None:
        self.smaller: dict[str, SizeChange] = {}  #: the jobs that are so now
        self.tenants: dict[str, str] = {}
        self._changes: dict[str, list[tuple[float, SizeChange]]] = defaultdict(list)

    def take(self, note: Note, t_unix_s: float) -> None:
        """Fold in one note."""
        if note.size is None:
            return
        job, change = given(note.job), msgspec.convert(note.size, SizeChange)
        self._changes[job].append((t_unix_s, change))
        self.tenants[job] = note.tenant or ""
        if 0 < change.ranks < change.full_ranks:
            self.smaller[job] = change
        else:
            self.smaller.pop(job, None)

    def changed_unix_s(self, job: str) -> float:
        """Return when the job's size last changed; 0 if it never has."""
        changes = self._changes.get(job)
        return changes[-1][0] if changes else 0.0

    def spans(self, job: str, since_unix_s: float, until_unix_s: float) -> list[SmallerSpan]:
        """Return the job's spans, cut to a period that does not reach into the future."""
        changes = self._changes.get(job, [])
        ends = [*(t_unix_s for t_unix_s, _ in changes[1:]), until_unix_s]
        found = (
            SmallerSpan(
                job=job,
                from_unix_s=max(since_unix_s, t_unix_s),
                until_unix_s=min(until_unix_s, end_unix_s),
                ranks=change.ranks,
                full_ranks=change.full_ranks,
            )
            for (t_unix_s, change), end_unix_s in zip(changes, ends, strict=False)
            if 0 < change.ranks < change.full_ranks
        )
        return [span for span in found if span.from_unix_s < span.until_unix_s]
