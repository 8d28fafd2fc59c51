"""What replicas tell each other to agree on a step."""

import msgspec

#: Round, and the replica and incarnation that lead it.
Ballot = tuple[int, int, int]
#: Names a proposal, and orders them: its step and ballot.
Slot = tuple[int, Ballot]
FIRST_BALLOT: Ballot = (0, 0, 0)
NO_SLOT: Slot = (-1, FIRST_BALLOT)


class Part(msgspec.Struct, frozen=True):
    """A gradient that a replica has computed from its batch and the parameters of `step`."""

    replica: int
    step: int
    samples: int


class Decision(msgspec.Struct, frozen=True):
    """Which gradients make up a step, in the order of their summation."""

    step: int
    parts: list[Part]
    digest: str = ""  #: of the mean gradient and the buffers

    @property
    def on_time(self) -> list[int]:
        """The replicas whose gradient is of this very step."""
        return [part.replica for part in self.parts if part.step == self.step]


class Contribution(msgspec.Struct, frozen=True, tag=True):
    """A gradient, sent to the leader."""

    part: Part
    payload: bytes


class Proposal(msgspec.Struct, frozen=True, tag=True):
    """A step with its mean gradient. It is committed once a majority holds it under its own ballot."""

    ballot: Ballot
    decision: Decision
    applied: list[int]  #: by replica: the newest `Part.step` in this or an earlier step
    payload: bytes

    @property
    def slot(self) -> Slot:
        return self.decision.step, self.ballot


class Status(msgspec.Struct, frozen=True, tag=True):
    """A replica's promise, vote and heartbeat in one."""

    incarnations: list[int]  #: the newest that it knows, by replica
    voting: bool
    promised: Ballot
    hears: list[int]
    leaderless: bool
    accepted: Slot
    committed: Slot
    pace_s: float  #: how long its last gradient took
    reached_step: int = -1  #: the newest that its script has computed or is skipping
    hung: bool = False  #: its script has long been behind without moving


Message = Contribution | Proposal | Status
