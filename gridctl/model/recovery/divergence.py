"""A job whose loss has gone wrong, and the record of what was tried about it."""

from collections.abc import Sequence
from dataclasses import dataclass

import msgspec

#: The kinds of its incidents.
NAN_LOSS, LOSS_SPIKE = "numerical_corruption", "loss_spike"
DIVERGED = (LOSS_SPIKE, NAN_LOSS)
#: The code of the blocker by which a plan says that the job is no longer bit-identical.
SKIPS_STEPS = "skips-steps"


def steps_text(steps: Sequence[int]) -> str:
    """Return "step 29", or "steps 29, 35"."""
    return f"{'step' if len(steps) == 1 else 'steps'} {', '.join(map(str, steps))}"


class Divergence(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One time that a job's loss became NaN, or stayed high."""

    kind: str  #: one of `DIVERGED`
    step: int  #: the first with a bad loss
    good_step: int  #: the last before it whose loss is known to be usual
    since_unix_s: float
    rank: int = -1  #: where it began; -1: on all ranks at once
    node: str = ""  #: where it began; "": on several nodes at once
    position: str = ""  #: of that rank's loader after `step`
    limit: float | None = None  #: the highest loss that was usual
    skips: list[int] = []  #: the steps that the job skipped at the time

    @property
    def text(self) -> str:
        """Such as "the loss became NaN at step 31, on rank 1 (n2), when loader had given 32 batches"."""
        what = "became NaN or infinite" if self.kind == NAN_LOSS else "jumped and stayed high"
        when = f"at step {self.step}" if self.is_exact else f"between steps {self.good_step} and {self.step}"
        where = "on all ranks" if self.rank < 0 else f"first on rank {self.rank}"
        node = f" ({self.node})" if self.node else ""
        position = f", when {self.position}" if self.position else ""
        return f"the loss {what} {when}, {where}{node}{position}"

    @property
    def is_exact(self) -> bool:
        """Whether the losses of all earlier steps are known, so that `step` is the first bad one."""
        skipped = sum(self.good_step < step < self.step for step in self.skips)
        return self.step - self.good_step - 1 == skipped


class DivergenceEvent(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The value of `divergence` in a journal note, which also has `incident`, `job` and `text`.

    A case is a "found", any number of "went-back", "found", "reported" (and no more) and "left" (to a
    person), and then "over".
    "skips" belongs to no case: the job's ranks have begun to report other skipped steps.
    """

    event: str
    found: Divergence | None = None  #: of "found"
    run: str = ""  #: of "went-back"
    skips: list[int] = []  #: of "skips"
    incidents: list[str] = []  #: of "over": those that it closes


@dataclass
class Case:
    """From a job's first divergence until it has got past that step."""

    incident: str
    found: list[Divergence]  #: oldest first
    found_unix_s: float  #: when the last was journaled
    changed_unix_s: float
    has_gone_back: bool = False  #: since the last
    left: str = ""  #: why gridctl has left the last to a person
    reported: str = ""  #: why gridctl only reports the last, for now
