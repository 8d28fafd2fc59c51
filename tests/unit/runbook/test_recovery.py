"""Plans for a job that is stalled because a rank's process has died."""

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridagent.wire import (
    Blocker,
    Cadence,
    CutReport,
    LaunchSpec,
    Protection,
    RankStatus,
    Replication,
    Snapshot,
)
from gridctl.errors import Refused
from gridctl.model.display.plan_text import consequences
from gridctl.model.fleet import Node, jobs, missed
from gridctl.model.plans import NOT_PROVEN, Cost, Plan, Request
from gridctl.model.policy import Policy
from gridctl.runbook.engine import gates, progress
from gridctl.runbook.engine.checks import CHECKS, Context, settled
from gridctl.runbook.engine.dry_run import dry_run
from gridctl.runbook.engine.references import launches_in, resolve
from gridctl.runbook.swap.cost import estimate_cost
from gridctl.runbook.swap.plan import build
from gridctl.runbook.swap.selection import select
from gridctl.runbook.swap.sources import Copy, StoredSnapshots
from support.samples.runbook_world import (
    NOW,
    SERIES,
    FakeFleet,
    fleet,
    launch,
    node,
    plan_for,
    rank,
    report,
    slots_of,
    spare,
    status,
)


def standing(number: int, **more: Any) -> Any:
    return rank(number, **{"state": "standing", "ward": (number - 1) % 3, **more})


def nodes(**changes: dict[str, Any]) -> dict[str, Node]:
    """Rank 1 on n2 has died; ranks 0 and 2 are stalled, and rank 2 keeps its start-up recording."""
    base = {
        "n1": {"ranks": [standing(0)]},
        "n2": {"ranks": [rank(1, state="lost")]},
        "n3": {"ranks": [standing(2)]},
    }
    return fleet(**{**base, **changes})


def test_a_job_is_stalled_while_its_survivors_hold_the_step() -> None:
    assert jobs(nodes().values())[0].state == "standing"
    silent = nodes()["n2"]
    unknown = {**nodes(), "n2": msgspec.structs.replace(silent, reachable=False)}
    assert jobs(unknown.values())[0].state == "standing", "waiting for a rank whose state is unknown"
    nobody = nodes(n2={"ranks": []})
    assert jobs(nobody.values())[0].state == "incomplete", "the node of rank 1 was never seen"


def test_the_buddy_acts_for_a_dead_rank_and_all_go_back_to_their_slots() -> None:
    plan = plan_for(nodes())
    move = plan.moves[0]
    assert (move.rank, move.dead, move.origin) == (1, True, "n2")
    assert (move.source.role, move.source.rank, move.source.node, move.source.session) == (
        "source",
        1,
        "n3",
        "s2",
    )
    assert [(m.role, m.rank) for m in plan.members] == [
        ("survivor", 0),
        ("source", 1),
        ("survivor", 2),
        ("target", 1),
    ]
    steps = {step.name: step for step in plan.steps}
    assert [call.args["me"]["role"] for call in steps["join"].calls] == ["survivor", "survivor", "target"]
    assert "release" not in steps
    launch = steps["specialise"].calls[0].args["launch"]["$launch"]
    assert launch["node"] == "n2"
    assert "n2" in {call.node for call in steps["end"].calls}
    assert any("has died" in note for note in plan.notes)
    back = [call.args["back_to"] for call in steps["join"].calls]
    assert [(one["rank"], one["step"], one["tier"]) for one in back] == [(n, 49, "slot") for n in (0, 2, 1)]
    assert (plan.cost.steps_lost, plan.uses_slots, plan.blockers) == (1, True, [])


def test_a_new_owner_that_died_at_once_is_replaced_while_the_old_one_is_frozen() -> None:
    plan = plan_for(nodes(n2={"ranks": [rank(1, state="frozen")]}))
    assert plan.moves[0].source.session == "s2"
    release = next(step for step in plan.steps if step.name == "release")
    assert [(call.node, call.args["session"]) for call in release.calls] == [("n2", "s1")]


