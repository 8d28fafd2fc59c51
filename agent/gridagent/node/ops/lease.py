"""The node's lease: the highest fence seen so far, and the controller that holds it.

Both survive an agent restart. The time left is counted on the monotonic clock, so a clock step neither ends
nor extends a lease. Only a restart relies on the wall clock, and then the time left is capped at the TTL.
"""

import contextlib
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Annotated

import msgspec

from gridagent.common.host.reserve import with_reserve
from gridagent.common.identity import write_file
from gridagent.errors import ConfigError, Refused
from gridagent.wire import LeaseReply, LeaseRequest

TTL_S_MAX = 120.0


class _Stored(msgspec.Struct, frozen=True):
    fence: Annotated[int, msgspec.Meta(ge=0)]  # required: a lost fence would let an old controller in
    holder: str = ""
    ttl_s: float = 0.0
    until_unix_s: float = 0.0


class Lease:
    """The stored lease. Raises `ConfigError` if unreadable: a lost fence would let an old controller in."""

    def __init__(
        self,
        path: Path,
        monotonic: Callable[[], float] = time.monotonic,
        wall: Callable[[], float] = time.time,
    ) -> None:
        self._path = path
        self._monotonic = monotonic
        self._wall = wall
        stored = _Stored(0)
        if path.exists():
            try:
                stored = msgspec.json.decode(path.read_bytes(), type=_Stored)
            except (OSError, msgspec.MsgspecError) as error:
                raise ConfigError(
                    f"{path} is damaged ({error}); remove it once no controller is running"
                ) from error
        self.fence = stored.fence
        self.holder = stored.holder
        left_s = min(max(stored.until_unix_s - wall(), 0.0), stored.ttl_s)
        self._until_s = monotonic() + left_s

    @property
    def left_s(self) -> float:
        return max(self._until_s - self._monotonic(), 0.0)

    @property
    def live(self) -> bool:
        return bool(self.holder) and self.left_s > 0

    def acquire(self, request: LeaseRequest) -> LeaseReply:
        """Grant, renew or release the lease. Raises `OSError`, in which case nothing changed.

        Only a new fence must reach the disk. An unsaved renewal merely expires sooner after a restart, so the
        current holder can finish its work on a node whose disk is full.
        """
        same = request.holder == self.holder and request.fence == self.fence
        free = not self.live or self.holder == request.holder
        if not request.holder or not (same or (free and request.fence > self.fence)):
            return self._reply(granted=False)
        ttl_s = min(max(request.ttl_s, 0.0), TTL_S_MAX)
        stored = _Stored(request.fence, request.holder, ttl_s, self._wall() + ttl_s)
        save = partial(write_file, self._path, msgspec.json.encode(stored), 0o600)
        if same:
            with contextlib.suppress(OSError):
                save()
        else:
            with_reserve(self._path.parent, save)
        self.fence, self.holder = request.fence, request.holder
        self._until_s = self._monotonic() + ttl_s
        return self._reply(granted=True)

    def check(self, holder: str, fence: int) -> None:
        """Raise `Refused` unless `holder` currently holds the lease with `fence`."""
        if fence < self.fence:
            raise Refused(
                "fenced",
                f"fence {fence} is older than {self.fence} of {self.holder}; another controller took over",
            )
        if self.live and holder != self.holder:  # the holder's newer fence arrives with its next renewal
            raise Refused(
                "fenced",
                f"{self.holder} holds the lease with fence {self.fence} for another {self.left_s:.0f} s",
            )
        if not self.live or (holder, fence) != (self.holder, self.fence):
            raise Refused(
                "no-lease", f"{holder} holds no lease here with fence {fence}; acquire one, then try again"
            )

    def _reply(self, *, granted: bool) -> LeaseReply:
        holder = self.holder if self.live else ""
        return LeaseReply(granted=granted, fence=self.fence, holder=holder, left_s=self.left_s)
