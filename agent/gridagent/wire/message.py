"""What all messages have in common."""

from typing import Annotated, Any

import msgspec

WIRE_VERSION = 2
#: Names the snapshots or checkpoints of one run of a job, and their folder: the next run reuses the job name.
Series = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{8,32}\Z")]
Count = Annotated[int, msgspec.Meta(ge=0)]


class Message(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Base of all messages: immutable, keyword only, defaults are not sent."""


def plain(message: Message) -> dict[str, Any]:
    """Return the message as a dict of builtins, e.g. for the `args` of a `Command`."""
    value: dict[str, Any] = msgspec.to_builtins(message, builtin_types=(bytes,))
    return value
