"""The job page: its text and plots, the period they cover, and its queries."""

import math

import pytest
from msgspec.structs import replace
from textual.pilot import Pilot

from gridagent.wire import Protection, StepEntry
from gridagent.wire.protection import Restarts
from gridagent.wire.sizes import Sizes
from gridctl.errors import Refused
from gridctl.model.display.live import JobRow, Live
from gridctl.model.fleet import Job, Rank
from gridctl.model.recovery.fixes import WAIT, Fix, Stall
from gridctl.model.recovery.protection import JobProtection
from gridctl.model.recovery.quorum import Quorum
from gridctl.model.recovery.sizes import SmallerSpan
from gridctl.model.runs import Run, StepRun
from gridctl.tui.data.series import JobPoints
from gridctl.tui.views.chooser import Chooser
from gridctl.tui.views.job import merged_points
from gridctl.tui.views.lists import ListView
from support.console.asked_world import FakeClientHarness, painted
from support.console.console_world import FULL_UPDATE, HEALTH, HOSTILE, NODES, T0, play
from support.marks import first_tuple_in_ci, in_full

ROW = JobRow(name="llm", state="training", world_size=2, ranks=2, epoch=1, step=7, loss=2.5, step_s=0.25,
             nodes=["n1", "n2"])  # fmt: skip
RANK = Rank(job="llm", rank=0, node="n1", session="s", pid=1, epoch=1, step=7, state="training",
            step_s_median=0.25, loss=2.5, t_step_unix_s=T0 - 3)  # fmt: skip
LOST = replace(RANK, rank=1, node="n2", state="lost", loss=None, step_s_median=0.0)
JOB = Job(name="llm", world_size=2, epoch=1, step=7, state="training", ranks=[RANK, LOST])
STEPS = [StepEntry(step, T0 - 10 + step, 0.2, 3.0 - step / 10) for step in range(5)]
CUT = {"cut_ms": 125.0, "epoch": 1, "boundary_step": 60, "outcome": "commit"}
STEP = StepRun(name="cut", text="", state="done", values=["no", CUT, {"cut_ms": "x"}])
RUN = Run(id="r-1", plan="p-1", incident="i-1", node="n2", job="llm", who="ann", state="done", steps=[STEP])


def world_with(row: JobRow = ROW) -> FakeClientHarness:
    world = FakeClientHarness(replace(FULL_UPDATE, jobs=[row], runs=[RUN]))
    world.answers.known |= {"jobs": [JOB], "steps/llm": STEPS}
    return world


@pytest.mark.costly
@pytest.mark.parametrize("size", first_tuple_in_ci((80, 24), (40, 10), (300, 100)))
def test_plots_ranks_handovers_and_the_link_to_its_nodes(size: tuple[int, int]) -> None:
    world = world_with()

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("3", "enter")
        await world.until(pilot, lambda: "n2" in world.page("job") and "LOST" in world.page("job"))
        world.lines.put(Live(t_unix_s=T0 + 1, jobs=[replace(ROW, step=8, loss=2.25, epoch=2)]))
        await world.until(pilot, lambda: "lowest 2.25, highest 3" in world.page("job"))
        text = world.page("job")
        for words in (
            "ranks:       2 of 2 active",
            "live data since 1970-01-12 13:46:40 UTC",
            "from the controller, from step 0",
            "4 s ago",
            "250 ms",
            "generation 1 -> 2, at step 8",
            "r-1: DONE, from n2, by ann",
            "commit: generation 1 from step 60, pause 0.125 s",
            "checkpoint:  unknown",
        ):
            assert words in text, (words, text)
        assert text.index("LOST") < text.index("training     "), "ranks that are not training come first"
        if size[1] >= 20:
            await world.until(pilot, lambda: any("⠀" < c <= "⣿" for c in painted(world)))
            assert "Step time (s)" in painted(world)
        await pilot.press("enter")
        nodes = world.app.views["nodes"]
        assert isinstance(nodes, ListView)
        assert str(nodes.where) == 'ranks~="^llm/"'

    play(world, test, size)


