"""How far the running step has come."""

import enum

from gridagent.train.step.batches import StepBatches


class Stage(enum.Enum):
    """A step goes from `NOT_BEGUN` to `COMPUTING`, and its vote takes it to `UPDATING` or `REJECTED`."""

    NOT_BEGUN = enum.auto()  #: the script has begun no attempt since the last step ended or was aborted
    COMPUTING = enum.auto()  #: the script computes gradients, or the rank waits for the vote's result
    UPDATING = enum.auto()  #: the update may be applied, so the step can no longer be repeated
    REJECTED = enum.auto()  #: the vote has failed and raised `StepAborted`, and the attempt has yet to exit


class StepProgress:
    """The state of one step. The next step gets a new one, and so does the repeat of an aborted step."""

    def __init__(self, batches: StepBatches, *, is_repeat_due: bool = False) -> None:
        self.stage = Stage.NOT_BEGUN
        self.batches = batches
        self.is_repeat_due = is_repeat_due  #: the step was aborted, and has not begun again yet
        self.attempts = 0
        self.fed_attempts = 0  #: those that got their batch from `session.batches`
        self.has_entered_vote = False
        self._kept_at_vote = 0
        # What recoveries did with the aborted step. Several may hold: a rollback can follow a rewind.
        self.must_apply = False
        self.is_rewound = False
        self.is_abandoned = False

    @property
    def has_begun(self) -> bool:
        """Whether the step's window is open, and the script has begun an attempt in it."""
        return self.stage is not Stage.NOT_BEGUN

    def enter_vote(self) -> None:
        """Note that the gradients are complete, so other ranks may apply the step from now on."""
        self.has_entered_vote = True
        self._kept_at_vote = len(self.batches.kept)

    def may_have_fetched_since_vote(self) -> bool:
        """Return whether a loader may have advanced since the vote. One that the script reads itself may."""
        return len(self.batches.kept) != self._kept_at_vote or not self.fed_attempts

    def for_repeat(self) -> "StepProgress":
        """Return the state in which the repeat of this step begins."""
        return StepProgress(self.batches.for_repeat(), is_repeat_due=True)
