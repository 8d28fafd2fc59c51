"""The overview: its verdict, its panels and its keys."""

import random

import pytest
from msgspec.structs import replace
from textual.pilot import Pilot

from gridagent.wire import StepEntry
from gridctl.model.fleet import Spare
from gridctl.model.live import JobRow, Picture, Safeguards, Saved
from gridctl.tui.views.overview.fleet_map import rack_lines
from gridctl.tui.views.overview.safety import judge
from gridctl.tui.widgets.heatmap import Group
from support.console.asked_world import FakeClientHarness, painted
from support.console.console_world import FULL_UPDATE, NODES, T0, play

SAVED = Saved(job="llm", step=5, path="/c", t_unix_s=T0 - 60)
JOB = JobRow(
    name="llm",
    state="training",
    world_size=2,
    ranks=2,
    epoch=1,
    step=99,
    nodes=["n1"],
    saved=SAVED,
    safeguards=Safeguards(waits=True, replicas=True),
)
SAFE = replace(FULL_UPDATE, jobs=[JOB], spares=[Spare(node="m0", session="s", state="parked")])


def test_any_gap_or_doubt_is_not_safe() -> None:
    picture = Picture().updated(SAFE)
    assert judge(JOB, picture).word == "SAFE"
    assert judge(JOB, replace(picture, spares=[])) == ("EXPOSED", "no spare")
    for job, word in (
        (replace(JOB, state="standing"), "STOPPED"),
        (replace(JOB, nodes=["n2"]), "AT RISK"),
        (replace(JOB, nodes=["n3"]), "UNKNOWN"),
        (replace(JOB, safeguards=None), "UNKNOWN"),
        (replace(JOB, t_step_unix_s=T0 - 600), "UNKNOWN"),
        (replace(JOB, safeguards=Safeguards(waits=True)), "EXPOSED"),
        (replace(JOB, saved=replace(SAVED, state="damaged")), "EXPOSED"),
    ):
        assert judge(job, picture).word == word


@pytest.mark.parametrize(("count", "size"), [(2, (80, 24)), (1248, (80, 24)), (254, (200, 60))])
def test_panels_keys_and_a_lost_controller(count: int, size: tuple[int, int]) -> None:
    more = [replace(NODES[0], name=f"m{at}", rack=f"r{at // 32:03}", ranks=["llm/0"]) for at in range(count)]
    world = FakeClientHarness(replace(SAFE, nodes=NODES[:2] + more))
    world.answers.known["steps/llm"] = [StepEntry(at, T0 - 99 + at, 0.2, 9 / (at + 9)) for at in range(99)]

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("0")
        expected = ("SAFE  1 job", "X 1 faulty", "ecc on n2", "m0 parked", "█")
        await world.until(pilot, lambda: all(text in painted(world) for text in expected))
        world.lines.put(None)
        await world.until(pilot, lambda: "SAFE" not in painted(world))
        await pilot.press("tab", "tab", "enter")
        await world.until(pilot, lambda: world.app.current_view.name == "incident")

    play(world, test, size)


def test_the_map_fits_and_never_hides_a_fault_in_the_selected_rack() -> None:
    chance = random.Random(1)
    for _ in range(100):
        racks = [
            Group(f"r{r}", [f"{r}-{n}" for n in range(chance.randint(1, 70))])
            for r in range(chance.randint(1, 50))
        ]
        width, height, at = chance.randint(20, 200), chance.randint(1, 30), chance.randrange(len(racks))
        states = {name: "training" for rack in racks for name in rack.nodes}
        states[chance.choice(racks[at].nodes)] = "faulty"
        lines = [
            "".join(text for text, _ in line) for line in rack_lines(racks, states, width, height, at)[0]
        ]
        assert len(lines) <= height
        assert max(map(len, lines)) <= width
        assert "".join(lines).count("X") == 1
