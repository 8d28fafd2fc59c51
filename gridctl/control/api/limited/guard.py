"""Send every request of a limited person through its route's rule. A route without one is closed to them."""

import asyncio

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from gridagent.wire import Blocker
from gridctl.control.api.access import RECHECK_S, Denied
from gridctl.control.api.limited import acting, reading
from gridctl.control.api.limited.call import Call, Rule, beyond
from gridctl.control.api.limited.picture import limited_picture
from gridctl.control.api.limited.tenant_view import NotTheirs, TenantView
from gridctl.control.api.routes import ADMISSION, caller, json_response, shielded
from gridctl.control.controller import Controller
from gridctl.control.hosted.calls import CALLS
from gridctl.errors import ConfigError, Refused
from gridctl.model.display.live import Picture
from gridctl.model.security.masking import CONFIG_HIDDEN
from gridctl.model.security.team import APPROVAL_HEADER


async def _limits_itself(call: Call) -> web.StreamResponse:
    return await call.handler(call.request)


#: By method and path, with the path's `what` and `verb` filled in.
RULES: dict[str, Rule] = {
    **reading.RULES,
    **acting.RULES,
    "GET /v1/live": _limits_itself,
    **{f"{terms.method} /v1/hosted/{name}": _limits_itself for name, terms in CALLS.items() if terms.limited},
}


class TenantGuard:
    """Costs nothing until a limited person calls."""

    def __init__(self, controller: Controller) -> None:
        self._controller = controller
        self._views: dict[str, TenantView] = {}

    @web.middleware
    async def middleware(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Raise `Denied`, or answer with what concerns the caller's tenant."""
        if ADMISSION not in request or not (tenant := caller(request).tenant):
            return await handler(request)
        if (rule := RULES.get(_key(request))) is None or APPROVAL_HEADER in request.headers:
            raise beyond(request, "this concerns the whole fleet")
        self._controller.fleet.refresh()
        view = await self._view(tenant)
        watching = asyncio.create_task(self._cut_when_removed(request, tenant))
        try:
            answer = await rule(Call(request, handler, self._controller, view))
        except ConfigError:
            raise ConfigError(CONFIG_HIDDEN) from None
        except Refused as refused:
            if not isinstance(refused, NotTheirs):
                refused.text, blockers = view.masked((refused.text, refused.blockers))
                refused.blockers = msgspec.convert(blockers, tuple[Blocker, ...])
            raise
        finally:
            watching.cancel()
        return answer if isinstance(answer, web.StreamResponse) else json_response(view.masked(answer))

    async def picture(self, request: web.Request, whole: Picture) -> Picture:
        """Return what the caller's console shows. Raises `ConnectionError` if they have lost access."""
        if not (tenant := caller(request).tenant):
            return whole
        try:
            view, controller = await self._view(tenant), self._controller
            return limited_picture(
                whole, view, controller.monitor.findings, controller.scenes.now(view.owns_job)
            )
        except Refused:
            raise ConnectionAbortedError from None  # the console connects again, and is told why

    async def _view(self, tenant: str) -> TenantView:
        fleet = self._controller.fleet
        # Without tenants, a job's tenant is whatever the job claims.
        if tenant not in (defined := fleet.tenancy.tenants.by_name):
            raise Denied(f"your certificate is limited to tenant {tenant}, which was removed: ask an admin")
        if fleet.state.damage:
            raise Refused("journal", "the journal is damaged, so what is yours is unknown: ask an admin")
        view = self._views.get(tenant)
        if view is None or view.share.tenants.by_name != defined:
            view = self._views[tenant] = TenantView(fleet, tenant)
        await shielded(view.catch_up())
        return view

    async def _cut_when_removed(self, request: web.Request, tenant: str) -> None:
        while request.transport is not None:
            if tenant not in self._controller.fleet.tenancy.tenants.by_name:
                request.transport.abort()
            await asyncio.sleep(RECHECK_S)


def _key(request: web.Request) -> str:
    resource = request.match_info.route.resource
    path = resource.canonical if resource else ""
    for part in ("verb", "what"):
        path = path.replace(f"{{{part}}}", request.match_info.get(part, ""))
    return f"{request.method} {path}"
