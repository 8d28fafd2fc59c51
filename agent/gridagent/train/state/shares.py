"""The shares that a process has adopted from absent ranks, as part of its own state.

They are plain bytes, so whatever copies a rank's state carries them: swaps, standbys, slots, snapshots.
"""

import msgspec

#: The name of their entry, which exists only while there are any.
SHARES = "session:shares"


class Share(msgspec.Struct, frozen=True, array_like=True):
    """What decides an absent rank's next batch and its gradient."""

    position: bytes  #: of its loader
    rng: bytes
    since_epoch: int = 0  #: the generation from which the present adopter has had it


class HeldShares:
    """Shares by absent rank. `ended` is replaced as a whole, so that another thread can read it."""

    def __init__(self) -> None:
        self.ended: dict[int, Share] = {}  #: at the last boundary
        self.advanced: dict[int, Share] = {}  #: by the running step, which may still be aborted

    @property
    def now(self) -> dict[int, Share]:
        """The shares as they will be if the running step is applied."""
        return self.ended | self.advanced

    def settle(self, shares: dict[int, Share]) -> None:
        """Be at a boundary with these shares."""
        self.ended, self.advanced = shares, {}


def pack_shares(shares: dict[int, Share]) -> bytes:
    """Encode shares. Equal ones give equal bytes."""
    return msgspec.msgpack.encode(dict(sorted(shares.items())))


def unpack_shares(data: object) -> dict[int, Share]:
    """Decode the result of `pack_shares`; no shares if `data` is not bytes. Raises `msgspec.MsgspecError`."""
    return msgspec.msgpack.decode(data, type=dict[int, Share]) if isinstance(data, bytes) else {}
