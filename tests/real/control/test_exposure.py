"""Only a node's own confirmation closes an exposure, and a node is purged or flagged before its repair."""

import json
import os
import signal
from pathlib import Path

import pytest

from gridagent.node.exits.holders import Holders
from gridctl.model.plans import Request
from support.fleets.command_line import data
from support.fleets.exposures import await_windows, windows
from support.fleets.maintenance_site import Site, site_of
from support.fleets.swap_fleet import ended, gate, parked, swap_fleet, training, wait_for


def snapshot_on(site: Site, node: str) -> Path:
    file = site.fleet.agents[node].home / "snapshots" / "0123abcd" / "0-0-10.snapshot"
    file.parent.parent.mkdir(0o700, exist_ok=True)
    file.parent.mkdir(0o700)
    file.write_bytes(b"state")
    return file


def test_a_node_is_purged_before_its_repair_and_flagged_while_it_cannot_be() -> None:
    with site_of(3) as site:
        first, second, kept = (snapshot_on(site, node) for node in ("n1", "n2", "n3"))
        log = site.fleet.agents["n1"].home / "output" / "llm@0@1@start@0"
        log.parent.mkdir(0o700, exist_ok=True)
        log.write_text("1 the last words of a rank\n")
        site.says(site.begin("n1", "--work", "repair"), "n1", "ready for manual work;")
        assert (first.exists(), log.exists()) == (False, True)
        site.fleet.agents["n2"].end(signal.SIGKILL)
        site.do("quarantine", "add", "n2")
        await_windows(site.home, {("n1", "repair", "closed"), ("n2", "repair", "open")})
        assert [case["purged"] for case in site.data("quarantine", "list")] == [False]
        assert (second.exists(), kept.exists()) == (True, True)


@pytest.mark.rotating
def test_a_quarantined_node_is_purged_when_it_answers_unless_it_is_another_machine() -> None:
    with site_of(2) as site:
        site.data("nodes")
        file = snapshot_on(site, "n1")
        for name, agent in site.fleet.agents.items():
            agent.end(signal.SIGKILL)
            site.do("quarantine", "add", name)
        await_windows(site.home, {("n1", "repair", "open"), ("n2", "repair", "open")})
        site.reconfigure("n1", "SN-n1", "SN-n1")
        site.reconfigure("n2", "SN-n2", "SN-new")
        site.kill_controller()
        wait_for("n1 is purged", lambda: site.data("quarantine", "list")[0]["purged"])
        assert not file.exists()
        assert windows(site.home) == {("n1", "repair", "closed"), ("n2", "repair", "open")}


@pytest.mark.rotating
def test_a_process_that_lingers_flags_the_repair() -> None:
    with site_of(1) as site:
        peer = site.fleet.agents["n1"]
        peer.end(signal.SIGKILL)
        holders = Holders(peer.home / "holders.json", "")
        holders.see("lingering", os.getpid())
        holders.sweep()
        peer.start()
        site.says(site.begin("n1", "--work", "repair"), "n1", "NOT PURGED")
        assert "not_purged" in [incident["kind"] for incident in site.data("incidents")]
        assert windows(site.home) == {("n1", "repair", "open")}


@pytest.mark.rotating
def test_a_window_outlasts_its_process_until_the_node_says_so() -> None:
    with swap_fleet() as fleet:
        fleet.nodes("n1", "n2", "n3")
        client = fleet.controller()
        fleet.train("n1", "n2")
        fleet.park("n3")
        training(client)
        parked(client)
        plan = client.plan(Request(node="n2", who="ann"))
        assert ended(client, client.apply(plan.id, gate(plan)).id).state == "done"
        await_windows(fleet.home, {("n2", "source", "closed"), ("n3", "target", "open")})
        target = training(client).ranks[1]
        fleet.agents["n3"].end(signal.SIGKILL)
        os.kill(target.pid, signal.SIGKILL)
        fleet.kill_controller()
        answer = json.dumps(data(fleet.home.state, "ask", "exposure", "--since", "0.01s"))
        assert ('"n3"' in answer, '"open"' in answer, '"n2"' in answer) == (True, True, False)
        fleet.agents["n3"].start()
        await_windows(fleet.home, {("n2", "source", "closed"), ("n3", "target", "closed")})
