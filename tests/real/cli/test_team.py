"""Two operators, a viewer and an admin share one controller, each from a home of their own."""

import json
import os
import re
import shutil
import socket
import ssl
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import httpx
import pytest

from gridagent.common import enrolment, identity
from gridagent.common.enrolment import new_request
from gridagent.common.journal import read
from gridctl.actions.registry import find
from gridctl.cli.confirm import who
from gridctl.cli.exits import Exit
from gridctl.client import approvals, routes
from gridctl.client.api import Client
from gridctl.client.membership import add_context
from gridctl.client.spawn import _spawn
from gridctl.common import contexts
from gridctl.control import connect
from gridctl.control.api.server import Service
from gridctl.control.fleet.trust import admissions
from gridctl.errors import NoResponse, Refused
from gridctl.home import Home
from gridctl.model.plans import Gate, Request
from gridctl.model.runs import IncidentAction
from gridctl.model.security.team import APPROVAL_HEADER, ApprovalRequest
from gridctl.trust import Authority, people
from gridctl.tui.views.base import Subject
from support.fleets.agents import wait_for
from support.fleets.command_line import OnTerminal, data, gridctl
from support.fleets.console_person import Person, sit
from support.fleets.swap_fleet import SwapFleet, swap_fleet
from support.fleets.team import laptop
from support.routes import paths_of

YES = ("--yes", "--reason", "a test")
GATE = Gate(who="policy", reason="a test", yes=True)
Team = dict[str, Home]


@pytest.fixture(scope="module")
def fleet() -> Iterator[SwapFleet]:
    with swap_fleet() as made:
        made.nodes("n1", "n2", config='reboot = ["true"]')
        made.controller()
        yield made


@pytest.fixture(scope="module")
def team(fleet: SwapFleet) -> Team:
    roles = {"ann": "operator", "bob": "operator", "vic": "viewer", "ada": "admin"}
    return {name: laptop(fleet.home, fleet.root / name, name, role) for name, role in roles.items()}


def https(fleet: SwapFleet, trust: Path | None) -> httpx.Client:
    anonymous = ssl.create_default_context(cafile=fleet.home.trust / "ca.crt")
    tls = identity.client_context(trust) if trust else anonymous
    return httpx.Client(base_url=Client(fleet.home).health()["url"], verify=tls, timeout=60, trust_env=False)


def audits(fleet: SwapFleet, what: str) -> list[dict[str, Any]]:
    return [{**r.data, "actor": r.actor} for r in read(fleet.home.journal) if r.data.get("what") == what]


def incident_on(home: Home, node: str) -> str:
    return Client(home).plan(Request(node=node, who="policy", runbook="reset")).incident


def frozen(fleet: SwapFleet) -> bool:
    return bool(fleet.agents["n1"].client().status().frozen)


def test_one_incident_list_one_audit_and_the_right_names(fleet: SwapFleet, team: Team) -> None:
    ann, bob, vic = (team[name].personal for name in ("ann", "bob", "vic"))
    incident = incident_on(team["ann"], "n1")
    gridctl(bob, "incident", "ack", incident, *YES)
    Client(team["ann"]).request(
        routes.UPDATE_INCIDENT, IncidentAction(who="bob", reason="his", value="bob"), incident, "assign"
    )
    assert "viewer" in gridctl(vic, "incident", "note", incident, "no", expect=Exit.REFUSED).stderr
    for home in (ann, bob, vic, fleet.home.state):
        assert (incident, "bob") in [(i["id"], i["acked_by"]) for i in data(home, "incidents")]
    rows = data(vic, "audit", "show", "--incident", incident)
    assert {("ack", "bob"), ("assign", "ann")} <= {(row["what"], row["who"]) for row in rows}
    assert audits(fleet, "assign")[-1]["actor"] == "ann"
    plan = [r for r in read(fleet.home.journal) if r.kind == "plan"][-1]
    assert (plan.actor, plan.data["plan"]["who"]) == ("ann", "ann")
    assert not [path for name in ("fleet.toml", "journal", "controller.*") for path in ann.rglob(name)]


