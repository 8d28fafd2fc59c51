"""What a module needs to add routes to the API. A route that is not a `Route` is refused to everybody."""

import asyncio
from collections.abc import Awaitable
from dataclasses import dataclass
from typing import Any, TypeVar, cast

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from gridagent.common.nesting import shallow
from gridctl.errors import Refused
from gridctl.model.security.team import VIEWER, Caller

T = TypeVar("T")


@dataclass(frozen=True)
class Route:
    """A route and the lowest role that may call it."""

    method: str
    path: str
    role: str
    handler: Handler
    leader: bool | None = None  #: whether only the leader serves it; None: unless a viewer may call it

    @property
    def needs_leader(self) -> bool:
        """Whether a standby controller must refuse it."""
        return self.role != VIEWER if self.leader is None else self.leader


@dataclass
class Admission:
    """Why a request was let in."""

    route: Route
    caller: Caller
    who: str  #: replaces every `who` of the body; "" on a single machine, where the client names the user
    second: str = ""  #: who approved it


#: Older versions of aiohttp have only strings as keys, and newer ones warn of them.
ADMISSION = cast("web.RequestKey[Admission]", getattr(web, "RequestKey", str)("admission"))


def caller(request: web.Request) -> Caller:
    """Return who sent a request."""
    return request[ADMISSION].caller


async def read_body(request: web.Request, kind: type[T]) -> T:
    """Decode the body, with the caller's name as `who` in it and its nested structs. Raises `Refused`."""
    try:
        # As text: msgspec does not check the encoding of the fields that it skips.
        body = msgspec.json.decode(shallow(await request.read()).decode(), type=kind)
    except (msgspec.MsgspecError, ValueError, web.RequestPayloadError) as error:
        raise Refused("bad-request", f"{request.method} {request.path}: {error}") from None
    return _signed(body, request[ADMISSION]) if request[ADMISSION].who else body


def _signed(value: T, admission: Admission) -> T:
    if not isinstance(value, msgspec.Struct):
        return value
    fields = {name: _signed(field, admission) for name, field in msgspec.structs.asdict(value).items()}
    if "who" in fields:
        fields["who"] = admission.who
        if admission.second and fields.get("reason", "").strip():
            fields["reason"] += f" (approved by {admission.second})"
    return msgspec.structs.replace(value, **fields)


def whole_number(request: web.Request, name: str) -> int:
    """Return a parameter of the query, or 0. Raises `Refused`."""
    try:
        return int(request.query.get(name, "0"))
    except ValueError:
        raise Refused("bad-request", f"{name} must be a whole number") from None


def json_response(value: Any, status: int = 200) -> web.Response:
    """Return a response with `value` as JSON."""
    return web.Response(body=msgspec.json.encode(value), content_type="application/json", status=status)


def any_segment(name: str) -> str:
    """Return a route segment that matches any quoted text, so that the lookup refuses unknown names."""
    return f"{{{name}:(?s:.+)}}"


async def shielded(work: Awaitable[T]) -> T:
    """Await `work`, shielded from cancellation when the client disconnects."""
    return await asyncio.shield(asyncio.ensure_future(work))