def test_all_dead_ranks_come_back_at_one_boundary() -> None:
    both = nodes(n3={"ranks": [rank(2, state="lost")]}, n4={"spares": [spare(), spare("b")]})
    without_buddy = plan_for(both)  # rank 2 was rank 1's
    assert [(move.rank, move.source.session) for move in without_buddy.moves] == [(1, "s0"), (2, "s0")]
    four = [
        {"ranks": [standing(0, ward=3, world_size=4)]},
        {"ranks": [rank(1, state="lost", world_size=4), rank(3, state="lost", session="s3", world_size=4)]},
        {"ranks": [standing(2, ward=1, world_size=4)]},
    ]
    others = dict(zip(("n1", "n2", "n3"), four, strict=True))
    plan = plan_for(nodes(**others, n4={"spares": [spare(), spare("b")]}))
    assert [(move.rank, move.source.session) for move in plan.moves] == [(1, "s2"), (3, "s0")]


def test_no_other_node_of_a_stalled_job_can_be_swapped_first() -> None:
    with pytest.raises(Refused, match="gridctl fix lm") as refused:
        plan_for(nodes(), node="n3")
    assert refused.value.code == "job-stands"


def test_a_rank_is_its_own_source_when_only_a_connection_broke() -> None:
    plan = plan_for(nodes(n2={"ranks": [standing(1)]}))
    move = plan.moves[0]
    assert (move.dead, move.source.session, move.holder, plan.standing) == (False, "s1", "s1", True)
    joins = next(step for step in plan.steps if step.name == "join").calls
    assert [call.args["me"]["role"] for call in joins] == ["survivor", "source", "survivor", "target"]
    assert all(call.args["standing"] for call in joins)
    assert any(step.name == "release" for step in plan.steps)
    assert any("no process has died" in note for note in plan.notes)


def test_a_finished_job_does_not_block_the_plan() -> None:
    """Its dead rank is still remembered on the node."""
    over = rank(0, job="old", state="lost", session="o", world_size=1)
    assert plan_for(nodes(n2={"ranks": [over, rank(1, state="lost")]})).job == "lm"


def context(plan: Plan, seen: dict[str, Node], step: str = "cut") -> Context:
    found = next(s for s in plan.steps if s.name == step)
    return Context(plan=plan, step=found, values=[msgspec.to_builtins(report(2))], nodes=seen)


def test_the_checks_of_a_recovery_require_the_other_ranks_to_be_stalled() -> None:
    plan = plan_for(nodes())
    assert CHECKS["all-training"](context(plan, nodes())) is None
    gone = nodes(n3={"ranks": [rank(2, state="lost")]})
    assert CHECKS["all-training"](context(plan, gone)).code == "rank-silent"  # type: ignore[union-attr]
    assert "preflight" not in [step.name for step in plan.steps], "the donor's state is not used"
    none_dead = nodes(n2={"ranks": [standing(1)]})
    assert CHECKS["reports-hold"](context(plan_for(none_dead), none_dead, "preflight")) is None


def test_the_outcome_of_a_recovery_is_inferred_from_its_ranks() -> None:
    plan = plan_for(nodes())
    assert settled(context(plan, nodes()), final=False) is None
    assert settled(context(plan, nodes()), final=True).code == "cut-aborted"  # type: ignore[union-attr]
    new = {"n1": {"ranks": [rank(0, epoch=1)]}, "n3": {"ranks": [rank(2, epoch=1)]}}
    moved = nodes(**new, n4={"ranks": [rank(1, session="spare", epoch=1)]})
    assert settled(context(plan, moved), final=False).code == "committed"  # type: ignore[union-attr]


