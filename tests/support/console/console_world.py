"""A console on a small made-up fleet."""

import asyncio
import queue
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

from textual.pilot import Pilot
from textual.widgets import Static

from gridctl.client.api import Client
from gridctl.errors import NoResponse
from gridctl.model.display.live import Health, IncidentRow, JobRow, Live, NodeRow
from gridctl.model.runs import Incident, TimelineEntry
from gridctl.tui.app import ConsoleApp
from gridctl.tui.settings.preferences import Preferences, SavedLayouts
from gridctl.tui.settings.themes import themes
from gridctl.tui.views.detail import PageView

T0 = 1_000_000.0
HOSTILE = "[/dev/nvidia0] [red]x\x1b[31m\x07\u202e\u0301 " + "é" * 10_000
NODES = [
    NodeRow(name="n1", rack="r1", state="ready", verdict="healthy", gpus=2, devices="..", temp_c=[50, 51],
            risk=1),
    NodeRow(name="n2", rack="r1", state="ready", verdict="faulty", gpus=2, devices=".f", temp_c=[50, 90],
            risk=99,
            incident="i-1", why="gpu:1: ecc: Xid 48"),
    NodeRow(name="n3", rack="r2", state="unreachable", verdict="blind", gpus=2, devices="??",
            silent_since_unix_s=T0 - 60),
]  # fmt: skip
HEALTH = Health(fleet="prod", pid=1, version="0", mode="acting")
FULL_UPDATE = Live(
    t_unix_s=T0,
    whole=True,
    health=HEALTH,
    nodes=NODES,
    jobs=[JobRow(name="llm", state="training", world_size=2, ranks=2, epoch=1, step=7, nodes=["n1", "n2"])],
    incidents=[
        IncidentRow(id="i-1", state="open", kind="ecc", node="n2", title="ecc on n2", severity="fatal")
    ],
)


class ConsoleHarness:
    """Feeds the app the live updates that a test queues."""

    def __init__(
        self,
        *lines: Live,
        saved_layouts: SavedLayouts | None = None,
        keys: dict[str, str] | None = None,
        ascii: bool = False,  # noqa: A002
    ) -> None:
        self.lines: queue.Queue[Live | None] = queue.Queue()
        for line in lines:
            self.lines.put(line)
        self.now_s = 0.0
        preferences = Preferences(
            theme="dark", saved_layouts=saved_layouts or SavedLayouts(None), keys=keys or {}, ascii=ascii
        )
        known = themes(Path("/nonexistent"))
        self.app = ConsoleApp(self.listen, self.connect, known, preferences, clock=lambda: self.now_s)

    def connect(self) -> Client:
        raise NoResponse("no controller answers")

    def listen(self) -> Iterator[Live]:
        while (line := self.lines.get()) is not None:
            yield line
        raise NoResponse("no controller answers")

    async def until(self, pilot: Pilot[None], condition: Callable[[], bool]) -> None:
        for _ in range(500):
            await pilot.pause()
            if condition():
                return
            await asyncio.sleep(0.01)
        raise AssertionError((self.text("top"), self.text("foot")))

    def text(self, name: str) -> str:
        return str(self.app.query_one(f"#{name}", Static).render())

    def page(self, name: str) -> str:
        view = self.app.views[name]
        assert isinstance(view, PageView)
        return view.text

    def lines_of(self, name: str) -> str:
        view: Any = self.app.views[name]
        widget = view.heat if name == "fleet" else view.table
        return "\n".join(widget.lines(widget.size.width, widget.size.height))


def play(
    world: ConsoleHarness, test: Callable[[Pilot[None]], Awaitable[None]], size: tuple[int, int] = (100, 30)
) -> None:
    async def run() -> None:
        async with world.app.run_test(size=size, notifications=True) as pilot:
            await world.until(pilot, lambda: "prod" in world.text("top"))
            await test(pilot)
        world.lines.put(None)

    asyncio.run(run())


PART = {"name": "recovery if it fails", "gpu_h": 3.1, "usd": 7.75, "how": "3 GPUs", "basis": "base rate"}
COST = {"gpu_h": 3.1, "usd": 7.75, "parts": [PART]}
CHOICE = {
    "incident": "i-1", "type": "choice", "action": "swap_now", "wanted": "evacuate_device",
    "why": ["a decisive finding"], "automatic": False, "cheapest": "watch", "uncertain": True,
    "p_24h": 0.91, "basis": "its own record",
    "alternatives": [
        {"action": "watch", "cost": COST},
        {"action": "evacuate_device", "cost": COST, "refused": "no spare for one GPU"},
        {"action": "swap_now", "cost": {"gpu_h": 0.0125, "usd": None, "parts": []}},
    ],
}  # fmt: skip
FINDING = {
    "type": "finding", "t_unix_s": T0, "device": "gpu:1", "kind": "ecc", "severity": "fatal",
    "action": "evacuate_and_reset_gpu", "preempt_job": True, "why": ["Xid 48: a double bit error"],
    "raw": ["NVRM: Xid (PCI:0000:9b:00): 48"], "rule": "xid.48",
}  # fmt: skip
INCIDENT = Incident(
    id="i-1", kind="ecc", state="open", title="ecc on n2", node="n2", job="llm", opened_unix_s=T0 - 90,
    acked_by="ann", assigned_to="bob", findings=[FINDING, FINDING], choice=CHOICE,
    decision={"decision": "swap_now", "rules": ["xid.48"], "why": ["Xid 48"], "action": "x"},
    plans=["p-1"], runs=["r-1", "r-0"],
    evidence=[{"id": "e", "state": "collected", "node": "n2", "who": "ann", "taken_unix_s": T0,
               "file": "/e/n2.tar.gz", "bytes": 4096, "sha256": "c" * 64}],
    notes=[{"t_unix_s": T0 + 2, "who": "ann", "reason": "the fan\nwas loud"}],
    links=[{"t_unix_s": T0 + 1, "who": "bob", "value": "https://tickets/1", "reason": "the RMA"}],
    timeline=[TimelineEntry(t_unix_s=T0 + at, kind="finding", what=f"moment {at}") for at in range(3)],
)  # fmt: skip
