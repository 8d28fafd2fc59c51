"""The pool refills itself and takes nodes back, with real agents, spares and a controller."""

import os
import signal
import time
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from gridagent.common.journal import read
from gridctl.detect.liveness.heartbeat import unreachable_finding
from gridctl.journal.state import JournalState
from gridctl.model.plans import Request
from gridctl.model.records import parse
from gridctl.model.recovery.ladder import Fault, LadderEvent
from gridctl.model.recovery.pool import SlotRow
from gridctl.model.runs import Run
from gridctl.runbook.engine.references import member_lists, resolve
from support.fleets.command_line import data
from support.fleets.maintenance_site import Site, site_of
from support.fleets.swap_fleet import (
    controller_of,
    kill_controller,
    parked,
    swap_fleet,
    training,
    wait_for,
)

UNATTENDED = 'auto = "unattended"\n'


@pytest.fixture
def site() -> Iterator[Site]:
    with site_of(3) as made:
        made.home.policy_file.write_text(UNATTENDED)
        wait_for("the pool is on", lambda: events(made, ""))
        yield made


def events(site: Site, node: str) -> list[str]:
    found = (record.data for record in read(site.home.journal))
    return [item["state"] for item in found if (item.get("what"), item.get("node")) == ("pool", node)]


def park(site: Site, node: str) -> None:
    client = site.fleet.agents[node].client()
    fence = client.status().fence + 1
    client.lease(fence=fence)
    client.op("spare.park", {"count": 1}, fence=fence)
    client.lease(fence=fence, ttl_s=0.0)
    wait_for("its slot is journaled", lambda: events(site, node))


def spares(site: Site, node: str) -> list[int]:
    return [spare.pid for spare in site.fleet.agents[node].client().status().spares]


def loss(node: str) -> tuple[str, dict[str, Any]]:
    trouble = Fault(kind="lost", text=f"{node} is lost", since_unix_s=time.time(), node=node)
    event = msgspec.to_builtins(LadderEvent(event="trouble", trouble=trouble))
    return "note", {"ladder": event, "job": f"on-{node}", "incident": f"i-{node}"}


def restart_with(site: Site, *records: tuple[str, dict[str, Any]]) -> None:
    """Kill the controller, and start another on a journal that has these records too."""
    site.client.close()
    kill_controller(site.home)
    state = JournalState(site.home, "test")
    for kind, fields in records:
        state.write(parse(kind, fields))
    state.close()
    site.client = controller_of(site.home)


def cordon_reason(site: Site, node: str) -> str:
    return site.fleet.agents[node].client().status().cordon_reason


def quarantined(site: Site) -> dict[str, str]:
    return {case["node"]: case["reason"] for case in site.data("quarantine", "list")}


@pytest.mark.rotating
def test_a_lost_node_is_tested_once_and_refilled_unless_it_fails_or_a_person_has_it(site: Site) -> None:
    park(site, "n1")
    site.do("cordon", "n3")
    (site.root / "load.n2").write_text("exit 3")
    with site.holding("load"):
        (first,) = spares(site, "n1")
        restart_with(site, loss("n1"), loss("n2"), loss("n3"))
        wait_for("both are under load", lambda: len(site.called("load")) == 2)
        assert "is tested" in cordon_reason(site, "n1")
        restart_with(site)
    wait_for("n1 has a spare again", lambda: "parked" in events(site, "n1"))
    assert len(spares(site, "n1")) == 1
    assert spares(site, "n1") != [first]
    assert sorted(site.called("load")) == ["n1", "n2"]
    assert (cordon_reason(site, "n1"), cordon_reason(site, "n3")[:6]) == ("", "a test")
    assert "status 3" in quarantined(site)["n2"]
    assert [(i["kind"], i["node"]) for i in site.data("incidents")] == [("quarantine", "n2")]
    assert {row["node"]: row["state"] for row in site.data("spares", "slots")}["n1"] == "spare"


@pytest.mark.rotating
def test_a_spare_that_dies_is_replaced_but_not_during_a_freeze(site: Site) -> None:
    park(site, "n1")
    site.do("freeze")
    os.kill(spares(site, "n1")[0], signal.SIGKILL)
    wait_for("it says why", lambda: any("frozen" in row.why for row in site.client.view("slots", SlotRow)))
    assert spares(site, "n1") == []
    site.do("thaw")
    wait_for("another is parked", lambda: spares(site, "n1"))


