"""A request of a person who is limited to a tenant, as the rule for its route gets it."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, TypeVar

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from gridctl.control.api.access import Denied
from gridctl.control.api.call import Call
from gridctl.control.api.limited.tenant_view import TenantView
from gridctl.runbook.fixes import FixInputs

T = TypeVar("T")


@dataclass(frozen=True)
class TenantCall(Call[Any]):
    """`handler` would answer it for the whole fleet; `view` has the tenant's part of the fleet."""

    handler: Handler
    view: TenantView

    @property
    def fix_inputs(self) -> FixInputs:
        """What the tenant's recommended actions are chosen from."""
        return self.controller.fix_inputs.now(self.view.owns_job)

    async def answer(self, kind: type[T]) -> T:
        """Carry the request out, and return the answer that anybody else would get."""
        response = await self.handler(self.request)
        assert isinstance(response, web.Response)
        assert isinstance(response.body, bytes)
        return msgspec.json.decode(response.body, type=kind)


#: Returns what the person may see: a value, or a stream that it has written. Raises `Refused`.
Rule = Callable[[TenantCall], Awaitable[Any]]


def beyond(call: Call[Any], why: str) -> Denied:
    """Return the refusal of what only a person without a limit may do."""
    person = call.caller
    return Denied(
        f"{why}, and {person.name} is limited to tenant {person.tenant};"
        " `gridctl team list` shows whom to ask"
    )
