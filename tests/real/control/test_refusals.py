"""What a controller refuses, with real agents and a real job; every time the job trains on untouched."""

import contextlib
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from gridagent.common.journal import read, verify
from gridctl.client.api import Client
from gridctl.errors import GridctlError, NoResponse, Refused
from gridctl.home import Home
from gridctl.model.fleet import Node, Spare
from gridctl.model.plans import Gate, Plan, Request
from gridctl.model.refusals import MEANINGS
from support.fleets.swap_fleet import (
    SwapFleet,
    controller_of,
    ended,
    gate,
    kill_controller,
    parked,
    swap_fleet,
    training,
    wait_for,
)

NAMES = ("n1", "n2", "n3", "n4")
YES = Gate(who="ann", reason="a test", yes=True)


@pytest.fixture(scope="module")
def fleet() -> Iterator[SwapFleet]:
    with swap_fleet() as made:
        made.nodes(*NAMES)
        client = made.controller()
        made.train("n1", "n2", "n3")
        made.park("n4")
        training(client)
        parked(client)
        yield made


@pytest.fixture
def client(fleet: SwapFleet) -> Client:
    return fleet.controller()


def refusal(call: Callable[[], Any]) -> Refused:
    with pytest.raises(Refused) as caught:
        call()
    assert caught.value.code in MEANINGS
    return caught.value


def apply(client: Client, plan: Plan, **changes: Any) -> Refused:
    return refusal(lambda: client.apply(plan.id, msgspec.structs.replace(gate(plan), **changes)))


@pytest.fixture
def plan(client: Client) -> Plan:
    return client.plan(Request(node="n2", who="ann"))


@contextlib.contextmanager
def home_of(fleet: SwapFleet, root: Path, who: str = "operator", head: str = "") -> Iterator[Client]:
    """A controller of another operator of the same fleet."""
    home = Home.at(root)
    root.mkdir(exist_ok=True)
    (root / "trust").symlink_to(fleet.trust_of(who))
    text = fleet.home.fleet_file.read_text().replace('name = "testfleet"\n', f'name = "testfleet"\n{head}', 1)
    home.fleet_file.write_text(text)
    with controller_of(home) as other:
        try:
            yield other
        finally:
            with contextlib.suppress(NoResponse, ValueError, OSError):
                os.kill(int(home.lock.read_text()), signal.SIGKILL)


@pytest.mark.quick
def test_an_invalid_confirmation_is_refused(client: Client, plan: Plan) -> None:
    assert apply(client, plan, digest="f" * 64).code == "wrong-digest"
    assert apply(client, plan, reason="").code == "not-confirmed"
    assert apply(client, plan, typed="n1").code == "not-confirmed"
    assert refusal(lambda: client.dry_run("p-none")).code == "unknown-plan"
    assert client.view("runs", dict) == []


def test_a_dry_run_names_every_call_and_makes_none(fleet: SwapFleet, client: Client, plan: Plan) -> None:
    before = client.health()["journal_seq"]
    calls = client.dry_run(plan.id)
    assert {call.kind for call in calls} >= {"handover.specialise", "handover.cut", "node.uncordon"}
    assert "small_training" not in msgspec.json.encode(calls).decode()
    # The controller may journal facts about nodes at any time.
    assert not [r for r in read(fleet.home.journal) if r.seq > before and r.data.keys() & {"plan", "run"}]
    assert fleet.agents["n2"].client().status().cordoned is False


def test_frozen(fleet: SwapFleet, client: Client, plan: Plan) -> None:
    answers = client.freeze("fleet", YES)
    assert answers == [{"node": name, "answer": "ok"} for name in NAMES]
    try:
        with home_of(fleet, fleet.root / "bob") as other:
            text = refusal(lambda: other.plan(Request(node="n2"))).text
            assert "the fleet is frozen on n2 by ann (a test)" in text, "the other operator is told by whom"
            wait_for("it is shown too", lambda: frozen_by(other) == ["ann (a test)"] * len(NAMES))
        found = apply(client, plan)
        assert (found.code, "frozen from this home by ann (a test)" in found.text) == ("frozen", True)
        assert fleet.agents["n3"].client().status().frozen == ["fleet"]
    finally:
        client.thaw("fleet", YES)
    assert fleet.agents["n3"].client().status().frozen == []


def frozen_by(client: Client) -> list[str]:
    nodes = client.view("nodes", Node)
    return [node.status.frozen_by["fleet"] for node in nodes if node.status and node.status.frozen]


