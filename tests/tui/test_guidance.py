"""The console for a first-time user: hints are visible and keys do what one expects."""

import pytest
from textual.events import Key
from textual.keys import _character_to_key
from textual.pilot import Pilot

from gridctl.model.display.live import FleetPicture, IncidentRow, JobRow, Live, NodeRow
from gridctl.model.plans import Plan, Step
from gridctl.model.runs import Run
from gridctl.tui.actions.confirm import Confirm
from gridctl.tui.actions.menu import Menu
from gridctl.tui.views.base import Subject
from gridctl.tui.views.detail import PageView
from gridctl.tui.views.fleet_colours import MODES, colours, groups, legend
from gridctl.tui.views.related import related
from gridctl.tui.views.runbook import RunbookView
from support.console.asked_world import asked, painted
from support.console.console_world import FULL_UPDATE, HEALTH, T0, ConsoleHarness, play
from support.marks import first_tuple_in_ci

MANY = [
    NodeRow(
        name=f"n{n:02}",
        rack="r1",
        verdict="blind",
        state="unreachable",
        gpus=4,
        devices="..w?",
        silent_since_unix_s=T0,
    )
    for n in range(60)
]


def burst(world: ConsoleHarness, *keys: str) -> None:
    """Send keys all at once, as they arrive over a slow connection."""
    for key in keys:
        character = " " if key == "space" else key if len(key) == 1 else None
        world.app.post_message(Key(_character_to_key(key) if len(key) == 1 else key, character))


def test_a_burst_of_keys_acts_like_single_keys() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        burst(world, "2", "j", "enter")
        await world.until(pilot, lambda: "gridctl nodes n2" in world.text("foot"))
        burst(world, "4", "enter")
        await world.until(pilot, lambda: "gridctl incident show i-1" in world.text("foot"))
        world.app.action_flow.arm()
        burst(world, "a", "n")
        await world.until(pilot, lambda: isinstance(world.app.screen, Confirm) and asked(world).accepts_input)
        burst(world, "tab", *"ok", "enter")
        await world.until(pilot, lambda: "no controller answers" in world.text("foot"))

    play(world, test)


@pytest.mark.costly
@pytest.mark.parametrize(
    "keys", first_tuple_in_ci(("tab", "enter", "enter", "escape"), ("enter", "enter"), ("escape", "escape"))
)
def test_a_repeated_key_closes_a_dialog_only_once(keys: tuple[str, ...]) -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        burst(world, "4", "a", "a", "a")
        await world.until(pilot, lambda: isinstance(world.app.screen, Confirm) and asked(world).accepts_input)
        burst(world, *keys)
        await world.until(
            pilot, lambda: not isinstance(world.app.screen, Confirm) or "ack" in asked(world).question.title
        )
        burst(world, "escape", "escape", "a", "escape", "escape", "2")
        await world.until(pilot, lambda: world.app.current_view.name == "nodes")

    play(world, test)


@pytest.mark.costly
def test_a_confirmation_follows_the_current_state() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        world.app.action_flow.arm()
        await pilot.press("4", "a", "a")
        question = asked(world)
        await world.until(pilot, lambda: question.accepts_input and "i-1: open" in painted(world))
        await pilot.press(*"mine")
        assert not question.query_one("#do").disabled
        closed = IncidentRow(id="i-1", state="closed", kind="ecc", node="n2", title="t")
        world.lines.put(Live(t_unix_s=T0 + 1, incidents=[closed]))
        await world.until(pilot, lambda: "i-1: closed" in painted(world))
        assert "i-1 is closed" in painted(world)
        assert question.query_one("#do").disabled

    play(world, test)


@pytest.mark.costly
def test_a_burst_of_answers_fills_the_right_fields() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        world.app.action_flow.arm()
        await pilot.press("4", "a", "c")
        await world.until(pilot, lambda: asked(world).accepts_input)
        assert "true_fault or false_alarm" in painted(world)
        burst(world, *"unknown", "enter", *"why")
        await world.until(pilot, lambda: asked(world).answers == {"value": "unknown", "reason": "why"})

    play(world, test)


def test_enter_confirms_only_once_all_is_typed() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        world.app.action_flow.arm()
        await pilot.press("3", "a", "f")
        question = asked(world)
        await world.until(pilot, lambda: question.accepts_input)
        assert question.focused is question.query_one("#cancel")
        await pilot.press(*"llm", "enter", "enter", "enter", *"hot")
        await world.until(pilot, lambda: "Enter confirms" in painted(world))
        assert world.app.screen is question
        assert question.answers == {"typed": "llm", "reason": "hot"}
        await pilot.press("enter")
        await world.until(pilot, lambda: "no controller answers" in world.text("foot"))

    play(world, test)


