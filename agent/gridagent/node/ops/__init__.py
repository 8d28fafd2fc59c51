"""Operations on a node: journaled before they take effect, idempotent, fenced, one run at a time."""

from typing import Any, Protocol, TypeVar

import msgspec

from gridagent.errors import Refused
from gridagent.wire import OpRequest

T = TypeVar("T")


class Effect(Protocol):
    """The implementation of one kind of operation."""

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` if the request cannot be carried out. Has no side effects."""
        ...

    async def run(self, request: OpRequest) -> Any:
        """Carry out the request and return the value for `OpStatus`. Raises `OpFailed`."""
        ...


def arguments(request: OpRequest, kind: type[T]) -> T:
    """Return the request's args as a struct. Raises `Refused`, naming the invalid field."""
    try:
        return msgspec.convert(request.args, kind)
    except msgspec.ValidationError as error:
        raise Refused("bad-request", f"{request.kind}: {error}") from None
