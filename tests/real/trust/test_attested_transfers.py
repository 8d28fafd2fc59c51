"""State goes only to nodes that have just proven their boot: real jobs, with a TPM emulator on each node."""

import hashlib
import json
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from gridagent.common.journal import read
from gridagent.wire import Cadence
from gridctl.cli.exits import Exit
from gridctl.client import routes
from gridctl.errors import Refused
from gridctl.model.plans import Plan
from gridctl.model.runs import Incident, Run
from gridctl.model.security.attestation import Selection
from support.fleets import checkpoint_commands as checkpoints
from support.fleets.attested import AttestedFleet, attested_fleet
from support.fleets.command_line import data, gridctl
from support.fleets.crash_fleet import no_spare
from support.fleets.drill import Drill, drill
from support.fleets.fleet import Job
from support.fleets.standbys import YES
from support.fleets.swap_fleet import gate, wait_for


@pytest.fixture
def fleet() -> Iterator[AttestedFleet]:
    with attested_fleet(5) as made:
        yield made


@contextmanager
def training(fleet: AttestedFleet, *spares: int, mode="require", head="", kind="ddp") -> Iterator[Drill]:
    """Ranks on n1 and n2."""
    with drill(fleet, Job(kind, world=2), spares=0, policy=head + fleet.tpms.policy(mode)) as it:
        it.run.pace(0.2)
        for node in spares:
            it.park(node)
        attest(it, "n1,n2,n3,n4")
        yield it


def attest(it: Drill, nodes: str = "n3") -> None:
    def poll() -> bool:
        found = it.client.request(routes.ATTEST, Selection(nodes=nodes))
        return all(verdict.attested for verdict in found.nodes)

    wait_for("they are attested", poll)


def audited(it: Drill, what: str = "attestation", **fields: str) -> list[dict]:
    wanted = {"what": what, **fields}
    return [r.data for r in read(it.home.journal) if all(r.data.get(k) == v for k, v in wanted.items())]


def incident_of(it: Drill, node: str) -> str:
    found = it.client.view("incidents", Incident)
    (title,) = [i.title for i in found if (i.kind, i.node, i.state) == ("attestation_failed", node, "open")]
    return title


def operations(it: Drill, node: int, run: str) -> list[str]:
    requests = (record.data.get("request", {}) for record in read(it.fleet.node(node).home / "ops"))
    return [request["kind"] for request in requests if request.get("run") == run]


def to_n3(it: Drill) -> Plan:
    attest(it)
    return it.plan(node="n2", to="n3")


def assert_refused(it: Drill, run: Run, cause: str, words: str) -> None:
    assert (run.state, run.code) == ("aborted", "not-attested"), run.text
    assert audited(it, run=run.id)[-1]["code"] == cause
    assert words in run.text
    assert words in incident_of(it, "n3")
    if cause != "rebooted":
        assert operations(it, 3, run.id) == ["handover.key", "run.end"], "it got nothing of the job"


@contextmanager
def before_the_quote(it: Drill, plan: Plan) -> Iterator[str]:
    """Start a run, and keep it between the spare's key and the quote of n3."""
    tpm = it.fleet.tpms.by_name["n3"]
    tpm.hang()
    run = it.client.apply(plan.id, gate(plan)).id
    wait_for("the key is pinned", lambda: "handover.pin" in operations(it, int(plan.node[1:]), run))
    yield run
    tpm.resume()


def replace_spare(it: Drill) -> None:
    wait_for("no spare is left", lambda: no_spare(it.fleet.node(3).client()))
    it.park(3)


def test_a_replayed_quote_is_refused_and_an_attested_spare_takes_the_rank(fleet) -> None:
    with training(fleet, 3) as it:
        plan = to_n3(it)
        with fleet.replaying("n3", of="n3"):
            assert_refused(it, it.apply(plan), "replayed", "replayed")
        it.park(4)
        it.do(node="n2", to="n4")
        handovers = data(it.home.state, "audit", "show", "--what", "handover")
        assert ("n4", "attested") in {(*row["to_nodes"], *row["attestation"]) for row in handovers}
        assert it.finish() == 0


