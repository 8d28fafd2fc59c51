"""A simulated user who presses keys and reads the console, in this process, against a real controller."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

from textual.pilot import Pilot
from textual.widgets import Static

from gridctl.cli.context import Console
from gridctl.client.api import Client
from gridctl.control import ensure
from gridctl.model.display.live import Live
from gridctl.tui.actions.confirm import Confirm
from gridctl.tui.app import ConsoleApp
from gridctl.tui.settings.preferences import Preferences
from gridctl.tui.settings.themes import themes
from gridctl.tui.views.detail import PageView
from support.fleets.swap_fleet import SwapFleet

PATIENCE_S = 120.0


def console(fleet: SwapFleet) -> ConsoleApp:
    def client() -> Client:
        return ensure(fleet.home)

    def listen() -> Iterator[Live]:
        with client() as controller:
            yield from controller.live()

    why_not = Console(fleet.home, read_only=False).read_only_reason
    return ConsoleApp(listen, client, themes(Path("/nonexistent")), Preferences("ann@here", why_not))


class Person:
    """A user of the console."""

    def __init__(self, pilot: Pilot[None], app: ConsoleApp) -> None:
        self.pilot, self.app = pilot, app

    def foot(self) -> str:
        return str(self.app.query_one("#foot", Static).render())

    def top(self) -> str:
        return str(self.app.query_one("#top", Static).render())

    def page(self, name: str = "runbook") -> str:
        view = self.app.views[name]
        assert isinstance(view, PageView)
        return view.text

    async def presses(self, *keys: str) -> None:
        await self.pilot.press(*keys)

    async def types(self, text: str) -> None:
        await self.pilot.press(*("space" if letter == " " else letter for letter in text))

    async def sees(self, what: str, condition: Callable[[], bool]) -> None:
        end_s = asyncio.get_running_loop().time() + PATIENCE_S
        while not condition():
            assert asyncio.get_running_loop().time() < end_s, (what, self.foot(), self.page())
            await asyncio.sleep(0.05)

    async def question(self) -> Confirm:
        await self.sees(
            "a question", lambda: isinstance(self.app.screen, Confirm) and self.app.screen.accepts_input
        )
        assert isinstance(self.app.screen, Confirm)
        return self.app.screen


def sit(
    fleet: SwapFleet, play: Callable[[Person], Awaitable[None]], size: tuple[int, int] = (100, 40)
) -> None:
    """Open the console, run `play`, and close it."""

    async def run() -> None:
        app = console(fleet)
        async with app.run_test(size=(100, 40), notifications=True) as pilot:
            person = Person(pilot, app)
            await person.sees("the fleet", lambda: f"{len(fleet.agents)} nodes" in person.top())
            await play(person)

    asyncio.run(run())
