"""The levels of protection: how much of gridagent runs inside a training process."""

from collections.abc import Mapping

from gridagent.inject.constants import CHECKPOINT, LEVEL, LEVELS, LIVE, LOOP, RESTART, SESSION
from gridagent.inject.resume.lost_training import GIVEN_UP_S_MAX, minutes_text
from gridagent.wire.message import Message

__all__ = [
    "CHECKPOINT",
    "GIVEN_UP_S_MAX",
    "LEVEL",
    "LEVELS",
    "LIVE",
    "LOOP",
    "RESTART",
    "SESSION",
    "LevelReport",
    "LevelStatus",
    "Lowering",
    "level_of",
    "lowest",
    "minutes_text",
]

#: Where steps cannot be seen, a job is past its failure once it has run this much longer than twice as long.
_PAST_S = 60.0


def level_of(environ: Mapping[str, str]) -> str:
    """Return the level of a process. One that was started without a level has the highest."""
    level = environ.get(LEVEL, "")
    return level if level in LEVELS else LIVE


def lowest(*levels: str) -> str:
    """Return the lowest of these levels. Unknown ones are left out; "" if no other is given."""
    return next((level for level in LEVELS if level in levels), "")


class LevelReport(Message):
    """What a rank's process has told its runner about its level."""

    loaded: str = ""  #: the level whose code it has loaded; "": none of gridagent's code has run in it
    level: str = ""  #: the level that protects it; "": it has not begun to train
    why: str = ""  #: why that is not `LIVE`
    framework: str = ""  #: what takes its steps: `SESSION`, or a framework's name; "": unknown
    has_trained: bool = False  #: a later start of a script without an adapter has finished a step
    has_begun_again: bool = False  #: it trains without having read a checkpoint that the script had saved
    has_skipped_training: bool = False  #: it has ended without that checkpoint, and without a step
    doubts: list[str] = []  #: as in `Protection`, after a resume of the framework's or the script's own
    framework_saves: bool = False  #: it has no session, and its framework saves in its own format
    #: The rest is from the callback that asks for those saves.
    step: int = 0
    first_step: int = 0  #: the steps that were done before this process began
    has_stepped: bool = False  #: this process has finished one itself
    loss: float | None = None
    is_busy: bool = False  #: it is saving for gridctl, or resuming from such a save
    saves_when_asked: bool = False
    saved_unix_s: float = 0.0
    trouble: str = ""  #: why its last save was not made
    leaving: str = ""  #: as in `RankReport`
    refusal: str = ""  #: why its loop has no session any more, so that the job must stay at `RESTART`
    needs_person: bool = False  #: as in `End`, of which `leaving` is the reason

    @property
    def has_session(self) -> bool:
        """Whether it trains with a `Session`: the script's own, or an adapter's."""
        return bool(self.framework) and not self.framework_saves


class Lowering(Message):
    """A job's step down to a lower level, after a failure that gridctl may have caused."""

    level: str
    why: str  #: the failure
    step: int = -1  #: the furthest at which it has failed so; -1: unknown
    ran_s: float = 0.0  #: the longest that an attempt ran before that
    is_confirmed: bool = False  #: the job has got past the failure, so the fault was gridctl's
    is_refusal: bool = False  #: nothing has failed, but gridctl's checkpoints would lack some of its state

    def is_past(self, report: LevelReport, ran_s: float) -> bool:
        """Return whether a rank that has run for `ran_s` at this level has got past the failure.

        At `RESTART` the script may have begun anew, so only its end shows that.
        """
        if report.level != CHECKPOINT:
            return False
        if not report.framework_saves:
            return ran_s > 2 * self.ran_s + _PAST_S
        return report.step > max(self.step, 0) + 1

    @property
    def text(self) -> str:
        """Why the job is at this level."""
        if self.is_refusal:
            return self.why
        if self.is_confirmed:
            return f"gridctl's own code made it fail at a higher level ({self.why})"
        return f"it has failed at a higher level, perhaps because of gridctl ({self.why})"


class LevelStatus(Message):
    """What a runner knows of its rank's level."""

    allowed: str  #: the highest that the rank may have
    why: str = ""  #: why that is not `LIVE`
    report: LevelReport = LevelReport()
    lowering: Lowering | None = None

    @property
    def in_effect(self) -> tuple[str, str]:
        """The level that protects the rank, and why it is not `LIVE`. Only a report raises it."""
        level = self.report.level or RESTART
        if level == LIVE:
            return LIVE, ""
        if self.report.why or level == self.allowed:
            return level, self.report.why or self.why
        return level, "its ranks have not begun to train with a framework or a Session"