@pytest.mark.rotating
def test_six_failures_are_refused_with_their_causes_and_the_next_spare_takes_the_rank(fleet) -> None:
    tpm = fleet.tpms.by_name["n3"]
    with training(fleet, 3, 5) as it:
        with pytest.raises(Refused, match=r"n5 is not_attested: .*endorsement"):
            it.plan(node="n2", to="n5")

        for other, cause, words in (("n3", "replayed", "replayed"), ("n4", "wrong-tpm", "another node, n4")):
            plan = to_n3(it)
            with fleet.replaying("n3", of=other):
                assert_refused(it, it.apply(plan), cause, words)

        plan = to_n3(it)
        tpm.hang()
        it.home.policy_file.write_text(fleet.tpms.policy("require", timeout_s=1))
        it.client.request(routes.ATTESTATIONS, Selection())  # reads the policy
        assert_refused(it, it.apply(plan), "timeout", "did not answer within 1 s")
        tpm.resume()
        it.home.policy_file.write_text(fleet.tpms.policy("require"))

        attest(it, "n1,n2,n3,n4")
        plan = it.plan(node="n2")
        it.park(4)
        assert any("no spare is used on n5" in note for note in plan.notes)
        assert "endorsement" in incident_of(it, "n5")
        tpm.extend(7)
        fleet.tpms.by_name["n2"].extend(4)  # all the more reason to leave it
        done = it.ended(data(it.home.state, "swap", "apply", plan.id, *YES)["id"])
        (first,) = [run for run in it.client.view("runs", Run) if run.plan == plan.id]
        assert_refused(it, first, "pcr", "PCR 7")
        assert (done.id, done.state, done.targets) == (first.next_run, "done", ["n4"])
        quotes = [step.values[0] for step in done.steps if step.name in ("attest", "reattest")]
        key = hashlib.sha256(bytes.fromhex(*quotes[0]["keys"])).hexdigest()
        assert [quote["verdict"]["bound_sha256"] for quote in quotes] == [key, key]

        tpm.reboot()
        attest(it)
        spare_pid = it.run.left[0].process.pid
        with before_the_quote(it, it.plan(node="n4", to="n3")) as run:
            os.kill(spare_pid, signal.SIGSTOP)
        wait_for("the first quote is judged", lambda: audited(it, run=run))
        tpm.reboot()
        os.kill(spare_pid, signal.SIGCONT)
        assert_refused(it, it.ended(run), "rebooted", "has rebooted")
        assert not fleet.node(4).client().status().cordoned

        handovers = data(it.home.state, "audit", "show", "--what", "handover")
        assert {(*row["to_nodes"], *row["attestation"]) for row in handovers} == {
            ("n3", "not_attested"),
            ("n4", "attested"),
        }
        assert it.finish() == 0


@pytest.mark.rotating
@pytest.mark.parametrize("shadow", [False, True])
def test_no_state_is_sent_under_another_key_than_the_quoted_one(fleet, shadow: bool) -> None:
    with training(fleet, 3) as it:
        plan, agent = it.plan(node="n2", shadow=shadow), fleet.node(3).client()
        with before_the_quote(it, plan) as run:
            status, args = agent.status(), {"session": plan.moves[0].target.session, "handover": "another"}
            agent.op("handover.key", args, run=run, holder=status.lease_holder, fence=status.fence)
            fleet.node(2).end(signal.SIGKILL)  # the pin must outlive its agent
            fleet.node(2).start()
            it.run.wait_sessions()
        found = it.ended(run)
        assert found.state == "aborted"
        assert "another key than the attested one" in found.text
        replace_spare(it)
        plan = it.do(node="n2", shadow=shadow)
        assert "n3: attested" in gridctl(it.home.state, "incident", "report", plan.incident).stdout
        assert it.finish() == 0


