"""Measure the real controller process beside mock agents over mutual TLS (see ingest_agents.py).

usage: python benchmarks/ingest.py [NODES ...] [--seconds 10]

For each fleet size: the controller's CPU and peak memory; the time from a kernel line leaving an agent to the
decision in the journal; the CPU time of `gridctl nodes`; and what the controller got wrong or dropped.
The floor is a process that only reads the same streams with asyncio and parses their JSON.
Compaction runs in a process of its own, and is measured apart, on the first file of the spool.
"""

import argparse
import asyncio
import contextlib
import gc
import os
import resource
import statistics
import sys
import tempfile
import time
from asyncio.sslproto import SSLProtocol
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
from ingest_agents import GPUS, MockFleet

from gridagent.common.identity import client_context
from gridagent.common.journal import read
from gridagent.wire.batches import CONTENT_TYPE
from gridctl.client.api import Client
from gridctl.config.files import load_fleet
from gridctl.history.storage.spool import spooled
from gridctl.home import Home

#: A device's state is complete once it has reported each metric twice.
WARM_UP_S = 22
FAULTS = 15
#: The faults fall evenly over the second in which the nodes send.
FAULT_PAUSE_S = 1 + 1 / FAULTS
FLOOR_S = 4


async def read_streams(home: Home) -> None:
    """Be the floor."""
    SSLProtocol.max_size = 16 << 10
    context, decode = client_context(home.trust), msgspec.json.Decoder().decode_lines

    async def follow(port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
        writer.write(f"GET /v1/stream HTTP/1.1\r\nAccept: {CONTENT_TYPE}\r\n\r\n".encode())
        await reader.readuntil(b"\r\n\r\n")
        while True:
            decode(await reader.readexactly(int(await reader.readline(), 16) + 2))

    await asyncio.gather(*(follow(int(node.url.rpartition(":")[2])) for node in load_fleet(home).node))


@contextlib.asynccontextmanager
async def reading(fleet: MockFleet, home: Home, *argv: str) -> AsyncIterator[int]:
    """Run a Python program, and yield its pid once it reads all streams."""
    while any(group.streams for group in fleet.groups):
        await asyncio.sleep(0.1)
    process = await asyncio.create_subprocess_exec(sys.executable, *argv, cwd=home.state)
    try:
        while sum(len(group.streams) for group in fleet.groups) < len(fleet.agents):
            if process.returncode is not None:
                sys.exit(f"{argv} has ended")
            await asyncio.sleep(0.1)
        yield process.pid
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        await process.wait()


async def cores(pid: int, length_s: float) -> float:
    def cpu_s() -> float:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    before_s, start_s = cpu_s(), time.monotonic()
    await asyncio.sleep(length_s)
    return (cpu_s() - before_s) / (time.monotonic() - start_s)


async def command_cpu_s(home: Home, *argv: str) -> float:
    before_s, environment = sum(os.times()[2:4]), os.environ | {"GRIDCTL_HOME": str(home.state)}
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "gridctl", *argv, env=environment, stdout=asyncio.subprocess.DEVNULL
    )
    if await process.wait():
        sys.exit(f"gridctl {' '.join(argv)} failed")
    return sum(os.times()[2:4]) - before_s


def health(home: Home) -> dict[str, Any]:
    with contextlib.closing(Client(home)) as client:
        return client.health()


def decisions(home: Home, sent_unix_s: dict[str, float]) -> str:
    """Describe what the journal holds. A swap that the breaker holds back counts as decided."""
    took_ms: dict[str, float] = {}
    blamed = set()
    for record in read(home.journal):
        node, data = str(record.data.get("node") or ""), record.data
        if record.kind == "decision" and node in sent_unix_s:
            took_ms.setdefault(node, (record.t_unix_s - sent_unix_s[node]) * 1e3)
        elif record.kind == "finding" and node and node not in sent_unix_s and data["kind"] != "healthy":
            blamed.add(node)
    times_ms = list(took_ms.values()) or [float("nan")]
    return (
        f"{len(took_ms)} of {len(sent_unix_s)} faults decided, in {statistics.median(times_ms):.1f} ms"
        f" (median; {min(times_ms):.1f} to {max(times_ms):.0f}); {len(blamed)} sound nodes blamed"
    )


async def compaction_cores(home: Home, nodes: int) -> float:
    first = spooled(home.spool)[0]
    covered_s = first.read_bytes().count(b'"gpu:') / GPUS / nodes
    aside = Home.at(home.state / "aside")
    aside.spool.mkdir(parents=True)
    aside.journal.mkdir()
    idle_s = await command_cpu_s(aside, "history", "compact")
    first.rename(aside.spool / first.name)
    (aside.spool / f"{int(first.stem) + 1}.jsonl").touch()  # the newest file is never compacted
    return (await command_cpu_s(aside, "history", "compact") - idle_s) / covered_s


async def measure(home: Home, nodes: int, length_s: float) -> None:
    fleet, sent_unix_s = MockFleet(home.state, nodes), {}
    await fleet.start()
    sending, start_s = asyncio.create_task(fleet.run()), time.monotonic()
    async with reading(fleet, home, "-m", "gridctl.control", str(home.config), str(home.state)) as pid:
        print(f"{nodes} nodes: process {pid} reads all after {time.monotonic() - start_s:.0f} s", flush=True)
        await asyncio.sleep(WARM_UP_S)
        before = await asyncio.to_thread(health, home)
        used = await cores(pid, length_s)
        after = await asyncio.to_thread(health, home)
        print(f"  {used:.3f} cores ({used / nodes * 1e6:.0f} us per node and second)", flush=True)
        for agent in fleet.agents[:: max(1, nodes // FAULTS)][:FAULTS]:
            await asyncio.sleep(FAULT_PAUSE_S)
            sent_unix_s[agent.name] = time.time()
            agent.lose_gpu()
        await asyncio.sleep(1)
        last = await asyncio.to_thread(health, home)
        listing_s = await command_cpu_s(home, "nodes")
        peak_mib = int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024
    async with reading(fleet, home, __file__, "--floor") as pid:
        await asyncio.sleep(1)
        floor = await cores(pid, FLOOR_S)
    sending.cancel()
    shed = [answer.get("samples_shed", 0) for answer in (before, after, last)]
    print(f"  floor: {floor:.3f} cores")
    print(f"  {peak_mib:.0f} MiB at most; `gridctl nodes` takes {listing_s:.2f} CPU s")
    print(f"  {decisions(home, sent_unix_s)}, {nodes - after['nodes_reachable']} unreachable")
    print(
        f"  samples shed: {shed[0]} at the start, {shed[1] - shed[0]} at rest, {shed[2] - shed[1]} in faults"
    )
    print(f"  compaction: {await compaction_cores(home, nodes):.3f} cores")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("nodes", nargs="*", type=int, default=[32, 256, 1024, 2500])
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("--floor", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    gc.disable()  # a collection would stop all mock agents at once
    if args.floor:
        asyncio.run(read_streams(Home.at(Path.cwd())))
        return
    for nodes in args.nodes:
        with tempfile.TemporaryDirectory() as root:
            asyncio.run(measure(Home.at(Path(root)), nodes, args.seconds))


if __name__ == "__main__":
    main()
