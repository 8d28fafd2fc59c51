"""The state of a quorum job, and what each request to it becomes."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gridctl.assess.spares import Candidate
from gridctl.errors import Refused
from gridctl.model.cluster.topology import Place
from gridctl.model.fleet import jobs
from gridctl.model.plans import Plan, Request
from gridctl.model.policy import Policy
from gridctl.model.runbooks import RUNBOOKS
from gridctl.runbook.engine.checks import Context
from gridctl.runbook.engine.gates import reasons_against_auto
from gridctl.runbook.quorum.plan import CHECKS, build, settled
from gridctl.runbook.quorum.selection import quorum_job, select
from support.samples.replicas import replicas
from support.samples.runbook_world import NOW, fleet, launch, node, rank, report, spare, status


def plan_for(nodes, runbook="recover-rank", **more) -> Plan:
    request = Request(runbook=runbook, job="lm", **more)
    selection = select(request, quorum_job(request, nodes), nodes, Policy())
    launches = [launch(move.rank) for move in selection.moves]
    return build(selection, report(0), launches, nodes, Policy(), ids=("p", "h", "i"), now_unix_s=NOW)


@given(st.text("aabcxz?", min_size=2, max_size=8), st.integers(1, 3))
def test_a_job_trains_exactly_if_one_side_has_a_majority(others, shards):
    letters = others + "a"
    ((side, size),) = Counter(letter for letter in letters if letter in "abc").most_common(1)
    (job,) = jobs(replicas(letters, shards=shards).values())
    assert job.state == ("training" if 2 * size > len(letters) else "standing")
    assert job.quorum.left_out == [n for n, letter in enumerate(letters) if letter != side]


@given(st.text("aaabxz?", min_size=3, max_size=6), st.integers(1, 2), st.integers(1, 3))
def test_no_swap_costs_a_job_its_quorum(others, shards, number):
    letters = others + "a"
    nodes = replicas(letters, shards=shards, spares=shards)
    try:
        plan = plan_for(nodes, "hot-swap", node=f"n{number}")
    except Refused:
        assert letters.count("a") - 1 <= len(letters) // 2
        return
    after = replicas(f"{letters[: number - 1]}x{letters[number:]}")
    assert jobs(after.values())[0].state == jobs(nodes.values())[0].state
    assert [move.rank // shards for move in plan.moves] == [number - 1] * shards
    assert plan.identity == "no"
    assert reasons_against_auto(plan)


@pytest.mark.parametrize(
    "runbook",
    [name for name, traits in RUNBOOKS.items() if traits.on_job and not traits.replaces],
)
def test_other_runbooks_are_refused_for_quorum_jobs_only(runbook):
    request = Request(runbook=runbook, job="lm")
    assert quorum_job(request, fleet()) is None
    with pytest.raises(Refused, match="lm takes quorum steps: "):
        quorum_job(request, replicas("aaa"))


@pytest.mark.parametrize(
    ("letters", "wanted", "words"),
    [
        ("aaa", {}, "has left out no replica"),
        ("aax", {"shrink": True}, "Omit --shrink"),
        ("aax", {"source": "disk"}, "Omit --from"),
        ("axx", {}, "needs half of them"),
        ("aax", {"runbook": "hot-swap", "node": "n1"}, "first replace replica 2"),
        ("aaA", {"runbook": "hot-swap", "node": "n3", "assume_dead": True}, "the others still hear"),
    ],
)
def test_refusals(letters, wanted, words):
    with pytest.raises(Refused, match=words):
        plan_for(replicas(letters), **wanted)


def test_another_tenants_spare_is_not_used():
    nodes = replicas("aax")
    nodes["n0"] = replace(nodes["n0"], tenant="red", guests_barred="allow_cross_tenant is off")
    with pytest.raises(Refused) as refusal:
        plan_for(nodes)
    assert refusal.value.code == "other-tenant"


def test_only_a_stalled_job_takes_a_node_that_the_scheduler_holds():
    request = Request(runbook="recover-rank", job="lm")
    known = {"n0": Candidate(place=Place(node="n0", barred="n0 is drained"))}
    stalled, training = replicas("aaxx"), replicas("aaax")
    assert select(request, quorum_job(request, stalled), stalled, Policy(), known=known).moves
    with pytest.raises(Refused, match="n0 is drained"):
        select(request, quorum_job(request, training), training, Policy(), known=known)


def test_an_unreachable_node_gets_no_call():
    plan = plan_for(replicas("aa?"), "recover-node", node="n3")
    assert "n3" not in {call.node for step in plan.steps for call in (*step.calls, *step.inverse)}


def test_a_replica_is_not_stopped_if_another_has_died_since_the_plan():
    plan = plan_for(replicas("aaa"), "hot-swap", node="n1")
    step = next(step for step in plan.steps if step.name == "stop")
    assert CHECKS[step.precheck](Context(plan, step, [], replicas("aaa"))) is None
    assert CHECKS[step.precheck](Context(plan, step, [], replicas("aax"))).code == "stale-plan"


@pytest.mark.parametrize(
    ("target", "codes"),
    [
        (node(status("n0", ranks=[rank(2, session="spare0")])), ["committed", "committed"]),
        (node(status("n0", spares=[spare("spare0", state="specialising")])), [None, "target-lost"]),
        (node(status("n0")), ["target-lost", "target-lost"]),
        (node(status("n0"), reachable=False), [None, None]),
    ],
)
def test_the_outcome_of_a_rejoin_whose_reply_was_lost(target, codes):
    plan = plan_for(nodes := replicas("aax"))
    context = Context(plan, plan.steps[-2], [], nodes | {"n0": target})
    assert [(found := settled(context, final=final)) and found.code for final in (False, True)] == codes


def test_a_hung_replica_counts_towards_the_half_that_a_rejoin_needs():
    (move,) = plan_for(replicas("ahh")).moves
    assert (move.rank, move.source.node, bool(move.holder)) == (1, "n1", True)
    with pytest.raises(Refused, match="needs half of them"):
        plan_for(replicas("ahx"), rank=1)
    assert [move.rank for move in plan_for(replicas("ahx")).moves] == [2]
