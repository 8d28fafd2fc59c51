"""An agent that is too old to report its sources is monitored only while its GPUs give values."""

import asyncio
from typing import Any

import pytest

from gridagent.wire import NodeStatus, StreamRecord
from gridctl.config.files import FleetNode
from gridctl.control.fleet.polling.poller import Poll
from gridctl.model.health.device_cache import DeviceLog


class OlderAgent:
    async def status(self, url: str) -> NodeStatus:
        return NodeStatus(node="n1", url=url, serial="", boot_id="b", version="0", now_unix_s=1000.0, gpus=8)


@pytest.mark.parametrize(
    ("device", "t_unix_s", "temp_c", "monitored"),
    [
        ("gpu:0", 999, 40, True),
        ("gpu:0", 1, 40, False),
        ("gpu:0", 999, None, False),
        ("node", 999, 40, False),
    ],
)
def test_gpus_in_agent_toml_are_no_evidence(
    device: str, t_unix_s: float, temp_c: Any, monitored: bool
) -> None:
    async def unmonitored() -> str:
        poll = Poll(OlderAgent(), devices)
        poll.set_members([FleetNode(name="n1", url="https://n1")])
        nodes = await poll.poll_now({"n1"})
        await poll.close()
        return nodes["n1"].status.unmonitored

    devices, v = DeviceLog(), {"device": device, "v": {"temp_c": temp_c}}
    devices.feed(StreamRecord(seq=1, boot="b", t_unix_s=t_unix_s, node="n1", kind="sample", v=v))
    assert ("upgrade" not in asyncio.run(unmonitored())) == monitored
