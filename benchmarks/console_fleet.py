"""A real controller with synthetic nodes, served and profiled by `console_scale.py`.

Each second, every GPU reports a sample that varies like a training GPU's, and half of the nodes report their
ranks' steps. In large fleets, only as many nodes change per second as one live update can carry.
"""

import asyncio
import gc
import os
import random
import time
from contextlib import suppress
from pathlib import Path

import msgspec
from aiohttp import web

from gridagent.wire import NodeStatus, RankStatus, SpareStatus, StreamRecord
from gridctl.control.api.live import ROWS_MAX
from gridctl.control.api.server import Service
from gridctl.control.controller import Controller
from gridctl.home import Home
from gridctl.model.fleet import Node
from gridctl.trust import Authority

GPUS = 8
RACK_NODES = 32
JOB_NODES = 128
STEP_S = 2.0
SETTLED = 6  #: ticks until the risk of 1,250 nodes is known
TURNS = 10  #: batches of records per second
#: One node in N is parked as a spare, cordoned, silent, or has lost a GPU.
SPARE, CORDONED, SILENT, FAULTY = 24, 251, 311, 401
BUS_ERROR = "NVRM: Xid (PCI:0000:1b:00): 79, pid=3, name=python, GPU has fallen off the bus."


def make_home(home: Path) -> None:
    """An operator's home of a fleet without nodes."""
    Authority.ephemeral(home / "trust", "bench").write_identity(home / "trust", "operator", "bench", [], 7)
    (home / "fleet.toml").write_text('[fleet]\nname = "bench"\n')