@pytest.mark.costly
def test_the_action_menu_accepts_arrows_and_shows_how_to_leave() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("2", "j", "a")
        assert "Esc: back" in painted(world)
        await pilot.press("down", "down", "up", "enter")
        assert asked(world).question.title == "reset n2"
        await pilot.press("escape")
        offered = [verb.name for verb, _ in world.app.action_flow.offers(world.app.current_view)]
        await pilot.press("a", *["down"] * offered.index("uncordon"), "enter")
        assert isinstance(world.app.screen, Menu), "an unavailable action cannot be chosen"
        assert "uncordon: n2 is ready" in painted(world)

    play(world, test)


def test_a_page_has_the_whole_width_as_soon_as_it_is_opened() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        view = world.app.views["runbook"]
        assert isinstance(view, RunbookView)
        text = "cordon n2: nothing new is placed on it"
        view.about = "p-1"
        view.plan = Plan(id="p-1", runbook="hot_swap", incident="", who="", node="n2", job="llm", devices=[],
                         created_unix_s=T0, expires_unix_s=T0 + 300, steps=[Step(name="cordon", text=text)],
                         relied_on={})  # fmt: skip
        world.app.go("runbook", "p-1")
        await world.until(pilot, lambda: bool(view.text))
        assert f" 1  cordon      {text}" in view.text

    play(world, test)


@pytest.mark.costly
@pytest.mark.parametrize("key", ["1", "2", "3", "4", "5", "6"])
def test_no_screen_is_empty_without_a_reason(key: str) -> None:
    world = ConsoleHarness(Live(t_unix_s=T0, whole=True, health=HEALTH))

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press(key)
        assert any(
            word in world.text("nothing")
            for word in ("No nodes", "No known jobs", "No incident", "No spare", "No runs")
        )
        assert world.text("nothing")[:20] in painted(world)
        world.lines.put(FULL_UPDATE)
        if key in "1234":
            await world.until(pilot, lambda: not world.app.query_one("#nothing").display)

    play(world, test)


def test_a_filter_that_hides_all_rows_shows_how_to_clear_it() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("2", "slash", *"zzz", "enter")
        assert "0 of 3 shown: press / and Enter to clear the filter." in painted(world)
        await pilot.press("slash", "enter")
        assert not world.app.query_one("#nothing").display

    play(world, test)


@pytest.mark.costly
def test_tab_completes_a_command_and_its_name() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("colon", *"incident", "space", "i", "tab", "enter")
        assert "gridctl incident show i-1" in world.text("foot")
        complete = world.app.commands.complete
        for begun, whole in (("swap n", "swap n1"), ("fre", "freeze"), ("freeze f", "freeze fleet"),
                             ("theme m", "theme mono"), ("mode st", "mode step time"), ("zz", ""), ("", ""),
                             ("node zz", "")):  # fmt: skip
            assert complete(begun) == whole
        world.app.command("nodes")
        assert complete("sort ri") == "sort risk"

    play(world, test)


@pytest.mark.parametrize("size", first_tuple_in_ci((60, 20), (80, 24), (120, 40)))
def test_the_scroll_bar_hides_neither_the_last_gpu_nor_the_stale_mark(size: tuple[int, int]) -> None:
    world = ConsoleHarness(Live(t_unix_s=T0, whole=True, health=HEALTH, nodes=MANY))

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("1")
        line = next(line for line in painted(world).splitlines() if "w?" in line)
        assert line.count("w?") == line.count("n"), line
        await pilot.press("2")
        assert " ? │" in painted(world).splitlines()[6]

    play(world, test, size)


def test_data_age_and_a_long_message_are_visible_in_a_narrow_terminal() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        world.app.command("grue")
        await pilot.pause()
        assert "actions" in painted(world)
        assert "? help" in painted(world).splitlines()[-1]
        world.now_s += 60
        world.app.show_age()
        await pilot.pause()
        assert "STALE 60 s" in painted(world).splitlines()[0]

    play(world, test, (60, 20))


def test_colours_by_job_and_by_step_time() -> None:
    def node(name: str, ranks: list[str], step_s: float) -> NodeRow:
        return NodeRow(name=name, gpus=2, devices="..", ranks=ranks, step_s=step_s)

    rows = [
        node("a", ["x/0"], 1.0),
        node("b", ["x/1"], 1.0),
        node("c", ["x/2", "y/0"], 1.6),
        node("d", [], 0.0),
        node("e", ["y/1"], 0.0),
    ]

    jobs = [
        JobRow(name=name, state="training", world_size=3, ranks=3, epoch=0, step=1, nodes=list(nodes))
        for name, nodes in (("x", "abc"), ("y", "ce"))
    ]
    picture = FleetPicture(nodes={row.name: row for row in rows}, jobs=jobs)

    def signs(mode: str) -> list[str]:
        return ["".join(letter for _, letter in colours(picture, mode)(row.name)) for row in rows]

    assert signs("job") == ["aa", "aa", "ab", "..", "bb"]
    assert signs("step time") == ["..", "..", "44", "..", "??"]
    assert legend(picture, "job").startswith("a: x b: y")
    assert all(legend(picture, mode) for mode in MODES)
    assert groups([]) == []


