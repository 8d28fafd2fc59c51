"""The action menu and the confirmation dialog. There is no controller, so no action runs."""

import asyncio

import pytest
from textual.events import Key
from textual.pilot import Pilot
from textual.widgets import Button, Input

from gridctl.actions.verb import BLAST_FROM, BULK_MAX
from gridctl.model.display.live import Health, IncidentRow, Live, NodeRow
from gridctl.model.plans import Call, Plan, Step
from gridctl.model.runs import Run, StepRun
from gridctl.tui.actions.confirm import Confirm, Field, Question
from gridctl.tui.actions.menu import Menu
from gridctl.tui.app import ConsoleApp
from gridctl.tui.views.plan import plan_lines, run_lines
from support.console.asked_world import asked, painted
from support.console.console_world import FULL_UPDATE, HOSTILE, T0, ConsoleHarness, play
from support.marks import first_in_ci, first_tuple_in_ci


def many(count: int) -> Live:
    incidents = [
        IncidentRow(id=f"i-{n}", state="open", kind="ecc", node="n1", title="t") for n in range(count)
    ]
    return Live(
        t_unix_s=T0, whole=True, health=FULL_UPDATE.health, nodes=FULL_UPDATE.nodes, incidents=incidents
    )


@pytest.mark.costly
def test_keys_typed_before_the_dialog_appears_do_not_answer_it() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        world.app.action_flow.arm()
        await pilot.press("4", "a", "a")
        question = asked(world)
        if not question.accepts_input:
            assert all(widget.disabled for widget in question.query("Input, Button"))
            assert "one moment" in painted(world)
        await world.until(pilot, lambda: question.accepts_input)
        assert question.focused is question.query_one("#cancel", Button)
        await pilot.press("enter")
        assert not isinstance(world.app.screen, Confirm)
        assert "nothing was done" in world.text("foot")

    play(world, test)


@pytest.mark.costly
@pytest.mark.parametrize("size", first_tuple_in_ci((40, 10), (80, 24), (300, 100)))
def test_a_confirmation_works_at_any_terminal_size(size: tuple[int, int]) -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        world.app.action_flow.arm()
        await pilot.press("1", "a", "t")
        question = asked(world)
        await world.until(pilot, lambda: question.accepts_input)
        for name, text in (("phrase", "thaw 3 nodes"), ("second", "bob"), ("reason", "because")):
            assert question.query_one("#do").disabled
            question.query_one(f"#field-{name}", Input).value = text
            await pilot.pause()
        assert not question.query_one("#do").disabled
        question.query_one("#do").focus()
        await world.until(pilot, lambda: "Thaw" in painted(world))
        await pilot.press("enter")
        await world.until(pilot, lambda: "no controller answers" in world.text("foot"))

    play(world, test, size)


@pytest.mark.parametrize("turns", first_in_ci(1, 0, 2, 3, 5))
def test_a_dialog_takes_keys_in_their_order_at_any_pace(turns: int) -> None:
    """`turns` of the event loop pass between two keys, as when a burst reaches a busy console in parts."""
    world = ConsoleHarness(FULL_UPDATE)
    fields = (Field("typed", "type train", ("train",)), Field("reason", "reason"))
    question = Question("stop train", list, fields, "Stop", lambda _: "", lambda: "")
    answered: list[dict[str, str] | None] = []

    async def test(pilot: Pilot[None]) -> None:
        world.app.push_screen(dialog := Confirm(question), answered.append)
        await world.until(pilot, lambda: dialog.accepts_input)
        for key in (*"traim", "backspace", "n", "enter", *"done", "enter"):
            world.app.post_message(Key(key, key if len(key) == 1 else None))
            for _ in range(turns):
                await asyncio.sleep(0)
        await pilot.pause()
        assert answered or not dialog.is_active, dialog.answers
        await world.until(pilot, lambda: bool(answered))

    play(world, test)
    assert answered == [{"typed": "train", "reason": "done"}]


def test_an_unavailable_action_shows_the_reason() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("2", "j", "a")
        assert isinstance(world.app.screen, Menu)
        assert "unavailable: n2 is ready, not cordoned" in painted(world)
        await pilot.press("u")
        assert "uncordon: n2 is ready, not cordoned" in painted(world)
        await pilot.press("q", "1", "escape")
        assert world.app.current_view.name == "nodes", "the console's keys do nothing under a menu"
        await pilot.press("5", "a")
        assert "no actions available here" in world.text("foot")

    play(world, test)