def test_a_plan_is_stale_once_the_fleet_has_changed(fleet: SwapFleet, client: Client, plan: Plan) -> None:
    agent = fleet.agents["n2"].client()
    fence = agent.status().fence + 1
    agent.lease("slurm", fence)
    agent.op("node.cordon", {"reason": "maintenance", "owner": "slurm"}, holder="slurm", fence=fence)
    try:
        agent.lease("slurm", fence, 0.0)
        found = apply(client, plan)
        assert (found.code, "cordon of n2: was no, is slurm" in found.text) == ("stale-plan", True)
    finally:
        agent.lease("slurm", fence)
        agent.op("node.uncordon", {"owner": "slurm"}, holder="slurm", fence=fence)
        agent.lease("slurm", fence, 0.0)


@pytest.mark.matrix
def test_an_expired_plan(fleet: SwapFleet, client: Client) -> None:
    fleet.home.policy_file.write_text("plan_expiry_s = 0.01\n")
    try:

        def short_lived() -> Plan | None:
            plan = client.plan(Request(node="n2"))
            return plan if plan.expires_unix_s - plan.created_unix_s < 1 else None

        plan = wait_for("the policy is read", short_lived)
        wait_for("the plan has expired", lambda: time.time() > plan.expires_unix_s)
        assert apply(client, plan).code == "expired-plan"
    finally:
        fleet.home.policy_file.unlink()
    wait_for("the policy is read", lambda: not short_lived())


def test_another_controller_holds_the_lease(fleet: SwapFleet, client: Client, plan: Plan) -> None:
    agents = [agent.client() for agent in fleet.agents.values()]
    fence = max(agent.status().fence for agent in agents) + 1
    for agent in agents:
        agent.lease("rival", fence)
    try:
        found = apply(client, plan)
        assert (found.code, "rival holds the lease on" in found.text) == ("fenced", True)
    finally:
        for agent in agents:
            agent.lease("rival", fence, 0.0)


def test_no_run_starts_if_an_involved_node_cannot_grant_the_lease(
    fleet: SwapFleet, client: Client, plan: Plan
) -> None:
    """A majority would suffice for the lease, but the spare's node would then refuse the run's operations."""
    lease, runs = fleet.agents["n4"].home / "lease.json", client.view("runs", dict)
    lease.unlink(missing_ok=True)
    (lease / "in the way").mkdir(parents=True)
    try:
        found = apply(client, plan)
        assert (found.code, "n4 did not grant the lease: " in found.text) == ("no-lease", True)
        assert client.view("runs", dict) == runs
        assert not any(agent.client().status().cordoned for agent in fleet.agents.values())
        assert not any(agent.client().status().lease_holder for agent in fleet.agents.values())
    finally:
        shutil.rmtree(lease)


def test_silent_nodes_that_are_not_involved_do_not_count(
    fleet: SwapFleet, client: Client, plan: Plan
) -> None:
    rest = "".join(f'[[node]]\nname = "x{i}"\nurl = "https://127.0.0.9:{i}"\n' for i in range(1, 6))
    text = fleet.home.fleet_file.read_text()
    fleet.home.fleet_file.write_text(text + rest)
    try:
        wait_for("the file is read", lambda: len(client.view("nodes", Node)) == 9)
        assert sum(call.step == "lease" for call in client.dry_run(plan.id)) == 4
    finally:
        fleet.home.fleet_file.write_text(text)
    wait_for("the file is read", lambda: len(client.view("nodes", Node)) == 4)


def test_a_viewer_sees_and_does_not_act(fleet: SwapFleet) -> None:
    with home_of(fleet, fleet.root / "viewer-home", "viewer") as viewer:
        assert len(viewer.view("nodes", Node)) == 4
        found = refusal(lambda: viewer.plan(Request(node="n2")))
        assert (found.code, "needs the operator role" in found.text) == ("forbidden", True)


def test_a_read_only_controller_changes_nothing(fleet: SwapFleet) -> None:
    with home_of(fleet, fleet.root / "read-only", head="read_only = true\n") as other:
        assert other.health()["mode"] == "read-only"
        assert refusal(lambda: other.freeze("fleet", YES)).code == "read-only"
        assert refusal(lambda: other.apply("p", YES)).code == "read-only"


def test_an_invalid_policy_blocks_planning_and_applying(fleet: SwapFleet, client: Client, plan: Plan) -> None:
    fleet.home.policy_file.write_text('require_same_rack = "perhaps"\n')
    try:
        wait_for("the controller has read it", lambda: policy_rejected(client) or None)
        with pytest.raises(GridctlError, match=r"policy\.toml"):
            client.apply(plan.id, gate(plan))
    finally:
        fleet.home.policy_file.unlink()
    wait_for("the controller plans again", lambda: not policy_rejected(client) or None)


def policy_rejected(client: Client) -> bool:
    try:
        client.plan(Request(node="n2"))
    except GridctlError as error:
        return "policy.toml" in str(error)
    return False


