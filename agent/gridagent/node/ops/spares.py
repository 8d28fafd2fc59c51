"""spare.park and spare.end: start and kill processes that wait for a rank. They outlive the agent."""

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec

from gridagent.common.home import Home
from gridagent.common.plural import plural
from gridagent.errors import OpFailed, Refused
from gridagent.node.ops import arguments
from gridagent.node.ops.handover import target_session
from gridagent.node.sessions.server import Sessions
from gridagent.node.users.folders import guest_folder
from gridagent.node.users.rights import child_environment, child_options, guest_uid
from gridagent.node.users.untrusted import open_file, send_signal
from gridagent.wire import OpRequest, Owner

COUNT_MAX = 64
POLL_S = 0.1
TAIL_BYTES = 2000


class _Park(msgspec.Struct):
    count: int = 1
    gpus: list[int] = []
    owner: Owner | None = None  #: None: the agent's user


class _End(msgspec.Struct):
    state: str = ""  #: end it only in this state, even if that is warm or specialising


class SparePark:
    """Starts `count` spares, divides `gpus` among them, and waits until all have connected."""

    def __init__(self, home: Home, sessions: Sessions) -> None:
        self._home = home
        self._sessions = sessions
        self._children: list[subprocess.Popen[bytes]] = []

    def reap(self) -> None:
        """Reap spares that have exited, so that none remains a zombie."""
        self._children = [child for child in self._children if child.poll() is None]

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` if the count is out of bounds or does not divide the number of GPUs."""
        args = arguments(request, _Park)
        if not 1 <= args.count <= COUNT_MAX:
            raise Refused("bad-request", f"spare.park: count must be between 1 and {COUNT_MAX}")
        if guest_uid(args.owner) is not None and os.geteuid() != 0:
            raise Refused("forbidden", f"this agent is not root: run `gridagent park` as {args.owner}")
        if len(args.gpus) % args.count:
            raise Refused(
                "bad-request",
                f"spare.park: cannot divide {plural(len(args.gpus), 'GPU')} among {args.count} spares",
            )

    async def run(self, request: OpRequest) -> Any:
        """Return {"sessions", "pids"}. Raises `OpFailed` with the tail of its log if a spare exits early."""
        args = arguments(request, _Park)
        share = len(args.gpus) // args.count
        started = [
            self._start(args.gpus[i * share : (i + 1) * share] if share else [], args.owner)
            for i in range(args.count)
        ]
        try:
            sessions = [await self.wait_until_parked(child, log, gpus) for child, log, gpus in started]
        except BaseException:
            for child, _, _ in started:  # all or none: the caller would not learn of the others
                child.kill()
            raise
        return {"sessions": sessions, "pids": [child.pid for child, _, _ in started]}

    def _start(self, gpus: list[int], owner: Owner | None) -> tuple[subprocess.Popen[bytes], Path, list[int]]:
        guest, environment = guest_uid(owner), child_environment(owner)
        command = [sys.executable, "-m", "gridagent", "park", "--home", str(self._home.root.absolute())]
        if (before := self._sessions.last_user(gpus, guest)) and before.visible > 1:
            command += ["--gpu", before.uuid]  # it sees all GPUs too, and so keeps a rank's LOCAL_RANK
        elif gpus:  # the driver numbers them by bus
            environment |= {
                "CUDA_VISIBLE_DEVICES": ",".join(map(str, gpus)),
                "CUDA_DEVICE_ORDER": "PCI_BUS_ID",
            }
        cwd = None if guest is None else "/"
        how = {"stdin": subprocess.DEVNULL, "env": environment, "cwd": cwd, **child_options(owner)}
        return *self.spawn(command, owner, **how), gpus

    def spawn(
        self, command: list[str], owner: Owner | None, **options: Any
    ) -> tuple[subprocess.Popen[bytes], Path]:
        """Start a process with a new log that the owner can read. `options` are those of `Popen`."""
        guest = self._sessions.accounts.open(guest_uid(owner)).uid
        folder = self._home.root if guest is None else guest_folder(self._home.socket, guest)
        taken = {path.name for path in folder.glob("spare-*.log")}
        number = next(n for n in range(len(taken) + 1) if f"spare-{n}.log" not in taken)
        log = folder / f"spare-{number}.log"
        log.touch(mode=0o600)
        if guest is not None:
            os.chown(log, guest, -1)
        with log.open("wb") as output:
            child = subprocess.Popen(
                command, stdout=output, stderr=subprocess.STDOUT, start_new_session=True, **options
            )
        self._children.append(child)
        return child, log

    async def wait_until_parked(
        self, child: subprocess.Popen[bytes], log: Path, gpus: list[int], task: str = ""
    ) -> str:
        """Return the child's session. Raises `OpFailed` with the tail of its log if it exits first."""
        while (session := self._sessions.parked_by(child.pid, task)) is None:
            if child.poll() is not None:
                with open_file(log, None) as file:
                    file.seek(max(0, file.seek(0, os.SEEK_END) - TAIL_BYTES))
                    tail = file.read(TAIL_BYTES).decode(errors="replace").strip()
                raise OpFailed(f"a spare exited with status {child.returncode} before it was parked: {tail}")
            await asyncio.sleep(POLL_S)
        session.gpus = gpus or session.gpus
        return session.id


class SpareEnd:
    """Kills a spare that was never assigned a rank, or whose assignment failed."""

    def __init__(self, sessions: Sessions) -> None:
        self._sessions = sessions

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` unless the spare is idle, or still in the state in which a run has left it."""
        spare = target_session(request, self._sessions)
        expected = arguments(request, _End).state
        states = (expected,) if expected else ("parked", "spent")
        if spare.role != "spare" or spare.following or not spare.connected or spare.state not in states:
            raise Refused("not-idle", f"session {spare.id} is not an idle spare: it is {spare.state}")

    async def run(self, request: OpRequest) -> Any:
        """Kill the spare and wait until it is gone."""
        spare = target_session(request, self._sessions)
        send_signal(spare.pid, spare.guest, signal.SIGKILL)
        while not spare.ended:
            await asyncio.sleep(POLL_S)
        return {}
