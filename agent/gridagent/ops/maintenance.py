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

from gridagent.errors import Refused
from gridagent.home import AgentConfig, Home
from gridagent.ops import arguments
from gridagent.ops.cordon import Cordons
from gridagent.ops.reset import ResetNode, unwritten
from gridagent.telemetry.prometheus import Samples
from gridagent.telemetry.spool import Spool
from gridagent.wire import LoadReport, OpRequest, plain

KINDS = ("node.clear", "node.renew", "node.load")
#: A device that is present reports more often than this.
HEARD_S = 75.0


class _Load(msgspec.Struct):
    seconds: Annotated[float, msgspec.Meta(ge=0)]  #: 0: only take the readings


class Upkeep:
    """The `Effect` of all `KINDS`."""

    def __init__(
        self,
        home: Home,
        config: AgentConfig,
        alone: ResetNode,
        cordons: Cordons,
        samples: Samples,
        spool: Spool,
    ) -> None:
        self._mark, self._config, self._alone = home.maintenance_file, config, alone
        self._cordons, self._samples, self._spool = cordons, samples, spool

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` unless the node is idle, as for a reset."""
        self._alone.check_idle(self._command(request))

    async def run(self, request: OpRequest) -> Any:
        """Run the operation. Raises `OpFailed` if a command had to be killed."""
        if request.kind == "node.clear":
            self._mark.touch()
            self._spool.append("note", {"action": "maintenance_begin", "text": f"requested by {request.who}"})
            return {}
        if request.kind == "node.renew":
            return plain(await self._alone.carry_out(self._config.renew, request.deadline_s))
        self._end()
        before = await self._read_anew()
        if not arguments(request, _Load).seconds:
            return plain(LoadReport(0, "", before, before))
        report = await self._alone.carry_out(
            self._command(request), request.deadline_s - 2 * HEARD_S, watched=True
        )
        return plain(LoadReport(report.status or 0, report.text, before, await self._read_anew()))

    def sweep(self) -> None:
        """End the maintenance once the node is uncordoned, by anyone, so that monitoring resumes."""
        if not self._cordons.state.owner:
            self._end()

    def _end(self) -> None:
        with contextlib.suppress(OSError):
            self._mark.unlink()
            self._spool.append("note", {"action": "maintenance_end", "text": "maintenance has ended"})

    def _command(self, request: OpRequest) -> list[str]:
        config = self._config
        if request.kind == "node.renew":
            if not config.renew:
                raise Refused("no-command", unwritten("renew", '["/usr/local/sbin/update-firmware"]'))
            return config.renew
        seconds = math.ceil(arguments(request, _Load).seconds) if request.kind == "node.load" else 0
        burn_in = [sys.executable, "-m", "gridagent.ops.burn_in", "{seconds}", str(config.gpus)]
        return [word.replace("{seconds}", str(seconds)) for word in config.load or burn_in]

    async def _read_anew(self) -> dict[str, dict[str, float]]:
        """Wait up to `HEARD_S` for fresh readings of all values; firmware values are polled rarely."""
        since_s = time.monotonic()
        while True:
            values = self._samples.since(since_s)
            gpus = sum(name.startswith("gpu:") for name in values)
            complete = gpus >= self._config.gpus and values == self._samples.since(since_s - HEARD_S)
            if complete or time.monotonic() > since_s + HEARD_S:
                return values
            await asyncio.sleep(0.1)
