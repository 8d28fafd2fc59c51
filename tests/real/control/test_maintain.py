"""Maintenance and quarantine with real agents and a real controller; under Slurm: test_slurm_jobs.py."""

import json
import signal
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest

from gridctl.cli.exits import Exit
from support.fleets.command_line import gridctl
from support.fleets.fleet import Job
from support.fleets.maintenance_site import BRIEF, Site, site_of
from support.fleets.swap_fleet import wait_for
from support.services.notices import config
from support.services.nvml_stub import Stub, library, stub

__all__ = ["library", "stub"]  # fixtures


@pytest.fixture
def site() -> Iterator[Site]:
    with site_of(3) as made:
        yield made


@pytest.fixture
def tickets(site: Site) -> Iterator[list[Any]]:
    """Collect the requests to a ticket system's webhook."""
    taken: list[Any] = []

    class Hook(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            taken.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(204)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Hook) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        hook = f'kind = "webhook"\nurl = "http://127.0.0.1:{server.server_port}"'
        site.home.notify_file.write_text(config(hook))
        yield taken
        server.shutdown()


def cordoned(site: Site) -> list[str]:
    return [name for name, agent in site.fleet.agents.items() if agent.client().status().cordoned]


@pytest.mark.quick
def test_limits_hold_and_a_killed_controller_does_nothing_twice(site: Site) -> None:
    with site.holding("renew"):
        name = site.begin("n[1-3]", "--max-parallel", "3")
        wait_for("one of each rack is serviced", lambda: len(site.called("renew")) == 2)
        site.kill_controller()
        site.do("maintain", "pause", name)
        site.do("uncordon", "n1", expect=Exit.REFUSED)
        assert site.data("audit", "show", "--what", "uncordon") == []
        assert cordoned(site) == ["n1", "n3"]
    site.says(name, "n1", "renewed")
    site.says(name, "n3", "renewed")
    assert site.until(name, "paused")["n2"] == "waiting"
    site.do("maintain", "apply", name, expect=Exit.REFUSED)
    again = site.data("maintain", "replan", name)
    assert [entry["node"] for entry in again["visits"]] == ["n2"]
    assert "1 serviced" in site.do("maintain", "apply", again["id"])
    site.until(name, "ended")
    assert (sorted(site.called("renew")), cordoned(site)) == (["n1", "n2", "n3"], [])
    assert site.data("incidents") == [], "no incident was opened"


@pytest.mark.rotating
def test_it_stops_at_the_end_of_its_window(site: Site) -> None:
    site.do("freeze")
    planned = site.data("maintain", "plan", "--nodes", "n1", "--window", "now+1h", *BRIEF)
    site.do("maintain", "apply", planned["id"], expect=Exit.REFUSED)
    site.do("thaw")
    with site.holding("renew"):
        name = site.begin("n[1-2]", window="now+20s")
        site.until(name, "ending")
    assert site.until(name, "ended") == {"n1": "renewed", "n2": "waiting"}
    assert (site.called("renew"), cordoned(site)) == (["n1"], [])


def test_a_node_that_fails_its_acceptance_test_is_quarantined(site: Site, tickets: list[Any]) -> None:
    """The maintenance pauses, a ticket is opened, and a controller restart grants no extra attempt."""
    (site.root / "load.n1").write_text("printf 'gpu 3 \\033[2J[b]miscomputes'; exit 1")
    name = site.begin("n[1-2]")
    assert site.until(name, "paused") == {"n1": "quarantined", "n2": "waiting"}
    assert "\x1b" not in (shown := gridctl(site.home.state, "quarantine", "list").stdout)
    assert "miscomputes" in shown
    (ticket,) = wait_for("the ticket", lambda: tickets)
    assert "n1 (serial SN-n1) is in quarantine" in json.dumps(ticket)
    site.do("maintain", "resume", name)
    assert site.until(name, "ended") == {"n1": "quarantined", "n2": "renewed"}
    back = ("quarantine", "return", "n1", "--soak", "1s")
    assert "quarantine return" in site.do("uncordon", "n1", expect=Exit.REFUSED)
    for _ in range(2):
        site.do(*back, expect=Exit.RUN_ABORTED)
        site.kill_controller()
    assert "has used up its 2 attempts" in site.do(*back, expect=Exit.REFUSED)
    assert "same machine" in site.do(*back, "--replaced", expect=Exit.REFUSED)
    site.reconfigure("n1", "SN-n1", "SN-new")
    (site.root / "load.n1").unlink()
    site.do(*back, "--replaced")
    assert (site.data("quarantine", "list"), cordoned(site)) == ([], [])
    wait_for("the ticket is closed", lambda: tickets[-1]["event"] == "closed")
    assert len(tickets) == 2


