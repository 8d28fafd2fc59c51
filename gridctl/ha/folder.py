"""The journal of a job's folder, which only the holder of the newest term can append to.

The folder takes the place of the database: creating `terms/N` is the election, and N is the term.
"""

import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from gridagent.common import journal
from gridagent.common.journal import GENESIS, Journal, Record, Writer
from gridctl.common.job_folder import JobFolder
from gridctl.errors import Refused
from gridctl.home import Home


def check_term(job: JobFolder, term: int) -> None:
    """Raise `Refused` unless `term` is the job's newest."""
    try:
        newest = job.files.newest(job.terms)
    except OSError as error:
        raise Refused("journal", f"nothing was done: cannot read {job.terms}: {error.strerror}") from error
    if os.path.lexists(job.hold_file):
        raise Refused("journal", "nothing was done: the job's bucket does not confirm that this node leads")
    if newest != term:
        raise Refused("fenced", "this controller is not the leader any more")


class FolderJournal:
    """A `journal.Writer` for the leader of one term. Raises `Refused`, `JournalError`, `OSError`.

    It goes on in a copy of the last segment, so that an earlier leader can only write to a deleted file.
    An acknowledged record is in that copy: its writer saw no newer term after it had reached the disk.
    """

    def __init__(
        self, home: Home, job: JobFolder, term: int, open_journal: Callable[[Path], Writer] = Journal
    ) -> None:
        self._job = job
        self._term = term
        check_term(job, term)
        for lock in (home.journal / "writer.lock", home.history / "writer.lock", home.trust / "lock"):
            if lock.name in job.files.names(lock.parent):
                lock.unlink(missing_ok=True)  # NFS keeps the lock of a machine that has died
        for segment in journal.segments(home.journal)[-1:]:
            copy = home.state / f"journal.{term}.part"
            with segment.open("rb") as old, copy.open("wb") as new:
                shutil.copyfileobj(old, new)
                new.flush()
                os.fsync(new.fileno())
            check_term(job, term)
            copy.replace(segment)
        self._journal = open_journal(home.journal)
        check_term(job, term)

    @property
    def last_seq(self) -> int:
        return self._journal.last_seq

    @property
    def head(self) -> str:
        return self._journal.head

    def append(self, kind: str, actor: str, data: dict[str, Any]) -> Record:
        """Write one record. Raises `JournalError`, or `Refused` once another controller leads."""
        check_term(self._job, self._term)
        record = self._journal.append(kind, actor, data)
        try:
            check_term(self._job, self._term)
        except Refused as error:
            text = f"{error}. The {kind} record may be in the journal: check before you repeat the action"
            raise Refused("outcome-unknown", text) from error
        return record

    def close(self) -> None:
        self._journal.close()


class ClosedJournal:
    """A `gridagent.common.journal.Writer` that refuses every record, for reading a job that has ended."""

    def __init__(self, home: Home) -> None:
        found = journal.verify(home.journal)
        self.last_seq = found.records
        self.head = found.head or GENESIS

    def append(self, kind: str, actor: str, data: dict[str, Any]) -> Record:
        """Raise `Refused`."""
        raise Refused("read-only", "nothing was done: the job has ended, and its history can only be read")

    def close(self) -> None:
        """There is nothing to close."""
