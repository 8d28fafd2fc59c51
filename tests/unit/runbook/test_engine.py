"""The runbook engine against a scripted fleet: step order, rollback, resuming, no repeated effects."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridagent.wire import Blocker
from gridctl.control.runs.executor import CHECKS
from gridctl.model.runs import ENDS
from gridctl.runbook.engine import progress
from gridctl.runbook.engine.events import (
    Arm,
    Halted,
    OpAdvanced,
    OpEnded,
    Postpone,
    RollbackRequested,
    Started,
)
from gridctl.runbook.engine.machine import RunState, advance
from support.samples.runbook_world import FakeFleet, fleet, plan_for, rank, spare

PLAN = plan_for(fleet())
DO = [f"r1.{step.name}.{i}" for step in PLAN.steps for i in range(len(step.calls))]
UNDO = [f"r1.{step.name}.undo1.{i}" for step in PLAN.steps for i in range(len(step.inverse))]
START = Started("ann")


def states(fake: FakeFleet, step: str) -> list[str]:
    return [data["state"] for kind, data in fake.journal if kind == "step" and data["step"] == step]


def test_a_swap_goes_through_all_steps_in_order() -> None:
    fake = FakeFleet(PLAN)
    state = fake.drive(START)
    assert state is not None
    assert fake.progress().state == "done"
    assert [op for op in fake.effects if "join" not in op] == [op for op in DO if "join" not in op]
    assert list(fake.progress().done) == [step.name for step in PLAN.steps]
    names = [step.name for step in PLAN.steps]
    assert names == [
        "preflight",
        "engage",
        "cordon",
        "reserve",
        "specialise",
        "open",
        "join",
        "cut",
        "watch",
        "release",
        "end",
    ]


@pytest.mark.parametrize("step", ["preflight", "cordon", "specialise", "open", "join"])
@pytest.mark.parametrize("how", ["fail", "refuse", "silent"])
def test_a_failure_before_the_cutover_undoes_everything_in_reverse_order(step: str, how: str) -> None:
    fake = FakeFleet(PLAN, {f"r1.{step}.0": how})
    fake.drive(START)
    found = fake.progress()
    assert found.state == "aborted"
    assert found.failed == step
    assert not fake.cordoned
    assert not fake.committed
    undone = [op for op in fake.effects if ".undo" in op]
    order = [s.name for s in PLAN.steps]
    positions = [order.index(op.split(".")[1]) for op in undone]
    assert positions == sorted(positions, reverse=True)
    begun = {s.name for s in PLAN.steps if s.name in found.started and s.inverse}
    if step == "specialise" and how != "fail":
        begun -= {"specialise", "reserve"}  # the spare is parked as it was: none takes its place
    assert {op.split(".")[1] for op in undone} == begun


def test_a_spare_taken_by_someone_else_is_left_alone_and_not_replaced() -> None:
    nodes = fleet(n2={"ranks": [rank(1), rank(2)]}, n3={"ranks": []}, n4={"spares": [spare("a"), spare("b")]})
    fake = FakeFleet(plan_for(nodes), {"r1.specialise.0": "fail", "r1.specialise.1": "refuse"})
    fake.drive(START)
    assert fake.progress().state == "aborted"
    undone = [op for op in fake.effects if "specialise.undo" in op or "reserve.undo" in op]
    assert undone == ["r1.specialise.undo1.0", "r1.reserve.undo1.0"]


def test_a_spare_is_not_replaced_while_it_is_unknown_whether_it_was_taken() -> None:
    fake = FakeFleet(PLAN, {"r1.specialise.0": "silent", "r1.specialise.undo1.0": "refuse"})
    fake.drive(Started("ann"))
    assert fake.progress().state == "held"
    assert not [op for op in fake.effects if op.startswith("r1.reserve.undo")]
    assert fake.drive_to_end() == "aborted"
    assert not [op for op in fake.effects if op.startswith("r1.reserve.undo")], "it was never taken"


def test_a_spare_that_died_during_the_run_is_replaced() -> None:
    fake = FakeFleet(PLAN, {"r1.join.0": "fail", "r1.specialise.undo1.0": "gone"})
    fake.drive(START)
    assert fake.progress().state == "aborted"
    assert "r1.reserve.undo1.0" in fake.effects


@pytest.mark.parametrize(("outcome", "code"), [("abort", "cut-aborted"), ("returned", "target-lost")])
def test_a_cutover_that_did_not_commit_is_rolled_back_with_a_reason(outcome: str, code: str) -> None:
    fake = FakeFleet(PLAN, {"r1.cut.0": outcome})
    fake.drive(START)
    found = fake.progress()
    assert (found.state, found.code) == ("aborted", code)
    assert "because" in found.text
    assert not fake.cordoned


def test_a_lost_cutover_report_is_inferred_from_the_ranks() -> None:
    fake = FakeFleet(PLAN, {"r1.cut.0": "lost"})
    fake.drive(START)
    assert fake.progress().state == "done"
    assert fake.effects.count("r1.cut.0") == 1


def test_a_cutover_that_never_started_aborts_after_its_deadlines() -> None:
    fake = FakeFleet(PLAN, {"r1.cut.0": "silent"})
    fake.drive(START)
    found = fake.progress()
    assert (found.state, found.code) == ("aborted", "cut-aborted")
    assert "old members are still training in the old generation" in found.text


def test_a_refused_cutover_is_rolled_back_at_once() -> None:
    fake = FakeFleet(PLAN, {"r1.cut.0": "refuse"})
    fake.drive(START)
    assert (fake.progress().state, fake.progress().code) == ("aborted", "busy")


def test_a_rank_exiting_during_the_watch_ends_the_run_and_keeps_the_old_process() -> None:
    fake = FakeFleet(PLAN, lost_after=[1])
    fake.drive(START)
    assert (fake.progress().state, fake.progress().code) == ("failed", "job-lost")
    assert "rank 1 exited" in fake.progress().text
    assert not fake.released
    assert {"r1.end.0", "r1.end.1", "r1.end.2"} <= set(fake.effects)


def test_out_of_band_holds_the_run_and_a_person_may_accept_it() -> None:
    fake = FakeFleet(PLAN, losses_after=float("nan"))
    fake.drive(START)
    assert (fake.progress().state, fake.progress().code) == ("held", "out-of-band")
    assert not fake.released
    fake.drive(Started("bob", accept=True))
    assert fake.progress().state == "done"
    assert any("accepted by bob" in data.get("text", "") for _, data in fake.journal)


def test_release_of_a_dead_node_does_not_hold_the_run() -> None:
    fake = FakeFleet(PLAN, {"r1.release.0": "lost", "r1.end.1": "silent"})
    fake.drive(START)
    assert fake.progress().state == "done"
    notes = [data["text"] for kind, data in fake.journal if kind == "step" and data["state"] == "done"]
    assert "silent" in notes


def test_a_release_that_fails_is_tried_again_under_a_new_id_and_then_left() -> None:
    fake = FakeFleet(PLAN, {"r1.release.0": "refuse"})
    fake.drive(START)
    assert (fake.progress().state, fake.progress().code) == ("held", "busy")
    fake.drive(Started("ann", accept=True))
    assert "r1.release.again1.0" in fake.effects
    fake = FakeFleet(PLAN, {"r1.release.0": "refuse", "r1.release.again1.0": "refuse"})
    fake.drive(START)
    fake.drive(Started("ann", accept=True))
    assert fake.progress().state == "done"
    assert fake.progress().text == "release: left as is: refused"


def test_a_spare_that_warmed_up_with_other_numerics_aborts_the_run() -> None:
    fake = FakeFleet(PLAN, facts={"threads": "2"})
    fake.drive(START)
    found = fake.progress()
    assert (found.state, found.failed, found.code) == ("aborted", "specialise", "not-possible")
    assert "rank 1 fact threads: was 1, is 2" in found.text


def test_a_spare_whose_loader_diverges_aborts_the_run() -> None:
    fake = FakeFleet(
        PLAN, late=[Blocker(code="loader-reopened", text="loader gives another batch", fatal=False)]
    )
    fake.drive(START)
    found = fake.progress()
    assert (found.state, found.failed, found.code) == ("aborted", "specialise", "not-possible")
    assert found.text.endswith("as planned: loader gives another batch")


def test_a_spare_that_ran_a_different_script_aborts_the_run() -> None:
    fake = FakeFleet(PLAN, facts={"script": "0ther", "threads": "2"})
    fake.drive(START)
    found = fake.progress()
    assert (found.state, found.failed, found.code) == ("aborted", "specialise", "not-possible")
    assert "the script on n4, or a module it imports, differs from what rank 1 runs" in found.text


def test_a_failed_undo_holds_the_run_and_a_second_failure_fails_it() -> None:
    script = {"r1.open.0": "fail", "r1.cordon.undo1.0": "silent", "r1.cordon.undo2.0": "silent"}
    fake = FakeFleet(PLAN, script)
    fake.drive(START)
    assert fake.progress().state == "held"
    assert "Could not be undone: cordon: silent" in fake.progress().text
    fake.drive(RollbackRequested("ann", "try again", "rolled-back"))
    assert fake.progress().state == "failed"
    assert fake.effects.count("r1.specialise.undo1.0") == 1
    assert "r1.specialise.undo2.0" not in fake.effects


@pytest.mark.parametrize("retry", [Started("ann"), RollbackRequested("ann", "again", "rolled-back")])
def test_an_undo_that_succeeds_on_retry_ends_the_run_as_aborted(retry: Started | RollbackRequested) -> None:
    at_once = FakeFleet(PLAN, {"r1.open.0": "fail"})
    at_once.drive(START)
    fake = FakeFleet(PLAN, {"r1.open.0": "fail", "r1.cordon.undo1.0": "silent"})
    fake.drive(START)
    fake.drive(retry)
    assert (fake.progress().state, fake.progress().text) == ("aborted", at_once.progress().text)
    assert not fake.cordoned


@pytest.mark.parametrize("at", range(1, 40))
def test_an_abort_at_any_moment_undoes_all_or_comes_too_late(at: int) -> None:
    fake = FakeFleet(PLAN)
    fake.drive(START, late=RollbackRequested("bob", "wrong node", "aborted"), late_at=at)
    found = fake.progress()
    assert found.state in ("aborted", "done")
    assert (found.state == "done") == fake.committed
    if found.state == "aborted":
        assert found.text.startswith("aborted by bob: wrong node")
        assert not fake.cordoned


@pytest.mark.parametrize(
    ("end", "says"), [("aborted", "aborted by bob: x"), ("rolled-back", "rolled back by bob: x")]
)
def test_an_operator_abort_remains_the_cause_when_a_step_then_fails(end: str, says: str) -> None:
    """The running step is awaited, and may fail because of the abort itself."""
    state, _ = advance(RunState(checks=CHECKS, run="r1", plan=PLAN), START)
    assert (state.step, state.stage) == ("preflight", "calls")
    state, _ = advance(state, RollbackRequested("bob", "x", end))
    state, _ = advance(state, OpEnded("r1.preflight.0", False, code="op-failed", text="no boundary came"))
    found = state.progress
    assert (found.state, found.code, found.text) == (end, "aborted", says)
    assert found.steps["preflight"].error == "no boundary came"


def test_a_rollback_after_the_commit_is_ignored() -> None:
    fake = FakeFleet(PLAN, losses_after=float("nan"))
    fake.drive(START)
    before = len(fake.journal)
    assert fake.progress().state == "held"
    state = fake.drive(RollbackRequested("ann", "", "rolled-back"), late=Halted("x", "y"), late_at=1)
    assert state is not None
    assert len(fake.journal) == before


def test_a_driver_that_is_halted_leaves_a_run_that_can_be_resumed() -> None:
    fake = FakeFleet(PLAN)
    fake.drive(START, late=Halted("fenced", "another one"), late_at=9)
    assert fake.progress().state == "running"
    shown = progress.view("r1", PLAN, fake.progress(), driven=False)
    assert shown.state == "interrupted"
    fake.drive(Started("ann"))
    assert fake.progress().state == "done"
    assert len(fake.effects) == len(set(fake.effects))


HOW = st.sampled_from(["ok", "ok", "ok", "fail", "refuse", "lost", "silent"])
SCRIPTS = st.fixed_dictionaries(
    {"r1.cut.0": st.sampled_from(["ok", "ok", "abort", "returned", "lost", "silent", "refuse"])},
    optional={op: HOW for op in DO + UNDO if op != "r1.cut.0"},
)


@given(script=SCRIPTS, crashes=st.lists(st.integers(0, 60), max_size=4))
def test_after_any_crash_the_journal_leads_to_an_end_and_nothing_is_done_twice(
    script: dict[str, str], crashes: list[int]
) -> None:
    """Any journal prefix and any call outcomes must lead to the correct final state."""
    fake = FakeFleet(PLAN, script)
    for crash in sorted(crashes):
        fake.crash_after = crash
        fake.drive(Started("ann", accept=True))
    fake.crash_after = 10**9
    assert fake.drive_to_end() in ENDS
    found = fake.progress()
    assert len(fake.effects) == len(set(fake.effects))
    if fake.committed and not fake.returned:
        assert found.state == "done"
    else:
        assert found.state != "done"
    if any(op.startswith("r1.reserve.undo") for op in fake.effects):
        assert "r1.specialise.0" in fake.effects  # else no spare is missing
    if found.state == "aborted":
        assert not fake.cordoned or "r1.cordon.0" not in fake.effects
    last = [data["state"] for kind, data in fake.journal if kind == "run"][-1]
    assert last == found.state
    for step in found.started:
        assert states(fake, step)[-1] not in ("started", "undoing")


def test_progress_postpones_a_step_by_its_margin_only_while_the_call_is_pending() -> None:
    step = next(step for step in PLAN.steps if step.name == "specialise")
    earlier = {other.name: [] for other in PLAN.steps[: PLAN.steps.index(step)]}
    state = RunState(run="r1", plan=PLAN, checks=CHECKS, progress=progress.RunProgress(done=earlier))
    state, effects = advance(state, START)
    (armed,) = [effect for effect in effects if isinstance(effect, Arm)]
    margin_s = step.deadline_s - step.calls[0].deadline_s
    assert advance(state, OpAdvanced("r1.specialise.0", 50.0))[1] == [Postpone(armed.token, 50.0 + margin_s)]
    assert advance(state, OpAdvanced("r1.preflight.0", 50.0))[1] == []
