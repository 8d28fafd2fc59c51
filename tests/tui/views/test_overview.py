"""The overview: its verdict, its panels and its keys."""

import random

import pytest
from msgspec.structs import replace
from textual.pilot import Pilot

from gridagent.wire import StepEntry
from gridctl.model.display.live import FleetPicture, JobRow, Live, MaintenanceRow, Safeguards, Saved
from gridctl.model.fleet import Spare
from gridctl.model.recovery.proofs import Proved
from gridctl.tui.views.base import Subject
from gridctl.tui.views.overview import gpus
from gridctl.tui.views.overview.fleet_map import rack_lines
from gridctl.tui.views.overview.safety import headline, judge, judge_jobs
from gridctl.tui.widgets.heatmap import Group
from support.console.asked_world import FakeClientHarness, painted
from support.console.console_world import FULL_UPDATE, NODES, T0, play
from support.marks import first_in_ci

SAVED = Saved(job="llm", step=5, path="/c", t_unix_s=T0 - 60)
JOB = JobRow(
    name="llm",
    state="training",
    world_size=2,
    ranks=2,
    epoch=1,
    step=99,
    loss=2.0,
    nodes=["n1"],
    saved=SAVED,
    safeguards=Safeguards(waits=True, slots=True, node_ranks=1),
)
SAFE = replace(
    FULL_UPDATE,
    nodes=[*NODES, replace(NODES[0], name="m0")],
    jobs=[JOB],
    spares=[Spare(node="m0", session="s", state="parked")],
)


def test_any_gap_or_doubt_is_not_safe() -> None:
    picture = FleetPicture().updated(SAFE)
    assert judge(JOB, picture).word == "SAFE"
    assert judge(JOB, replace(picture, spares=[])) == ("EXPOSED", "no spare")
    for job, word in (
        (replace(JOB, state="standing"), "STOPPED"),
        (replace(JOB, nodes=["n2"]), "AT RISK"),
        (replace(JOB, nodes=["n3"]), "UNKNOWN"),
        (replace(JOB, loss=float("nan")), "AT RISK"),
        (replace(JOB, loss=None, no_loss="nan"), "AT RISK"),
        (replace(JOB, loss=None, no_loss="none"), "SAFE"),
        (replace(JOB, loss=None), "UNKNOWN"),
        (replace(JOB, nodes=["m0"]), "EXPOSED"),  # its spare would fail with it
        (replace(JOB, safeguards=replace(JOB.safeguards, node_ranks=2)), "EXPOSED"),
        (replace(JOB, safeguards=None), "UNKNOWN"),
        (replace(JOB, t_step_unix_s=T0 - 600), "UNKNOWN"),
        (replace(JOB, safeguards=Safeguards(waits=True)), "EXPOSED"),
        (replace(JOB, saved=replace(SAVED, state="damaged")), "EXPOSED"),
    ):
        assert judge(job, picture).word == word
    for name, change in (
        ("n1", {"frozen": ["fleet"]}),
        ("m0", {"state": "cordoned"}),
        ("m0", {"verdict": "faulty"}),
    ):
        changed = picture.updated(Live(t_unix_s=T0, nodes=[replace(picture.nodes[name], **change)]))
        assert judge(JOB, changed).word == "EXPOSED"


def test_only_a_recovery_that_the_job_has_and_that_is_proved_makes_it_safe() -> None:
    picture = FleetPicture().updated(SAFE)
    word, why = judge(replace(JOB, proved=Proved(["swap", "standby", "snapshot"])), picture)
    assert (word, why.partition("; ")[2]) == ("SAFE", "proved: swap, slot")
    for rungs in ([], ["swap"], ["swap", "standby"], ["swap", "replica"]):
        job = replace(JOB, proved=Proved(rungs, "change this"))
        assert judge(job, picture) == ("EXPOSED", "no recovery is proved: change this")
    guards = Safeguards(restarts_left=3, node_ranks=1)
    assert judge(replace(JOB, safeguards=guards), picture) == ("EXPOSED", "no restart has been tried")
    assert judge(replace(JOB, safeguards=replace(guards, restarted=True)), picture).word == "SAFE"


def test_a_silent_idle_node_is_only_mentioned() -> None:
    picture = FleetPicture().updated(SAFE)
    assert headline(judge_jobs(picture), picture) == ("SAFE", "1 job protected; no answer from 1 other node")
    assert headline([], picture).word == "UNKNOWN"


def test_histograms_count_each_current_reading_once_and_cards_fit() -> None:
    chance, fitted = random.Random(2), 0
    for _ in range(100):
        values = [chance.randint(-5, 2000) for _ in range(chance.randint(1, 16))]
        row = replace(NODES[0], power_w=[*values, None])
        lines = gpus.histogram([row, replace(row, stale_since_unix_s=T0)], "power_w", 40)
        assert sum(int(line[-1][0]) for line in lines) == len(values)
        count, width, height = chance.randint(1, 64), chance.randint(1, 200), chance.randint(1, 60)
        grid = gpus.card_grid(count, len(values), width, height)
        assert bool(grid) == ((width // gpus.CARD_CELLS) * (height // 2) >= count), "the smallest has 2 lines"
        if grid:
            fitted += 1
            assert grid[0] * (height // len(gpus.card(row, width // grid[0], grid[1]))) >= count
    assert fitted > 20


def test_clicks_the_maintenance_panel_and_the_fleet_views_marks() -> None:
    changes = ({"spare": "parked"}, {"state": "cordoned"}, {"state": "quarantined"})
    nodes = [replace(NODES[0], name=f"m{at}", **change) for at, change in enumerate(changes)]
    due = MaintenanceRow(
        id="w", state="scheduled", nodes="m[1-2]", work="bios", start_unix_s=T0 + 30, end_unix_s=T0 + 99
    )
    world = FakeClientHarness(replace(SAFE, nodes=nodes, maintenances=[due]))

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("0")
        for text, subject in (("in 30 s", Subject("maintenance", "w")), ("C m1", Subject("node", "m1"))):
            await world.until(pilot, lambda text=text: text in painted(world))
            lines = enumerate(painted(world).splitlines())
            await pilot.click(offset=next((line.index(text), y) for y, line in lines if text in line))
            await world.until(pilot, lambda subject=subject: world.app.current_view.subject() == subject)
        running = replace(due, state="running", phases={"renewed": 1, "waiting": 1})
        world.lines.put(Live(t_unix_s=T0 + 31, maintenances=[running]))
        await world.until(pilot, lambda: "running 1/2" in painted(world) and "m[1-2] bios" in painted(world))
        await pilot.press("1")
        await world.until(pilot, lambda: "then a cell for each GPU" in painted(world))
        await world.until(pilot, lambda: all(mark in painted(world) for mark in ("m0S", "m1C", "m2Q")))

    play(world, test, (80, 24))


@pytest.mark.parametrize(("count", "size"), first_in_ci((2, (80, 24)), (1248, (80, 24)), (254, (200, 60))))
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


def test_a_replay_charts_the_steps_played_and_forgets_them_on_a_rewind(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = FakeClientHarness(SAFE)
    monkeypatch.setattr(type(world.app), "replaying", "a recording")

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("0")
        for step in (101, 102):
            world.lines.put(Live(t_unix_s=T0 + step, jobs=[replace(JOB, step=step)]))
            await world.until(pilot, lambda step=step: f"step {step}" in painted(world))
        world.lines.put(Live(t_unix_s=T0, jobs=[replace(JOB, step=50)]))
        await world.until(pilot, lambda: painted(world).count("step 50") == 2)  # both ends of the axis

    play(world, test, (120, 36))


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
