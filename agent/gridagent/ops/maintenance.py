"""What a maintenance does on a cordoned node that nobody uses.

node.clear  tells detection that people are at work, until the first load or the cordon's end
node.renew  runs the site's command, as a reset runs its own
node.load   runs a load, and tells what the devices said before and after it; the controller judges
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
#: A device that is there tells of itself more often than this.
HEARD_S = 75.0


class _Load(msgspec.Struct):
    seconds: Annotated[float, msgspec.Meta(ge=0)]  #: 0: the readings alone


class Upkeep:
    """The effect of all `KINDS`."""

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
        """Raises `Refused`, as a reset does."""
        self._alone.check_idle(self._command(request))

    async def run(self, request: OpRequest) -> Any:
        """Raises `OpFailed` where a command had to be killed."""
        if request.kind == "node.clear":
            self._mark.touch()
            self._spool.append("note", {"action": "maintenance_begin", "text": f"asked for by {request.who}"})
            return {}
        if request.kind == "node.renew":
            return plain(await self._alone.carry_out(self._config.renew, request.deadline_s))
        self._end()
        before = await self._read_anew()
        if not arguments(request, _Load).seconds:
            return plain(LoadReport(0, "", before, before))
        ran = await self._alone.carry_out(
            self._command(request), request.deadline_s - 2 * HEARD_S, watched=True
        )
        return plain(LoadReport(ran.status or 0, ran.text, before, await self._read_anew()))

    def sweep(self) -> None:
        """A node that is open again is watched again, whoever has opened it."""
        if not self._cordons.state.owner:
            self._end()

    def _end(self) -> None:
        with contextlib.suppress(OSError):
            self._mark.unlink()
            self._spool.append("note", {"action": "maintenance_end", "text": "the work on it is over"})

    def _command(self, request: OpRequest) -> list[str]:
        config = self._config
        if request.kind == "node.renew":
            if not config.renew:
                raise Refused("no-command", unwritten("renew", '["/usr/local/sbin/update-firmware"]'))
            return config.renew
        seconds = math.ceil(arguments(request, _Load).seconds) if request.kind == "node.load" else 0
        own = [sys.executable, "-m", "gridagent.ops.burn_in", "{seconds}", str(config.gpus)]
        return [word.replace("{seconds}", str(seconds)) for word in config.load or own]

    async def _read_anew(self) -> dict[str, dict[str, float]]:
        """Every value as it is from now on, as far as it comes: what firmware keeps is read seldom."""
        since_s = time.monotonic()
        while True:
            told = self._samples.since(since_s)
            gpus = sum(name.startswith("gpu:") for name in told)
            whole = gpus >= self._config.gpus and told == self._samples.since(since_s - HEARD_S)
            if whole or time.monotonic() > since_s + HEARD_S:
                return told
            await asyncio.sleep(0.1)
