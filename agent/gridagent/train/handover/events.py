"""Phases, events and effects of the handover's two state machines (`protocol.py`)."""

from dataclasses import dataclass
from enum import IntEnum
from typing import TypeAlias

from gridagent.train.handover.messages import DecisionRecord, HandoverResult, Message
from gridagent.wire.parties import COORDINATOR


class Phase(IntEnum):
    """A machine's phase. The numbers are part of journals and of the crash matrix: never renumber."""

    IDLE = 0  #: no message yet
    ARMED = 1  #: coordinator: waits for votes. member: has voted; stops before S
    STANDING = 2  #: member: blocked at S and has not received Go; may still leave
    GO = 3  #: all armed. member: on its way to S. target: restores
    PREPARED = 4  #: member: sent AtBoundary (target: Restored). coordinator: every rank is blocked at S
    DECIDED = 5  #: coordinator: the outcome record is being written
    COMMITTED = 6  #: the commit record is durable; e+1 gathers, sources are frozen
    READY = 7  #: member: gathered in e+1, waits for Run
    ENDING = 8  #: coordinator: the ending record is being written
    RUNNING = 9  #: final: e+1 trains (a source stays frozen until it is released)
    ABORTED = 10  #: final: e trains on at S
    RETURNED = 11  #: final: e+2, the old members, trains on at S
    DEAD = 12  #: final: training cannot continue; the process exits so that its scheduler requeues it
    LEFT = 13  #: final, member only: continued alone in e (target: dropped its state) before it was bound


# --------------------------------------------------------------------------------------------------
# Events


@dataclass(frozen=True, slots=True)
class Start:
    """Coordinator: begin. `step_now` is the step that its training thread is in or about to begin."""

    step_now: int


@dataclass(frozen=True, slots=True)
class Received:
    """A message arrived: at the coordinator from `party`, at a member from the coordinator.

    `begun` is, for a member that holds a rank, the last step that the training thread has entered. The driver
    must read `begun`, deliver this event and carry out `StopAt` under the lock that the training thread takes
    at a boundary.
    """

    msg: Message
    party: str = COORDINATOR
    begun: int = -1


@dataclass(frozen=True, slots=True)
class Lost:
    """A channel broke or its process died: `party` at the coordinator, the coordinator at a member."""

    party: str = COORDINATOR


@dataclass(frozen=True, slots=True)
class Recorded:
    """Coordinator: `entry` is durable. A failed write is never reported: the process must exit."""

    entry: DecisionRecord


@dataclass(frozen=True, slots=True)
class Cancel:
    """Coordinator: the operator requests an abort. Ignored once an outcome was decided."""

    reason: str


@dataclass(frozen=True, slots=True)
class Tick:
    """Time passed; counts only when the machine's `deadline()` has been reached."""


@dataclass(frozen=True, slots=True)
class ReachedBoundary:
    """Member: the training thread is about to begin `step`."""

    step: int


@dataclass(frozen=True, slots=True)
class CaptureDone:
    """Source: all of the state was handed to the channel. `digest` covers what was sent."""

    digest: str


@dataclass(frozen=True, slots=True)
class CaptureFailed:
    """Source: the state could not be captured or sent."""

    why: str


@dataclass(frozen=True, slots=True)
class RestoreAdvanced:
    """Target: more of the state has arrived."""

    arrived_bytes: int  #: in all


@dataclass(frozen=True, slots=True)
class RestoreDone:
    """Target: the state is in place and verified. `digest` covers what is in place."""

    digest: str


@dataclass(frozen=True, slots=True)
class RestoreFailed:
    """Target: the restore failed. `found` has one line for each problem."""

    found: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class GatherDone:
    """Member of e+1: all answered over the new groups, with the same (generation, S)."""


@dataclass(frozen=True, slots=True)
class GatherFailed:
    """Member of e+1: the gather failed, or a member answered differently."""

    why: str


@dataclass(frozen=True, slots=True)
class Refuse:
    """Member: its process cannot take part in a handover (groups changed, collectives in flight)."""

    why: str


CoordinatorEvent: TypeAlias = Start | Received | Lost | Recorded | Cancel | Tick
MemberEvent: TypeAlias = (
    Received
    | Lost
    | Tick
    | ReachedBoundary
    | CaptureDone
    | CaptureFailed
    | RestoreAdvanced
    | RestoreDone
    | RestoreFailed
    | GatherDone
    | GatherFailed
    | Refuse
)


# --------------------------------------------------------------------------------------------------
# Effects: what the driver must do, in the order given


@dataclass(frozen=True, slots=True)
class Send:
    """Send `msg` to `party`; a member sends only to the coordinator. A no-op for a lost party."""

    msg: Message
    party: str = COORDINATOR


@dataclass(frozen=True, slots=True)
class Record:
    """Coordinator: append `entry` and flush it to disk, then deliver `Recorded(entry)`."""

    entry: DecisionRecord


@dataclass(frozen=True, slots=True)
class Finished:
    """Coordinator: the handover has ended. All `Send` effects come before this one."""

    report: HandoverResult


@dataclass(frozen=True, slots=True)
class StopAt:
    """Keep the training thread from beginning step `boundary`, until a `Continue...` effect or `Die`."""

    boundary: int


@dataclass(frozen=True, slots=True)
class StartCapture:
    """Source: stream the state to the target, then CaptureDone or CaptureFailed."""


@dataclass(frozen=True, slots=True)
class StartRestore:
    """Target: take the state from the source and verify it, then RestoreDone or RestoreFailed."""


@dataclass(frozen=True, slots=True)
class StartGather:
    """Gather (generation, S) over the groups of `generation`; e's groups stay until ContinueNew."""

    generation: int


@dataclass(frozen=True, slots=True)
class ContinueOld:
    """Cancel the stop: `boundary` and all later steps run in generation e."""

    boundary: int


@dataclass(frozen=True, slots=True)
class ContinueNew:
    """Run the boundary step in e+1; e's groups may be released."""

    generation: int


@dataclass(frozen=True, slots=True)
class ContinueReturned:
    """Run the boundary step in e+2: the old members over e's groups."""

    generation: int


@dataclass(frozen=True, slots=True)
class Freeze:
    """Source: the rank is given away; stay blocked until released (or ContinueReturned)."""


@dataclass(frozen=True, slots=True)
class Discard:
    """Target: drop what was restored; this process owns no rank."""

    why: str


@dataclass(frozen=True, slots=True)
class Die:
    """End the process, so that its scheduler requeues it."""

    why: str


Effect: TypeAlias = (
    Send
    | Record
    | Finished
    | StopAt
    | StartCapture
    | StartRestore
    | StartGather
    | ContinueOld
    | ContinueNew
    | ContinueReturned
    | Freeze
    | Discard
    | Die
)