def log_xid(site: Site, node: str, line: str) -> None:
    """Point the node's /proc and kernel log at the site's folder, then log an Xid."""
    (site.root / "kern.log").touch()
    site.reconfigure(node, "rack =", f'sysroot = "{site.root}"\nsources = ["log:/kern.log?as=kmsg"]\nrack =')
    wait_for("the agent reads the log", lambda: list((site.fleet.agents[node].home / "cursors").glob("*")))
    (site.root / "kern.log").write_text(f"NVRM: Xid (PCI:0000:1a:00): {line}\n")


@pytest.mark.matrix
def test_a_repeat_offender_goes_into_quarantine(site: Site) -> None:
    site.home.policy_file.write_text("auto = true\n[quarantine]\nfaults_30d = 1\n")
    log_xid(site, "n2", "79, GPU has fallen off the bus.")
    (case,) = wait_for("the node is quarantined", lambda: site.data("quarantine", "list"))
    assert (case["node"], case["reason"]) == ("n2", "1 fault in 30 days (gpu_lost)")
    wait_for("its agent knows", lambda: site.fleet.node(2).client().status().quarantined)


@pytest.mark.matrix
def test_an_overdue_repair_is_escalated(site: Site, tickets: list[Any]) -> None:
    site.home.policy_file.write_text("[quarantine]\nrepair_h = 0.0001\n")
    site.do("quarantine", "add", "n2")
    wait_for("it is escalated", lambda: "after its deadline" in json.dumps(tickets))
    site.do("quarantine", "release", "n2")
    assert (site.data("incidents"), cordoned(site)) == ([], ["n2"])
    assert not site.fleet.node(2).client().status().quarantined


@pytest.mark.rotating
def test_manual_work_while_the_agent_is_down(site: Site) -> None:
    """Work that has started can be finished even after the maintenance is cancelled."""
    name = site.begin("n[1-2]", "--work", "replace")
    site.says(name, "n1", "ready for manual work")
    site.says(name, "n2", "after n1")
    site.do("maintain", "cancel", name)
    assert "same machine" in site.do("maintain", "done", name, "n1", expect=Exit.REFUSED)
    site.reconfigure("n1", "SN-n1", "SN-new")
    site.do("maintain", "done", name, "n1")
    assert site.until(name, "ended") == {"n1": "renewed", "n2": "waiting"}
    assert (site.called("load"), site.data("incidents")) == (["n1"], [])


@pytest.mark.matrix
def test_a_blocker_that_has_passed_is_no_longer_shown(site: Site) -> None:
    site.fleet.agents["n1"].end()
    name = site.data("maintain", "plan", "--nodes", "n1", "--window", "now+1h", *BRIEF)["id"]
    site.says(name, "n1", "as of now: it is unreachable")
    site.reconfigure("n1", "", "")
    wait_for("n1 is not blocked", lambda: not site.show(name).entries[0].blocked)
    assert "unreachable" not in site.show(name).entries[0].why


@pytest.mark.matrix
def test_a_node_removed_from_the_fleet_does_not_block_the_maintenance(site: Site) -> None:
    name = site.begin("n3", "--work", "repair")
    site.says(name, "n3", "ready for manual work")
    site.home.fleet_file.write_text(site.home.fleet_file.read_text().rpartition("[[node]]")[0])
    assert site.until(name, "ended") == {"n3": "left"}


