"""Serve a node's GPUs in detail. Its agent keeps their past, so this costs nothing until somebody asks."""

import asyncio
import time

from aiohttp import web
from msgspec.structs import replace

from gridagent.signals.recent import RecentDevices
from gridagent.wire import DeviceReport
from gridctl.control.api.routes import Route, any_segment, json_response
from gridctl.control.controller import Controller
from gridctl.errors import Refused
from gridctl.model.fleet import Node
from gridctl.model.health.devices import NodeDevices, with_found_xids
from gridctl.model.security.team import VIEWER
from gridctl.ports.agents import AgentError, AgentRefused

ANSWER_S = 5.0


def routes(controller: Controller) -> list[Route]:
    """Return the routes."""

    async def devices(request: web.Request) -> web.StreamResponse:
        name = request.match_info["node"]
        if (node := controller.fleet.nodes.get(name)) is None:
            raise Refused("unknown-node", f"the fleet has no node {name!r}; `gridctl nodes` lists them")
        report, problem = await _report(controller, node)
        report = with_found_xids(report, controller.monitor.findings(name))
        gpus = node.status.gpus if node.status else 0
        return json_response(NodeDevices(node=name, gpus=gpus, report=report, problem=problem))

    return [Route("GET", f"/v1/devices/{any_segment('node')}", VIEWER, devices)]


async def _report(controller: Controller, node: Node) -> tuple[DeviceReport, str]:
    """Return the agent's report, or else the newest samples and the reason."""
    if not node.reachable:
        return DeviceReport(), f"the node is unreachable: {node.error}"
    try:
        return await asyncio.wait_for(controller.fleet.agents.devices(node.url), ANSWER_S), ""
    except TimeoutError:
        problem = f"its agent did not answer within {ANSWER_S:g} s"
    except AgentError as error:
        older = isinstance(error, AgentRefused) and error.code == "not-found"
        problem = "its agent keeps no recent readings; upgrade it" if older else str(error)
    newest = RecentDevices()
    for device, sample in controller.fleet.devices.samples_for(node.name).items():
        newest.take("sample", {"device": device, "v": sample.values, **sample.about}, sample.t_unix_s)
    found = newest.report(time.time() + node.skew_s).devices
    return DeviceReport(devices={name: replace(one, past={}) for name, one in found.items()}), problem
