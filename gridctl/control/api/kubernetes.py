"""The routes that read Kubernetes."""

from collections.abc import Awaitable, Callable
from functools import partial

from aiohttp import web

from gridctl.control.api.routes import Route, json_response
from gridctl.control.fleet.state import FleetState
from gridctl.control.kubernetes.checks import checks
from gridctl.control.kubernetes.listing import job_rows, node_rows
from gridctl.model.security.team import VIEWER


def routes(fleet: FleetState) -> list[Route]:
    """Return the routes."""

    async def serve(read: Callable[[FleetState], Awaitable[object]], _: web.Request) -> web.StreamResponse:
        fleet.refresh()
        return json_response(await read(fleet))

    return [
        Route("GET", "/v1/kube/nodes", VIEWER, partial(serve, node_rows)),
        Route("GET", "/v1/kube/jobs", VIEWER, partial(serve, job_rows)),
        Route("GET", "/v1/kube/checks", VIEWER, partial(serve, checks)),
    ]