def test_every_route_refuses_lower_roles_nodes_and_strangers(fleet: SwapFleet, team: Team) -> None:
    served = [("POST", "/v1/listen", "admin")]
    for route in Service(MagicMock(), MagicMock()).handlers:
        served += [(route.method, path, route.role) for path in paths_of(route)]
    reading = (
        r"/v1/(hosted/.*|logs/.*|latency|fabric/paths|(.*/)?(preview|list|ls|show|diff|status)"
        r"|slurm/(nodes|jobs|reservations))"
    )
    assert not [r for r in served if (r[0], r[2]) == ("POST", "viewer") and not re.fullmatch(reading, r[1])]
    assert {role for _, path, role in served if re.match("/v1/(trust|stop)", path)} == {"admin"}
    Authority(fleet.home.trust).write_identity(fleet.root / "policy", "operator", "Policy")
    for trust, allowed in (
        (None, ()),
        (fleet.agents["n1"].home / "trust", ()),
        (fleet.root / "policy", ()),
        (team["vic"].trust, ("viewer",)),
        (team["ann"].trust, ("viewer", "operator")),
    ):
        with https(fleet, trust) as client:
            for method, path, role in served:
                if role not in allowed:
                    answer = client.request(method, path)
                    assert (answer.status_code, answer.json()["code"]) == (403, "forbidden"), (trust, path)
                elif role == "operator":
                    assert client.request(method, path, content=b"{").status_code != 403, path


def test_an_operator_cannot_act_on_a_node_behind_the_controller(fleet: SwapFleet, team: Team) -> None:
    with https(fleet, team["ann"].trust) as client:
        body = {"scope": "fleet", "frozen": False, "who": "x", "reason": "x"}
        assert client.post(fleet.agents["n1"].url + "/v1/freeze", json=body).status_code == 403


def test_a_node_is_not_taken_for_the_controller(fleet: SwapFleet, team: Team) -> None:
    client = Client(team["ann"])
    client.controllers.urls = [fleet.agents["n1"].url]
    with pytest.raises(NoResponse, match="node/n1 answered, which is not a controller"):
        client.health()


def test_a_dead_controller_is_skipped_but_a_lost_write_is_not_repeated(fleet: SwapFleet, team: Team) -> None:
    home = laptop(fleet.home, fleet.root / "eve", "eve", "operator")
    client, incident = Client(home), incident_on(home, "n1")
    (real,) = client.controllers.urls
    with socket.socket() as dead:
        dead.bind(("127.0.0.1", 0))
        client.controllers.prefer(f"https://127.0.0.1:{dead.getsockname()[1]}")
        client.request(routes.UPDATE_INCIDENT, IncidentAction(who="", reason="arrives"), incident, "note")
    assert Client(home).controllers.urls[0] == real

    dying = Home.at(fleet.root / "dying")
    dying.make_state()
    dying.trust.symlink_to(home.trust)
    with socket.create_server(str(dying.socket), family=socket.AF_UNIX) as server:
        threading.Thread(target=lambda: server.accept()[0].close(), daemon=True).start()
        client = Client(dying)
        client.controllers.urls.append(real)
        with pytest.raises(NoResponse):
            client.request(
                routes.UPDATE_INCIDENT, IncidentAction(who="", reason="goes astray"), incident, "note"
            )
    journal = json.dumps([record.data for record in read(fleet.home.journal)])
    assert (journal.count("arrives"), journal.count("goes astray")) == (1, 0)


