"""What a handler gets of a request, and how it is bound to a route of `gridctl.client.routes`."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar, cast

import msgspec
from aiohttp import web

from gridagent.common.nesting import shallow
from gridctl.client.routes import Route
from gridctl.control.controller import Controller
from gridctl.control.fleet.state import FleetState
from gridctl.errors import Refused
from gridctl.model.cluster import hostlist
from gridctl.model.cluster.name_patterns import matches, split
from gridctl.model.fleet import Node
from gridctl.model.security.team import Caller

B = TypeVar("B")
T = TypeVar("T")


@dataclass
class Admission:
    """Why a request was let in."""

    route: Route[Any, Any]
    caller: Caller
    who: str  #: replaces every `who` of the body; "" on a single machine, where the client names the user
    second: str = ""  #: who approved it


#: Older versions of aiohttp have only strings as keys, and newer ones warn of them.
ADMISSION = cast("web.RequestKey[Admission]", getattr(web, "RequestKey", str)("admission"))


@dataclass(frozen=True)
class Call(Generic[B]):
    """An admitted request whose body is a `B`."""

    request: web.Request
    controller: Controller

    @property
    def route(self) -> Route[B, Any]:
        return self.request[ADMISSION].route

    @property
    def caller(self) -> Caller:
        return self.request[ADMISSION].caller

    @property
    def fleet(self) -> FleetState:
        return self.controller.fleet

    @property
    def name(self) -> str:
        """The ID, NODE or JOB of the path, or ""."""
        return self.request.match_info.get("name", "")

    @property
    def verb(self) -> str:
        """The last word of the route's path."""
        return self.request.match_info.get("verb") or self.route.path.rpartition("/")[2]

    @property
    def node(self) -> Node:
        """The node that the path names. Raises `Refused`."""
        if (node := self.fleet.nodes.get(self.name)) is None:
            raise Refused("unknown-node", f"the fleet has no node {self.name!r}; `gridctl nodes` lists them")
        return node

    @property
    def limit(self) -> int:
        """How many of the newest items to return; 0 for all. Raises `Refused`."""
        return max(0, self.whole_number("limit"))

    def whole_number(self, name: str) -> int:
        """Return a parameter of the query, or 0. Raises `Refused`."""
        try:
            return int(self.request.query.get(name, "0"))
        except ValueError:
            raise Refused("bad-request", f"{name} must be a whole number") from None

    async def body(self) -> B:
        """Return the body, as `read_body` does. Raises `Refused`."""
        return await read_body(self.request, self.route.body)


#: Returns the answer, which is sent as JSON, or a response that it has made itself.
Handle = Callable[[Call[B]], Awaitable[T | web.StreamResponse]]


class Handlers(dict[Route[Any, Any], Handle[Any, Any]]):
    """A module's handlers, by route."""

    def add(self, *served: Route[B, T]) -> Callable[[Handle[B, T]], Handle[B, Any]]:
        """Return a decorator that binds a handler. mypy checks its types against the routes'."""

        def bind(handle: Handle[B, T]) -> Handle[B, Any]:
            self.update(dict.fromkeys(served, handle))
            return handle

        return bind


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


def json_response(value: Any, status: int = 200) -> web.Response:
    """Return a response with `value` as JSON."""
    return web.Response(body=msgspec.json.encode(value), content_type="application/json", status=status)


def json_lines() -> web.StreamResponse:
    """Return an unprepared response for a stream of JSON lines."""
    return web.StreamResponse(headers={"Content-Type": "application/jsonl"})


async def shielded(work: Awaitable[T]) -> T:
    """Await `work`, shielded from cancellation when the client disconnects."""
    return await asyncio.shield(asyncio.ensure_future(work))


def select_nodes(fleet: FleetState, text: str) -> list[str]:
    """Return the names, or all. Raises `Refused` for a name that the fleet lacks."""
    fleet.refresh()
    nodes, chosen = fleet.nodes, set()
    for word in split(text):
        try:
            listed = [] if {"*", "?"} & set(word) else hostlist.expand(word)
        except ValueError as error:
            raise Refused("bad-request", str(error)) from None
        found = listed or [name for name in nodes if matches(word, name)] or [word]
        if missing := [name for name in found if name not in nodes]:
            raise Refused("unknown-node", f"the fleet has no node {missing[0][:60]!a}: see `gridctl nodes`")
        chosen.update(found)
    return sorted(chosen or nodes)
