"""The console's header says when the controller lags."""

from msgspec.structs import replace
from textual.pilot import Pilot

from gridctl.model.display.live import Live
from support.console.console_world import FULL_UPDATE, HEALTH, ConsoleHarness, play


def test_the_lag_shows_and_goes_while_nothing_else_changes() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    def send(lag_s: float) -> None:
        world.lines.put(Live(t_unix_s=FULL_UPDATE.t_unix_s, health=replace(HEALTH, lag_s=lag_s)))

    async def test(pilot: Pilot[None]) -> None:
        send(4.2)
        await world.until(pilot, lambda: "CONTROLLER 4 s BEHIND" in world.text("top"))
        send(31.0)
        await world.until(pilot, lambda: "CONTROLLER 31 s BEHIND" in world.text("top"))
        send(0.0)
        await world.until(pilot, lambda: "BEHIND" not in world.text("top"))

    play(world, test, (80, 24))
