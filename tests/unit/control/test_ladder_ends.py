"""Whatever happens, and in whatever order, a stalled job ends up training or ended, and never early."""

import asyncio
import logging
import random
import time
from functools import partial

import pytest

from gridagent.wire.sizes import Sizes
from gridctl.control.ladder.observer import FixInputsCache
from gridctl.home import Home
from gridctl.journal.state import JournalState
from gridctl.runbook.fixes import FixInputs
from support.marks import in_rotation
from support.samples.ladder_world import World, virtual_loop

NEW_CONTROLLER = object()


@pytest.fixture
def make_world(tmp_path, caplog):
    with virtual_loop() as loop:
        state = JournalState(Home.at(tmp_path), "test")
        yield partial(_Day, loop, state)
        state.close()
    assert [
        record.message for record in caplog.get_records("call") if record.levelno >= logging.WARNING
    ] == []


class _Day:
    def __init__(self, loop, state, *arguments) -> None:
        self._loop = loop
        self.world = World(state, *arguments)
        self.shown: dict[
            str, list[tuple[float, float]]
        ] = {}  #: job -> when, and the exit that was shown then

    def run(self, events: dict[int, list], length_s: int) -> None:
        self._loop.run_until_complete(self._run(events, length_s))

    async def _run(self, events: dict[int, list], length_s: int) -> None:
        ladder = self.world.ladder()
        for second in range(length_s):
            for event in events.get(second, ()):
                if event is NEW_CONTROLLER:
                    await ladder.close()
                    ladder = self.world.ladder()
                else:
                    event()
            self.world.look()
            await ladder.tick()
            for job, exit_unix_s in self.world.shown_exits().items():
                self.shown.setdefault(job, []).append((time.time(), exit_unix_s))
            await asyncio.sleep(1)
        await ladder.close()


def refuse_leases(world: World, for_s: float) -> None:
    world.refuses_until_s = time.time() + for_s


def test_a_job_is_given_up_at_the_deadline_that_is_shown_also_by_a_new_controller(make_world) -> None:
    day = make_world(3, {"lm": None})
    day.run({1: [partial(day.world.lose, "n1")], 40: [NEW_CONTROLLER]}, 100)
    ended_unix_s, status = day.world.ended["lm"]
    assert status == 75
    last_minute = {
        shown for t_unix_s, shown in day.shown["lm"] if ended_unix_s - 58 < t_unix_s < ended_unix_s
    }
    assert list(last_minute) == [pytest.approx(ended_unix_s, abs=1.5)]
    (incident,) = day.world.state.incidents.open()
    fix = FixInputs(nodes=day.world.nodes, policy=day.world.fleet.policy, observations={}).fix_of(incident)
    assert fix.text == "have n1 checked, which was lost, and start lm again without it"


def test_an_end_that_is_refused_is_tried_until_it_has_happened(make_world) -> None:
    day = make_world(3, {"lm": None})
    world = day.world
    day.run(
        {1: [partial(world.lose, "n1")], 30: [partial(refuse_leases, world, 100)], 90: [NEW_CONTROLLER]}, 150
    )
    assert world.ended["lm"][0] == pytest.approx(world.refuses_until_s, abs=3)
    assert {runner.state for runner in world.of("lm")} == {"ended"}


def test_two_jobs_that_were_given_up_go_on_when_their_node_returns(make_world) -> None:
    day = make_world(3, {"a": None, "b": None})
    world = day.world
    events = {1: [partial(world.lose, "n1")], 30: [partial(refuse_leases, world, 70)]}
    day.run(events | {90: [partial(world.bring_back, "n1")]}, 200)
    assert [job for _, job in world.restarted if world.trains(job)]
    assert all(world.trains(job) != (job in world.ended) for job in "ab")


def test_a_job_with_a_range_goes_on_with_the_largest_size_that_fits(make_world) -> None:
    day = make_world(8, {"any": Sizes(2, 8), "even": Sizes(2, 8, 2), "fixed": None})
    day.run({1: [partial(day.world.lose, "n1")]}, 150)
    sizes = {job: sum(one.state == "running" for one in day.world.of(job)) for job in ("any", "even")}
    assert (sizes, list(day.world.ended)) == ({"any": 7, "even": 6}, ["fixed"])


@pytest.mark.parametrize("seed", [*range(2), *in_rotation(*range(2, 200))])
def test_every_stalled_job_ends_up_training_or_ended(make_world, seed) -> None:
    jobs = {"fixed": None, "any": Sizes(2, 4), "even": Sizes(2, 4, 2)}
    day, chance = make_world(4, jobs, seed), random.Random(seed)
    world = day.world
    world.failure_share = chance.choice([0.0, 0.3, 0.6])
    events: dict[int, list] = {}
    for _ in range(chance.randint(1, 8)):
        second, node = chance.randrange(1, 150), chance.choice(world.names[1:])
        kind = chance.choice(["lose", "lose", "crash", "leases", "controller"])
        own = {
            "lose": partial(world.lose, node),
            "crash": partial(world.crash, chance.choice(list(jobs)), node),
            "leases": partial(refuse_leases, world, chance.uniform(5, 90)),
            "controller": NEW_CONTROLLER,
        }
        events.setdefault(second, []).append(own[kind])
        if kind == "lose" and chance.random() < 0.7:  # often just around the deadline
            events.setdefault(second + chance.choice([10, 64, 67, 70, 120]), []).append(
                partial(world.bring_back, node)
            )
    day.run(events, 700)
    for job in jobs:
        if job not in world.ended:
            assert world.trains(job)
            assert job not in world.state.recoveries.open
            continue
        ended_unix_s, _ = world.ended[job]
        assert {runner.state for runner in world.of(job)} == {"ended"}
        assert all(t_unix_s < ended_unix_s for t_unix_s, restarted in world.restarted if restarted == job)
        shown = [exit_unix_s for t_unix_s, exit_unix_s in day.shown[job] if t_unix_s <= ended_unix_s]
        assert shown[-1] <= ended_unix_s + 1


def test_the_advice_says_that_gridctl_is_recovering_the_job_until_it_has_no_rung(make_world) -> None:
    def note_advice():
        advice.extend(
            stall.fix.text for stall in FixInputsCache(world.fleet, world.monitor).now().stalls.values()
        )

    day = make_world(3, {"lm": Sizes(2, 3)})
    world = day.world
    advice = []
    refuse_leases(world, 100)
    day.run({1: [partial(world.lose, "n1")], **{second: [note_advice] for second in range(2, 60)}}, 60)
    restart = "restart lm from its checkpoint, on 2 of its 3 ranks"
    assert f"gridctl is recovering it; to step in, {restart}" in advice
    assert advice[-1] == restart
