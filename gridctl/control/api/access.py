"""Decide who sent a request, and whether their role allows it."""

import asyncio
from functools import cached_property
from pathlib import Path
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Handler

from gridctl.client.routes import Route
from gridctl.control.api.call import ADMISSION, Admission
from gridctl.errors import Refused
from gridctl.journal.state import ACTOR
from gridctl.model.security.team import ADMIN, Caller
from gridctl.trust import IdentityError, join_server, people

#: How long a stream outlives the revocation or expiry of its certificate.
RECHECK_S = 0.5


class Denied(Refused):
    """The caller's certificate does not allow the request: HTTP 403."""

    def __init__(self, text: str) -> None:
        super().__init__("forbidden", text)


class Access:
    """Checks roles for one application. With `remote` it is served over TLS, else on the owner's socket."""

    def __init__(self, trust: Path, *, remote: bool) -> None:
        self._trust, self._remote = trust, remote
        self._routes: dict[web.AbstractRoute, Route[Any, Any]] = {}

    def add(self, app: web.Application, route: Route[Any, Any], handler: Handler) -> None:
        """Add a route to the application. One that is added in another way is refused to everybody."""
        for method in ("GET", "HEAD") if route.method == "GET" else (route.method,):
            self._routes[app.router.add_route(method, route.pattern, handler)] = route

    @web.middleware
    async def middleware(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Raise `Denied`, or handle the request in the caller's name."""
        route = self._routes.get(request.match_info.route)
        if route is None and request.path in join_server.PATHS:
            return await handler(request)  # these check a token or a certificate themselves
        caller = self._identify(request)
        if route is None:
            raise request.match_info.http_exception or Denied(f"no role may call {request.path!a}")
        if not caller.may(route.role):
            raise Denied(
                f"this needs the role {route.role}, and {caller.name} has the role {caller.role};"
                " `gridctl team list` shows whom to ask"
            )
        named = caller.remote or (request.method == "POST" and people.is_shared(self._trust))
        request[ADMISSION] = Admission(route, caller, caller.name if named else "")
        watching = asyncio.create_task(self._cut_when_lapsed(request)) if caller.remote else None
        before = ACTOR.set(request[ADMISSION].who)
        try:
            return await handler(request)
        finally:
            ACTOR.reset(before)
            if watching:
                watching.cancel()

    @cached_property
    def _owner(self) -> Caller:
        return Caller(name=people.owner(self._trust), role=ADMIN)

    def _identify(self, request: web.Request) -> Caller:
        if not self._remote:
            return self._owner
        try:
            return people.caller_of(request.get_extra_info("ssl_object"), self._trust)
        except IdentityError as error:
            raise Denied(str(error)) from None

    async def _cut_when_lapsed(self, request: web.Request) -> None:
        try:
            while True:
                await asyncio.sleep(RECHECK_S)
                self._identify(request)
        except Denied:
            if request.transport is not None:
                request.transport.abort()
