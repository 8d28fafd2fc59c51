"""Node telemetry: the sources (one module each) and the spool that every record passes through."""

from collections.abc import AsyncIterator
from typing import Any, Protocol

import msgspec


class Reading(msgspec.Struct, frozen=True):
    """One record of a source. `kind` and `v` follow the stream's format (`wire.StreamRecord`)."""

    kind: str
    v: dict[str, Any]


class Source(Protocol):
    """Yields readings for as long as it is iterated, without blocking the event loop."""

    def __aiter__(self) -> AsyncIterator[Reading]: ...
