"""Routes to list the team and, for admins, to enrol nodes, invite people and revoke either."""

import asyncio

from aiohttp import web

from gridctl.control.api.routes import Route, caller, json_response, read_body
from gridctl.control.controller import Controller
from gridctl.control.fleet.trust import admissions
from gridctl.errors import Refused, UsageError
from gridctl.journal.state import ACTOR
from gridctl.model.security.team import ADMIN, VIEWER, TrustRequest
from gridctl.runbook.engine import gates
from gridctl.trust import own_identity, people


def routes(controller: Controller) -> list[Route]:
    """Return the routes."""

    async def members(request: web.Request) -> web.StreamResponse:
        return json_response(people.with_owner(controller.fleet.home.trust))

    async def change(request: web.Request) -> web.StreamResponse:
        fleet, verb, body = (
            controller.fleet,
            request.match_info["verb"],
            await read_body(request, TrustRequest),
        )
        fleet.check_may_act()
        if verb != "enroll":
            gates.check_confirmed(body.name, body.gate)
        own = own_identity(fleet.home.trust)
        is_own = body.name == f"{own.role}/{own.name}" or body.name.lower().lstrip("0") == own.serial
        if verb == "revoke" and is_own and caller(request).remote:
            raise Refused(
                "forbidden", f"the controller steers the fleet as {body.name}: revoke it on its machine"
            )
        try:
            changed = await asyncio.to_thread(admissions.change, fleet.home, verb, body)
        except UsageError as error:
            raise Refused("bad-request", str(error)) from None
        for action in fleet.tls_identity.audit_records():  # now: standbys get the files with the record
            if tuple(action["key"]) not in fleet.state.journaled_keys:
                before = ACTOR.set(action["who"])
                try:
                    fleet.state.append("audit", action)
                finally:
                    ACTOR.reset(before)
        return json_response(changed)

    return [
        Route("GET", "/v1/team", VIEWER, members),
        Route("POST", "/v1/trust/{verb:enroll|invite|revoke}", ADMIN, change),
    ]
