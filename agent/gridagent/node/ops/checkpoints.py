"""The agent's side of checkpoints: run the server, store other nodes' files, redeem one-time keys."""

import asyncio
import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

import msgspec

from gridagent.common.home import AgentConfig, Home
from gridagent.common.identity import write_file
from gridagent.common.redact import redacted_text
from gridagent.errors import OpFailed, Refused
from gridagent.node.checkpoint.orders import Orders
from gridagent.node.checkpoint.rpc import CheckpointError, RpcConnection
from gridagent.node.checkpoint.stores import FILE, FOLDER
from gridagent.node.checkpoint.tiers import TierStores
from gridagent.node.ops import arguments
from gridagent.node.sessions.server import Sessions
from gridagent.node.users.job_folders import show_to_jobs
from gridagent.node.users.rights import child_environment, child_options, is_guest
from gridagent.wire import (
    COMMON_TIERS,
    Holdings,
    Item,
    Name,
    OpRequest,
    Owner,
    Release,
    Schedule,
    Series,
    Terms,
    Vitals,
    plain,
)
from gridagent.wire.checkpoint import FROZEN_KEY
from gridagent.wire.lanes import Pacing, PathChange
from gridagent.wire.levels import LEVEL, LIVE

T = TypeVar("T")

#: A series that has received nothing for this long is removed from memory.
_EXPIRY_S, _SWEEP_S = 86_400.0, 600.0
_LIST_S, _BUCKET_S = 20.0, 90.0
_TAIL_BYTES = 600


class _Offer(msgspec.Struct):
    pass


class _Expect(msgspec.Struct):
    job: Name
    series: Series
    senders: list[str]
    schedule: Schedule = Schedule()  #: its tiers must be usable


class _Verify(msgspec.Struct):
    release: Release


class _Load(_Verify):
    sessions: list[str]


class _Drop(msgspec.Struct):
    job: Name
    checkpoints: dict[str, list[str]]  #: by tier


#: Operation kind -> the type of its args.
KINDS: dict[str, type[msgspec.Struct]] = {
    "checkpoint.offer": _Offer,
    "checkpoint.expect": _Expect,
    "checkpoint.verify": _Verify,
    "checkpoint.load": _Load,
    "checkpoint.drop": _Drop,
}


