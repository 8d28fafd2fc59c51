"""The journal's plans and runs: old ones compressed, and an outline of each to search by. Pure."""

import zlib
from collections.abc import Iterator, MutableMapping
from typing import Any, ClassVar, TypeVar

import msgspec

from gridctl.model.plans import Plan
from gridctl.model.runbooks import Runbook, traits_of
from gridctl.model.runs import ENDS
from gridctl.runbook.engine.progress import RunProgress

#: Larger plans come from a release that repeated the members in every call. Unpacked, they share one list.
_PACKED_BYTES_MAX = 16 << 20
_Value = TypeVar("_Value")


class _PackedTable(MutableMapping[str, _Value]):
    """A dict whose values can be compressed one by one. Reading such a value unpacks a copy of it."""

    _decoder: ClassVar[msgspec.json.Decoder[Any]]

    def __init__(self) -> None:
        self._values: dict[str, _Value | bytes] = {}
        self.unpacked: dict[str, None] = {}  #: the names that were set since their last `pack`, oldest first

    def __getitem__(self, name: str) -> _Value:
        value = self._values[name]
        if not isinstance(value, bytes):
            return value
        unpacked: _Value = self._decoder.decode(zlib.decompress(value))
        return unpacked

    def __setitem__(self, name: str, value: _Value) -> None:
        self._values[name] = value
        self.unpacked[name] = None

    def __delitem__(self, name: str) -> None:
        del self._values[name]
        self.unpacked.pop(name, None)

    def __contains__(self, name: object) -> bool:
        return name in self._values

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def pack(self, name: str) -> None:
        """Compress a value, unless it would not come back the same."""
        del self.unpacked[name]
        value = self._values[name]
        text = msgspec.json.encode(value)
        try:
            if len(text) <= _PACKED_BYTES_MAX and self._decoder.decode(text) == value:
                self._values[name] = zlib.compress(text, 1)
        except msgspec.ValidationError:  # a record had a field of an unexpected type
            pass


class PlanTable(_PackedTable[Plan]):
    """The plans, by id."""

    _decoder = msgspec.json.Decoder(Plan)


class RunTable(_PackedTable[tuple[str, RunProgress]]):
    """The plan's id and the progress of each run."""

    _decoder = msgspec.json.Decoder(tuple[str, RunProgress])


class PlanOutline(msgspec.Struct, frozen=True, gc=False):
    """The fields by which services look for a plan. They have the meaning that they have in `Plan`."""

    id: str
    runbook: str
    requested_runbook: str
    incident: str
    handover: str
    who: str
    node: str
    job: str
    epoch_from: int
    created_unix_s: float
    expires_unix_s: float
    moves_job: bool
    resizes: bool
    is_in_place: bool  #: it recovers a stalled job, and no rank leaves its node
    target_sessions: list[str]  #: one for each move
    allocations: list[str]  #: of the ranks that move
    evacuated_gpus: list[int]  #: those that ranks leave, if the plan is about single devices

    @classmethod
    def of(cls, plan: Plan) -> "PlanOutline":
        return cls(
            id=plan.id,
            runbook=plan.runbook,
            requested_runbook=plan.requested_runbook,
            incident=plan.incident,
            handover=plan.handover,
            who=plan.who,
            node=plan.node,
            job=plan.job,
            epoch_from=plan.epoch_from,
            created_unix_s=plan.created_unix_s,
            expires_unix_s=plan.expires_unix_s,
            moves_job=plan.moves_job,
            is_in_place=plan.standing and all(move.target.node == move.origin for move in plan.moves),
            resizes=plan.resize is not None,
            target_sessions=[move.target.session for move in plan.moves],
            allocations=sorted({move.allocation for move in plan.moves}),
            evacuated_gpus=[gpu for move in plan.moves for gpu in move.gpus] if plan.devices else [],
        )

    @property
    def traits(self) -> Runbook:
        return traits_of(self.runbook)


class RunOutline(msgspec.Struct, frozen=True, gc=False):
    """The fields by which services look for a run. They have the meaning that they have in `RunProgress`."""

    id: str
    plan: PlanOutline
    state: str
    started_unix_s: float
    ended_unix_s: float

    @property
    def ended(self) -> bool:
        return self.state in ENDS