def test_after_a_return_the_other_ranks_are_reported_as_stalled_not_training() -> None:
    plan = plan_for(nodes())
    step = next(s for s in plan.steps if s.name == "cut")
    cut = CutReport(handover="h1", outcome="returned", epoch=2, boundary_step=60, reason="target:1 is gone")
    problem = CHECKS["committed"](
        Context(plan=plan, step=step, values=[msgspec.to_builtins(cut)], nodes=nodes())
    )
    assert problem is not None
    assert problem.text == "target:1 is gone; the other ranks are still stalled, now in generation 2"
    for state in ("standing", "training"):  # they try the step once, and stall again
        back = {"n1": {"ranks": [standing(0, epoch=2)]}, "n3": {"ranks": [standing(2, epoch=2, state=state)]}}
        seen = settled(context(plan, nodes(**back)), final=False)
        assert seen is not None
        assert (seen.code, seen.text.endswith("the other ranks are still stalled, now in generation 2")) == (
            "target-lost",
            True,
        )


@pytest.mark.parametrize(
    ("silent", "stopped", "told"),
    [
        ("n1", "", "rank 0 of lm is on n1, which is unreachable"),
        ("", "n1", "rank 0 of lm on n1 (process 100) has not stalled"),
    ],
)
def test_a_survivor_that_has_not_stalled_is_named(silent: str, stopped: str, told: str) -> None:
    found = nodes(**({stopped: {"ranks": [rank(0)]}} if stopped else {}))
    if silent:
        found[silent] = msgspec.structs.replace(found[silent], reachable=False, error="no answer")
    with pytest.raises(Refused) as refused:
        plan_for(found)
    texts = [blocker.text for blocker in refused.value.blockers]
    assert told in texts[0]
    assert not any("is standing" in text for text in texts)


def test_a_rank_that_exits_during_the_watch_points_to_gridctl_jobs() -> None:
    world = FakeFleet(plan_for(fleet()), lost_after=[1])
    world.drive_to_end()
    text = next(data["text"] for _, data in world.journal if data.get("code") == "job-lost")
    assert "`gridctl fix lm` replaces it" in text
    assert "swap plan n2" not in text


def agent_restarted(complete: bool = True, **more: Any) -> dict[str, Node]:
    """The agent of n2 has restarted and reports no rank; it had rank 1 before."""
    found = nodes(n2={"ranks": [], "complete": complete})
    return {**found, "n2": msgspec.structs.replace(found["n2"], missed=[rank(1, state="lost", **more)])}


def test_a_rank_unknown_to_a_restarted_agent_is_dead_if_the_others_are_stalled() -> None:
    plan = plan_for(agent_restarted())
    assert [(m.rank, m.dead, m.origin, m.source.session, m.holder) for m in plan.moves] == [
        (1, True, "n2", "s2", "")
    ]
    found = jobs(agent_restarted(complete=False).values())[0]
    assert (found.state, found.ranks[1].state) == ("standing", "unknown")
    with pytest.raises(Refused, match="just came back") as refused:
        plan_for(agent_restarted(complete=False))
    assert refused.value.code == "node-unreachable"
    elsewhere = nodes(n2={"ranks": []}, n4={"ranks": [standing(1, epoch=1, session="new")]})
    elsewhere["n2"] = msgspec.structs.replace(elsewhere["n2"], missed=[rank(1)])
    assert jobs(elsewhere.values())[0].ranks[1].node == "n4"


def silent(**changes: dict[str, Any]) -> dict[str, Node]:
    """n2 is unreachable; rank 1 was training there at the last poll, and the others are stalled."""
    protection = Protection(replication=Replication(SERIES, Cadence(), "n3"))
    found = nodes(**{"n2": {"ranks": [rank(1, protection=protection)]}, **changes})
    return {**found, "n2": msgspec.structs.replace(found["n2"], reachable=False, error="timed out")}


def test_an_unreachable_node_is_assumed_dead_only_on_request() -> None:
    with pytest.raises(Refused) as refused:
        plan_for(silent())
    assert refused.value.code == "node-unreachable"
    assert "`gridctl fix lm`" in refused.value.blockers[1].text
    plan = plan_for(silent(), assume_dead=True)
    assert plan.assume_dead
    assert [(m.rank, m.dead, m.origin, m.source.session, m.holder) for m in plan.moves] == [
        (1, True, "n2", "s2", "")
    ]
    assert "is unreachable and is assumed dead." in plan.notes[0]
    assert "until it gives up waiting and exits" in plan.notes[0]
    assert any("is assumed dead, and the other ranks are stalled" in note for note in plan.notes)
    calls = [call for step in plan.steps for call in (*step.calls, *step.inverse)]
    assert "n2" not in {call.node for call in calls}, "no calls go to an unreachable node"