class Checkpoints:
    """The `Effect` of all `KINDS`. The checkpoint server is started only when needed."""

    def __init__(self, home: Home, config: AgentConfig, sessions: Sessions) -> None:
        self._places = TierStores(home, config)
        self._home, self._sessions, self._own = home, sessions, self._places.own
        self._server_process: subprocess.Popen[bytes] | None = None
        self._calls = ThreadPoolExecutor(32)  # a separate pool, so that a hung store blocks nothing else
        self._sweep_at_s = 0.0

    def ensure_server(self) -> str:
        """Start the checkpoint server if needed and return its listening socket's path. Raises `OSError`."""
        path = str(self._home.checkpoint_socket.absolute())
        if self._server_process is None or self._server_process.poll() is not None:
            self.close()
            self._home.checkpoint_socket.unlink(missing_ok=True)
            with socket.socket(socket.AF_UNIX) as listener:
                os.fchmod(listener.fileno(), 0o600)
                listener.bind(path)
                if os.geteuid() == 0:  # only root serves guests
                    os.chmod(path, 0o666)
                listener.listen(socket.SOMAXCONN)
                argv = ["-m", "gridagent.node.checkpoint", str(self._home.root), str(listener.fileno())]
                self._server_process = subprocess.Popen(
                    [sys.executable, *argv],
                    stdin=subprocess.PIPE,
                    pass_fds=[listener.fileno()],
                    process_group=0,
                )
        show_to_jobs(self._home.checkpoint_socket)
        return path

    def close(self) -> None:
        """Kill the checkpoint server, which is safe at any moment."""
        if (server := self._server_process) and server.stdin:
            server.kill()
            server.stdin.close()

    @property
    def server_pid(self) -> int:
        """The checkpoint server's pid; 0 if none runs."""
        return server.pid if (server := self._server_process) and server.poll() is None else 0

    async def holds(self, offer: str) -> bool:
        """Return whether the server has an offer's key, or keys released for it. Raises `OpFailed`."""
        if not self.server_pid:
            return False
        async with self._connect() as connection:
            return await self._call(connection, "holds", (offer,), bool, _LIST_S)

    async def pace(self, sign: str, cordoned: bool) -> tuple[Pacing, list[PathChange]]:
        """Pass the node's state to the server's pacer, and return the server's news. Raises `OpFailed`."""
        async with self._connect() as connection:
            return await self._call(
                connection, "pace", (sign, cordoned), tuple[Pacing, list[PathChange]], _LIST_S
            )

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` for invalid args."""
        arguments(request, KINDS[request.kind])

    async def run(self, request: OpRequest) -> Any:
        """Return a public key (offer), a list of `Vitals` (verify, load) or a byte count (drop)."""
        deadline_s = request.deadline_s
        async with self._connect() as connection:
            match arguments(request, KINDS[request.kind]):
                case _Expect(job, series, senders, schedule):
                    self._own["disk"].prepare(folder := f"{job}/{series}")
                    known = "\n".join({*senders, *self._senders(folder)})
                    write_file(self._own["disk"].root / folder / ".senders", known.encode(), 0o600)
                    return await self._call(connection, "usable", (folder, schedule), type(None), deadline_s)
                case _Drop(job, checkpoints):
                    return await self._call(connection, "drop", (job, checkpoints), int, deadline_s)
                case _Verify() as wanted:
                    return [plain(vitals) for vitals in await self._read(connection, wanted, deadline_s)]
            return await self._call(connection, "offer", (), str, deadline_s)

    async def holdings(self, job: str, where: str) -> Holdings:
        """List a job's checkpoints ("": all jobs') on this "node" or in a common tier. Raises `OpFailed`."""
        is_common = where in COMMON_TIERS
        tiers = (
            [where]
            if is_common
            else [tier for tier, store in self._own.items() if (store.root / job).exists()]
        )
        if not tiers:
            return Holdings()
        async with self._connect() as connection:
            return await self._call(
                connection, "holdings", (job, tiers), Holdings, _BUCKET_S if is_common else _LIST_S
            )

    async def items(self, tier: str, path: str) -> list[Item]:
        """Return a manifest's items. Raises `OpFailed` or `Refused`."""
        if not FILE.fullmatch(path):
            raise Refused("not-found", f"{path!a} is not a manifest")
        async with self._connect() as connection:
            return await self._call(connection, "items", (tier, path), list[Item], _LIST_S)

    async def read_file(self, tier: str, path: str) -> bytes:
        """Return a file, still encrypted, or a folder's listing. Raises `Refused`, `OpFailed`, `OSError`."""
        if tier in COMMON_TIERS and FILE.fullmatch(path):
            async with self._connect() as connection:
                return await self._call(connection, "file", (tier, path), bytes, _BUCKET_S)
        if tier in self._own and FOLDER.fullmatch(path):
            return msgspec.json.encode(await asyncio.to_thread(self._own[tier].listed, path))
        with contextlib.suppress(FileNotFoundError):
            if FILE.fullmatch(path):
                return await asyncio.to_thread(self._own[tier].get, path)
        raise Refused("not-found", "file not found")

    def admit(self, sender: str, path: str) -> None:
        """Raise `Refused` unless the file is the sender's own, in a series that an operator announced."""
        match = FILE.fullmatch(path)
        if not match or match["node"] != sender or sender not in self._senders(match["series"]):
            raise Refused("forbidden", f"unexpected file from {sender}: run `gridctl checkpoint start` again")

    async def store_file(self, tier: str, path: str, content: bytes) -> None:
        """Store a file that `admit` has accepted. Raises `OSError` or `OpFailed`."""
        await asyncio.to_thread(self._own[tier].put, path, content)
        if tier == "memory" and path.endswith(".manifest"):
            async with self._connect() as connection:
                await self._call(connection, "thin", (path.rsplit("/", 3)[0],), type(None), _LIST_S)

    def sweep(self) -> None:
        """Free the memory held for jobs that have ended. Call it periodically."""
        if time.monotonic() >= self._sweep_at_s:
            self._sweep_at_s = time.monotonic() + _SWEEP_S
            Orders(self._home).sweep(self._sessions.ranks())
            copies = self._own["memory"]
            with contextlib.suppress(OSError):
                for folder in copies.glob("*/*/*/*") if copies.in_memory else ():
                    # Frozen chunks are written once, and needed as long as the checkpoints beside them.
                    users = folder.parent.iterdir() if folder.name == FROZEN_KEY else [folder]
                    if all(time.time() - one.stat().st_mtime > _EXPIRY_S for one in users):
                        shutil.rmtree(folder)

    async def remove_jobs(self, matches: Callable[[str], bool]) -> None:
        """Delete all that this node stores or wrote of the jobs whose names match. Raises `OSError`."""
        folders = [path for store in self._own.values() for path in store.glob("*") if matches(path.name)]
        if folders and (server := self._server_process):  # it may still be writing there
            self.close()
            await asyncio.to_thread(server.wait)
        if shared := self._places.shared:
            # A job that was given checkpoints has a folder on this node too, for its senders.
            with contextlib.suppress(OSError):  # a file server that is down must not keep the node busy
                for job in {folder.name for folder in folders}:
                    removal = self._calls.submit(shared.remove_written, job, self._places.node)
                    await asyncio.wait_for(asyncio.wrap_future(removal), _BUCKET_S)
        for folder in folders:
            await asyncio.to_thread(shutil.rmtree, folder)

    def _senders(self, series: str) -> list[str]:
        return [
            name for path in self._own["disk"].glob(f"{series}/.senders") for name in path.read_text().split()
        ]

    async def _read(self, connection: RpcConnection, wanted: _Verify, deadline_s: float) -> list[Vitals]:
        terms = wanted.release.terms
        if not isinstance(wanted, _Load):  # no job waits for a verification
            await self._call(connection, "lane", ("replication",), type(None), deadline_s)
        await self._call(connection, "redeem", (wanted.release,), type(None), deadline_s)
        if isinstance(wanted, _Load):
            uids = [owner.uid for name in wanted.sessions if (owner := self._sessions.get(name).owner)]
            await self._call(connection, "admit", (uids,), type(None), deadline_s)
            args = {"vault": self.ensure_server(), "offer": terms.offer, "tenant": terms.tenant}
            args |= {"verb": "released"} if wanted.release.ranks else {}
            loads = [self._sessions.command(session, "load", args, deadline_s) for session in wanted.sessions]
            found = msgspec.convert(await asyncio.gather(*loads), list[Vitals])
        else:
            owner = _sandbox_owner(await self._call(connection, "owners", (), list[Owner | None], deadline_s))
            await self._call(connection, "admit", ([owner.uid] if owner else [],), type(None), deadline_s)
            found = [await self._sandbox(terms, owner)]
            await self._call(connection, "scrub", (), type(None), deadline_s)
        found[0].notes.extend(await self._call(connection, "flaws", (), list[str], deadline_s))
        return found

    async def _sandbox(self, terms: Terms, owner: Owner | None) -> Vitals:
        argv = [
            "-m",
            "gridagent.train.programs.checkpoint_trial",
            self.ensure_server(),
            terms.offer,
            terms.tenant,
        ]
        with tempfile.TemporaryFile() as stderr:
            child = await asyncio.create_subprocess_exec(
                sys.executable,
                *argv,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stderr,
                start_new_session=True,
                cwd="/" if owner else None,
                env=child_environment(owner) | {LEVEL: LIVE},  # it runs alone, against fake groups
                **child_options(owner),
            )
            assert child.stdout is not None
            try:
                verdict = await child.stdout.readline()
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(child.pid, signal.SIGKILL)
                await child.wait()
            if not verdict:
                stderr.seek(max(0, stderr.seek(0, os.SEEK_END) - _TAIL_BYTES))
                raise OpFailed(
                    f"the sandbox exited: {redacted_text(stderr.read().decode(errors='replace')).strip()}"
                )
        found: Vitals | str = msgspec.json.decode(verdict, type=Vitals | str)
        if isinstance(found, str):
            raise OpFailed(found)
        return found

    @contextlib.asynccontextmanager
    async def _connect(self) -> AsyncIterator[RpcConnection]:
        try:
            with contextlib.closing(RpcConnection(self.ensure_server())) as connection:
                yield connection
        except CheckpointError as error:
            raise OpFailed(str(error)) from error

    async def _call(
        self, connection: RpcConnection, verb: str, args: Any, reply_type: type[T], timeout_s: float
    ) -> T:
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(
            self._calls, lambda: connection.call(verb, args, reply_type, timeout_s)
        )


def _sandbox_owner(owners: list[Owner | None]) -> Owner | None:
    """Return the user who wrote a checkpoint, as whom its script runs. Raises `OpFailed`."""
    if len({owner and owner.uid for owner in owners}) > 1:
        raise OpFailed("its ranks ran as different users")
    if is_guest(owners[0]) and os.geteuid() != 0:
        raise OpFailed(f"its script must run as {owners[0]}: name a node whose agent runs as root with --on")
    return owners[0]
