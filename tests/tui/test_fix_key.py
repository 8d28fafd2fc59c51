"""`f`, the confirmation and Enter: the keys from a fault to its run."""

import pytest
from msgspec.structs import replace
from textual import events
from textual.pilot import Pilot

from gridctl.home import Home
from gridctl.model.display.live import Live
from gridctl.model.plans import Gate, Plan, Request
from gridctl.model.recovery.fixes import Fix, Stall
from gridctl.model.runs import Run
from gridctl.tui.actions.confirm import Confirm
from support.console.asked_world import FakeClient, FakeClientHarness, asked, painted
from support.console.console_world import FULL_UPDATE, INCIDENT, T0, play

FIX = Fix(action="hot-swap", text="move llm off n2", incident="i-1", job="llm", node="n2")
PLAN = Plan(
    id="p-1", runbook="hot-swap", incident="i-1", who="ann", node="n2", job="llm", devices=[], steps=[],
    created_unix_s=T0, expires_unix_s=T0 + 300, relied_on={}, digest="d1",
)  # fmt: skip


class Planner(FakeClient):
    """Recommends a swap of n2, and keeps the confirmations that it gets."""

    def __init__(self) -> None:
        super().__init__()
        self.known |= {"jobs": [], "judged-nodes": [], "stalls": []}
        self.known["open-incidents"] = [replace(INCIDENT, fix=FIX)]
        self.gates: list[Gate] = []
        self.home = Home.at("/no/such/home")

    def plan(self, request: Request) -> Plan:
        return PLAN

    def apply(self, plan: str, gate: Gate) -> Run:
        self.gates.append(gate)
        return Run(id="r-1", plan=plan, incident="i-1", node="n2", job="llm", who="ann", state="running")


class Console(FakeClientHarness):
    def __init__(self) -> None:
        super().__init__(replace(FULL_UPDATE, incidents=[replace(FULL_UPDATE.incidents[0], fix=FIX)]))
        self.answers = self.planner = Planner()

    async def question(self, pilot: Pilot[None], title: str) -> None:
        def is_asked() -> bool:
            screen = self.app.screen
            return isinstance(screen, Confirm) and screen.accepts_input and title in screen.question.title

        await self.until(pilot, is_asked)

    async def confirmed(self, pilot: Pilot[None]) -> list[tuple[str, str, str]]:
        await self.until(pilot, lambda: bool(self.planner.gates))
        return [(gate.typed, gate.reason, gate.digest) for gate in self.planner.gates]


def test_f_shows_the_plan_and_enter_confirms_only_the_right_name_with_a_reason() -> None:
    world = Console()

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("4", "f")
        await world.question(pilot, "read-only")
        assert "READY to apply" in painted(world)
        await pilot.press("A")
        await world.question(pilot, "apply p-1")
        assert "READY to apply" in painted(world)
        await pilot.press("enter")  # a stray one
        assert "nothing was done" in world.text("foot")
        await pilot.press("f")
        await world.question(pilot, "apply p-1")
        await pilot.press(*"n3", "enter", "x", "enter", "backspace", "up", *"n2", "enter", "enter")
        assert asked(world).answers == {"typed": "n2", "reason": ""}
        assert not world.planner.gates
        for key in (*"ecc", "enter", "enter"):  # at once, as over a slow link
            world.app.post_message(events.Key(key, key if len(key) == 1 else None))
        assert await world.confirmed(pilot) == [("n2", "ecc", "d1")]

    play(world, test)


@pytest.mark.costly
def test_the_keys_that_led_through_the_menu_still_apply_the_plan() -> None:
    world = Console()

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("A", "4", "f")
        await world.question(pilot, "apply p-1")
        await pilot.press("a", "a", "tab", *"n2", "enter", *"a fan", "tab", "enter")
        assert await world.confirmed(pilot) == [("n2", "a fan", "d1")]

    play(world, test)


@pytest.mark.costly
def test_f_puts_a_stalled_job_before_a_plan_that_does_nothing_for_it() -> None:
    world = Console()

    async def test(pilot: Pilot[None]) -> None:
        world.app.go("runbook", "swap n2")
        await world.until(pilot, lambda: "press f;" in world.page("runbook"))
        assert not isinstance(world.app.screen, Confirm)
        world.lines.put(Live(t_unix_s=T0 + 1, stalls=[Stall(job="llm", cause="a rank died", fix=FIX)]))
        await world.until(pilot, lambda: "press a, then a;" in world.page("runbook"))
        await pilot.press("f")
        assert "gridctl fix llm" in world.app.current_view.cli_command()

    play(world, test)
