"""Messages between the coordinator and the members of a handover, and the coordinator's records.

Messages and records are frozen data; `to_wire` and `from_wire` turn them into JSON-ready dicts and
back. `protocol.py` decides who sends what and when.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, fields
from functools import cached_property
from typing import Any, Final, TypeAlias

from gridagent.errors import GridagentError

SURVIVOR: Final = "survivor"
SOURCE: Final = "source"
TARGET: Final = "target"
NO_GENERATION: Final = -1  #: a report's generation when training cannot continue

Owners: TypeAlias = tuple[tuple[int, str], ...]  # (rank, party id) of every moved rank, by rank


class TransactionError(GridagentError):
    """An invalid plan, message or record, or a party that is not in the plan."""


@dataclass(frozen=True, slots=True)
class Party:
    """One process of a handover."""

    role: str
    rank: int

    @property
    def id(self) -> str:
        """Address of this party: "role:rank"."""
        return f"{self.role}:{self.rank}"


@dataclass(frozen=True)
class Plan:
    """The members and deadlines of a handover (see `wire.HandoverCut`). Raises `TransactionError`."""

    handover: str
    epoch_from: int
    members: tuple[Party, ...]
    arm_deadline_s: float
    cut_deadline_s: float
    resume_deadline_s: float
    lead_steps: int
    cut_cap_s: float = 0.0  #: the coordinator lets progress extend `cut_deadline_s` to at most this

    def __post_init__(self) -> None:
        old = [p.rank for p in self.members if p.role in (SURVIVOR, SOURCE)]
        if {p.role for p in self.members} not in ({SURVIVOR, SOURCE, TARGET}, {SURVIVOR}):
            raise TransactionError(
                f"handover {self.handover}: members must be survivors, sources and targets, or survivors only"
            )
        if len(set(old)) != len(old) or self._ranks(SOURCE) != self._ranks(TARGET):
            raise TransactionError(
                f"handover {self.handover}: needs one process per rank and one target per source"
            )
        if min(self.arm_deadline_s, self.cut_deadline_s, self.resume_deadline_s, self.lead_steps) <= 0:
            raise TransactionError(f"handover {self.handover}: deadlines and lead_steps must be positive")

    def _ranks(self, role: str) -> list[int]:
        return sorted(p.rank for p in self.members if p.role == role)

    @cached_property
    def roles(self) -> dict[str, str]:
        """Role of every party id, in the plan's order."""
        return {p.id: p.role for p in self.members}

    def ids(self, *roles: str) -> frozenset[str]:
        """Return the ids of the parties that have one of `roles`."""
        return frozenset(i for i, role in self.roles.items() if role in roles)

    @cached_property
    def old(self) -> frozenset[str]:
        """Members of generation e (and of e+2 after Return)."""
        return self.ids(SURVIVOR, SOURCE)

    @cached_property
    def new(self) -> frozenset[str]:
        """Members of generation e+1."""
        return self.ids(SURVIVOR, TARGET)

    @cached_property
    def bits(self) -> dict[str, int]:
        """A bit for every party id. A sum of them is an immutable set that is cheap to add to."""
        return {party: 1 << index for index, party in enumerate(self.roles)}

    @cached_property
    def moved(self) -> frozenset[int]:
        """The ranks that get a new process."""
        return frozenset(self._ranks(SOURCE))

    def owners(self, role: str) -> Owners:
        """Return the owner record that gives every moved rank to its `role` (source or target)."""
        return tuple((rank, Party(role, rank).id) for rank in self._ranks(SOURCE))


@dataclass(frozen=True, slots=True)
class Message:
    """Base of all messages. A machine ignores messages whose `handover` is not its own."""

    handover: str


@dataclass(frozen=True, slots=True)
class Arm(Message):
    """Coordinator: stop before step `boundary`, and reply whether that is still possible."""

    boundary: int  #: S: steps < S run in generation e, steps >= S in e+1


