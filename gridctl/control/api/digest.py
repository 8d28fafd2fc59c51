"""The route of the digest."""

import time

from aiohttp import web

from gridctl.control.api.routes import Route, caller, json_response, whole_number
from gridctl.control.fleet.state import FleetState
from gridctl.control.incidents.digests import gather
from gridctl.errors import Refused
from gridctl.model.security.team import VIEWER


def routes(fleet: FleetState) -> list[Route]:
    """Return the routes."""

    async def digest(request: web.Request) -> web.StreamResponse:
        if (last_s := whole_number(request, "last_s")) <= 0:
            raise Refused("bad-request", "last_s must be the length of the period, in seconds above 0")
        fleet.refresh()
        now_unix_s, job = time.time(), request.query.get("job", "")
        since_unix_s = now_unix_s - min(last_s, now_unix_s)
        return json_response(gather(fleet, since_unix_s, now_unix_s, now_unix_s, job, caller(request).tenant))

    # A standby counts as read-only, so it would list all that the leader handles as needing a person.
    return [Route("GET", "/v1/digest", VIEWER, digest, leader=True)]
