"""The routes with which admins change tenants."""

from aiohttp import web

from gridctl.control.api.routes import Route, json_response, read_body
from gridctl.control.fleet.state import FleetState
from gridctl.control.fleet.tenants import admin as tenant_admin
from gridctl.model.security.team import ADMIN
from gridctl.model.security.tenants import TenantRequest


def routes(fleet: FleetState) -> list[Route]:
    """Return the routes."""

    async def change(request: web.Request) -> web.StreamResponse:
        body = await read_body(request, TenantRequest)
        fleet.refresh()
        return json_response(tenant_admin.change(fleet, request.match_info["verb"], body))

    return [Route("POST", "/v1/tenants/{verb:add|change|remove}", ADMIN, change)]
