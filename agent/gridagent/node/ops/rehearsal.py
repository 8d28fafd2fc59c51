"""The operations of a rehearsal on an idle node; `wire/rehearsal.py` describes them.

The node cleans up without the controller too: at the deadline, when a real job arrives, and when the agent
stops or starts.
"""

import asyncio
import contextlib
import shutil
import socket
import time
from collections.abc import Iterator
from typing import Any

import msgspec

from gridagent.common.home import AgentConfig, Home
from gridagent.common.identity import write_file
from gridagent.errors import OpFailed, Refused
from gridagent.node.ops import arguments
from gridagent.node.ops.checkpoints import Checkpoints
from gridagent.node.ops.cordon import GRIDCTL, Cordons, CordonState
from gridagent.node.sessions.server import Sessions
from gridagent.node.telemetry.coverage import Coverage
from gridagent.runner.rehearsed import RehearsedProcesses, check_program
from gridagent.wire import OpRequest, plain
from gridagent.wire.rehearsal import (
    PACE_FILE,
    Begin,
    FinalState,
    Order,
    Pace,
    RehearsalStatus,
    Start,
    Trace,
    TracedStep,
    is_rehearsal,
)

#: Operation kind -> the type of its args.
KINDS: dict[str, type[Order]] = {
    "rehearsal.check": Begin,
    "rehearsal.begin": Begin,
    "rehearsal.pace": Pace,
    "rehearsal.start": Start,
    "rehearsal.read": Order,
    "rehearsal.clear": Order,
    "rehearsal.end": Order,
}
_KILL_S, _POLL_S, _SWEEP_S = 30.0, 0.05, 1.0


class NodeRehearsal:
    """The `Effect` of all `KINDS`. A node takes part in one rehearsal at a time."""

    def __init__(
        self,
        home: Home,
        config: AgentConfig,
        sessions: Sessions,
        cordons: Cordons,
        checkpoints: Checkpoints,
        coverage: Coverage,
    ) -> None:
        self._folder, self._config, self._sessions = home.rehearsal, config, sessions
        self._cordons, self._checkpoints, self._coverage = cordons, checkpoints, coverage
        self._launch_folder = home.launch
        self._processes = RehearsedProcesses(home)
        self._begun: Begin | None = None
        self._until_s = 0.0
        self._lock = asyncio.Lock()

    def status(self) -> RehearsalStatus | None:
        """Return the state of the running rehearsal, if there is one."""
        if self._begun is None:
            return None
        # Once it is ending, processes die because we kill them, and the trial has not failed.
        exits = self._processes.exits() if self._until_s else {}
        return RehearsalStatus(self._begun.id, len([*self._folder.glob("*.final")]), exits)

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` for invalid args, a busy node, or a program that it does not allow."""
        order = arguments(request, KINDS[request.kind])
        if not isinstance(order, Begin):
            return
        if not self._sessions.complete:
            raise Refused("starting", "this agent has just started: try again in a moment")
        if self._begun or self._has_real_job():
            raise Refused("not-idle", "a job, a spare or another rehearsal runs here")
        check_program(order.launch, self._config)

    async def run(self, request: OpRequest) -> Any:
        """Run the operation. Raises `OpFailed` if its rehearsal is not this node's."""
        order, verb = arguments(request, KINDS[request.kind]), request.kind.removeprefix("rehearsal.")
        async with self._lock:
            if verb == "begin" and isinstance(order, Begin) and self._begun is None:
                self._folder.mkdir(mode=0o700, exist_ok=True)
                self._begun, self._until_s = order, time.monotonic() + order.ttl_s
            elif self._begun is None or self._begun.id != order.id:
                if verb not in ("check", "end"):
                    raise OpFailed(f"{order.id} does not run on this node")
            elif isinstance(order, Pace):
                write_file(self._folder / PACE_FILE, msgspec.json.encode(order), 0o600)
            elif isinstance(order, Start):
                self._processes.start(order, self._begun.launch, self._coverage.gpus)
            elif verb == "read":
                return [plain(trace) for trace in self._traces()]
            elif verb == "clear":
                await self._clear()
                return [self._config.host, _free_port()]
            elif verb == "end":
                await self._end()
        return {}

    async def sweep(self) -> None:
        """End a rehearsal that is overdue, in a job's way, or an earlier agent's. Runs until cancelled."""
        while True:
            if time.monotonic() >= self._until_s or self._has_real_job():
                await self.close()
            await asyncio.sleep(_SWEEP_S)

    async def close(self) -> None:
        """End the rehearsal, if there is one. After a failure its folder stays, and `sweep` tries again."""
        async with self._lock:
            with contextlib.suppress(OpFailed, OSError):
                if self._begun or self._folder.exists():
                    await self._end()

    def _has_real_job(self) -> bool:
        jobs = [rank.job for rank in self._sessions.ranks() if rank.connected]
        jobs += [spare.seat.slot_of for spare in self._sessions.spares() if spare.connected]
        return not all(map(is_rehearsal, jobs))

    def _traces(self) -> Iterator[Trace]:
        for path in self._folder.glob("*.steps"):
            final = path.with_suffix(".final")
            yield Trace(
                int(path.name.partition(".")[0]),
                msgspec.json.Decoder(TracedStep).decode_lines(path.read_bytes().rpartition(b"\n")[0]),
                msgspec.json.decode(final.read_bytes(), type=FinalState) if final.exists() else None,
            )

    async def _clear(self) -> None:
        """Remove everything but the checkpoints."""
        until_s = time.monotonic() + _KILL_S
        while (pids := self._processes.kill()) or not self._sessions.forget_rehearsed():
            if time.monotonic() > until_s:
                raise OpFailed(f"processes {sorted(pids)} have not ended {_KILL_S:.0f} s after SIGKILL")
            await asyncio.sleep(_POLL_S)
        with contextlib.suppress(FileNotFoundError, msgspec.MsgspecError):
            reason = msgspec.json.decode((self._folder / PACE_FILE).read_bytes(), type=Pace).cordon_reason
            if reason and self._cordons.state == CordonState(GRIDCTL, reason):
                self._cordons.set(CordonState())
        specs = [path for path in self._launch_folder.iterdir() if is_rehearsal(path.stem.rpartition("-")[0])]
        for path in (*specs, *self._folder.glob("*")):
            path.unlink()

    async def _end(self) -> None:
        self._until_s = 0.0
        await self._clear()
        await self._checkpoints.remove_jobs(is_rehearsal)
        shutil.rmtree(self._folder, ignore_errors=True)
        self._begun = None


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("", 0))  # torch's store binds every address
        return int(probe.getsockname()[1])
