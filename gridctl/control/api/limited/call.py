"""One request of a limited person, as the rule for its route gets it."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, TypeVar

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from gridctl.control.api.access import Denied
from gridctl.control.api.limited.tenant_view import TenantView
from gridctl.control.api.routes import caller
from gridctl.control.controller import Controller
from gridctl.runbook.fixes import Scene

T = TypeVar("T")


@dataclass(frozen=True)
class Call:
    """`handler` would answer it for the whole fleet."""

    request: web.Request
    handler: Handler
    controller: Controller
    view: TenantView

    @property
    def name(self) -> str:
        """What its path names."""
        found = self.request.match_info
        return found.get("id") or found.get("name") or found.get("node", "")

    @property
    def scene(self) -> Scene:
        """What the tenant's recommended actions are chosen from."""
        return self.controller.scenes.now(self.view.owns_job)

    async def answer(self, kind: type[T]) -> T:
        """Carry the request out, and return the answer that anybody else would get."""
        response = await self.handler(self.request)
        assert isinstance(response, web.Response)
        assert isinstance(response.body, bytes)
        return msgspec.json.decode(response.body, type=kind)


#: Returns what the person may see: a value, or a stream that it has written. Raises `Refused`.
Rule = Callable[[Call], Awaitable[Any]]


def beyond(request: web.Request, why: str) -> Denied:
    """Return the refusal of what only a person without a limit may do."""
    person = caller(request)
    return Denied(
        f"{why}, and {person.name} is limited to tenant {person.tenant};"
        " `gridctl team list` shows whom to ask"
    )