@pytest.mark.rotating
def test_warn_reports_and_goes_on_and_require_outdates_an_earlier_plan(fleet) -> None:
    with training(fleet, 3, mode="off") as it:
        plan = it.plan(node="n2")
        it.home.policy_file.write_text(fleet.tpms.policy("require"))
        attest(it)
        with pytest.raises(Refused, match="before the policy required"):
            it.apply(plan)
        plan = it.plan(node="n2")
        assert "/v1/tpm/quote" in json.dumps(data(it.home.state, "swap", "apply", plan.id, "--dry-run"))
        fleet.tpms.by_name["n3"].extend(7)
        done = gridctl(it.home.state, "swap", "apply", plan.id, *YES, "-o", "json", expect=Exit.RUN_ABORTED)
        assert "no other spare" in done.stdout
        (failed,) = [i.id for i in it.client.view("incidents", Incident) if i.kind == "attestation_failed"]
        for verb in ("show", "report"):
            assert "PCR 7" in gridctl(it.home.state, "incident", verb, failed).stdout
        it.home.policy_file.write_text(fleet.tpms.policy("warn"))
        attest(it, "n1")  # reads the policy
        it.do(node="n2")
        assert "PCR 7" in incident_of(it, "n3")
        assert {record["state"] for record in audited(it, mode="warn")} == {"not_attested"}
        assert it.finish() == 0


@pytest.mark.rotating
@pytest.mark.parametrize("changed", [False, True])
def test_a_standby_is_attested_when_it_is_added_and_when_it_takes_over(fleet, changed: bool) -> None:
    with training(fleet, 3, 4, head="auto = true\n") as it:
        it.do(runbook="standby-add", rank=1, to="n3")
        if changed:
            fleet.tpms.by_name["n3"].extend(7)
        it.kill(1)
        run = wait_for("it takes over", lambda: audited(it, who="policy"))[0]["run"]
        if changed:
            (sequel,) = wait_for("the next is tried", lambda: audited(it, "next-spare"))
            run = sequel["id"]
            assert run, sequel["text"]
        done = it.ended(run)
        assert (done.state, done.targets) == ("done", ["n4" if changed else "n3"]), done.text
        assert [record["code"] for record in audited(it, node="n3")] == ["", "pcr" * changed]
        assert it.finish() == 0


@pytest.mark.rotating
def test_snapshots_and_their_keys_go_only_to_attested_nodes(fleet) -> None:
    with training(fleet, 3, kind="fsdp") as it:
        plan = it.plan(runbook="replicate", cadence=Cadence(memory_steps=5))
        fleet.tpms.by_name["n1"].extend(7)
        run = it.apply(plan)
        assert (run.state, run.code, operations(it, 1, run.id)) == ("aborted", "not-attested", [])
        fleet.tpms.by_name["n1"].reboot()
        attest(it, "n1")
        it.do(runbook="replicate", cadence=Cadence(memory_steps=5))
        it.hold(13)
        it.kill(1)
        it.release()
        it.wait_stalled()
        it.do(node="n2")
        (release,) = audited(it, "key-release", node="n3", attestation="attested")
        assert audited(it, node="n3")[-1]["public_keys"] == [release["offer"]]
        it.finish()


@pytest.mark.rotating
def test_a_checkpoints_keys_are_wrapped_to_the_quoted_key(fleet) -> None:
    with training(fleet) as it:
        checkpoints.do(it, "start", "--every", "10", *YES)
        checkpoint = checkpoints.taken(it)
        checkpoints.requeue(it, first=3)
        fleet.tpms.by_name["n3"].extend(7)
        assert "PCR 7" in checkpoints.refused(it, "restore", *YES)
        assert "PCR 7" in incident_of(it, "n3")
        assert not audited(it, "key-release")
        fleet.tpms.by_name["n3"].reboot()
        checkpoints.do(it, "restore", *YES)
        for node in ("n3", "n4"):
            (release,) = audited(it, "key-release", node=node, attestation="attested")
            assert audited(it, node=node)[-1]["public_keys"] == [release["offer"]]
        checkpoints.is_identical(it, checkpoint.step)
