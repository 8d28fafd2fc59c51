"""Maintenance operations on an idle, cordoned node.

node.clear  notifies detection that work has begun; it lasts until the first load or the cordon's end
node.renew  runs the site's maintenance command, in the same way as a reset command
node.load   runs a load and reports the devices' readings before and after it; the controller judges them
"""

import asyncio
import contextlib
import math
import sys
import time
from typing import Annotated, Any

import msgspec

from gridagent.common.home import AgentConfig, Home
from gridagent.errors import Refused
from gridagent.node.ops import arguments
from gridagent.node.ops.cordon import Cordons
from gridagent.node.ops.reset import ResetNode, missing_command_text
from gridagent.node.telemetry.coverage import Coverage
from gridagent.node.telemetry.prometheus import Samples
from gridagent.node.telemetry.spool import Spool
from gridagent.wire import LoadReport, OpRequest, plain

KINDS = ("node.clear", "node.renew", "node.load")
#: A device that is present reports more often than this.
READING_TIMEOUT_S = 75.0


class _Load(msgspec.Struct):
    seconds: Annotated[float, msgspec.Meta(ge=0)]  #: 0: only take the readings


class NodeMaintenance:
    """The `Effect` of all `KINDS`."""

    def __init__(
        self,
        home: Home,
        config: AgentConfig,
        reset_node: ResetNode,
        cordons: Cordons,
        samples: Samples,
        spool: Spool,
        coverage: Coverage,
    ) -> None:
        self._coverage = coverage
        self._marker_file, self._config, self._reset_node = home.maintenance_file, config, reset_node
        self._cordons, self._samples, self._spool = cordons, samples, spool

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` unless the node is idle, as for a reset."""
        self._reset_node.check_idle(self._command(request))

    async def run(self, request: OpRequest) -> Any:
        """Run the operation. Raises `OpFailed` if a command had to be killed."""
        if request.kind == "node.clear":
            self._marker_file.touch()
            self._spool.append("note", {"action": "maintenance_begin", "text": f"requested by {request.who}"})
            return {}
        if request.kind == "node.renew":
            return plain(await self._reset_node.run_exclusive(self._config.renew, request.deadline_s))
        self._end()
        before = await self._fresh_readings()
        if not arguments(request, _Load).seconds:
            return plain(LoadReport(0, "", before, before))
        report = await self._reset_node.run_exclusive(
            self._command(request), request.deadline_s - 2 * READING_TIMEOUT_S, watched=True
        )
        return plain(LoadReport(report.status or 0, report.text, before, await self._fresh_readings()))

    def sweep(self) -> None:
        """End the maintenance once the node is uncordoned, by anyone, so that monitoring resumes."""
        if not self._cordons.state.owner:
            self._end()

    def _end(self) -> None:
        with contextlib.suppress(OSError):
            self._marker_file.unlink()
            self._spool.append("note", {"action": "maintenance_end", "text": "maintenance has ended"})

    def _command(self, request: OpRequest) -> list[str]:
        config = self._config
        if request.kind == "node.renew":
            if not config.renew:
                raise Refused(
                    "no-command", missing_command_text("renew", '["/usr/local/sbin/update-firmware"]')
                )
            return config.renew
        seconds = math.ceil(arguments(request, _Load).seconds) if request.kind == "node.load" else 0
        burn_in = [sys.executable, "-m", "gridagent.node.ops.burn_in", "{seconds}", str(self._coverage.gpus)]
        return [word.replace("{seconds}", str(seconds)) for word in config.load or burn_in]

    async def _fresh_readings(self) -> dict[str, dict[str, float]]:
        """Wait up to `READING_TIMEOUT_S` for fresh readings of all values; firmware is polled rarely."""
        since_s = time.monotonic()
        while True:
            values = self._samples.since(since_s)
            gpus = sum(name.startswith("gpu:") for name in values)
            complete = gpus >= self._coverage.gpus and values == self._samples.since(
                since_s - READING_TIMEOUT_S
            )
            if complete or time.monotonic() > since_s + READING_TIMEOUT_S:
                return values
            await asyncio.sleep(0.1)