@pytest.mark.parametrize(
    ("found", "code", "words"),
    [
        (nodes(), "bad-request", "n2 is reachable"),
        (
            {**nodes(), "n2": msgspec.structs.replace(nodes()["n2"], reachable=False, status=None)},
            "bad-request",
            "n2 has not reported to this controller yet",
        ),
        (silent(n1={"ranks": [rank(0)]}), "not-now", "no job is stalled waiting for a rank on n2"),
        (
            silent(n1={"ranks": [rank(0)]}, n3={"ranks": [rank(2)]}),
            "not-now",
            "while the other ranks are, or may be, training",
        ),
    ],
)
def test_a_node_that_responds_or_may_be_training_is_not_assumed_dead(
    found: dict[str, Node], code: str, words: str
) -> None:
    with pytest.raises(Refused, match=words) as refused:
        plan_for(found, assume_dead=True)
    assert refused.value.code == code


def test_an_assume_dead_plan_is_stale_once_the_node_responds() -> None:
    plan = plan_for(silent(), assume_dead=True)
    gates.check_still_unreachable(plan, silent())
    gates.check_still_unreachable(plan_for(nodes()), nodes())
    with pytest.raises(Refused, match="is reachable again") as refused:
        gates.check_still_unreachable(plan, nodes())
    assert refused.value.code == "stale-plan"


def test_a_rank_with_an_unknown_launch_is_started_like_its_donor_with_its_own_number() -> None:
    found = silent()
    selection = select(
        Request(node="n2", who="ann", assume_dead=True), found, Policy(), snapshots=slots_of(found)
    )
    base = LaunchSpec(
        job="lm",
        rank=2,
        world_size=3,
        argv=["python", "train.py"],
        cwd="/x",
        env={"RANK": "2", "LOCAL_RANK": "5", "NCCL_DEBUG": "INFO"},
        local_rank=5,
        gpus=[5],
    )
    ids = ("p1", "h1", "i1")
    plan = build(selection, [report(2)], [base], found, Policy(), ids=ids, now_unix_s=NOW)
    assert any("started like rank 2, with its own rank number" in note for note in plan.notes)
    call = next(step for step in plan.steps if step.name == "specialise").calls[0]
    (wanted,) = launches_in(call.args)
    assert (wanted["node"], wanted["rank"]) == ("n3", 2)
    told = resolve(call.args, {}, {wanted["sha256"]: msgspec.to_builtins(base)})["launch"]
    assert msgspec.convert(told, LaunchSpec) == msgspec.structs.replace(
        base,
        rank=1,
        local_rank=0,
        gpus=[],
        env={"RANK": "1", "LOCAL_RANK": "0", "NCCL_DEBUG": "INFO"},
    )
    assert "launch of rank 2 from n3, as rank 1" in str(dry_run(plan, {}))


STATES = st.sampled_from(["training", "standing", "frozen", "finished", "lost"])
REPORTED = st.lists(
    st.tuples(st.integers(0, 3), st.integers(0, 1), STATES), max_size=4, unique_by=lambda entry: entry[:2]
)


