"""Picture each screen of the console: on the simulated fleet, then while `gridctl demo` really swaps a node.

python docs/pictures/make.py [FOLDER] [--size 80x24 --size 200x60] [--only simulation|swap|stalls]
"""

import argparse
import asyncio
import html
import os
import re
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

from textual.pilot import Pilot
from textual.widgets import Static

from gridctl.actions.catalog import PLACES
from gridctl.client.api import Client
from gridctl.control import ensure
from gridctl.control.hosted import config
from gridctl.demo import Options, in_temporary_folder, run
from gridctl.demo.night.fleet import JOB, NightFleet
from gridctl.demo.simulation import Simulation, world
from gridctl.home import Home
from gridctl.model.display.live import Live
from gridctl.model.plans import Plan
from gridctl.model.runs import Run
from gridctl.tui.actions.confirm import Confirm
from gridctl.tui.app import ConsoleApp
from gridctl.tui.settings.preferences import Preferences
from gridctl.tui.settings.themes import themes
from gridctl.tui.views.detail import PageView

Size = tuple[int, int]
SIZE, SMALL = (120, 34), (80, 24)
#: A screen is ready when it has not changed for this long, apart from its numbers and charts.
SETTLED_S = 0.8
#: Pictures must not fetch fonts: any local monospace font will do.
_FONT = re.compile(r"@font-face\s*{[^}]*}\s*")
_BRAILLE = re.compile(r'x="([\d.]+)" (y="[\d.]+") textLength="([\d.]+)"[^>]*>([^<]*[\u2800-\u28ff][^<]*)')
DEADLINE_S = 120.0


def on_the_grid(found: re.Match[str]) -> str:
    """Place each character of a chart's line, because few monospace fonts have Braille of their own width."""
    left, text = float(found[1]), html.unescape(found[4])
    width = float(found[3]) / len(text)
    cells = ((left + n * width, html.escape(cell)) for n, cell in enumerate(text) if cell.strip())
    return f"{found[2]}>" + "".join(f'<tspan x="{x:.0f}">{cell}</tspan>' for x, cell in cells)


class Photographer:
    """Drives the console and takes screenshots."""

    def __init__(self, pilot: Pilot[None], app: ConsoleApp, folders: dict[Size, Path], title: str) -> None:
        self._pilot, self._app, self._folders, self._title = pilot, app, folders, title

    async def presses(self, *keys: str) -> None:
        await self._pilot.press(*keys)

    async def types(self, text: str) -> None:
        await self._pilot.press(*("space" if letter == " " else letter for letter in text))

    async def until(self, condition: Callable[[], bool]) -> None:
        end_s = asyncio.get_running_loop().time() + DEADLINE_S
        while not condition():
            if asyncio.get_running_loop().time() > end_s:
                raise SystemExit(f"timed out: {self.foot()}")
            await asyncio.sleep(0.05)

    async def asked(self) -> None:
        await self.until(lambda: isinstance(self._app.screen, Confirm) and self._app.screen.accepts_input)

    def foot(self) -> str:
        return str(self._app.query_one("#foot", Static).render())

    def page(self, name: str) -> str:
        view = self._app.views.get(name)
        return view.text if isinstance(view, PageView) else ""

    async def settles(self) -> None:
        before = None
        for _ in range(30):
            text = re.sub(r"(?s)<style>.*?</style>|<[^>]*>", "", self._app.export_screenshot(simplify=True))
            if (words := re.findall("[A-Za-z]{3,}", text)) == before and not {"Running", "Reading"} & {
                *words
            }:
                return
            before = words
            await asyncio.sleep(SETTLED_S)

    async def takes(self, name: str) -> None:
        for size, folder in self._folders.items():
            # The manual shows that a plan's verdict fits the smallest terminal.
            is_small = name == "plan" and folder == Path(__file__).parent
            await self._pilot.resize_terminal(*(SMALL if is_small else size))
            await self._pilot.pause()
            drawn = self._app.export_screenshot(title=self._title, simplify=True)
            (folder / f"{name}.svg").write_text(_BRAILLE.sub(on_the_grid, _FONT.sub("", drawn)))


def console(home: Home, connect: Callable[[], Client], *, simulated: bool = False) -> ConsoleApp:
    def listen() -> Iterator[Live]:
        with connect() as controller:
            yield from controller.live()

    preferences = Preferences("ann@ops", home=home, simulated=simulated, policy=lambda: config.policy(home))
    return ConsoleApp(listen, connect, themes(home.config / "themes"), preferences)


