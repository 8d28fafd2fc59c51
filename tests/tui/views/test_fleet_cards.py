"""The fleet view fills the room that its map leaves with the GPUs' readings."""

import pytest
from msgspec.structs import replace

from support.console.asked_world import FakeClientHarness, painted
from support.console.console_world import FULL_UPDATE, NODES, play


def fleet(count):
    nodes = [
        replace(NODES[0], name=f"m{at:03}", rack=f"r{at // 8:02}", temp_c=[at] * NODES[0].gpus)
        for at in range(count)
    ]
    return FakeClientHarness(replace(FULL_UPDATE, nodes=nodes))


@pytest.mark.costly
@pytest.mark.parametrize("size", [(80, 24), (200, 60)])
def test_the_cards_follow_the_cursor(size):
    world = fleet(32)

    async def test(pilot):
        await pilot.press("1")
        await world.until(pilot, lambda: " 0°C" in painted(world))
        await pilot.press("G")
        await world.until(pilot, lambda: "31°C" in painted(world))

    play(world, test, size)


def test_a_large_map_keeps_all_the_room():
    world = fleet(256)

    async def test(pilot):
        await pilot.press("1")
        await world.until(pilot, lambda: "m000" in painted(world) and "°C" not in painted(world))

    play(world, test, (80, 24))