def test_from_invitation_to_revocation(fleet: SwapFleet, team: Team) -> None:
    ada, cat = team["ada"].personal, fleet.root / "cat"
    assert "admin" in gridctl(team["ann"].personal, "team", "invite", "cat", *YES, expect=Exit.REFUSED).stderr
    for name in ("POLICY", "Ann", "a/b"):
        gridctl(ada, "team", "invite", name, *YES, expect=Exit.REFUSED)
    assert "gridctl context add" in gridctl(cat, "nodes", expect=Exit.USAGE).stderr
    token = gridctl(ada, "team", "invite", "cat", *YES).stdout
    gridctl(cat, "context", "add", "prod", token[:-9], expect=Exit.USAGE)
    with https(fleet, None) as client:
        body = {"secret": people.Invitation.decode(token).secret, "csr": new_request("cat")[1]}
        assert {client.post("/v1/join", json=body | {"role": r}).status_code for r in ("admin", "")} == {403}
    gridctl(cat, "context", "add", "prod", "-", types=f"\n`{token[:70]}\r\n{token[70:].strip()}`\nRegards\n")
    assert "already used" in gridctl(cat, "context", "add", "again", token, expect=Exit.ERROR).stderr
    assert [(c["name"], c["current"]) for c in data(cat, "context", "list")] == [
        ("local", False),
        ("prod", True),
    ]
    gridctl(cat, "--context", "nope", "nodes", expect=Exit.USAGE)
    gridctl(cat, "watch", expect=Exit.REFUSED)

    home = Home.at(cat).in_context()
    first = identity.own_identity(home.trust).serial
    contexts.save(home.config, replace(contexts.load(cat, "prod"), renew_unix_s=0.0))
    assert data(cat, "controller", "status")["caller"] == {
        "name": "cat",
        "role": "viewer",
        "remote": True,
        "tenant": "",
    }
    renewed = identity.own_identity(home.trust).serial
    stream = connect(home).events()
    next(stream)
    assert gridctl(ada, "revoke", "viewer/cat", *YES).stdout.split() == [first, renewed]
    with pytest.raises(NoResponse):
        list(stream)
    assert "revoked" in gridctl(cat, "nodes", expect=Exit.REFUSED).stderr
    assert audits(fleet, "revoke")[-1]["who"] == "ada"
    assert "cat" not in [member["name"] for member in data(ada, "team", "list")]
    gridctl(cat, "context", "remove", "prod", "--force")
    assert (Home.at(cat).in_context().context, list(cat.rglob("*.key"))) == (None, [])


def test_a_thaw_needs_a_second_certificate(fleet: SwapFleet, team: Team) -> None:
    ann, bob = team["ann"].personal, team["bob"].personal
    gridctl(ann, "freeze", *YES)
    with pytest.raises(Refused, match="second person"):
        Client(fleet.home).thaw("fleet", GATE)
    refusal = gridctl(ann, "thaw", *YES, expect=Exit.REFUSED).stderr
    (name,) = [approval["id"] for approval in data(bob, "approvals")]
    assert f"gridctl approve {name}" in refusal
    assert "your own" in gridctl(ann, "approve", name, *YES, expect=Exit.REFUSED).stderr
    assert "ann asks to thaw fleet" in gridctl(bob, "approve", name, *YES).stderr
    Client(team["ada"]).freeze("fleet", GATE)  # bob has not approved the end of this one
    person = OnTerminal(ann, "thaw", "--reason", "go on")
    person.sees("name: ")
    person.types("fleet")
    person.sees("Waiting")
    assert frozen(fleet)
    approvals.answer(Client(team["bob"]), re.findall(r"approval-\d+", person.screen)[0], "approve", GATE)
    assert (person.ends(), frozen(fleet)) == (0, False)
    assert [audits(fleet, "thaw")[-1][key] for key in ("who", "reason")] == ["ann", "go on (approved by bob)"]


