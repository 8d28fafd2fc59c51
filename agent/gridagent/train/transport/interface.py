"""What carries entries from a source to a target: `streams.Streams` or `backend.Backend`."""

from collections.abc import Callable, Sequence
from typing import Protocol

from gridagent import wire
from gridagent.train.rank.inventory import StateEntry
from gridagent.train.transport.encrypted import EncryptedSocket
from gridagent.train.transport.fault_injection import NO_DAMAGE, Damage
from gridagent.train.transport.pieces import Destination, Piece

#: Called, in any thread, with a segment of an entry that has arrived and may still be in the cache.
Arrived = Callable[[Destination, Piece], None]


class Transport(Protocol):
    """One end of a connection for state. Each `send` at the source meets one `receive` at the target.

    Both begin after the work on the caller's stream, put nothing on that stream that waits for the peer, and
    return when the device is done. They raise `ChannelError` once the peer is gone, makes no progress within
    the channel's timeout, or `close` is called. After any error the transport can only be closed.

    Damage on the way is always detected. With an `algorithm`, both also return a hash of each entry as it is
    in memory, which the caller compares.
    """

    channel: EncryptedSocket  #: for the caller's messages between transfers

    @property
    def moved_bytes(self) -> int:
        """How much of the entries this end has sent and received so far. Safe in any thread."""

    def send(
        self, entries: Sequence[StateEntry], algorithm: wire.Hash | None = None, damage: Damage = NO_DAMAGE
    ) -> list[str]: ...

    def receive(
        self,
        destinations: Sequence[Destination],
        algorithm: wire.Hash | None = None,
        arrived: Arrived | None = None,
    ) -> list[str]: ...

    def describe(self) -> wire.Transferred:
        """Return which transport this is, for the run's record."""

    def close(self) -> None:
        """End the transport and its channel, from any thread, without blocking."""
