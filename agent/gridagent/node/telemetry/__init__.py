"""Node telemetry: the sources (one module each) and the spool that every record passes through."""

from collections.abc import AsyncIterator
from typing import Any, NamedTuple, Protocol

import msgspec


class Reading(msgspec.Struct, frozen=True):
    """One record of a source. `kind` and `v` follow the stream's format (`wire.StreamRecord`)."""

    kind: str
    v: dict[str, Any]


class Source(Protocol):
    """Yields readings for as long as it is iterated, without blocking the event loop."""

    def __aiter__(self) -> AsyncIterator[Reading]: ...


class Condition(NamedTuple):
    """Whether a source gives data now. The fields are those of `wire.SourceStatus`."""

    state: str
    why: str = ""
    code: str = ""


STARTING, WORKING, ABSENT = Condition("starting"), Condition("working"), Condition("absent")


class MonitoredSource(Source, Protocol):
    """A source that watches the node, and can tell whether it does."""

    def condition(self) -> Condition: ...
