"""What a new leader must know of the runs that it inherits, folded from the journal."""

from gridctl.model.records import Audit, Note, RecordData, RunRecord, StepRecord
from gridctl.model.runs import ENDS


class Continuity:
    """Covers unfinished runs only."""

    def __init__(self) -> None:
        self.expected = False  #: whether a leader drives every run that is not `waiting`, or soon will
        self.waiting: set[str] = set()  #: runs that a controller has reported as interrupted
        self.undo_requests: dict[str, Audit] = {}  #: run -> an abort or rollback not yet begun
        self.active_unix_s: dict[str, float] = {}  #: run -> when it last made progress

    def take(self, record: RecordData, t_unix_s: float) -> None:
        match record:
            case RunRecord(run=run) | StepRecord(run=run):
                self.waiting.discard(run)
                self.active_unix_s[run] = t_unix_s
                if isinstance(record, RunRecord) and record.state != "running":
                    self.undo_requests.pop(run, None)
                    if record.state in ENDS:
                        del self.active_unix_s[run]
            case Note(run=str(run)) if run and " was interrupted" in (record.text or ""):
                self.waiting.add(run)
            case Audit(what="aborted" | "rolled-back" | "rollback", run=str(run)):
                self.undo_requests[run] = record
            case Audit(what="resume", run=str(run)):
                self.undo_requests.pop(run, None)

    def goes_on(self, run: str) -> bool:
        """Return whether a run continues although this process does not drive it."""
        return self.expected and run not in self.waiting