@pytest.mark.matrix
def test_a_modified_journal_blocks_planning(fleet: SwapFleet) -> None:
    with home_of(fleet, fleet.root / "changed") as other:
        other.plan(Request(node="n2"))
        home = Home.at(fleet.root / "changed")
        kill_controller(home)
        (segment,) = home.journal.glob("*.jsonl")
        segment.write_bytes(segment.read_bytes().replace(b"a swap of lm off", b"a swap of xx off", 1))
        with controller_of(home) as again:
            found = refusal(lambda: again.plan(Request(node="n2")))
            assert (found.code, "the record was modified" in found.text) == ("journal", True)
            assert len(again.view("nodes", Node)) == 4, "views still work"


def test_a_hung_rank_cannot_be_moved(fleet: SwapFleet, client: Client) -> None:
    source = next(r for r in fleet.agents["n2"].client().status().ranks)
    os.kill(source.pid, signal.SIGSTOP)
    try:
        found = refusal(lambda: client.plan(Request(node="n2")))
        assert (found.code, "a hung process cannot be moved live" in found.text) == (
            "rank-silent",
            True,
        )
    finally:
        os.kill(source.pid, signal.SIGCONT)


@pytest.mark.matrix
def test_a_silent_node_is_unknown_and_not_failed(fleet: SwapFleet, client: Client) -> None:
    agent = fleet.agents["n2"]
    assert agent.process is not None
    agent.process.send_signal(signal.SIGSTOP)
    try:
        found = refusal(lambda: client.plan(Request(node="n2")))
        assert (found.code, "not the same as failed" in found.text) == ("node-unreachable", True)
    finally:
        agent.process.send_signal(signal.SIGCONT)
    training(client)


def test_a_full_disk(fleet: SwapFleet) -> None:
    root = fleet.root / "small-home"
    root.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", str(root)]
    mounted = subprocess.run(mount, capture_output=True, text=True, check=False)
    if mounted.returncode != 0:
        pytest.skip(f"no tmpfs can be mounted here: {mounted.stderr.strip()}")
    try:
        with home_of(fleet, root) as other:
            plan = other.plan(Request(node="n2"))
            fill(root)
            found = apply(other, plan, reason="longer than what is left of a block " * 120)
            assert (found.code, "no space left for the journal" in found.text) == ("disk-full", True)
            assert other.view("runs", dict) == []
            assert fleet.agents["n2"].client().status().cordoned is False
            assert refusal(lambda: other.plan(Request(node="n2"))).code == "disk-full"
            other.freeze("lm", YES)  # a freeze still works
            assert fleet.agents["n1"].client().status().frozen == ["lm"]
            (root / "ballast").unlink()
            other.thaw("lm", YES)
            assert verify(root / "journal").ok
    finally:
        subprocess.run(["umount", "--lazy", str(root)], check=True)


def fill(folder: Path) -> None:
    with (folder / "ballast").open("wb", buffering=0) as ballast, contextlib.suppress(OSError):
        while True:
            ballast.write(b"x" * 512)


def test_one_controller_for_a_home(fleet: SwapFleet, client: Client) -> None:
    from gridctl.control import main

    with pytest.raises(GridctlError, match="another controller is running in"):
        main(fleet.home)
    assert client.health()["pid"] == fleet.controller_pid()


@pytest.mark.matrix
def test_two_operators_at_once(fleet: SwapFleet, client: Client) -> None:
    """The second learns who holds the lease; a suspended spare keeps the first one's run going."""
    (spare,) = fleet.agents["n4"].client().status().spares
    with home_of(fleet, fleet.root / "second") as other:
        theirs = other.plan(Request(node="n3", who="bob"))
        ours = client.plan(Request(node="n2", who="ann"))
        os.kill(spare.pid, signal.SIGSTOP)
        try:
            run = client.apply(ours.id, gate(ours))
            holder = client.health()["holder"]
            found = apply(other, theirs)
            assert (found.code, f"{holder} holds the lease on" in found.text) == ("fenced", True), found.text
            assert "for another" in found.text
            os.kill(spare.pid, signal.SIGCONT)  # it takes the start-up recording while it is still parked
            agent = fleet.agents["n4"].client()
            wait_for("it gets the rank", lambda: agent.status().spares[0].state == "specialising")
            os.kill(spare.pid, signal.SIGSTOP)
            wait_for("the spare is asked", lambda: spare_state(other) == "specialising")
            found = refusal(lambda: other.plan(Request(node="n3")))
            assert f"the one on n4 is specialising, {holder} holds the lease there" in found.text
            client.abort(run.id, YES)
        finally:
            os.kill(spare.pid, signal.SIGCONT)
        assert ended(client, run.id).state == "aborted"
        assert other.health()["holder"] != holder


def spare_state(client: Client) -> str:
    return "".join(spare.state for spare in client.view("spares", Spare))


def test_the_job_is_intact_after_all_refusals(fleet: SwapFleet, client: Client) -> None:
    job = training(client)
    assert (job.epoch, [rank.node for rank in job.ranks]) == (0, ["n1", "n2", "n3"])
    fleet.finish_job()
