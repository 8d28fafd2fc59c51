"""Serve a node's GPUs in detail. Its agent keeps their past, so this costs nothing until somebody asks."""

import asyncio
import time

from msgspec.structs import replace

from gridagent.signals.recent import RecentDevices
from gridagent.wire import DeviceReport
from gridctl.client import routes
from gridctl.control.api.call import Call, Handlers
from gridctl.control.fleet.state import FleetState
from gridctl.model.fleet import Node
from gridctl.model.health.devices import NodeDevices, with_found_xids
from gridctl.ports.agents import AgentError, AgentRefused

ANSWER_S = 5.0


handlers = Handlers()


@handlers.add(routes.DEVICES)
async def _devices(call: Call[None]) -> NodeDevices:
    node = call.node
    report, problem = await _report(call.fleet, node)
    report = with_found_xids(report, call.controller.monitor.findings(node.name))
    gpus = node.status.gpus if node.status else 0
    return NodeDevices(node=node.name, gpus=gpus, report=report, problem=problem)


async def _report(fleet: FleetState, node: Node) -> tuple[DeviceReport, str]:
    """Return the agent's report, or else the newest samples and the reason."""
    if not node.reachable:
        return DeviceReport(), f"the node is unreachable: {node.error}"
    try:
        return await asyncio.wait_for(fleet.agents.devices(node.url), ANSWER_S), ""
    except TimeoutError:
        problem = f"its agent did not answer within {ANSWER_S:g} s"
    except AgentError as error:
        older = isinstance(error, AgentRefused) and error.code == "not-found"
        problem = "its agent keeps no recent readings; upgrade it" if older else str(error)
    newest = RecentDevices()
    for device, sample in fleet.devices.samples_for(node.name).items():
        newest.take("sample", {"device": device, "v": sample.values, **sample.about}, sample.t_unix_s)
    found = newest.report(time.time() + node.skew_s).devices
    return DeviceReport(devices={name: replace(one, past={}) for name, one in found.items()}), problem