class Fleet:
    """Synthetic nodes of 8 GPUs each, and the controller that receives their records."""

    def __init__(self, home: Path, nodes: int) -> None:
        self.controller = Controller(Home.at(home))
        self.names = [f"r{at // RACK_NODES:03}-n{at % RACK_NODES:02}" for at in range(nodes)]
        self._chance = random.Random(5)
        self._begun_unix_s = time.time()
        self._feed = self.controller.fleet.devices.feed  # ingest.py measures the cost of detection
        self._seq = 0
        self._figures = [
            [[self._chance.gauss(62, 6), self._chance.gauss(640, 30), 97.0] for _ in range(GPUS)]
            for _ in self.names
        ]
        for at in range(nodes):
            self._report_status(at)
        self.controller.monitor.nodes_changed(self.controller.fleet.nodes.values())
        feed, self._feed = self._feed, self.controller._on_record  # feed detection once
        for at in range(nodes):
            self._report_samples(at)
        self._feed = feed
        for step in range(500, 1000):
            self._report_step(step)
        for at in range(0, nodes, FAULTY):
            self.controller.monitor.feed(self._record(at, "log", {"source": "kmsg", "line": BUS_ERROR}))

    def turn(self, part: int) -> None:
        """Feed one batch of a second's records."""
        if part % (TURNS * STEP_S) == 0:
            self._report_step(1000 + int(part / TURNS / STEP_S))
        parts = TURNS * -(-len(self.names) // ROWS_MAX)
        for at in range(part % parts, len(self.names), parts):
            self._report_samples(at)
            if at % 2 == part // parts % 2:
                self._report_status(at)

    def _report_step(self, step: int) -> None:
        for at in range(0, len(self.names), JOB_NODES):
            job, loss = f"pretrain-{at // JOB_NODES:02}", 2500 / step + self._chance.gauss(0, 0.05)
            record = self._record(
                at, "progress", {"job": job, "rank": 0, "step": step, "step_s": STEP_S, "loss": loss}
            )
            t_unix_s = self._begun_unix_s + (step - 1000) * STEP_S
            self.controller.fleet.steps.feed(msgspec.structs.replace(record, t_unix_s=t_unix_s))

    def _record(self, at: int, kind: str, values: dict[str, object]) -> StreamRecord:
        self._seq += 1
        return StreamRecord(
            seq=self._seq, boot="b", t_unix_s=time.time(), node=self.names[at], kind=kind, v=values
        )

    def _report_samples(self, at: int) -> None:
        """Feed a node's GPU samples. On busy nodes, temperature drifts slowly and power varies each time."""
        chance, busy = self._chance, at % SPARE != 0
        if at % SILENT == 1:
            return
        for gpu, figures in enumerate(self._figures[at]):
            figures[0] += 0.1 * (62 - figures[0]) * 0.1 + chance.gauss(0, 0.3)
            figures[1] += 0.3 * (640 - figures[1]) + chance.gauss(0, 15)
            figures[2] = min(100.0, max(60.0, 97 + chance.gauss(0, 2)))
            reported = {"temp_c": figures[0], "power_w": figures[1], "util_pct": figures[2]}
            if not busy:
                reported = {"temp_c": 31.0 + gpu % 3, "power_w": 71.0, "util_pct": 0.0}
            self._feed(self._record(at, "sample", {"device": f"gpu:{gpu}", "v": reported}))

    def _report_status(self, at: int) -> None:
        name, rack = self.names[at], self.names[at][:4]
        url, silent, spare = f"https://{name}:7443", at % SILENT == 1, at % SPARE == 0
        status = NodeStatus(
            node=name,
            url=url,
            serial=name,
            boot_id="b",
            version="1",
            now_unix_s=time.time(),
            rack=rack,
            gpus=GPUS,
            driver="570.86.15",
            cordoned=at % CORDONED == 2,
            cordon_reason="a fan is replaced" if at % CORDONED == 2 else "",
            ranks=[] if spare else self._ranks(at),
            spares=[SpareStatus(session=f"s-{at}", pid=7, connected=True, state="parked")] if spare else [],
        )
        self.controller.fleet.poll.nodes[name] = Node(
            name=name,
            url=url,
            rack=rack,
            reachable=not silent,
            error="timed out" if silent else "",
            seen_unix_s=time.time(),
            status=status,
        )

    def _ranks(self, at: int) -> list[RankStatus]:
        job, first = at // JOB_NODES, at % JOB_NODES * GPUS
        step = 1000 + int((time.time() - self._begun_unix_s) / STEP_S)
        return [
            RankStatus(
                job=f"pretrain-{job:02}",
                rank=first + gpu,
                world_size=JOB_NODES * GPUS,
                session=f"{at}-{gpu}",
                pid=1000 + gpu,
                epoch=1,
                step=step,
                connected=True,
                step_s_median=STEP_S + self._chance.gauss(0, 0.0002),
                loss=2.5,
                gpus=[gpu],
            )
            for gpu in range(GPUS)
        ]


def serve(home: Path, nodes: int) -> None:
    """Serves the controller's socket of a home until it is killed."""
    with suppress(KeyboardInterrupt):
        asyncio.run(_serve(home, nodes))


async def _serve(home: Path, nodes: int) -> None:
    fleet = Fleet(home, nodes)
    gc.freeze()
    runner = web.AppRunner(Service(fleet.controller, asyncio.Event()).application(), access_log=None)
    await runner.setup()
    draft = home / "draft.sock"
    await web.UnixSite(runner, os.fspath(draft)).start()
    draft.rename(home / "controller.sock")  # appears only once it is served
    begun_s, part = time.monotonic(), 0
    while True:
        fleet.turn(part)
        part += 1
        await asyncio.sleep(max(0.0, begun_s + part / TURNS - time.monotonic()))


def print_stages(home: Path, nodes: int) -> None:
    """Print the cost of one live update, by stage."""

    async def counted() -> dict[str, float]:  # a controller needs a running event loop
        return stages(home, nodes, 10)

    print(", ".join(f"{name} {value:.1f}" for name, value in asyncio.run(counted()).items()))


def stages(home: Path, nodes: int, times: int) -> dict[str, float]:
    """Return the CPU ms of each stage from controller state to console state, and the update's size."""
    from gridctl.control.api.live import LIVE_S, PictureBuilder
    from gridctl.model.display.live import FleetPicture, Live, update_between

    fleet = Fleet(home, nodes)
    pictures, reported, shown = PictureBuilder(fleet.controller), None, FleetPicture()
    spent: dict[str, float] = {}

    def spend(name: str, begun_s: float) -> float:
        now_s = time.process_time()
        spent[name] = spent.get(name, 0.0) + (now_s - begun_s) * 1000
        return now_s

    for turn in range(SETTLED + times):
        for part in range(TURNS):
            fleet.turn(turn * TURNS + part)
        if turn == SETTLED:
            spent.clear()
        pictures._built_s = time.monotonic() - LIVE_S  # a second has passed
        at_s = time.process_time()
        now = pictures.current()
        at_s = spend("picture", at_s)
        line = update_between(reported, now)
        at_s = spend("diff", at_s)
        encoded = msgspec.json.encode(line)
        at_s = spend("encode", at_s)
        decoded = msgspec.json.decode(encoded, type=Live)
        at_s = spend("decode", at_s)
        shown = shown.updated(decoded)
        spend("apply", at_s)
        spent["bytes"] = spent.get("bytes", 0) + len(encoded)
        spent["rows"] = spent.get("rows", 0) + len(line.nodes) + len(line.figures)
        reported = now
    return {name: value / times for name, value in spent.items()}
