"""Generate the screenshots for the docs: the console on the demo fleet, while a failing node is swapped out.

`gridctl demo` really runs, and the console runs in this process.

    python docs/pictures/make.py [FOLDER]
"""

import asyncio
import os
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from textual.pilot import Pilot
from textual.widgets import Static

from gridctl.client.api import Client
from gridctl.control import ensure
from gridctl.demo import Options, run
from gridctl.home import Home
from gridctl.model.live import Live
from gridctl.model.plans import Plan
from gridctl.model.runs import Run
from gridctl.tui.actions.confirm import Confirm
from gridctl.tui.app import ConsoleApp
from gridctl.tui.settings.preferences import Preferences
from gridctl.tui.settings.themes import themes
from gridctl.tui.views.detail import PageView

SIZE = (100, 30)
#: Pictures must not fetch fonts: any local monospace font will do.
_FONT = re.compile(r"@font-face\s*{[^}]*}\s*")
DEADLINE_S = 120.0


class Photographer:
    """Drives the console and takes screenshots."""

    def __init__(self, pilot: Pilot[None], app: ConsoleApp, folder: Path) -> None:
        self._pilot, self._app, self._folder = pilot, app, folder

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
        view = self._app.views[name]
        assert isinstance(view, PageView)
        return view.text

    async def takes(self, name: str) -> None:
        await self._pilot.pause()
        drawn = self._app.export_screenshot(title="gridctl: a fleet of four nodes", simplify=True)
        (self._folder / f"{name}.svg").write_text(_FONT.sub("", drawn))


async def story(camera: Photographer) -> None:
    """Go from the fleet view to the verified end of the swap."""
    await camera.presses("2", "j")
    await camera.takes("nodes")
    await camera.presses("enter")
    await camera.until(lambda: "memory" in camera.page("node") or "ecc" in camera.page("node"))
    await camera.takes("node")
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
    await camera.presses("enter", "tab", "enter")
    await camera.until(lambda: "DONE" in camera.page("runbook"))
    await camera.takes("run")


def at_the_console(client: Client, _: Plan, folder: Path) -> str:
    """Perform the operator's part of the demo and return the run's id."""
    home = Home.at(Path(os.environ["GRIDCTL_HOME"]))

    def listen() -> Iterator[Live]:
        with ensure(home) as controller:
            yield from controller.live()

    async def play() -> None:
        app = ConsoleApp(listen, lambda: ensure(home), themes(home.config / "themes"), Preferences("ann@ops"))
        async with app.run_test(size=SIZE) as pilot:
            camera = Photographer(pilot, app, folder)
            await camera.until(
                lambda: "n2" in app.picture.nodes and app.picture.nodes["n2"].verdict == "faulty"
            )
            await story(camera)

    asyncio.run(play())
    return client.view("runs", Run)[-1].id


def main(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    run(Options(), lambda client, plan: at_the_console(client, plan, folder))


if __name__ == "__main__":
    main(Path(sys.argv[1]) if len(sys.argv) > 1 else Path(__file__).parent)
