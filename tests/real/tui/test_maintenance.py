"""A whole maintenance window in the console, with keys alone: real agents, job and controller.

Each key of the maintenance views is read off the screen, as a first-time user would, at 80x24.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable
from typing import Any, cast

import pytest

from gridctl.actions.maintenance import maintenances
from gridctl.model.runs import Run
from support.fleets.console_person import PATIENCE_S, Person, console
from support.fleets.crash_fleet import no_spare
from support.fleets.fleet import Job
from support.fleets.maintenance_site import Site, site_of
from support.fleets.swap_fleet import wait_for


class Newcomer(Person):
    """Knows only what is on the screen."""

    async def reads(self, pattern: str) -> re.Match[str]:
        end_s = asyncio.get_running_loop().time() + PATIENCE_S
        while True:
            screen = "\n".join(strip.text for strip in self.app.screen._compositor.render_strips())
            if found := re.search(pattern, screen):
                return found
            assert asyncio.get_running_loop().time() < end_s, f"{pattern}\n{screen}"
            await asyncio.sleep(0.1)

    async def chooses(self, label: str) -> None:
        """Press the key that the panel "Next" offers with this label."""
        key = (await self.reads(rf"(?s)─ Next .*?  (\w|Enter) {label} "))[1]
        await self.presses(key.replace("Enter", "enter"))

    async def fills(self, *texts: str) -> None:
        """Overwrite one field after another; "" keeps a field."""
        for text in texts:
            await self.types(text)
            await self.presses("tab")

    async def confirms(self, *texts: str) -> None:
        await self.question()
        await self.presses("tab")
        await self.fills(*texts)
        await self.presses("enter")

    async def confirms_plan(self) -> str:
        name = (await self.reads(r"Maintenance (m-\w+): planned"))[1]
        await self.chooses("confirm")
        if "ARMED" not in self.top():
            await self.confirms()
        await self.reads("jobs whose ranks move")
        await self.confirms(name, "fans")
        return name

    async def finishes_work(self, node: str) -> None:
        await self.reads(f"Your turn: work on {node}")
        await self.chooses("work is done")
        await self.confirms("", node, "ok")


def sit(site: Site, play: Callable[[Newcomer], Awaitable[None]]) -> None:
    async def run() -> None:
        app = console(cast("Any", site))
        async with app.run_test(size=(80, 24)) as pilot:
            person = Newcomer(pilot, app)
            await person.sees("the fleet", lambda: len(app.picture.nodes) == len(site.fleet.agents))
            await play(person)

    asyncio.run(run())


@pytest.mark.rotating
def test_a_whole_window_by_keyboard_leaves_the_job_bit_identical(monkeypatch: pytest.MonkeyPatch) -> None:
    async def play(person: Newcomer) -> None:
        await person.reads(r"j1-ddp +step +[1-9]\d* +loss +\d\S* +[▁-█]")
        await person.reads(r"(EXPOSED|UNKNOWN|AT RISK) +standby 0/2, snapshots off, no known checkpoint")
        await person.reads("n3 parked")
        await person.presses("9")
        await person.chooses("plan a maintenance")
        await person.reads("Type a hostlist")
        await person.fills("n[1-2]", "", "repair", "1m", "1s")
        await person.chooses("see the schedule")
        await person.reads(r"n1 +j1-ddp +needs 1 +BLOCKED")
        await person.reads("has no checkpoint")
        await person.chooses("change the plan")
        await person.reads("When: ")
        await person.presses("up", "up", "up")
        await person.fills("0s")
        await person.chooses("see the schedule")
        await person.reads(r"n1 +j1-ddp +needs 1 +waiting +░+▒.*\n.*n2 +j1-ddp +needs 1 +waiting {10,}░+▒")
        await person.confirms_plan()
        await person.reads("swap of j1-ddp to n3: bit-identical")
        await person.reads("YOUR TURN")
        await person.chooses("pause")
        await person.confirms("tea")
        await person.reads(": paused")
        await person.finishes_work("n1")
        await person.reads(r"n1 +j1-ddp +n3 +serviced.*\n.*n2 +j1-ddp +needs 1 +waiting")
        await person.chooses("resume")
        await person.confirms((await person.reads(r"type (m-\w+)"))[1], "go")
        await person.finishes_work("n2")
        await person.reads("Done: 2 of 2 serviced")
        await person.reads("✓ swap.*✓ drain.*✓ work.*✓ test")
        await person.reads("swap of j1-ddp to n1: bit-identical")

    with site_of(3) as site:
        monkeypatch.chdir(site.root)
        run = site.fleet.start(Job(world=2, steps=100_000), hold=None, execute=True)
        run.pace(0.2)
        run.left.append(site.fleet.park(run, execute=True))
        wait_for("it trains beside its spare", lambda: run.steps(1) > 3 and site.data("spares"))
        sit(site, play)
        assert sorted((r.node, r.state) for r in site.client.view("runs", Run)) == [
            ("n1", "done"),
            ("n2", "done"),
        ]
        assert site.called("load") == ["n1", "n2"]
        assert not any(agent.client().status().cordoned for agent in site.fleet.agents.values())
        run.limit(0)
        run.write("stop", str(last := run.steps(0) + 5))
        run.let_run()
        wait_for("the last spare ends", lambda: no_spare(site.fleet.node(2).client()))
        wait_for(
            "the digests",
            lambda: sum(p.read_text().endswith("}") for p in run.folder.glob("digests-*.json")) == 2,
        )
        trace = run.finish()
        assert len(trace.losses[0]) == last
        assert all(trace.digests.values())
        assert trace == site.fleet.start_alone(run.job, stop=last).finish()


@pytest.mark.rotating
def test_a_failed_node_returns_from_quarantine_and_the_rest_is_replanned_and_cancelled() -> None:
    async def play(person: Newcomer) -> None:
        await person.presses("2", "space", "G", "space", "a", "w")
        await person.reads("Chosen: 2 of 3 nodes")
        await person.fills("", "", "1m", "1s")
        await person.chooses("see the schedule")
        await person.confirms_plan()
        await person.reads("test STOPPED")
        await person.chooses("replan the rest")
        await person.reads("Replan the rest of")
        await person.fills("2099-01-03 02:00-06:00 UTC")
        await person.chooses("see the schedule")
        rest = await person.confirms_plan()
        await person.reads("Starts in")
        await person.chooses("cancel")
        await person.confirms(rest, "no")
        await person.reads("n3 .*not started")
        await person.chooses("all windows")
        await person.reads("Maintenance windows")
        await person.chooses("quarantine")
        await person.reads(r"\[b\]miscomputes")
        (site.root / "load.n1").unlink()
        await person.chooses("repaired: test and return")
        await person.confirms("", "1s", "n1", "ok")
        await person.reads("Done: 1 of 1 serviced")
        await person.types(":quarantine n2")
        await person.presses("enter")
        await person.confirms("n2", "loud")
        await person.reads("n2: loud")
        await person.chooses("release untested")
        await person.confirms("n2", "ok")
        await person.reads("No node is in quarantine")

    with site_of(3) as site:
        (site.root / "load.n1").write_text("printf '[b]miscomputes'; exit 1")
        sit(site, play)
        assert [made.state for made in maintenances(site.client)] == ["ended", "ended", "done"]
        assert (site.called("renew"), site.called("load")) == (["n1"], ["n1", "n1"])


def test_the_repair_of_one_node_takes_fifteen_keys() -> None:
    pressed: list[str] = []

    async def play(person: Newcomer) -> None:
        async def presses(*keys: str) -> None:
            pressed.extend(keys)
            await person.presses(*keys)

        await person.presses("2")
        await presses("a", "R")
        await person.reads(r"Maintenance m-\w+: planned")
        await presses("c")
        await person.question()
        await presses("A")
        await person.reads(r"type n1: +")
        await person.question()
        await presses("n", "1", "enter", "x", "enter")
        await person.reads("ready for manual work")
        await presses("d")
        await person.question()
        await presses("n", "1", "enter", "x", "enter")
        await person.reads(r"\[test ")

    with site_of(1) as site:
        sit(site, play)
        assert len(pressed) == 15
        assert [made.terms.work for made in maintenances(site.client)] == ["repair"]
