"""Fold the journal into the remarks on each job: its doubtful recoveries, and its divergence. Pure."""

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from gridagent.wire.protection import NOT_IDENTICAL
from gridctl.model.fleet import Job
from gridctl.model.records import Audit, CheckpointRecord, Note, RecordData
from gridctl.model.recovery.remarks import Remarks


class _Remark(msgspec.Struct, frozen=True):
    t_unix_s: float
    tenant: str
    text: str
    code: str  #: by which a later note may undo it


class RemarkRecords:
    """A job keeps its remarks over all its starts."""

    def __init__(self) -> None:
        self._doubts: dict[str, list[_Remark]] = {}  #: by job
        self._diverged: dict[str, _Remark] = {}  #: by job
        self.restored: dict[str, list[str]] = {}  #: job -> why a checkpoint's restore was not bit-identical
        self._caveats: dict[str, list[str]] = {}  #: by checkpoint, from its trial until its restore

    def take(self, record: RecordData, t_unix_s: float) -> None:
        """Fold in one record."""
        match record:
            case Note(job=str(job)):
                self._take_note(record, job, t_unix_s)
            case CheckpointRecord(state="verified" | "rejected" | "failed"):
                caveats = _caveats_in(record.rest)
                self._caveats.pop(record.path, None)
                self._caveats |= {record.path: caveats} if caveats else {}
            case Audit(what="checkpoint-restore", state="committed", id=str(checkpoint), rest=details):
                caveats = self._caveats.pop(checkpoint, [])
                if "slots" in details:  # they have no trial of their own
                    caveats = _caveats_in(details)
                if caveats:
                    self.restored[checkpoint.partition("@")[0]] = caveats

    def _take_note(self, note: Note, job: str, t_unix_s: float) -> None:
        if note.doubt:
            remark = _Remark(t_unix_s, note.tenant or "", note.doubt, note.code or "")
            self._doubts.setdefault(job, []).append(remark)
        if note.undoes and job in self._doubts:
            self._doubts[job] = [one for one in self._doubts[job] if one.code != note.undoes]
        if note.is_new_job:
            self._doubts.pop(job, None)
            self.restored.pop(job, None)
        if note.diverged:
            self._diverged[job] = _Remark(t_unix_s, note.tenant or "", note.diverged, "")
        elif note.diverged is not None:
            self._diverged.pop(job, None)

    def diverged_unix_s(self, job: str) -> float:
        """Return when the job was found to have diverged; 0 unless it still has."""
        return self._diverged[job].t_unix_s if job in self._diverged else 0.0

    def of(self, job: str, since_unix_s: float = 0.0, tenant: str = "") -> Remarks:
        """Return the remarks on a job. With a tenant, only those from while the job was that tenant's."""

        def texts(remarks: list[_Remark]) -> list[str]:
            return [
                one.text for one in remarks if one.t_unix_s >= since_unix_s and tenant in ("", one.tenant)
            ]

        diverged = texts([self._diverged[job]] if job in self._diverged else [])
        return Remarks(doubts=texts(self._doubts.get(job, [])), diverged="".join(diverged))

    def added_to(self, jobs: Iterable[Job], tenant: str = "") -> list[Job]:
        """Return the jobs with their remarks."""
        return [
            replace(job, remarks=found) if (found := self.of(job.name, 0.0, tenant)) else job for job in jobs
        ]

    def by_job(self, since_unix_s: float, tenant: str = "") -> dict[str, Remarks]:
        """Return `of` for each job that has any."""
        names = sorted(self._doubts.keys() | self._diverged.keys())
        return {job: found for job in names if (found := self.of(job, since_unix_s, tenant))}


def _caveats_in(details: Mapping[str, Any]) -> list[str]:
    notes = map(str, details.get("notes") or ())
    return [one.removeprefix(NOT_IDENTICAL) for one in notes if one.startswith(NOT_IDENTICAL)]
