"""Shadow steps on real jobs: before a commit, on request, by policy, and as a test of a node's arithmetic."""

import json
import os
import random
import signal
import sys
from contextlib import closing, contextmanager, suppress

import pytest

from gridagent.common.journal import read
from gridctl.demo.night.fleet import JOB, POLICY
from gridctl.model.fleet import Spare
from gridctl.model.plans import Gate, Plan, Request
from gridctl.model.recovery.protection import JobProtection
from gridctl.model.runs import Incident, Run
from support.fleets.command_line import data, gridctl
from support.fleets.crash_fleet import no_spare
from support.fleets.forkserver import JOBS, TRAINING
from support.fleets.restarting import restart_fleet
from support.fleets.scripts import YES, Script, ScriptFleet, script
from support.fleets.swap_fleet import ended, wait_for
from support.marks import in_rotation


@pytest.fixture(scope="module")
def fleet():
    with closing(ScriptFleet(TRAINING)) as made:
        yield made


@contextmanager
def job(fleet, *kinds, spares=(5,), policy=""):
    with script(fleet, Script(JOBS / "changing_loop.py", ("endless", *kinds), world=2), policy) as it:
        for node in spares:
            it.spare(node)
        it.run.limit(10**6)
        yield it
    for agent in fleet.agents.values():  # the processes that the agents have parked are nobody's here
        status = agent.client().status()
        for rank in (rank for rank in status.ranks if rank.connected):
            with suppress(ProcessLookupError):
                os.kill(rank.pid, signal.SIGKILL)
        wait_for("its spares are gone", lambda agent=agent: no_spare(agent.client()))


def prove(it, *options, expect=0):
    done = gridctl(it.home.state, "prove", it.run.name, *options, *YES, "-o", "json", expect=expect)
    return json.loads(done.stdout), done.stderr


def parked(it):
    return [spare.node for spare in it.client.view("spares", Spare) if spare.state == "parked"]


def proved(it):
    route = f"/v1/protection?job={it.run.name}"
    return wait_for(
        "it is known",
        lambda: [one.proved for one in it.client.call("GET", route, list[JobProtection]) if one.proved],
    )[0]


def accused(it):
    return [one for one in it.client.view("incidents", Incident) if one.kind == "silent_corruption"]


def flip(it, node, seed):
    chance = random.Random(seed)
    it.run.write("flip", f"{it.fleet.node(node).home} {chance.randrange(128)} {chance.randrange(23)}")


@pytest.mark.matrix
def test_prove_borrows_a_spare_and_moves_nothing(fleet):
    with job(fleet) as it:
        run, said = prove(it)
        assert "survives a swap, as far as shadow steps show: rank 0: identical for 2 steps" in said
        assert "or a slot or a snapshot" in said
        assert (run["proof"], run["identity"], it.job_view().epoch) == ("identical", "", 0)
        wait_for("the spare is back", lambda: parked(it) == ["n5"])
        assert "snapshot" in proved(it).rungs
        rows = data(it.home.state, "sql", "SELECT runbook, rank, verdict, steps FROM proofs")
        assert rows == [{"runbook": "prove", "rank": 0, "verdict": "identical", "steps": 2}]


@pytest.mark.matrix
@pytest.mark.parametrize("overhead", ["off", *in_rotation("1%")])
def test_unattended_proves_a_job_by_itself(fleet, overhead):
    policy = f'auto = "unattended"\n[proofs]\nafter_s = 0\n[[protect]]\noverhead = "{overhead}"'
    with job(fleet, policy=policy) as it:
        assert {"swap", "snapshot"} <= set(wait_for("it is proved", lambda: proved(it).rungs))


