"""The answer of `decide`."""

import enum
from collections.abc import Sequence
from dataclasses import dataclass

from gridagent.wire.heartbeats import Stop
from gridagent.wire.rulings import Ruling


class Verdict(enum.Enum):
    """What is to be done now."""

    GO_ON = enum.auto()  #: also: let a suspended rank continue
    SUSPEND = enum.auto()  #: stop the rank's processes, or keep them stopped, since it may have a successor
    FENCE = enum.auto()  #: kill the rank's processes, since it has one
    BECOME_SPARE = enum.auto()  #: the job runs without this runner, which has no rank's process left
    RESTART = enum.auto()  #: or replace some of the ranks
    END = enum.auto()


@dataclass(frozen=True)
class Decision:
    """A verdict, with what its caller must do and say."""

    verdict: Verdict
    status: int = 0  #: of `END`; negative: a signal's number
    why: str = ""
    ruling: Ruling | None = None  #: on which it rests, if nobody has asked for it
    #: Of `END`: it holds for the whole job, so others may be told. Otherwise the job may go on elsewhere.
    is_certain: bool = True
    has_deadline: bool = True  #: of `SUSPEND`. A wait for storage has none under torchrun either
    unheard: Sequence[str] = ()  #: of an `END` that follows an order: as in `Stop`
    attempt: int = 0  #: of `BECOME_SPARE`: the job's

    @property
    def is_end(self) -> bool:
        return self.verdict is Verdict.END

    @property
    def stop(self) -> Stop | None:
        """The end as an order for others; None if the job goes on."""
        return Stop(self.status, self.why, self.ruling, list(self.unheard)) if self.is_end else None


GO_ON = Decision(Verdict.GO_ON)