@dataclass(frozen=True, slots=True)
class Go(Message):
    """Coordinator: all have armed. Block at S, then send AtBoundary."""


@dataclass(frozen=True, slots=True)
class Extend(Message):
    """Coordinator: state still arrives, so the outcome may take `left_ms` from now."""

    left_ms: int


@dataclass(frozen=True, slots=True)
class Abort(Message):
    """Coordinator: no rank moves; continue in generation e."""

    reason: str


@dataclass(frozen=True, slots=True)
class Commit(Message):
    """Coordinator: the owner record is durable; the sources have given their ranks away."""

    epoch: int  #: e+1
    owners: Owners


@dataclass(frozen=True, slots=True)
class Run(Message):
    """Coordinator: all have gathered; run step S in e+1."""


@dataclass(frozen=True, slots=True)
class Return(Message):
    """Coordinator: go back to the old members, as generation e+2; no rank has run step S."""

    epoch: int  #: e+2


@dataclass(frozen=True, slots=True)
class Dead(Message):
    """Committed, but a rank has no process left: exit, so that the scheduler requeues the job."""

    reason: str


@dataclass(frozen=True, slots=True)
class Armed(Message):
    """Member: it will stop before S (a target: it is ready to restore)."""


@dataclass(frozen=True, slots=True)
class TooLate(Message):
    """The member refuses: it has begun S, has left, or its process cannot take part in a handover."""

    why: str


@dataclass(frozen=True, slots=True)
class AtBoundary(Message):
    """Member: it is blocked before step `boundary`, and bound by the coordinator's decision from now on."""

    boundary: int


@dataclass(frozen=True, slots=True)
class Receiving(Message):
    """Target: more of the state has arrived."""

    arrived_bytes: int  #: in all


@dataclass(frozen=True, slots=True)
class Captured(Message):
    """Source: the state was sent. `digest` covers what was sent."""

    digest: str


@dataclass(frozen=True, slots=True)
class Restored(Message):
    """Target: the state was verified. `digest` covers what the target now holds."""

    digest: str


@dataclass(frozen=True, slots=True)
class Failed(Message):
    """Source or target: the state was not transferred intact."""

    found: tuple[str, ...]  #: what capture or verification found, one line each


@dataclass(frozen=True, slots=True)
class Ready(Message):
    """Member of e+1: the gather over `epoch` succeeded."""

    epoch: int  #: e+1


@dataclass(frozen=True, slots=True)
class NotReady(Message):
    """The gather over e+1 failed."""

    why: str


@dataclass(frozen=True, slots=True)
class DecisionRecord(Message):
    """A decision that the coordinator writes to disk before it notifies any member.

    A handover has two slots: the outcome (abort or commit) and, after a commit, the ending (run, return or
    dead). Only the first record of each slot counts.
    """

    kind: str
    epoch: int  #: the generation that continues training according to this record
    boundary: int
    reason: str
    found: tuple[str, ...]
    owners: Owners


def _wire_name(kind: type[Message]) -> str:
    """Return a message's type on the wire and in record files."""
    return "Entry" if kind is DecisionRecord else kind.__name__


_SENDER_ROLES: Final[
    dict[type[Message], tuple[str, ...]]
] = {  # the roles that may send it to the coordinator
    Armed: (SURVIVOR, SOURCE, TARGET),
    TooLate: (SURVIVOR, SOURCE, TARGET),
    AtBoundary: (SURVIVOR, SOURCE),
    Receiving: (TARGET,),
    Captured: (SOURCE,),
    Restored: (TARGET,),
    Failed: (SOURCE, TARGET),
    Ready: (SURVIVOR, TARGET),
    NotReady: (SURVIVOR, TARGET),
}
_KINDS: Final[dict[str, type[Message]]] = {
    _wire_name(kind): kind
    for kind in (*_SENDER_ROLES, Arm, Go, Extend, Abort, Commit, Run, Return, Dead, DecisionRecord)
}


def sender_roles(msg: Message) -> tuple[str, ...]:
    """Return the roles that may send `msg` to the coordinator."""
    return _SENDER_ROLES.get(type(msg), ())


