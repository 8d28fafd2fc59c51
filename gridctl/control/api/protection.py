"""The route that says how running jobs are protected."""

from aiohttp import web

from gridctl.control.api.routes import Route, json_response
from gridctl.control.controller import Controller
from gridctl.model.security.team import VIEWER


def routes(controller: Controller) -> list[Route]:
    """Return the routes."""

    async def statuses(request: web.Request) -> web.StreamResponse:
        job, compare = request.query.get("job", ""), "compare" in request.query
        return json_response(await controller.protector.statuses(job, compare=compare))

    return [Route("GET", "/v1/protection", VIEWER, statuses)]