def test_a_swap_that_differs_is_rolled_back_until_a_person_accepts_that(fleet):
    with job(fleet, "hidden") as it:
        plan = it.plan(node="n2")
        assert plan.expectation == "expected; shadow steps check it before the commit"
        run = it.apply(plan)
        assert (run.state, run.code, run.proof) == ("aborted", "steps-differ", "differs")
        assert run.proofs[0].step == run.proofs[0].first_step
        assert "allreduce" in run.proofs[0].tensor
        assert "DIFFERS" in proved(it).why_not
        it.replace_spares(1)
        plan = wait_for("a spare is known", lambda: it.plan(node="n2"))
        assert [blocker.code for blocker in plan.blockers] == ["steps-differ"]
        assert (it.apply(plan).identity, it.job_view().epoch) == ("no", 1)


@pytest.mark.matrix
def test_a_job_that_is_not_deterministic_moves_and_is_not_called_identical(fleet):
    with job(fleet, "noisy") as it:
        run = it.apply(it.plan(node="n2"))
        assert (run.state, run.proof, run.identity) == ("done", "noise", "unverified"), run.proofs


@pytest.mark.matrix
def test_ranks_whose_collectives_no_longer_match_are_named_with_their_lines(fleet):
    with job(fleet, "rare") as it:
        assert it.apply(it.plan(node="n2")).proof == "identical"
        it.run.write("rare", "")
        assert [holder.process.wait(60) for holder in it.run.ranks.values()] == [75, 75]
        assert "rank 0 in barrier at changing_loop.py:" in it.run.logs()


def begin_a_long_proof(it):
    plan = it.plan(runbook="prove")
    name = it.client.apply(plan.id, Gate(digest=plan.digest, who="ann", reason="a test", yes=True)).id
    steps = lambda: {step.name: step.state for step in it.client.get("run", name, Run).steps}  # noqa: E731
    wait_for("it computes", lambda: steps()["prove"] == "started")
    return name


@pytest.mark.rotating
def test_a_proof_gives_its_spare_to_a_swap(fleet):
    with job(fleet, policy="[proofs]\nsteps = 100\nbefore_moves = false") as it:
        proof = begin_a_long_proof(it)
        plan = it.plan(node="n2")
        assert it.client.get("run", proof, Run).state == "aborted"
        name = it.client.apply(plan.id, Gate(digest=plan.digest, who="ann", reason="a test", yes=True)).id
        assert ended(it.client, name).state == "done"


@pytest.mark.rotating
@pytest.mark.parametrize("rank", [0, 1])
def test_a_job_is_recovered_when_a_rank_dies_during_its_proof(fleet, rank):
    with job(
        fleet,
        policy='auto = "unattended"\n[[protect]]\nsnapshots = 0\ncheckpoints = 0\n[proofs]\nsteps = 100',
    ) as it:
        begin_a_long_proof(it)
        it.kill(rank)
        wait_for("it trains again", lambda: (it.job_view().state, it.job_view().epoch) == ("training", 1))
        # While the proof still holds the rank's own node, the spare is the first that is ready for the rank.
        free = f"n{rank + 1}" if it.job_view().ranks[rank].node == "n5" else "n5"
        wait_for("the free node has a spare", lambda: free in parked(it))


@pytest.mark.rotating
def test_a_proof_gives_its_spare_to_a_restart():
    """The runner of a proof's spare is idle, but it leaves with the proof, so it must get no rank."""
    with restart_fleet(f"{POLICY}\n[proofs]\nsteps = 100\nafter_s = 3600\n", spares=1) as fleet:
        fleet.run_one_by_one("--max-restarts=9", command=[sys.executable, str(JOBS / "rare_barrier.py")])
        plan = fleet.client.plan(Request(runbook="prove", job=JOB))
        proof = fleet.client.apply(plan.id, Gate(digest=plan.digest, who="ann", reason="a test", yes=True))
        fleet.until(lambda: any(runner.borrowed for runner in fleet.runners()), "the spare has a runner")
        plan = fleet.client.plan(Request(runbook="restart", job=JOB, node="n2", at_once=True))
        assert fleet.client.get("run", proof.id, Run).state == "aborted"
        run = fleet.client.apply(plan.id, Gate(digest=plan.digest, who="ann", reason="a test", yes=True))
        assert ended(fleet.client, run.id).state == "done"
        fleet.until(lambda: fleet.nodes_of_ranks() == ["n1", "n4", "n3"], "rank 1 trains on the spare")
        assert not fleet.digest().faults


