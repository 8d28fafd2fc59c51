"""Actions on incidents, nodes and the fleet from the console, and their safeguards."""

from collections.abc import Iterator

import pytest

from gridagent.common.journal import Record
from gridctl.client.api import Client
from gridctl.model.plans import Request
from gridctl.model.runs import Incident
from gridctl.tui.views.log import LogView
from support.fleets.console_person import Person, sit
from support.fleets.swap_fleet import SwapFleet, swap_fleet, wait_for


@pytest.fixture(scope="module")
def fleet() -> Iterator[SwapFleet]:
    with swap_fleet() as made:
        made.nodes("n1", "n2", config='reboot = ["true"]')
        yield made


@pytest.fixture(scope="module")
def client(fleet: SwapFleet) -> Client:
    return fleet.controller()


def incidents(client: Client) -> list[str]:
    """Open two incidents, by making a plan for each node."""
    for node in ("n1", "n2"):
        client.plan(Request(node=node, who="ann", runbook="reset"))
    return [incident.id for incident in client.view("open-incidents", Incident)]


def test_incidents_are_acknowledged_together_and_closed_one_by_one(fleet: SwapFleet, client: Client) -> None:
    both = incidents(client)
    assert len(both) == 2

    async def play(person: Person) -> None:
        await person.sees("the incidents", lambda: "2 open" in person.top())
        await person.presses("4", "space", "j", "space", "a")
        await person.presses("a")
        await person.question()
        await person.presses("tab", "enter")  # armed
        asked = await person.question()
        await person.presses("tab")
        await person.types("ack 2 incident")
        await person.presses("enter")
        await person.types("mine")
        assert asked.query_one("#do").disabled
        await person.presses("shift+tab")
        await person.types("ack 2 incidents")
        await person.presses("enter", "enter")
        await person.sees("both", lambda: "ack: 2 of 2 done" in person.foot())
        await person.presses("colon")
        await person.types(f"close {both[0]} grue")
        await person.presses("enter")
        asked = await person.question()
        assert "gridctl incident close" in str(asked.query_one("#twin").render())
        assert "--verdict grue" in str(asked.query_one("#twin").render())
        await person.presses("tab")
        await person.types("false_alarm")
        await person.presses("enter")
        await person.types("a test")
        await person.presses("enter")
        await person.sees("it", lambda: f"{both[0]}: closed, false_alarm" in person.foot())

    sit(fleet, play)
    found = {incident.id: incident for incident in client.view("incidents", Incident)}
    assert {found[name].acked_by for name in both} == {"ann@here"}
    assert [(found[name].state, found[name].verdict) for name in both] == [
        ("closed", "false_alarm"),
        ("open", ""),
    ]


@pytest.mark.matrix
def test_a_freeze_needs_the_typed_name_and_a_thaw_a_second_person(fleet: SwapFleet, client: Client) -> None:
    async def play(person: Person) -> None:
        await person.presses("A", "colon")
        await person.types("freeze fleet")
        await person.presses("enter")
        await person.question()
        await person.presses("tab")
        await person.types("fleet")
        await person.presses("enter")
        await person.types("stop")
        await person.presses("enter")
        await person.sees("frozen", lambda: "fleet: frozen" in person.foot())
        assert fleet.agents["n1"].client().status().frozen == ["fleet"]
        await person.presses("colon")
        await person.types("thaw fleet")
        await person.presses("enter")
        asked = await person.question()
        await person.presses("tab")
        await person.types("thaw 2 nodes")
        await person.presses("enter")
        await person.types("ann")
        await person.presses("enter")
        await person.types("go on")
        assert asked.query_one("#do").disabled, "nobody is their own second person"
        await person.presses("shift+tab")
        await person.types("bob")
        await person.presses("enter", "enter")
        await person.sees("thawed", lambda: "fleet: thawed" in person.foot())

    sit(fleet, play)
    assert fleet.agents["n1"].client().status().frozen == []

    async def reads(person: Person) -> None:
        await person.presses("8")
        await person.sees("the log", lambda: "thaw fleet" in "".join(_log(person)))

    sit(fleet, reads)
    (thaw,) = [r.data for r in _audits(client) if r.data["what"] == "thaw"]
    assert thaw["reason"] == "go on (with bob as second person)"


def _log(person: Person) -> list[str]:
    view = person.app.views["log"]
    assert isinstance(view, LogView)
    return view.table.lines(view.size.width, view.size.height)


def _audits(client: Client) -> list[Record]:
    found = []
    for record in client.events():
        if record.kind == "audit":
            found.append(record)
        if record.kind == "audit" and record.data["what"] == "thaw":
            return found
    raise AssertionError("no thaw")


def test_a_read_only_console_cannot_be_armed(fleet: SwapFleet, client: Client) -> None:
    fleet.write_fleet_file(head="read_only = true\n")
    try:

        async def play(person: Person) -> None:
            await person.presses("A")
            await person.sees("no", lambda: "read_only = true" in person.foot())
            assert "read-only" in person.top()
            await person.presses("colon")
            await person.types("freeze fleet")
            await person.presses("enter")
            await person.sees("no", lambda: "read_only = true" in person.foot())

        sit(fleet, play)
    finally:
        fleet.write_fleet_file()


@pytest.mark.matrix
def test_a_refused_action_is_reported_and_changes_nothing(fleet: SwapFleet, client: Client) -> None:
    async def play(person: Person) -> None:
        for command, message in (
            ("ack i-none", "unknown name"),
            ("abort n1", "applies only to: run"),
            ("swap n1", "no known ranks on n1"),
            ("uncordon n1", "n1 is ready, not cordoned"),
            ("arm 700", "1 to 60"),
            ("arm x", "expected a number of minutes"),
            ("ack 'i", "No closing quotation"),
            ("ack", "missing name"),
            ("apply p-1", "review the plan first"),
        ):
            await person.presses("colon")
            await person.types(command)
            await person.presses("enter")
            await person.sees(command, lambda said=message: said in person.foot())
        await person.presses("colon")
        await person.types("runbook p-none")
        await person.presses("enter")
        await person.sees("no plan", lambda: "Nothing was done" in person.page())

    sit(fleet, play)
    wait_for("still there", lambda: client.health()["pid"])
