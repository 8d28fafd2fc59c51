"""evidence.collect: archive the node's diagnostics before they are lost, one collection at a time."""

import asyncio
import contextlib
import os
import re
import shutil
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from gridagent.common.home import AgentConfig, Home
from gridagent.errors import OpFailed, Refused
from gridagent.node.evidence import BYTES_MAX, CollectionResult, Order, RankProcess
from gridagent.node.ops import arguments
from gridagent.runner.spec import LaunchError, Launches
from gridagent.wire import Evidence, NodeStatus, OpRequest, RankStatus, plain

#: Disk space that a collection must leave free for the journal and the spool.
RESERVE_BYTES = 64 << 20
#: The part of the deadline that the agent reserves for itself.
MARGIN_S = 10.0
PART_BYTES_MAX = 4 << 20

#: An archive is named after its operation's id.
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")


class _Collect(msgspec.Struct):
    incident: str = ""


class CollectEvidence:
    """Collects in a child process, which is terminated when the operation ends."""

    def __init__(
        self, home: Home, config: AgentConfig, launches: Launches, status: Callable[[], NodeStatus]
    ) -> None:
        self._home, self._config = home, config
        self._launches, self._status = launches, status
        self._running = ""

    @property
    def running(self) -> str:
        """The id of the running collection, or ""."""
        return self._running

    def check(self, request: OpRequest) -> None:
        """Raise `Refused`: busy, disk-full, read-only, or an id that is not a valid file name."""
        arguments(request, _Collect)
        if not _NAME.fullmatch(request.id):
            raise Refused(
                "bad-request", f"invalid archive id {request.id[:100]!a}: use letters, digits, . _ -"
            )
        if self._running:
            raise Refused(
                "busy", f"collection {self._running} is running on this node; wait for it to finish"
            )
        self._available_bytes()

    def _available_bytes(self) -> int:
        """Return how many bytes a collection may use. Raises `Refused`."""
        folder = self._home.evidence if self._home.evidence.exists() else self._home.root
        if not os.access(folder, os.W_OK):
            raise Refused("read-only", f"nothing was collected: {folder} is not writable; make it writable")
        free = shutil.disk_usage(folder).free - RESERVE_BYTES
        if free <= 0:
            raise Refused(
                "disk-full",
                f"nothing was collected: {folder} has {(free + RESERVE_BYTES) >> 20} MiB free, of which"
                f" {RESERVE_BYTES >> 20} MiB are reserved for the journal; free some, then try again",
            )
        return min(BYTES_MAX, free // 2)  # half for the archive, half for tools' temporary output

    async def run(self, request: OpRequest) -> Any:
        """Return `Evidence`. Raises `OpFailed`."""
        if self._running:
            raise OpFailed(f"collection {self._running} is running on this node; wait for it to finish")
        self._running = request.id
        try:
            order = self._order(request)
            outcome = await _run_collector(order, request.deadline_s)
        finally:
            self._running = ""
        if outcome.error:
            raise OpFailed(outcome.error)
        evidence = Evidence(
            id=order.id,
            bytes=outcome.bytes,
            sha256=outcome.sha256,
            t_unix_s=order.t_unix_s,
            items=outcome.items,
        )
        return plain(evidence)

    def part(self, name: str, offset: int) -> bytes:
        """Return a chunk of an archive from `offset`; empty at its end. Raises `Refused` or `OSError`."""
        if not _NAME.fullmatch(name) or offset < 0:
            raise Refused("bad-request", f"invalid archive name {name[:100]!a} or offset {offset}")
        try:
            with (self._home.evidence / f"{name}.tar.gz").open("rb") as file:
                file.seek(offset)
                return file.read(PART_BYTES_MAX)
        except FileNotFoundError:
            raise Refused(
                "not-found", f"no archive {name} on this node: never created, or replaced by newer ones"
            ) from None

    def _order(self, request: OpRequest) -> Order:
        status = self._status()
        about = {"node": status.node, "boot": status.boot_id, "who": request.who}
        logs = [source.partition("?")[0].removeprefix("log:") for source in self._config.sources or ()]
        return Order(
            id=request.id,
            folder=str(self._home.evidence.absolute()),
            sysroot=str(Path(self._config.sysroot).absolute()),
            spool=str(self._home.spool.absolute()),
            about={**about, "incident": arguments(request, _Collect).incident},
            status=plain(status),
            ranks=[self._process(rank) for rank in status.ranks],
            logs=[log for log in logs if log.startswith("/")],
            t_unix_s=time.time(),
            deadline_s=max(1.0, request.deadline_s - MARGIN_S),
            bytes_max=self._available_bytes(),
        )

    def _process(self, rank: RankStatus) -> RankProcess:
        spec = None
        with contextlib.suppress(LaunchError, OSError):
            spec = self._launches.get(rank.job, rank.rank)
        return RankProcess(
            job=rank.job,
            rank=rank.rank,
            pid=rank.pid,
            state=rank.state,
            owner=rank.owner,
            argv=spec.argv if spec else [],
            env=spec.env if spec else {},
        )


async def _run_collector(order: Order, deadline_s: float) -> CollectionResult:
    """Run the collector process. Raises `OpFailed` if it times out or its output is unreadable."""
    child = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "gridagent.node.evidence",
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        start_new_session=True,
    )
    try:
        async with asyncio.timeout(deadline_s):
            output, _ = await child.communicate(msgspec.json.encode(order))
        return msgspec.json.decode(output, type=CollectionResult)
    except TimeoutError as error:
        raise OpFailed(f"the collection timed out after {deadline_s:.0f} s; nothing was kept") from error
    except msgspec.MsgspecError as error:
        raise OpFailed(
            f"the collection exited with status {child.returncode} and no result; see the log"
        ) from error
    finally:
        if child.returncode is None:
            child.terminate()  # it stops its own children
