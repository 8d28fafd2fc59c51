"""The palette finds every view and action, and each leads somewhere, whatever is selected."""

import pytest
from textual.screen import ModalScreen

from gridctl.actions.catalog import PLACES, SYNONYMS
from gridctl.actions.registry import VERBS
from gridctl.actions.verb import FLEET
from gridctl.tui.actions.commands import Commands
from gridctl.tui.actions.palette import entries, find
from gridctl.tui.views.base import Subject
from support.console.console_world import FULL_UPDATE, ConsoleHarness, play

ENTRIES = list(entries())


def first(query):
    return find(query, ENTRIES)[0][1].name


def test_a_name_finds_its_entry_first_and_a_synonym_among_the_first():
    for name in (*PLACES, *(verb.name for verb in VERBS)):
        assert first(name) == first(f" {name.upper()}") == name
    assert set(SYNONYMS) - {entry.name for entry in ENTRIES} == {"quit"}
    for name in SYNONYMS.keys() - {"quit"}:
        for word in SYNONYMS[name].split(", "):
            assert name in [entry.name for _, entry in find(word, ENTRIES)[:5]], word
    assert [first(query) for query in ("postmortem", "postm", "cost", "incdnts")] == [
        *("report", "report", "finops", "incidents")
    ]
    assert not find("zzzz", ENTRIES)


class Recorder:
    """Stands in for the app and its actions, because opening each view for each entry takes minutes."""

    name = "overview"
    views = PLACES
    picture = None
    replay = seek = live = exit = None

    def __init__(self, *selected):
        self.current_view, self.selected, self.went, self.said, self.begun = self, selected, "", "", None

    def subjects(self):
        return self.selected

    def go(self, view, about=""):
        assert bool(about) == PLACES[view].about
        self.went = view

    action_view = go

    def say(self, text):
        self.said = text

    def command(self, text):
        return False

    def offers(self, view):
        return [(verb, "") for verb in VERBS for subject in self.selected if subject.kind == verb.on]

    def begin(self, verb, subjects):
        assert {subject.kind for subject in subjects} == {verb.on}
        self.begun = verb


@pytest.mark.parametrize("kind", ["", *sorted({verb.on for verb in VERBS} - {FLEET})])
def test_every_entry_begins_its_action_or_leads_to_a_subject(kind):
    for entry in ENTRIES:
        app = Recorder(*[Subject(kind, "x")] * bool(kind))
        Commands(app, app).run(entry.command)
        if entry.command.startswith("gridctl "):
            assert "run it in a shell" in app.said
        elif entry.command in (f"choose {entry.name} {kind}", f"choose {entry.name} {FLEET}"):
            assert app.begun.name == entry.name
        else:
            assert app.went == entry.name or app.said.startswith(f"{entry.name}: "), entry


@pytest.mark.costly
def test_the_usual_words_work_in_the_console():
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot):
        async def choose(word):
            await pilot.press("ctrl+p", *word)
            options = world.app.screen.query_one("CommandList")
            await world.until(
                pilot, lambda: options.option_count and options.get_option_at_index(0).hit.text == first(word)
            )
            await pilot.press("enter")

        async def shows(view, text=""):
            await world.until(
                pilot, lambda: world.app.current_view.name == view and text in world.text("foot")
            )

        await choose("cost")
        await shows("finops")
        await choose("swap")
        await shows("nodes", "swap: select the node, then press a ")
        await choose("drain")
        await shows("slurm", "drain: select the Slurm node")
        await choose("postmortem")
        await shows("incidents", "report: select the incident")
        world.app.command("postmortem")
        await shows("report")
        await choose("ack")
        await world.until(pilot, lambda: "read-only" in world.text("foot") or is_asking())

    def is_asking():
        return isinstance(world.app.screen, ModalScreen) and not world.app.screen.query("CommandList")

    play(world, test)