@pytest.mark.rotating
def test_the_ladder_restarts_ranks_whose_collectives_no_longer_match():
    with restart_fleet(spares=1) as fleet:
        fleet.run_one_by_one("--max-restarts=9", command=[sys.executable, str(JOBS / "rare_barrier.py")])
        assert "proved for 2 steps" in fleet.do("swap", "n2")
        fleet.order("rare", "")
        fleet.until(lambda: fleet.digest().faults, "the deadlock is found")
        assert fleet.rungs() == ["restart"]
        fleet.trains_on()
        assert "in barrier at rare_barrier.py:" in fleet.notes()


@pytest.mark.rotating
@pytest.mark.parametrize("seed", range(6))
def test_a_flipped_bit_is_pinned_on_its_node(fleet, seed):
    wrong = [2, 1, 5][seed % 3]  # a rank's node, or the first spare's
    with job(fleet, spares=(4, 5)) as it:
        flip(it, wrong, seed)
        run, said = prove(it, "--node", "n1" if wrong == 1 else "n2", "--to", "n5", expect=7)
        assert f"n{wrong} computes wrongly" in said, run
        (incident,) = accused(it)
        assert incident.node == f"n{wrong}"
        if wrong != 5:
            plan = it.client.get("plan", wait_for("a swap is planned", lambda: accused(it)[0].plans)[0], Plan)
            assert (plan.node, plan.blockers) == (incident.node, [])


@pytest.mark.rotating
def test_state_that_does_not_move_accuses_nobody(fleet):
    with job(fleet, "hidden", spares=(4, 5)) as it:
        assert "no node is accused" in prove(it, "--node", "n2", expect=7)[1]
        assert not accused(it)


@pytest.mark.rotating
def test_unattended_proves_a_job_once_and_a_spike_on_one_rank_tests_its_gpu(fleet):
    policy = 'auto = "unattended"\n[[protect]]\nsnapshots = "off"\ncheckpoints = 20\n[proofs]\nafter_s = {}'
    with job(fleet, spares=(4, 5), policy=policy.format(3600)) as it:
        wait_for("a checkpoint", lambda: any(r.data.get("state") == "written" for r in read(it.home.journal)))
        it.home.policy_file.write_text(policy.format(0))
        wait_for("it is proved", lambda: proved(it).rungs)
        wait_for("the spares are back", lambda: len(parked(it)) == 2)
        flip(it, 1, 0)
        it.run.write("spike-0", "")
        (incident,) = wait_for("a node is accused", lambda: accused(it))
        assert incident.node == "n1"
        wait_for("the rank has left", lambda: "n1" not in {rank.node for rank in it.job_view().ranks})
        proofs = [run for run in it.client.view("runs", Run) if run.proofs and not run.identity]
        assert sorted(run.proof for run in proofs) == ["differs", "identical", "identical"]
        assert "known to be good is that of step" in next(
            run.conclusion for run in proofs if run.proof == "differs"
        )


@pytest.mark.rotating
@pytest.mark.alone
@pytest.mark.timeout(3600)  # each proof starts a new spare
def test_a_patrol_of_40_proofs_accuses_nobody(fleet):
    with job(fleet, policy="auto = true\n[proofs]\nafter_s = 0\npatrol_share = 1") as it:
        done = []
        while len(done) < 40:
            done = wait_for("another proof", lambda old=done: (new := _done(it))[len(old) :] and new)
        assert {(run.proof, run.node) for run in done} == {("identical", "n1"), ("identical", "n2")}
        assert not accused(it)


def _done(it):
    return [run for run in it.client.view("runs", Run) if run.state == "done"]
