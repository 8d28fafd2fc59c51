"""The course of somebody else's drain, the pods that are guarded, and when a proposal no longer holds."""

from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from gridagent.wire import PodRef, Seat
from gridctl.control.drains.situations import situations
from gridctl.journal.drains import WaitingDrains
from gridctl.model.cluster.drains import DRAIN_WAIT, Drain
from gridctl.model.cluster.kubernetes import KubePod, Owner
from gridctl.model.cluster.scheduler import KUBERNETES, SLURM, SchedulerNode
from gridctl.model.fleet import Node
from gridctl.model.records import parse
from gridctl.model.runs import Run
from gridctl.runbook.drains.budgets import wanted_budgets
from gridctl.runbook.drains.course import GRACE_S, Situation, draining, next_state
from gridctl.runbook.drains.proposals import why_not_again, why_outdated
from gridctl.runbook.scheduling import SchedulerView
from support.samples.runbook_world import NOW, fleet, plan_for, rank, spare

THEIRS = SchedulerNode(name="n2", scheduler=KUBERNETES, out=True, draining=True, reason="cordoned by kubectl")
DRAIN = Drain(node="n2", scheduler=KUBERNETES, incident="i1", title="", since_unix_s=NOW)
PODS = [
    KubePod(
        namespace="ml", name=f"lm-{n}", uid=f"u{n}", node=f"n{n + 1}", index=n, owner=Owner("Job", "lm", "j")
    )
    for n in range(4)
]
SEATS = [Seat(pod=PodRef(pod.namespace, pod.name, pod.uid)) for pod in PODS]
DEADLINE_S = 500.0
SITUATIONS = st.builds(
    Situation,
    entry=st.sampled_from([THEIRS, THEIRS, THEIRS, None]),
    stale=st.sampled_from([(), (SLURM,), (KUBERNETES,)]),
    occupied=st.sampled_from([True, True, None, False]),
    moving=st.booleans(),
)


@settings(derandomize=True, deadline=None, max_examples=200)
@given(st.lists(st.tuples(SITUATIONS, st.sampled_from([0, 1, 499, 600])), max_size=15))
def test_a_drain_waits_no_longer_than_allowed_and_ends_only_on_knowledge(story: list[Any]) -> None:
    drains, now_s, since_s = WaitingDrains(), NOW, NOW
    about = {"what": DRAIN_WAIT, "node": "n2", "scheduler": KUBERNETES, "incident": "i1", "reason": ""}
    for now, passed_s in story:
        now_s += passed_s
        if state := next_state(drains.by_node.get("n2"), now, now_s, DEADLINE_S):
            drains.take(parse("audit", {**about, "state": state}), now_s)
        since_s = now_s if state == "begun" else since_s
        drain = drains.by_node.get("n2")
        assert not next_state(drain, now, now_s, DEADLINE_S), "nothing is done twice"
        assert state != "lifted" or (now.entry is None and KUBERNETES not in now.stale)
        assert state != "vacated" or now.occupied is False
        assert state != "expired" or now_s - since_s >= DEADLINE_S
        assert drain or not (now.entry and now.occupied) or KUBERNETES in now.stale
        if drain and now.entry and not drain.expired:
            assert now_s - since_s < DEADLINE_S + (GRACE_S if now.moving else 0)


def test_our_own_drain_counts_only_in_kubernetes_and_after_theirs() -> None:
    ours, in_slurm = replace(THEIRS, ours=True), replace(THEIRS, scheduler=SLURM)
    assert draining([replace(in_slurm, ours=True), replace(THEIRS, draining=False)]) is None
    assert (draining([ours]), draining([ours, in_slurm])) == (ours, in_slurm)


def situation(nodes: dict[str, Node], entries: list[SchedulerNode], guarded: str = "") -> Situation:
    state = SimpleNamespace(waiting_drains=WaitingDrains(), unfinished_runs=list, driven=set())
    state.waiting_drains.by_node["n2"] = DRAIN
    config = SimpleNamespace(slurm=None, kubernetes=True)
    known = SimpleNamespace(nodes=nodes, scheduling=SchedulerView(entries), state=state, config=config)
    return situations(known, [guarded])["n2"]