def test_an_approval_covers_what_was_asked_once_even_after_a_restart(fleet: SwapFleet, team: Team) -> None:
    ann, bob = Client(team["ann"]), Client(team["bob"])
    one, two = (incident_on(team["ann"], node) for node in ("n1", "n2"))
    asked = approvals.ask(ann, ApprovalRequest(action="assign", subjects=[one, two], value="vic", reason="x"))

    def allowed(person: str, incident: str, verb: str = "assign", value: str = "vic") -> bool:
        with https(fleet, team[person].trust) as client:
            body, headers = {"who": "", "reason": "x", "value": value}, {APPROVAL_HEADER: asked.id}
            answer = client.post(f"/v1/incident/{incident}/{verb}", json=body, headers=headers)
        assert answer.is_success or answer.json()["code"] == "needs-approval"
        return answer.is_success

    assert not allowed("ann", one)
    approvals.answer(bob, asked.id, "approve", GATE)
    others = [("bob", one), ("ann", "i-other"), ("ann", one, "note"), ("ann", one, "assign", "ann")]
    assert not any(allowed(*call) for call in others)
    assert allowed("ann", one)
    fleet.kill_controller()
    assert [allowed("ann", incident) for incident in (one, two, two)] == [False, True, False]


def test_an_approval_ends_with_its_approver_s_access(fleet: SwapFleet, team: Team) -> None:
    ann, dan = Client(team["ann"]), Client(laptop(fleet.home, fleet.root / "dan", "dan", "operator"))
    asked = approvals.ask(ann, ApprovalRequest(action="thaw", subjects=["fleet"], reason="x"))
    given = approvals.answer(dan, asked.id, "approve", GATE)
    Authority(fleet.home.trust).revoke("operator/dan")
    with pytest.raises(Refused, match="lost access"), approvals.approved(ann, given):
        ann.thaw("fleet", GATE)


def test_the_console_asks_for_approval_and_gives_it(fleet: SwapFleet, team: Team) -> None:
    bob = Client(team["bob"])
    bob.freeze("fleet", GATE)

    async def confirms(person: Person, command: str, typed: str) -> None:
        person.app.command(command)
        await person.question()
        await person.presses("tab")
        await person.types(typed)
        await person.presses("enter", "x", "enter")

    async def play(person: Person) -> None:
        assert re.search(r"ann@\w+ \(operator\)", person.top())
        await person.presses("A")
        await confirms(person, "thaw fleet", "thaw 2 nodes")
        await person.sees("the wait", lambda: "waiting for another operator" in person.foot())
        assert frozen(fleet)
        approvals.answer(bob, re.findall(r"approval-\d+", person.foot())[0], "approve", GATE)
        await person.sees("the thaw", lambda: "fleet: thawed" in person.foot())
        asked = approvals.ask(bob, ApprovalRequest(action="uncordon", subjects=["n1"], reason="x"))
        await person.sees("the request", lambda: "1 TO :approve" in person.top())
        await confirms(person, "approve", asked.id)
        await person.sees("the answer", lambda: f"{asked.id}: approved" in person.foot())

    sit(SimpleNamespace(home=team["ann"], agents=fleet.agents), play)  # type: ignore[arg-type]
    assert audits(fleet, "approve")[-1]["who"] == "ann"


@pytest.mark.matrix
def test_six_items_in_the_console_wait_for_approval(fleet: SwapFleet, team: Team) -> None:
    bob = Client(team["bob"])
    names = []
    for _ in range(6):
        names.append(incident_on(team["bob"], "n1"))
        bob.request(
            routes.UPDATE_INCIDENT, IncidentAction(who="", reason="x", value="unknown"), names[-1], "close"
        )
    assert len(set(names)) == 6

    def assigned() -> list[tuple[str, str, str]]:
        return [
            (a["incident"], a["who"], a["reason"]) for a in audits(fleet, "assign") if a["value"] == "zoe"
        ]

    async def play(person: Person) -> None:
        await person.presses("A")
        assign = find("assign", "incident")
        assert assign
        for answer, outcome in (("deny", "denied by bob"), ("approve", "6 of 6 done")):
            person.app.action_flow.begin(assign, [Subject("incident", name) for name in names], "zoe")
            await person.question()
            await person.presses("tab", "enter")
            await person.types("assign 6 incidents")
            await person.presses("enter", "x", "enter")
            await person.sees("the wait", lambda: "waiting for another operator" in person.foot())
            assert not assigned()
            approvals.answer(bob, re.findall(r"approval-\d+", person.foot())[0], answer, GATE)
            await person.sees(outcome, lambda: outcome in person.foot())  # noqa: B023

    sit(SimpleNamespace(home=team["ann"], agents=fleet.agents), play)  # type: ignore[arg-type]
    assert assigned() == [(name, "ann", "x (approved by bob)") for name in names]