@given(st.lists(REPORTED, max_size=6), REPORTED)
def test_missed_ranks_were_reported_earlier_and_belong_to_a_live_generation(
    answers: list[list[tuple[int, int, str]]], others: list[tuple[int, int, str]]
) -> None:
    """Compare with a reference that keeps and scans every status of the node."""

    def ranks(told: list[tuple[int, int, str]], at: str) -> list[RankStatus]:
        return [rank(r, epoch=epoch, state=state, session=f"{at}{r}.{epoch}") for r, epoch, state in told]

    other = node(status("n9", ranks=ranks(others, "o")))
    now = node(status("n2"))
    for told in answers:
        before, now = now, node(status("n2", ranks=ranks(told, "s")))
        now = msgspec.structs.replace(now, missed=missed(before, now, [other, now]))
        reported = {r.session for r in now.status.ranks} if now.status else set()
        live = {(epoch, state in ("training", "standing")) for _, epoch, state in (*others, *told)}
        assert {r.session for r in now.missed}.isdisjoint(reported)
        assert all((r.epoch, True) in live for r in now.missed)
    last: dict[str, str] = {}  #: session -> its last state, as long as it was missed or reported since
    for told in answers:
        here = {f"s{r}.{epoch}": (epoch, state) for r, epoch, state in told}
        live_epochs = {e for _, e, state in (*others, *told) if state in ("training", "standing")}
        last = {
            session: state
            for session, state in last.items()
            if session in here
            or (state in ("training", "standing", "lost") and int(session[-1]) in live_epochs)
        }
        last |= {session: state for session, (_, state) in here.items()}
        gone = last.keys() - here.keys()
    assert {r.session for r in now.missed} == (gone if answers else set())


def recovery_cost(startups_s: tuple[float, float], reported_s: float) -> Cost:
    """Steps take 0.5 s. `startups_s` are the survivors', and `reported_s` is the donor's."""
    stalled = nodes(
        n1={"ranks": [standing(0, startup_s=startups_s[0])]},
        n3={"ranks": [standing(2, startup_s=startups_s[1])]},
    )
    selection = select(Request(node="n2"), stalled, Policy(), snapshots=slots_of(stalled))
    return estimate_cost(selection, [report(1, startup_s=reported_s, step_s_median=0.5)], Policy(), (), {})


@pytest.mark.parametrize(
    ("startups_s", "reported_s", "expected_s"),
    [
        pytest.param((2.0, 130.0), 130.0, 3.0, id="the donor waited for a rank that was started later"),
        pytest.param((130.0, 130.0), 130.0, 131.0, id="the script starts slowly"),
        pytest.param((0.0, 0.0), 4.0, 5.0, id="older agents"),
        pytest.param((0.0, 0.0), 0.0, 16.0, id="nothing is measured"),
    ],
)
def test_a_stalled_job_waits_for_the_scripts_start_and_two_steps(
    startups_s: tuple[float, float], reported_s: float, expected_s: float
) -> None:
    assert recovery_cost(startups_s, reported_s).preparation_s == expected_s


def test_a_stored_plan_whose_state_could_not_be_compared_is_unverified_and_not_known_to_differ() -> None:
    unproven = Blocker(NOT_PROVEN, "rank 1 died before recording its state", False)
    plan = msgspec.structs.replace(plan_for(nodes()), blockers=[unproven], bit_identical=False)
    assert (plan.identity, plan.accepts_differences) == ("unverified", True)
    assert ("bit-identical", "cannot be checked beforehand, see below") in consequences(plan)
    run = progress.view("r1", plan, progress.RunProgress(state="done", done={"cut": []}), driven=False)
    assert (run.identity, run.differs, run.unverified) == ("unverified", [], [unproven.text])
    differs = Blocker("state-lost", "a counter is lost", False)
    assert msgspec.structs.replace(plan, blockers=[unproven, differs]).identity == "no"


def test_auto_may_go_back_to_slots_but_to_a_snapshot_only_within_its_limit() -> None:
    plan = plan_for(nodes())
    assert (plan.cost.steps_lost, gates.reasons_against_auto(plan, 0)) == (1, [])
    stored = StoredSnapshots([Copy("n1", Snapshot(SERIES, number, 0, 49)) for number in range(3)])
    selection = select(Request(node="n2"), nodes(), Policy(), snapshots=stored)
    plan = build(selection, [report(1)], [launch(1)], nodes(), Policy(), ids=("p", "h", "i"), now_unix_s=NOW)
    assert gates.reasons_against_auto(plan, 0) == ["it loses 1 step, auto_steps_lost_max allows 0"]
    assert gates.reasons_against_auto(plan, 1) == []
