"""/v1/hosted/NAME: run a function of `gridctl.control.hosted` for a client on another machine."""

import logging
from contextlib import suppress

from aiohttp import web

from gridctl.client.frames import frame
from gridctl.client.hosted import ARGUMENT_BYTES_MAX
from gridctl.client.routes import Route
from gridctl.control.api.call import Call, json_lines
from gridctl.control.fleet.role import NotLeader
from gridctl.control.hosted.calls import CALLS
from gridctl.control.hosted.workers import Workers
from gridctl.errors import Refused

_NO_LEADER = "no controller leads, so a standby answers: the newest records and telemetry may be missing"

log = logging.getLogger("gridctl.control")


#: By the function's name. Their bodies and answers are not decoded here, but by a worker.
ROUTES = {
    name: Route(terms.method, f"/v1/hosted/{name}", terms.role, bytes, bytes, "")
    for name, terms in CALLS.items()
}


async def answer(workers: Workers, call: Call[bytes]) -> web.StreamResponse:
    """Handle any of `ROUTES`."""
    request, name, who = call.request, call.verb, call.caller.name
    terms = CALLS[name]
    if request.method != terms.method:  # HEAD writes nothing, so it would not notice the client go
        raise web.HTTPMethodNotAllowed(request.method, [terms.method])
    if terms.changes:
        if why := call.fleet.read_only:
            raise Refused("read-only", f"this controller changes and sends nothing: {why}")
        log.info("%s runs %s", who, name)
    role = call.fleet.role
    incomplete = terms.telemetry and role.name == "standby"
    if incomplete and role.leader:
        raise NotLeader("only the leader has the newest telemetry", role.leader)
    arguments = await request.clone(client_max_size=ARGUMENT_BYTES_MAX).read()
    response = json_lines()
    await response.prepare(request)
    with suppress(ConnectionError, TimeoutError):  # the client has gone
        if incomplete:
            await response.write(frame("warning", _NO_LEADER))
        await workers.answer(name, arguments or b"{}", who, response.write, call.caller.tenant)
    return response