@pytest.mark.matrix
def test_the_audit_names_the_owner_once_each_target_and_who_invited_an_approver(
    fleet: SwapFleet, team: Team
) -> None:
    home, owner = fleet.home.state, people.owner(fleet.home.trust)
    admissions.record(fleet.home, "init", "lab", who(), serials=Authority(fleet.home.trust).serials())
    gridctl(home, "enroll", "n1", "--address", fleet.agents["n1"].url.removeprefix("https://"))
    token = gridctl(home, "team", "invite", "twin", "--role", "operator", *YES).stdout
    twin = Client(add_context(Home.at(fleet.root / "twin"), "work", token))
    joined = shutil.copytree(fleet.home.trust, fleet.root / "another-controller")
    Authority(joined).write_identity(joined, "operator", "controller-2")
    assert people.aliases(joined) == {who(): owner}
    asked = approvals.ask(Client(fleet.home), ApprovalRequest(action="ack", subjects=["i-1"], reason="x"))
    approvals.answer(twin, asked.id, "approve", GATE)
    gridctl(home, "revoke", "operator/twin", *YES)
    wait_for("it is audited", lambda: "operator/twin" in [a["target"] for a in audits(fleet, "revoke")])
    rows = {row["what"]: row for row in data(team["vic"].personal, "audit", "show")}
    assert {rows[what]["who"] for what in ("init", "enroll", "invite", "ask-approval", "revoke")} == {owner}
    assert rows["init"] in data(home, "audit", "show", "--actor", who())
    assert (rows["enroll"]["node"], rows["revoke"]["text"]) == ("n1", "operator/twin: a test (unspecified)")
    assert rows["approve"]["text"].endswith(f"twin was invited by {owner} (who asks)")


@pytest.mark.matrix
def test_no_circle_with_an_open_console(fleet: SwapFleet) -> None:
    home = Home.at(fleet.root / "new")
    Authority.ephemeral(home.trust, "new")
    home.fleet_file.write_text('[fleet]\nname = "new"\n')
    gridctl(home.state, "controller", "status", expect=Exit.UNKNOWN)
    console = OnTerminal(home.state, "tui", TERM="xterm")
    try:
        console.sees("0 nodes")
        assert data(home.state, "controller", "status")["background"]
        watch = OnTerminal(home.state, "watch", "--listen", "127.0.0.1:0")
        watch.sees("listening on")
        ada = laptop(home, fleet.root / "new-ada", "ada", "admin").personal
        with socket.socket() as unused:
            unused.bind(("127.0.0.1", 0))
            for node, where in (("g1", home.state), ("g2", ada)):
                home.fleet_file.write_text('[fleet]\nname = "new"\n')
                token = gridctl(where, "enroll", node, "--address", f"127.0.0.1:{unused.getsockname()[1]}")
                assert enrolment.join(token.stdout, fleet.root / node).name in home.fleet_file.read_text()
            gridctl(ada, "controller", "stop", *YES)
            assert watch.ends() == 0
            console.sees("STALE")
            assert "controller start" in gridctl(home.state, "nodes", expect=Exit.UNKNOWN).stderr
            gridctl(home.state, "controller", "start")
            assert data(ada, "controller", "status")["background"]
    finally:
        console.hangs_up()
        gridctl(home.state, "controller", "stop")
    late = _spawn(home)  # as by a command that looked just before the stop
    assert os.waitstatus_to_exitcode(os.waitpid(late, 0)[1]) == 1
    assert not home.socket.exists()
