"""Apply a route's rule to callers who are limited to a tenant. A route without a rule is closed to them."""

import asyncio
from functools import partial
from typing import Any

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from gridagent.wire import Blocker
from gridctl.client import routes
from gridctl.client.routes import Route
from gridctl.control.api import hosted
from gridctl.control.api.access import RECHECK_S, Denied
from gridctl.control.api.call import ADMISSION, Call, json_response, shielded
from gridctl.control.api.limited import acting, reading
from gridctl.control.api.limited.call import Rule, TenantCall, beyond
from gridctl.control.api.limited.tenant_view import NotTheirs, TenantView, limited_picture
from gridctl.control.controller import Controller
from gridctl.control.hosted.calls import CALLS
from gridctl.control.runs.placement import judged_spares
from gridctl.errors import ConfigError, Refused
from gridctl.model.display.live import FleetPicture
from gridctl.model.security.masking import CONFIG_HIDDEN
from gridctl.model.security.team import APPROVAL_HEADER


async def _limits_itself(call: TenantCall) -> web.StreamResponse:
    return await call.handler(call.request)


RULES: dict[Route[Any, Any], Rule] = {
    **reading.RULES,
    **acting.RULES,
    routes.LIVE: _limits_itself,
    **{hosted.ROUTES[name]: _limits_itself for name, terms in CALLS.items() if terms.limited},
}


class TenantGuard:
    """Keeps a `TenantView` for each tenant, from the first call of one of its people."""

    def __init__(self, controller: Controller) -> None:
        self._controller = controller
        self._views: dict[str, TenantView] = {}

    @web.middleware
    async def middleware(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Raise `Denied`, or answer with what concerns the caller's tenant."""
        if ADMISSION not in request or not (tenant := request[ADMISSION].caller.tenant):
            return await handler(request)
        rule = RULES.get(request[ADMISSION].route)
        if rule is None or request.method == "HEAD" or APPROVAL_HEADER in request.headers:
            raise beyond(Call(request, self._controller), "this concerns the whole fleet")
        self._controller.fleet.refresh()
        view = await self._view(tenant)
        watching = asyncio.create_task(self._cut_when_removed(request, tenant))
        try:
            answer = await rule(TenantCall(request, self._controller, handler, view))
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

    async def picture(self, tenant: str, whole: FleetPicture) -> FleetPicture:
        """Return what the caller's console shows. Raises `ConnectionError` if they have lost access."""
        if not tenant:
            return whole
        try:
            view, controller = await self._view(tenant), self._controller
            inputs = controller.fix_inputs.now(view.owns_job)
            spares = partial(judged_spares, controller.fleet)
            return limited_picture(whole, view, controller.monitor.findings, inputs, spares)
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
            view = self._views[tenant] = TenantView(fleet.home, fleet.poll, fleet.tenancy, tenant)
        await shielded(view.catch_up())
        return view

    async def _cut_when_removed(self, request: web.Request, tenant: str) -> None:
        while request.transport is not None:
            if tenant not in self._controller.fleet.tenancy.tenants.by_name:
                request.transport.abort()
            await asyncio.sleep(RECHECK_S)