@pytest.mark.matrix
def test_a_node_whose_agent_dies_during_the_work_is_quarantined(site: Site) -> None:
    with site.holding("renew"):
        name = site.begin("n[1-2]")
        wait_for("the work begins", lambda: site.called("renew"))
        site.fleet.node(1).end(signal.SIGKILL)
        site.reconfigure("n1", "", "")
        assert site.until(name, "paused") == {"n1": "quarantined", "n2": "waiting"}
    site.do("maintain", "cancel", name)
    site.until(name, "ended")
    assert (site.called("renew"), cordoned(site)) == (["n1"], ["n1"])


@pytest.mark.rotating
def test_a_deferred_reset_runs_in_the_window_after_the_service(site: Site) -> None:
    boot = site.root / "proc/sys/kernel/random/boot_id"
    boot.parent.mkdir(parents=True)
    boot.write_text("boot-1\n")
    log_xid(site, "n1", "63, Row Remapper: New row (0x1a2b) marked for remapping, reset gpu to activate.")
    wait_for(
        "the reset is deferred",
        lambda: [row for row in site.data("incidents") if row["choice"].get("action")],
    )
    name = site.begin("n1")
    wait_for("it reboots", lambda: site.called("reboot"))
    assert (site.called("renew"), site.called("load")) == (["n1"], [])
    boot.write_text("boot-2\n")
    site.reconfigure("n1", "", "")
    assert site.until(name, "done") == {"n1": "renewed"}
    assert site.called("renew") == site.called("reboot") == site.called("load") == ["n1"]
    assert site.data("incidents") == []


@pytest.mark.rotating
def test_an_error_counted_at_the_very_end_of_the_load_test_is_detected(site: Site, stub: Stub) -> None:
    """Meanwhile n2 passes the built-in load test."""
    for name in ("processes", "sram_parity", "remap_unc"):
        stub.set(f"0/{name}", 0)
    site.reconfigure("n1", "rack =", 'sources = ["nvml"]\ngpus = 1\nrack =')
    site.reconfigure("n2", "load =", "# load =")
    (site.root / "load.n1").write_text(f"echo 1 > {stub.root}/0/dram_ue")
    name = site.begin("n[1-2]", "--work", "none", "--max-parallel", "2", "--per-rack", "2")
    site.says(name, "n1", "gpu:0: ecc_dram_ue went from 0 to 1")
    site.says(name, "n2", "renewed")


@pytest.mark.rotating
def test_the_slurm_job_script_runs_without_slurm(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two ranks and a spare, whose processes are started by hand."""
    monkeypatch.chdir(site.root)
    job = Job(world=3, steps=100_000, options=("--spares", "1"))
    run = site.fleet.start(job, hold=None, execute=True)
    run.pace(0.1)
    wait_for("it trains beside its spare", lambda: run.steps(1) > 3 and site.data("spares"))
    site.until(site.begin("n[1-3]"), "done")
    run.limit(0)
    run.write("stop", str(last := run.steps(0) + 5))
    run.job = two = Job(world=2, steps=job.steps)
    assert run.finish() == site.fleet.start_alone(two, stop=last).finish()


def test_latency_and_topology(site: Site) -> None:
    site.home.policy_file.write_text("[slo]\nrack_latency_us = 0.01\ncross_latency_us = 1e7\n")
    assert [row["rack"] for row in site.data("topology")] == ["r0", "r0", "r1"]
    rows = json.loads(gridctl(site.home.state, "latency", "-o", "json", expect=Exit.NOT_VERIFIED).stdout)
    assert {(row["node"], row["peer"]): row["met"] for row in rows} == {
        ("n1", "n2"): False,
        ("n2", "n1"): False,
        ("n1", "n3"): True,
        ("n3", "n1"): True,
    }
