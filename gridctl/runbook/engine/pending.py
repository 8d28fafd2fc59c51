"""The operations that a step waits for. Immutable, yet a reply copies only one bit per operation."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from gridctl.runbook.engine.events import OpEnded

#: The newest reply, and those before it.
_Replies = tuple[OpEnded, "_Replies"] | None


@dataclass(frozen=True, slots=True)
class Pending:
    """Which operations have not ended, and the replies of the others. False once all have ended."""

    _positions: Mapping[str, int] = field(default_factory=dict)
    _open_bits: int = 0
    _replies: _Replies = field(default=None, repr=False)

    @classmethod
    def of(cls, ops: Iterable[str]) -> "Pending":
        """Start waiting for these distinct operations."""
        positions = {op: position for position, op in enumerate(ops)}
        return cls(positions, (1 << len(positions)) - 1)

    def __bool__(self) -> bool:
        return bool(self._open_bits)

    def __contains__(self, op: str) -> bool:
        return op in self._positions and bool(self._open_bits >> self._positions[op] & 1)

    def after(self, reply: OpEnded) -> "Pending":
        """Return what is left after the reply of a pending operation."""
        open_bits = self._open_bits & ~(1 << self._positions[reply.op])
        return Pending(self._positions, open_bits, (reply, self._replies))

    def replies(self) -> list[OpEnded]:
        """Return the replies in their order of arrival."""
        found, rest = [], self._replies
        while rest:
            reply, rest = rest
            found.append(reply)
        return found[::-1]
