"""The routes of `gridctl keys`."""

from aiohttp import web

from gridctl.control.api.routes import Route, json_response, read_body
from gridctl.control.controller import Controller
from gridctl.model.security.keys import KeyRequest
from gridctl.model.security.team import ADMIN, OPERATOR, VIEWER


def routes(controller: Controller) -> list[Route]:
    """Return the routes."""

    async def statuses(_: web.Request) -> web.StreamResponse:
        return json_response(controller.checkpoint_manager.custody.statuses())

    async def change(request: web.Request) -> web.StreamResponse:
        body = await read_body(request, KeyRequest)
        return json_response(controller.checkpoint_manager.custody.handle(request.match_info["verb"], body))

    return [
        Route("GET", "/v1/keys", VIEWER, statuses, leader=True),
        Route("POST", "/v1/keys/{verb:unlock|lock}", OPERATOR, change),
        Route("POST", "/v1/keys/{verb:split|merge}", ADMIN, change),
    ]
