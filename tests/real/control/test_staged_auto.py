"""A canary's swap trips a rollback criterion, with a real controller, agents, job and receiver."""

import asyncio

from gridctl.cli.exits import Exit
from gridctl.client import routes
from gridctl.model.runs import Incident, Run
from support.fleets.command_line import data, gridctl
from support.fleets.swap_fleet import SwapFleet, ended, parked, swap_fleet, training, wait_for
from support.services.notices import config, served

POLICY = """auto = true
[rollout]
stage = "canary"
canary_jobs = ["{job}"]
pause_max_s = 1e-6
long_pauses_max = 0
"""
REARM = ("policy", "rearm", "--yes", "--reason", "the limit was absurd")


def test_a_stage_disarms_once_and_stays_so_until_a_person_rearms() -> None:
    async def play(fleet: SwapFleet) -> None:
        async with served() as web:
            route = 'match = { kind = "auto_disarmed" }'
            fleet.home.notify_file.write_text(config(f'kind = "webhook"\nurl = "{web.url}"', route=route))
            await asyncio.to_thread(trip_and_rearm, fleet)
            assert b"long pauses: 1, allowed: 0" in web.received[0][3]

    with swap_fleet() as fleet:
        asyncio.run(play(fleet))


def trip_and_rearm(fleet: SwapFleet) -> None:
    def fail(node: str) -> None:
        with (fleet.root / f"{node}.kern").open("a") as log:
            log.write("NVRM: Xid (PCI:0000:10:00): 79, pid=1, GPU has fallen off the bus.\n")

    def entries(kind: str) -> list[str]:
        return [m.what for i in client.view("incidents", Incident) for m in i.timeline if m.kind == kind]

    for node in ("n1", "n2", "n3", "n4"):
        (fleet.root / f"{node}.kern").touch()
        fleet.nodes(node, config=f'sources = ["log:{fleet.root}/{node}.kern?as=kmsg"]')
    client = fleet.controller()
    fleet.train("n1", "n2")
    fleet.park("n3")
    fleet.park("n4")
    fleet.home.policy_file.write_text(POLICY.format(job=training(client).name))
    parked(client, 2)
    assert client.request(routes.ROLLOUT).state == "armed"

    fail("n2")
    (run,) = wait_for("the canary is moved", lambda: client.view("runs", Run))
    assert (ended(client, run.id).state, run.who) == ("done", "policy")
    wait_for("the notification is sent", lambda: entries("notice"))
    before = data(fleet.root, "policy", "status")
    assert (before["state"], [c["count"] for c in before["criteria"]]) == ("disarmed", [0, 1, 0])

    client = fleet.kill_controller()
    assert data(fleet.root, "policy", "status") == before
    assert run.id in gridctl(fleet.root, "policy", "status").stdout
    assert next(client.live()).health.rollout.state == "disarmed"
    assert [c["state"] for c in data(fleet.root, "doctor") if c["what"] == "auto"] == ["warn"]
    fail("n1")
    wait_for("a plan waits", lambda: any("confirmation: `auto` is disarmed" in e for e in entries("note")))

    gridctl(fleet.root, "--read-only", *REARM, expect=Exit.REFUSED)
    assert data(fleet.root, *REARM)["state"] == "armed"
    gridctl(fleet.root, *REARM, expect=Exit.REFUSED)
    audit = [a for a in data(fleet.root, "audit", "show") if a["what"] in ("rollout", "disarm", "rearm")]
    assert [a["what"] for a in audit] == ["rollout", "disarm", "rearm"]
    assert REARM[-1] in audit[-1]["text"]
    assert [i.state for i in client.view("incidents", Incident) if i.kind == "auto_disarmed"] == ["closed"]
    # The plan for n1 still waits. A spare may test a rank meanwhile, which moves nothing.
    assert [other.id for other in client.view("runs", Run) if not other.gives_way] == [run.id]
    fleet.home.policy_file.write_text('auto = true\n[rollout]\nstage = "share"\nshare = 1\n')
    assert client.request(routes.ROLLOUT).nodes == "n[1-4]"