def test_a_scheduler_that_was_not_read_yet_has_lifted_nothing() -> None:
    assert next_state(DRAIN, situation(fleet(), []), NOW, DEADLINE_S) == ""
    assert next_state(DRAIN, situation(fleet(), [replace(THEIRS, name="n9")]), NOW, DEADLINE_S) == "lifted"


def test_a_silent_node_is_empty_only_once_its_ranks_run_elsewhere() -> None:
    silent, unheard = {"n2": replace(fleet()["n2"], reachable=False)}, {"n2": Node(name="n2", url="")}
    assert situation(fleet() | silent, [THEIRS]).occupied is True
    assert situation(fleet() | unheard, [THEIRS]).occupied is None
    assert situation(fleet() | unheard, [THEIRS], "n2").occupied is True
    assert situation(fleet(n2={"ranks": [], "complete": False}), [THEIRS]).occupied is None
    recovered = fleet(n4={"ranks": [rank(1, session="new", epoch=1)]})
    assert situation(recovered | silent, [THEIRS], "n2").occupied is False


def test_a_node_that_is_switched_off_after_its_job_has_ended_holds_nothing() -> None:
    ended = fleet(**{f"n{n + 1}": {"ranks": [rank(n, state="finished")]} for n in range(3)})
    off = {name: replace(node, reachable=False) for name, node in ended.items()}
    assert situation(off, [THEIRS]).occupied is False
    assert situation(ended | {"n2": replace(fleet()["n2"], reachable=False)}, [THEIRS]).occupied is False


@pytest.mark.parametrize(
    ("changes", "sessions", "released", "indexes"),
    [
        ({}, [], [], {0, 1, 2}),
        ({}, ["spare"], [], {0, 1, 2, 3}),
        ({}, ["s1"], ["n2"], {0, 2}),
        ({"n4": {"spares": [spare(seat=SEATS[3], state="warm")]}}, [], [], {0, 1, 2, 3}),
        ({"n2": {"ranks": [rank(1, seat=SEATS[1], state="frozen")]}}, ["s1"], [], {0, 1, 2}),
        ({"n2": {"ranks": [rank(1, seat=SEATS[1], connected=False)]}}, [], [], {0, 2}),
        ({"n2": {"ranks": [rank(1, seat=Seat(pod=PodRef("ml", "lm-1", "earlier")))]}}, [], [], {0, 2}),
        ({"n2": {"ranks": [], "complete": False}, "n4": {"complete": False}}, [], [], {0, 1, 2}),
    ],
)
def test_which_pods_are_guarded(
    changes: dict[str, Any], sessions: list[str], released: list[str], indexes: set[int]
) -> None:
    placed: dict[str, Any] = {f"n{n + 1}": {"ranks": [rank(n, seat=SEATS[n])]} for n in range(3)}
    placed["n4"] = {"spares": [spare(seat=SEATS[3])]}
    present = wanted_budgets(PODS, fleet(**placed), {}, [], [])
    assert (
        wanted_budgets(PODS, fleet(**placed | changes), present, sessions, released)["j"].indexes == indexes
    )


def test_a_proposal_is_outdated_when_its_spare_is_drained_or_gone() -> None:
    plan = plan_for(fleet())
    assert not why_outdated(plan, fleet(), SchedulerView([THEIRS]), NOW)
    assert "n4 is out" in why_outdated(plan, fleet(), SchedulerView([replace(THEIRS, name="n4")]), NOW)
    assert "gone" in why_outdated(plan, fleet(n4={"spares": []}), SchedulerView(), NOW)


def test_an_abort_or_an_operators_choice_of_the_node_is_not_overruled() -> None:
    plan = plan_for(fleet(), to="n4")
    run = Run(
        id="r", plan="p1", incident="", node="n2", job="lm", who="ann", state="aborted", ended_unix_s=NOW
    )
    assert why_not_again(DRAIN, "lm", [(run, plan)]) == ["run r has tried it and ended as aborted"]
    assert not why_not_again(DRAIN, "other", [(run, plan)])
    assert not why_not_again(replace(DRAIN, since_unix_s=NOW + 1), "lm", [(run, plan)])
    done = [(replace(run, state="done"), plan)]
    assert why_not_again(replace(DRAIN, node="n4"), "lm", done) == ["ann chose n4 in run r"]