@pytest.mark.costly
def test_bulk_actions_need_a_second_person_and_have_a_limit() -> None:
    world = ConsoleHarness(many(BULK_MAX + 1))

    async def test(pilot: Pilot[None]) -> None:
        world.app.action_flow.arm()
        await pilot.press("4", *["space", "j"] * BLAST_FROM, "a", "a")
        question = asked(world)
        fields = [field.name for field in question.question.fields]
        assert fields == ["phrase", "second", "reason"]
        assert question.question.fields[0].wanted == (f"ack {BLAST_FROM} incidents",)
        assert f"and so on, {BLAST_FROM} times" in painted(world)
        await world.until(pilot, lambda: question.accepts_input)
        await pilot.press("escape", "g", "ctrl+@", "G", "ctrl+@", "a")
        assert f"the limit for one action is {BULK_MAX}" in painted(world)

    play(world, test)


def test_actions_are_refused_in_a_replay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ConsoleApp, "replaying", "power-brake")
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("A")
        assert "actions are not available in a replay" in world.text("foot")
        await pilot.press("4", "a")
        assert "actions are not available in a replay" in painted(world)
        await pilot.press("a", "escape")
        assert not world.app.action_flow.arming.left_s

    play(world, test)


def test_arming_expires() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        assert "read-only" in world.text("top")
        await pilot.press("A")
        assert "ARMED 10:00" in world.text("top")
        world.now_s += 599
        world.app.show_age()
        assert "ARMED 0:01" in world.text("top")
        world.now_s += 1
        world.app.show_age()
        assert "read-only" in world.text("top")
        await pilot.press("A", "A")
        assert "read-only" in world.text("top")

    play(world, test)


@pytest.mark.costly
@pytest.mark.parametrize("size", first_tuple_in_ci((80, 24), (40, 10)))
def test_untrusted_text_in_a_confirmation_is_escaped(size: tuple[int, int]) -> None:
    node = NodeRow(name=HOSTILE, rack=HOSTILE, state="cordoned", verdict=HOSTILE, ranks=[HOSTILE])
    incident = IncidentRow(id=HOSTILE, state="open", kind="ecc", node=HOSTILE, title=HOSTILE)
    health = Health(fleet="prod", pid=1, version="0", mode="acting")
    world = ConsoleHarness(Live(t_unix_s=T0, whole=True, health=health, nodes=[node], incidents=[incident]))

    async def test(pilot: Pilot[None]) -> None:
        world.app.action_flow.arm()
        for keys in (("2", "a", "u"), ("4", "a", "a")):
            await pilot.press(*keys)
            question = asked(world)
            await world.until(pilot, lambda question=question: question.accepts_input)
            assert not {"\x1b", "\u202e", "\x07"} & set(painted(world))
            await pilot.press("escape")

    play(world, test, size)


def test_plan_and_run_pages_escape_untrusted_text() -> None:
    call = Call(node="n1", url="https://n1", kind=HOSTILE)
    step = Step(name=HOSTILE, text=HOSTILE, calls=[call], inverse=[call], commits=True, stays_after=HOSTILE)
    plan = Plan(id=HOSTILE, runbook="hot-swap", incident=HOSTILE, who=HOSTILE, node=HOSTILE, job=HOSTILE,
                devices=[], created_unix_s=T0, expires_unix_s=T0 + 300, steps=[step], relied_on={},
                notes=[HOSTILE])  # fmt: skip
    steps = [StepRun(name=HOSTILE, text=HOSTILE, state=state, error=HOSTILE, code=HOSTILE, started_unix_s=T0)
             for state in ("planned", "started", "done", "failed", "undoing", "undone", HOSTILE)]  # fmt: skip
    run = Run(id=HOSTILE, plan=HOSTILE, incident=HOSTILE, node=HOSTILE, job=HOSTILE, who=HOSTILE,
              state=HOSTILE, text=HOSTILE, steps=steps)  # fmt: skip
    for line in (*plan_lines(plan, T0, 80), *run_lines(run, T0, 80)):
        assert not {"\x1b", "\u202e", "\x07", "\n"} & set(line)
    assert any("expires in 5 m 00 s" in line for line in plan_lines(plan, T0, 80))
    assert any("EXPIRED" in line for line in plan_lines(plan, T0 + 301, 80))