def test_ascii_mode() -> None:
    world = world_with()
    world.app.views["job"].ascii = True

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("3", "enter")
        await world.until(pilot, lambda: "LOST" in world.page("job"))
        assert world.page("job").isascii()

    play(world, test)


@pytest.mark.costly
@pytest.mark.parametrize("loss", [math.nan, 1e308, *in_full(None, math.inf, -math.inf)])
def test_a_non_finite_loss_breaks_nothing(loss: float | None) -> None:
    world = world_with(replace(ROW, loss=loss))
    world.answers.known["steps/llm"] = [*STEPS, StepEntry(5, T0 - 4, math.inf, loss)]

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("3", "enter")
        await world.until(pilot, lambda: "LOST" in world.page("job"))
        world.lines.put(Live(t_unix_s=T0 + 1, jobs=[replace(ROW, step=8, loss=-1.0)]))
        await world.until(pilot, lambda: "lowest -1" in world.page("job"))
        if loss != 1e308:
            assert "points missing or not finite" in world.page("job")

    play(world, test)


def test_the_list_and_the_page_call_a_hung_job_stalled() -> None:
    world = world_with()
    stall = Stall(job="llm", cause="a hang", fix=Fix(action=WAIT, text="wait"))

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("3")
        jobs = world.app.views["jobs"]
        await world.until(pilot, lambda: jobs.row() and jobs.row().state == "training")
        world.lines.put(Live(t_unix_s=T0 + 1, stalls=[stall]))
        await world.until(pilot, lambda: jobs.row().state == "stalled")
        await pilot.press("enter")
        await world.until(pilot, lambda: "state:       STALLED" in world.page("job"))

    play(world, test)


def test_it_shows_what_protection_is_wanted_and_missing() -> None:
    world = world_with()
    found = JobProtection(job="llm", wanted={"snapshots": "as advised"}, missing={"spare": "none is parked"})
    world.answers.known["/v1/protection?job=llm"] = [found]

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("3", "enter")
        await world.until(pilot, lambda: "NO spare: none is parked" in world.page("job"))
        assert "snapshots wanted: as advised" in world.page("job")

    play(world, test)


def test_it_shows_the_size_of_a_smaller_job_and_what_that_has_cost() -> None:
    world = world_with()
    protection = Protection(restarts=Restarts(used=1, most=9, attempt=1, sizes=Sizes(2, 4)))
    world.answers.known["jobs"] = [replace(JOB, ranks=[replace(RANK, protection=protection), LOST])]
    span = SmallerSpan(job="llm", from_unix_s=T0 - 80, until_unix_s=T0, ranks=2, full_ranks=4)
    world.answers.known["/v1/protection?job=llm"] = [JobProtection(job="llm", smaller=[span])]

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("3", "enter")
        await world.until(pilot, lambda: "2 of 4 ranks, within --nnodes 2:4" in world.page("job"))
        await world.until(pilot, lambda: "2 ranks for 80 s, which cost about 40 s" in world.page("job"))

    play(world, test)


def test_there_is_no_loss_plot_before_a_loss_is_reported() -> None:
    world = world_with(replace(ROW, loss=None, step_s=0.0))
    world.answers.known["steps/llm"] = []

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("3", "enter")
        await world.until(pilot, lambda: "LOST" in world.page("job"))
        assert "loss: no values reported yet" in world.page("job")
        assert "for earlier data, use gridctl ask" in world.page("job")

    play(world, test)


def test_ranks_are_queried_periodically_and_stay_when_the_query_fails() -> None:
    world = world_with()

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("3", "enter")
        await world.until(pilot, lambda: "LOST" in world.page("job"))
        for second in range(1, 5):
            world.lines.put(Live(t_unix_s=T0 + second, jobs=[replace(ROW, step=7 + second)]))
            await world.until(pilot, lambda second=second: world.app.picture.t_unix_s == T0 + second)
        assert world.answers.asked.count("jobs") == 1
        world.answers.known["jobs"] = Refused("unknown-job", "nobody trains")
        world.lines.put(Live(t_unix_s=T0 + 5))
        await world.until(pilot, lambda: "STALE: nobody trains" in world.page("job"))
        assert "LOST" in world.page("job")
        assert not world.app.current_view.has_class("old"), "its row is still updated"
        world.lines.put(None)
        await world.until(pilot, lambda: "STALE: no controller answers" in world.page("job"))
        assert world.app.current_view.has_class("old")
        assert "LOST" in world.page("job")
        world.lines.put(Live(t_unix_s=T0 + 6, jobs=[]))
        await world.until(pilot, lambda: "Job llm does not exist, or no longer does" in world.page("job"))

    play(world, test)


