"""What a node tells: sources (one file each) and the spool, which every record passes through."""

from collections.abc import AsyncIterator
from typing import Any, Protocol

import msgspec


class Reading(msgspec.Struct, frozen=True):
    """One record of a source. `kind` and `v` follow the stream's format (`wire.StreamRecord`)."""

    kind: str
    v: dict[str, Any]


class Source(Protocol):
    """Something that reports for as long as it is iterated. It never blocks the event loop."""

    def __aiter__(self) -> AsyncIterator[Reading]: ...