def _integer(value: Any) -> int:
    if type(value) is not int or not -1 <= value < 1 << 63:
        raise ValueError("not a count")
    return value


def _text(value: Any) -> str:
    if type(value) is not str:
        raise ValueError("not text")
    return value


def _lines(value: Any) -> tuple[str, ...]:
    if type(value) is not list:
        raise ValueError("not a list")
    return tuple(_text(line) for line in value)


def _owners(value: Any) -> Owners:
    if type(value) is not dict or any(str(int(_text(rank))) != rank for rank in value):
        raise ValueError("not an object of ranks")
    return tuple(sorted((_integer(int(rank)), _text(owner)) for rank, owner in value.items()))


_READ: Final[dict[Any, Callable[[Any], Any]]] = {
    int: _integer,
    str: _text,
    tuple[str, ...]: _lines,
    Owners: _owners,
}


def to_wire(msg: Message) -> dict[str, Any]:
    """Return a message or record as a JSON-ready dict: its fields and "type"."""
    wire: dict[str, Any] = {"type": _wire_name(type(msg))}
    for field in fields(msg):
        value = getattr(msg, field.name)
        if field.type == Owners:
            value = {str(rank): owner for rank, owner in value}
        wire[field.name] = list(value) if isinstance(value, tuple) else value
    return wire


def from_wire(wire: Any) -> Message:
    """Parse a message or record that `to_wire` wrote. Raises `TransactionError` on anything else."""
    kind = _KINDS.get(str(wire.get("type"))) if isinstance(wire, dict) else None
    if kind is None:
        raise TransactionError("handover message of unknown type: the peer runs another version")
    readers = {field.name: _READ[field.type] for field in fields(kind)}
    if wire.keys() != readers.keys() | {"type"}:
        raise TransactionError(f"handover message {kind.__name__}: wrong fields")
    values = {}
    for name, read in readers.items():
        try:
            values[name] = read(wire[name])
        except ValueError as error:
            raise TransactionError(f"handover message {kind.__name__}: {name}: {error}") from None
    msg: Message = kind(**values)
    return msg


@dataclass(frozen=True, slots=True)
class HandoverResult:
    """How a handover ended."""

    outcome: str  #: "commit", "abort", "returned" or "dead"
    epoch: int  #: the generation that continues training; NO_GENERATION when dead
    boundary: int  #: S, -1 if none was set
    reason: str = ""  #: why the outcome is not "commit"
    found: tuple[str, ...] = ()
    owners: Owners = ()  #: who owns the moved ranks now


def fold_records(entries: Iterable[DecisionRecord], epoch_from: int) -> HandoverResult:
    """Derive the outcome from the coordinator's records alone. The first record of each slot counts.

    With no record, Commit was never sent, so e is the only generation. With a commit but no ending, Run
    was never sent, so no step >= S ran in any generation and the job restarts from its checkpoint.
    Raises `TransactionError` for an ending without a commit.
    """
    outcome: DecisionRecord | None = None
    ending: DecisionRecord | None = None
    for entry in entries:
        if entry.kind in ("abort", "commit"):
            outcome = outcome or entry
        elif outcome is None or outcome.kind != "commit" or entry.kind not in ("run", "return", "dead"):
            raise TransactionError(f"handover {entry.handover}: unexpected record {entry.kind!r}")
        else:
            ending = ending or entry
    if outcome is None:
        return HandoverResult("abort", epoch_from, -1, "the coordinator exited before making a decision")
    if ending is None and outcome.kind == "commit":
        reason = "the coordinator exited after the commit, before any member was told to run"
        return HandoverResult("dead", NO_GENERATION, outcome.boundary, reason)
    last = ending or outcome
    name = {"abort": "abort", "run": "commit", "return": "returned", "dead": "dead"}[last.kind]
    return HandoverResult(name, last.epoch, last.boundary, last.reason, last.found, last.owners)