@pytest.mark.rotating
def test_a_node_that_is_switched_on_again_gets_its_spare_back() -> None:
    def open_kinds() -> list[str]:
        return [found["kind"] for found in site.data("incidents")]

    with site_of(2) as site:
        site.home.policy_file.write_text(UNATTENDED)
        park(site, "n1")
        agent, (pid,) = site.fleet.agents["n1"], spares(site, "n1")
        config, address = agent.home / "agent.toml", agent.url.removeprefix("https://")
        agent.end(signal.SIGKILL)
        os.kill(pid, signal.SIGKILL)
        # This host still refuses connections to the agent's port, so no witness finds the node gone.
        found = msgspec.to_builtins(unreachable_finding(time.time(), "n1", "gone", "heartbeat.two-observers"))
        opened = {"incident": "i-1", "state": "open", "kind": found["kind"], "node": "n1", "title": "gone"}
        restart_with(site, ("incident", opened), ("finding", {**found, "incident": "i-1"}), loss("n1"))
        assert open_kinds() == ["peer_unreachable"]
        config.write_text(config.read_text().replace(f"{agent.address}:0", address))
        agent.start()
        wait_for("it has a spare again", lambda: "parked" in events(site, "n1"))
        assert (site.called("load"), cordon_reason(site, "n1"), open_kinds()) == (["n1"], "", [])


@pytest.mark.rotating
def test_what_a_run_has_left_on_a_node_is_ended_and_replaced() -> None:
    with swap_fleet() as fleet:
        *_, agent = fleet.nodes("n1", "n2", "n3")
        client = fleet.controller()
        fleet.train("n1", "n2")
        fleet.park("n3")
        training(client)
        (old,) = parked(client)
        plan = client.plan(Request(node="n2", who="ann"))
        client.close()
        kill_controller(fleet.home)
        # The journal and the node as they are if the node was cut off while the run was rolled back.
        state = JournalState(fleet.home, "test")
        about = {"incident": plan.incident, "run": "r-1", "plan": plan.id, "node": "n2", "job": plan.job}
        for end in ("running", "rolled-back"):
            state.write(parse("run", {**about, "state": end, "who": "ann"}))
        state.close()
        (call,) = next(step.calls for step in plan.steps if step.name == "specialise")
        launch = fleet.agents["n2"].client().get(f"/v1/launch?job={plan.job}&rank=1")
        args = resolve(call.args, {}, defaultdict(lambda: launch), member_lists(plan))
        direct = agent.client()
        fence = direct.status().fence + 1
        direct.lease(fence=fence)
        direct.op(call.kind, args, run="r-1", job=plan.job, fence=fence)
        direct.lease(fence=fence, ttl_s=0.0)
        assert [spare.state for spare in direct.status().spares] != ["parked"]

        fleet.home.policy_file.write_text(UNATTENDED)
        (new,) = parked(fleet.controller())
        assert (new.node, new.session != old.session) == ("n3", True)


@pytest.mark.rotating
def test_repeats_lead_to_quarantine_without_a_test(site: Site) -> None:
    def decision(node: str, kind: str, ago_s: float) -> tuple[str, dict[str, Any]]:
        return "decision", {"type": "decision", "node": node, "kind": kind, "t_unix_s": time.time() - ago_s}

    earlier = [decision("n1", "peer_unreachable", ago_s) for ago_s in (20_000, 10_000)]
    restart_with(site, *earlier, loss("n1"), decision("n2", "repeated_crashes", 0))
    wait_for("both are quarantined", lambda: len(quarantined(site)) == 2)
    assert quarantined(site) == {"n1": "3 faults in 30 days (host)", "n2": "ranks kept crashing on it"}
    assert site.called("load") == []


@pytest.mark.rotating
def test_a_node_returns_after_an_automatic_swap_and_the_job_gives_it_back() -> None:
    def states() -> dict[str, str]:
        return {row.node: row.state for row in client.view("slots", SlotRow)}

    with swap_fleet() as fleet:
        log, boot = fleet.root / "n2.kern", fleet.root / "proc/sys/kernel/random/boot_id"
        log.touch()
        boot.parent.mkdir(parents=True)
        boot.write_text("first")
        fleet.nodes("n1", "n3", "n4")
        (agent,) = fleet.nodes("n2", config=f'sysroot = "{fleet.root}"\nsources = ["log:/n2.kern?as=kmsg"]')
        fleet.home.policy_file.write_text(UNATTENDED)
        client = fleet.controller()
        fleet.train("n1", "n2", "n3")
        fleet.park("n4")
        training(client)
        wait_for("all have slots", lambda: len(states()) == 4)

        log.write_text("NVRM: Xid (PCI:0000:10:00): 79, pid=1, GPU has fallen off the bus.\n")
        wait_for("it waits", lambda: any("faulty" in row.why for row in client.view("slots", SlotRow)))
        assert {run.state for run in client.view("runs", Run) if run.node == "n2"} == {"done"}
        config, address = agent.home / "agent.toml", agent.url.removeprefix("https://")
        agent.end()
        config.write_text(config.read_text().replace(f"{agent.address}:0", address))
        log.write_text("")
        boot.write_text("second")
        agent.start()
        assert [spare.node for spare in parked(client)] == ["n2"]
        assert [found["state"] for found in data(fleet.root, "maintain", "list")] == ["done"]

        fleet.finish_job()
        wait_for("the pool is as it was", lambda: states() == {"n4": "spare"})
        assert agent.client().status().spares == []
