"""The heartbeat: one record per second. A node without it counts as unmonitored."""

import asyncio
from collections.abc import AsyncIterator

from gridagent.telemetry import Reading

INTERVAL_S = 1.0


class Heartbeat:
    """Counts from 1 at each agent start; the boot ID distinguishes a reboot from a restart."""

    def __init__(self, boot: str) -> None:
        self._boot = boot

    async def __aiter__(self) -> AsyncIterator[Reading]:
        seq = 0
        while True:
            seq += 1
            yield Reading("beat", {"boot": self._boot, "seq": seq})
            await asyncio.sleep(INTERVAL_S)
