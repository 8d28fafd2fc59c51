"""The view of this machine's training processes."""

import asyncio
from pathlib import Path

from gridctl.errors import NoResponse
from gridctl.tui.app import ConsoleApp
from gridctl.tui.settings.preferences import Preferences
from gridctl.tui.settings.themes import themes
from support.services import nvml_stub

library, stub = nvml_stub.library, nvml_stub.stub


def no_controller():
    raise NoResponse("no controller answers")


def test_a_machine_without_a_fleet_opens_on_its_processes_and_gpus(stub):
    stub.set("count", 2)
    stub.set("1/temp", 61)
    app = ConsoleApp(no_controller, no_controller, themes(Path("/nonexistent")), Preferences(is_bare=True))

    async def run():
        async with app.run_test(size=(80, 24)), asyncio.timeout(300):
            assert app.current_view.name == "running"
            while "GPU 1" not in app.current_view.text:
                await asyncio.sleep(0.1)
            assert " 61 C" in app.current_view.text.splitlines()[-1]

    asyncio.run(run())