def test_a_job_name_is_escaped_in_the_node_filter() -> None:
    name = 'a"b.c/(d'
    nodes = [replace(NODES[0], ranks=[f"{name}/0"]), NODES[1]]
    world = FakeClientHarness(
        Live(t_unix_s=T0, whole=True, health=HEALTH, nodes=nodes, jobs=[replace(ROW, name=name)])
    )

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("3", "enter", "enter")
        assert "1 of 2" in world.text("foot")

    play(world, test)


@pytest.mark.parametrize("size", first_tuple_in_ci((80, 24), (40, 10)))
def test_untrusted_text_does_not_break_the_job_page(size: tuple[int, int]) -> None:
    row = JobRow(name=HOSTILE, state=HOSTILE, world_size=1, ranks=1, epoch=1, step=1, nodes=[HOSTILE],
                 missing=[HOSTILE])  # fmt: skip
    rank = replace(RANK, node=HOSTILE, state=HOSTILE)
    world = FakeClientHarness(
        replace(FULL_UPDATE, jobs=[row], runs=[replace(RUN, id=HOSTILE, job=HOSTILE, text=HOSTILE)])
    )
    world.answers.known |= {"jobs": [replace(JOB, name=HOSTILE, ranks=[rank])], f"steps/{HOSTILE}": []}

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("3", "enter")
        await world.until(pilot, lambda: "RANK" in world.page("job"))
        assert not {"\x1b", "\u202e", "\x07"} & set(world.page("job") + world.text("foot"))
        assert max(map(len, world.page("job").splitlines())) < 1000
        await pilot.press("o", "escape")

    play(world, test, size)


def test_local_points_are_merged_before_and_after_the_stored_steps() -> None:
    points = JobPoints(T0)
    for at in (-20, -8, 5):
        points.record(replace(ROW, step=at), T0 + at)
    assert [point.t_unix_s - T0 for point in merged_points(points, STEPS)] == [-20, -10, -9, -8, -7, -6, 5]
    assert merged_points(points, []) == points.points


def test_related_items_get_keys_until_the_keys_run_out() -> None:
    nodes = [replace(NODES[0], name=f"m{at:02}") for at in range(40)]
    nodes[33] = replace(nodes[33], verdict="faulty")
    row = replace(ROW, nodes=[node.name for node in nodes])
    world = FakeClientHarness(Live(t_unix_s=T0, whole=True, health=HEALTH, nodes=nodes, jobs=[row]))

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("3", "enter", "o")
        chooser = world.app.views["job"].query_one(Chooser)
        assert chooser.has_class("open")
        assert "1  node      m33" in chooser.text, "unhealthy nodes come first"
        assert "and 9 more: see the list views" in chooser.text
        await pilot.press("j", "k", "escape")
        assert not chooser.has_class("open")
        assert world.app.current_view.name == "job", "Esc only closed it"
        await pilot.press("o", "1")
        assert "gridctl nodes m33" in world.text("foot")
        await pilot.press("o", "9")
        assert "gridctl nodes m33" in world.text("foot"), "an unassigned key does nothing"
        await pilot.press("escape", "escape")
        assert world.app.current_view.name == "job"

    play(world, test)


def test_a_quorum_job_shows_who_is_left_out() -> None:
    world = world_with(replace(ROW, quorum=Quorum(replicas=4, needed=3, left_out=[1], late=[2])))

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("3", "enter")
        await world.until(pilot, lambda: "3 of 4 replicas, 3 needed" in world.page("job"))
        for words in ("left out:    replica 1", "replica 2; late gradients are dropped", "identical:   NO"):
            assert words in world.page("job")

    play(world, test)