def test_unmonitored_gpus_are_not_called_healthy() -> None:
    world = ConsoleHarness(
        Live(
            t_unix_s=T0,
            whole=True,
            health=HEALTH,
            nodes=[NodeRow(name="n1", verdict="healthy", gpus=8, devices="?" * 8)],
        )
    )

    async def test(pilot: Pilot[None]) -> None:
        assert "1 node: 8 GPUs UNMONITORED" in world.text("top")

    play(world, test)


def test_an_incident_leads_to_the_plan_that_was_made_for_it() -> None:
    incident = IncidentRow(id="i-1", state="open", kind="ecc", node="n2", title="t", plan="p-1")
    job = JobRow(name="llm", state="training", world_size=2, ranks=2, epoch=1, step=7)
    world = ConsoleHarness(
        Live(
            t_unix_s=T0, whole=True, health=HEALTH, nodes=FULL_UPDATE.nodes, jobs=[job], incidents=[incident]
        )
    )

    async def test(pilot: Pilot[None]) -> None:
        assert related(world.app.picture, Subject("incident", "i-1"))[0] == Subject("plan", "p-1")

    play(world, test)


def test_help_lists_actions_first_and_inactive_keys_last() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("2", "j", "question_mark")
        page = world.page("help")
        order = [
            page.index(words)
            for words in ("a s ", "Keys in nodes", "Keys that do nothing here", "no replay is open")
        ]
        assert order == sorted(order)
        assert "Focus Next" not in page
        assert page.isascii()

    play(world, test)


def test_a_long_line_wraps_with_a_hanging_indent_at_any_width() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("question_mark")
        view = world.app.views["help"]
        assert isinstance(view, PageView)
        view.lines = lambda: ["  12:00:00Z  " + "word " * 30]  # type: ignore[method-assign]
        for width in (100, 50):
            await pilot.resize_terminal(width, 20)
            await world.until(pilot, lambda width=width: painted(world).count("word") == 30)  # type: ignore[misc]
            lines = [line for line in painted(world).splitlines() if "word" in line]
            assert len(lines) > 1
            assert all(line.startswith("│       word") for line in lines[1:])

    play(world, test)


def test_an_update_while_a_page_is_being_removed_is_harmless() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("2", "j", "enter")
        view = world.app.views["node"]
        await view.query("*").remove()
        world.lines.put(Live(t_unix_s=T0 + 1, nodes=[NodeRow(name="n2", verdict="healthy")]))
        await world.until(pilot, lambda: "healthy" in world.page("node"))

    play(world, test)


def test_rows_that_need_an_operator_come_first() -> None:
    def incident(name: str, state: str, opened_unix_s: float) -> IncidentRow:
        return IncidentRow(
            id=name, state=state, kind="ecc", node="n1", title="t", opened_unix_s=opened_unix_s
        )

    def run(name: str, state: str, started_unix_s: float) -> Run:
        return Run(id=name, plan="", incident="", node="n1", job="", who="", state=state,
                   started_unix_s=started_unix_s)  # fmt: skip

    incidents = [incident("i-1", "closed", 9.0), incident("i-2", "open", 1.0), incident("i-3", "open", 2.0)]
    runs = [run("r-1", "held", 1.0), run("r-2", "done", 2.0), run("r-3", "done", 3.0)]
    world = ConsoleHarness(Live(t_unix_s=T0, whole=True, health=HEALTH, incidents=incidents, runs=runs))

    async def test(pilot: Pilot[None]) -> None:
        for key, name, order in (("4", "incidents", "i-3 i-2 i-1"), ("6", "runs", "r-1 r-3 r-2")):
            await pilot.press(key)
            assert [line[2:5] for line in world.lines_of(name).splitlines()[1:]] == order.split()

    play(world, test)


def test_a_name_and_its_enter_in_one_burst_move_on_to_the_reason() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        world.app.action_flow.arm()
        await pilot.press("3", "a", "f")
        question = asked(world)
        await world.until(pilot, lambda: question.accepts_input)
        burst(world, *"llm", "enter")
        await world.until(pilot, lambda: question.focused is question.query_one("#field-reason"))
        assert question.answers == {"typed": "llm", "reason": ""}

    play(world, test)