async def tour(simulation: Simulation, folders: dict[Size, Path]) -> None:
    """Open every view of the simulation."""
    simulation.connect().close()
    app = console(simulation.home, simulation.connect, simulated=True)
    async with app.run_test(size=SIZE) as pilot:
        camera = Photographer(pilot, app, folders, "gridctl tui --demo")
        await camera.until(lambda: any(i.node == world.FAULTY and i.choice for i in app.picture.incidents))
        await camera.until(lambda: bool(app.picture.maintenances))
        await camera.until(lambda: bool(app.picture.health and not app.picture.health.lag_s))
        incident = app.picture.nodes[world.FAULTY].incident
        subjects = {
            "rack": "r1",
            "node": world.FAULTY,
            "gpu": f"{world.FAULTY}/3",
            "xid": f"{world.FAULTY}/3/64",
            "job": world.JOBS[0].name,
            "incident": incident,
            "report": incident,
            "planner": "r3n[1-4]",
            "window": app.picture.maintenances[0].id,
            "history": "incident-cost",
        }
        for name, place in PLACES.items():
            if name not in ("nodes", "runbook"):  # the swap shows these
                app.command(f"{name} {subjects.get(name, world.JOBS[0].name * place.about)}".strip())
                if name == "sql":
                    await camera.presses("right", "ctrl+r")
                await camera.settles()
                await camera.takes(name)


async def story(camera: Photographer) -> None:
    """Go from the fleet view to the verified end of the swap."""
    await camera.presses("2")
    await camera.settles()
    await camera.presses("j")
    await camera.takes("nodes")
    await camera.presses("enter")
    await camera.settles()
    await camera.presses("a")
    await camera.takes("acts")
    await camera.presses("s")
    await camera.until(lambda: "To apply" in camera.page("runbook"))
    await camera.takes("plan")
    await camera.presses("A", "a", "a")
    await camera.asked()
    await camera.presses("tab")
    await camera.types("n2")
    await camera.presses("enter")
    await camera.types("failing memory")
    await camera.takes("question")
    await camera.presses("enter")
    await camera.until(lambda: "DONE" in camera.page("runbook"))
    await camera.takes("run")


def at_the_console(client: Client, _: Plan, folders: dict[Size, Path]) -> str:
    """Perform the operator's part of the demo and return the run's id."""
    home = Home.at(Path(os.environ["GRIDCTL_HOME"]))

    async def play() -> None:
        app = console(home, lambda: ensure(home))
        async with app.run_test(size=SIZE) as pilot:
            camera = Photographer(pilot, app, folders, "gridctl: a fleet of four nodes")
            await camera.until(
                lambda: "n2" in app.picture.nodes and app.picture.nodes["n2"].verdict == "faulty"
            )
            await story(camera)

    asyncio.run(play())
    return client.view("runs", Run)[-1].id


async def stalls(fleet: NightFleet, folders: dict[Size, Path]) -> None:
    """Kill a rank and then a node, and bring the job back with the key that fixes."""
    app = console(fleet.home, lambda: Client(fleet.home))
    faults = {
        "dead-rank": lambda: os.kill(fleet.pid_of(2), signal.SIGKILL),
        "lost-node": lambda: fleet.signal_node("n2", signal.SIGKILL),
    }
    async with app.run_test(size=SMALL) as pilot:
        camera = Photographer(pilot, app, folders, "gridctl: a stalled job")
        await camera.until(lambda: sum(spare.state == "parked" for spare in app.picture.spares) == 2)
        await camera.presses("A")
        for name, cause in faults.items():
            await camera.presses("0")
            cause()
            await camera.until(lambda: any(s.fix.plans and s.fix.incident for s in app.picture.stalls))
            fix = app.picture.stalls[0].fix
            await camera.settles()
            await camera.takes(name)
            app.command(f"incident {fix.incident}")
            await camera.settles()
            await camera.takes(f"{name}-incident")
            await camera.presses("a")
            await camera.takes(f"{name}-menu")
            await camera.presses("escape", "f")
            await camera.asked()
            await camera.types(fix.node or JOB)
            await camera.presses("enter")
            await camera.types(name)
            await camera.presses("enter")
            await camera.until(lambda: "DONE" in camera.page("runbook") and not app.picture.stalls)


def terminal_size(text: str) -> Size:
    columns, lines = text.split("x")
    return int(columns), int(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", nargs="?", type=Path, default=Path(__file__).parent)
    parser.add_argument("--size", action="append", type=terminal_size, help="each gets a subfolder")
    parser.add_argument("--only", choices=("simulation", "swap", "stalls"))
    args = parser.parse_args()
    folders = {(w, h): args.folder / f"{w}x{h}" for w, h in args.size} if args.size else {SIZE: args.folder}
    for folder in folders.values():
        folder.mkdir(parents=True, exist_ok=True)
    if args.only in (None, "simulation"):
        with Simulation() as simulation:
            asyncio.run(tour(simulation, folders))
    if args.only in (None, "swap"):
        run(Options(), lambda client, plan: at_the_console(client, plan, folders))
    if args.only in (None, "stalls"):
        with in_temporary_folder(lambda root: NightFleet(root, "ddp")) as fleet:
            fleet.start("")
            fleet.launch(())
            asyncio.run(stalls(fleet, folders if args.size else {SMALL: args.folder}))


if __name__ == "__main__":
    main()
