"""A guided swap in the console, with keys alone: real agents, a real job, a real controller."""

import signal

import pytest

from gridctl.model.runs import Incident, Run
from support.fleets.command_line import OnTerminal, data
from support.fleets.console_person import Person, sit
from support.fleets.swap_fleet import parked, swap_fleet, training, wait_for


async def recoveries_are_refused(person: Person, job: str) -> None:
    for line in (f"recover {job}", f"rewind {job}", "fence n1"):  # of a job that needs none
        await person.presses("colon")
        await person.types(line)
        await person.presses("enter")
        await person.sees("why not", lambda: "Nothing was done. R" in person.page())
        assert "gridctl recover " in person.foot()
        await person.presses("escape")


def test_from_a_node_to_a_verified_swap_with_keys_alone() -> None:
    async def play(person: Person) -> None:
        assert "read-only" in person.top()
        await person.presses("2", "j", "a", "s")
        await person.sees("a plan", lambda: "To apply:" in person.page())
        plan = person.page()
        for words in (
            "rank 1: n2 -> n4",
            "0 steps lost",
            "identical: expected; shadow steps check it",
            "POINT OF NO RETURN",
            "undone by",
        ):
            assert words in plan, plan
        assert "gridctl swap plan " in person.foot()
        await person.presses("a", "a")
        await person.question()  # to arm
        await person.presses("escape")
        await person.sees("no", lambda: "nothing was done" in person.foot())
        await person.presses("a", "a")
        await person.question()
        await person.presses("enter")
        asked = await person.question()
        assert "ARMED" in person.top()
        assert "leaves n2 for n4" in asked.question.title
        assert "rank 1: n2 -> n4" in " ".join(asked.question.lines())
        await person.presses("tab")
        await person.types("n3")
        await person.presses("enter")
        await person.types("ECC errors")
        await person.presses("enter")
        assert asked.query_one("#do").disabled, "another node's name is no consent"
        await person.presses("shift+tab")  # selects the field's text
        await person.types("n2")
        await person.presses("enter", "enter")
        await person.sees("a run", lambda: "run:" in person.page())
        await person.sees("its end", lambda: "DONE" in person.page())
        for words in ("proved for 2 steps", "handover:  commit", "capture", "rank 1: ", "parameters"):
            assert words in person.page(), person.page()
        assert "gridctl run attach r-" in person.foot()
        await person.presses("a", "b")
        await person.sees(
            "why not", lambda: "nothing to abort" in str(person.app.screen.query_one("#said").render())
        )
        await person.presses("escape", "escape")
        await recoveries_are_refused(person, job.name)

    with swap_fleet() as fleet:
        fleet.nodes("n1", "n2", "n3", "n4")
        client = fleet.controller()
        fleet.train("n1", "n2", "n3")
        fleet.park("n4")
        job = training(client)
        parked(client)
        sit(fleet, play)
        job = training(client, step=job.step + 5)
        assert (job.epoch, job.ranks[1].node) == (1, "n4")
        (run,) = client.view("runs", Run)
        assert (run.state, run.who) == ("done", "ann@here")
        incident = client.get("incident", run.incident, Incident)
        assert [m.what for m in incident.timeline if m.kind == "gate" and "ECC errors" in m.what]
        fleet.finish_job()


@pytest.mark.rotating
def test_the_terminal_dies_in_the_middle_and_the_run_goes_on() -> None:
    with swap_fleet() as fleet:
        fleet.nodes("n1", "n2", "n3", "n4")
        client = fleet.controller()
        fleet.train("n1", "n2", "n3")
        fleet.park("n4")
        job = training(client)
        parked(client)
        first = OnTerminal(fleet.root, "tui", TERM="xterm-256color", COLORTERM="")
        first.sees(r"4 nodes")
        first.presses(":swap n2\r")
        first.sees(r"To apply:")
        first.presses("a")
        first.sees(r"choose an action")
        first.presses("a")
        first.sees(r"Enter confirms")
        first.presses("\r")
        first.sees(r": required")
        # The hint changes with each field that is filled; a move of the focus need not redraw any text.
        for keys, seen in (("\tn2", "reason: required"), ("\rwhy", "Esc cancels")):
            first.screen = ""
            first.presses(keys)
            first.sees(seen)
        first.presses("\t\r")
        (run,) = wait_for("a run", lambda: client.view("runs", Run))
        first.signals(signal.SIGHUP)
        assert first.ends() == 128 + signal.SIGHUP
        other = OnTerminal(fleet.root, "tui", TERM="xterm-256color", COLORTERM="")
        other.sees(r"4 nodes")
        other.presses(f":runbook {run.id}\r")
        other.sees(r"DONE")
        other.presses("q")
        assert other.ends() == 0
        assert data(fleet.root, "run", "attach", run.id)["state"] == "done"
        assert training(client, step=job.step + 5).epoch == 1
        fleet.finish_job()
