"""A job of a folder of `gridctl launch`, as `gridctl jobs` and the console list it."""

import msgspec
from msgspec.structs import replace

from gridctl.model.display import units
from gridctl.model.display.moments import local_time
from gridctl.model.fleet import NOT_FINITE, loss_text
from gridctl.model.recovery.remarks import Remarks, doubt_text

#: The states of a job that does not run. A lost one has fallen silent without an end on record.
FINISHED, STOPPED, FAILED, LOST = "finished", "stopped", "failed", "lost"
#: Its script has finished, with weights that are NaN.
DIVERGED = "diverged"
#: Its launchers are silent, but not yet for long.
UNKNOWN = "unknown"


class JobSummary(msgspec.Struct, frozen=True, kw_only=True):
    """A figure is None if the job has not reported it."""

    name: str
    state: str
    why: str = ""  #: the cause of that state
    step: int | None = None
    loss: float | None = None
    no_loss: str = ""
    is_printed: bool = False  #: the step and the loss are read from the script's output
    world_size: int = 0
    trained_s: float | None = None
    lost_s: float | None = None
    may_have_lost_more: bool = False  #: since its script does not say how many steps it has repeated
    level: str = ""
    size_bytes: int | None = None  #: of its part of the folder
    started_unix_s: float = 0.0  #: its last start
    ended_unix_s: float | None = None  #: its last sign of life, if it has ended
    words: list[str] = []  #: the variables, options and command of its line
    differs: str = ""  #: those of them that some other job of the folder lacks
    continue_line: str = ""
    remarks: Remarks = Remarks()

    @property
    def is_running(self) -> bool:
        """Whether it is not known to have ended."""
        return self.state not in (FINISHED, DIVERGED, STOPPED, FAILED, LOST)

    @property
    def loss_text(self) -> str:
        return self.no_loss if self.no_loss in NOT_FINITE else loss_text(self.loss, "", ".4f")

    @property
    def lost_text(self) -> str:
        return (">" if self.may_have_lost_more else "") + time_text(self.lost_s)

    @property
    def outcome_text(self) -> str:
        """The state with its time and cause, such as "failed at 01-02 03:14:15: status 1"."""
        when = f" at {self._ended_text}" if self._ended_text else ""
        return f"{self.state}{when}: {self.note}"

    @property
    def note(self) -> str:
        """The cause of its state, and what is known against its result."""
        if self.state == DIVERGED:  # the state has that word already
            return "; ".join(filter(None, (self.remarks.diverged, doubt_text(self.remarks.doubts))))
        return "; ".join(filter(None, (self.why, self.remarks.text)))

    @property
    def _ended_text(self) -> str:
        return local_time(self.ended_unix_s) if self.ended_unix_s else ""

    def with_live_state(self, state: str, step: int, loss: float | None, cause: str = "") -> "JobSummary":
        """Return the summary with the state that the job's controller gives now, while the job goes on."""
        if not self.is_running or self.state == "stopping" or state in (FINISHED, DIVERGED, STOPPED):
            return self
        why = cause or (self.why if state == self.state else "")
        summary = replace(self, state=state, why=why)
        return replace(summary, step=step, loss=self.loss if loss is None else loss) if step > 0 else summary

    def facts(self) -> list[tuple[str, str]]:
        """Return labels and texts. One that is unknown is left out."""
        source = " (as last printed)" if self.is_printed else ""
        facts = (
            ("job", self.name),
            ("state", self.state),
            ("why", self.why),
            *self.remarks.facts(),
            ("ended", self._ended_text),
            ("step", "" if self.step is None else f"{self.step}{source}"),
            ("loss", self.loss_text + source),
            ("trained for", time_text(self.trained_s)),
            ("time lost", self.lost_text),
            ("level", self.level),
            ("on disk", size_text(self.size_bytes)),
            ("to continue", self.continue_line),
        )
        return [(label, text) for label, text in facts if text not in ("", "-")]


def time_text(time_s: float | None) -> str:
    """Format a time that may be unknown, for a cell."""
    return "-" if time_s is None else units.elapsed(time_s)


def size_text(size_bytes: int | None) -> str:
    """Format a size that may be unknown, for a cell."""
    return "-" if size_bytes is None else units.size(size_bytes)
