"""The engine event by event, on plans of a few steps: what it ignores, waits for and refuses."""

from collections import defaultdict

import pytest
from msgspec.structs import replace

from gridctl.errors import Refused
from gridctl.model.plans import Step
from gridctl.runbook.engine import machine
from gridctl.runbook.engine.checks import RESULT_ONLY, Problem
from gridctl.runbook.engine.events import (
    Arm,
    Deadline,
    Drop,
    Observe,
    Observed,
    OpAdvanced,
    OpEnded,
    Record,
    RollbackRequested,
    Send,
    Started,
    Stop,
    Watch,
    Watched,
    WatchPending,
)
from gridctl.runbook.engine.machine import Checks, RunState, advance
from support.samples.runbook_world import fleet, plan_for

PLAN = plan_for(fleet())
CALL = replace(PLAN.steps[0].calls[0], tolerate=["gone"])
BACK, SEEN, LATE = RollbackRequested("bob", "", "rolled-back"), Observed({}), "its deadline passes"


def step(name="a", calls=1, **more):
    return Step(name=name, text="", calls=[CALL] * calls, **{"inverse": [CALL]} | more)


def ok(op):
    return OpEnded(f"r.{op}", True)


def failed(op, code="op-failed"):
    return OpEnded(f"r.{op}", False, code=code, text="why")


class Run:
    """A started run. Every check of it, and what the ranks show of a commit, is `verdict`."""

    def __init__(self, *steps, **plan):
        self.verdict, self.token = None, ""
        checks = Checks(defaultdict(lambda: lambda _: self.verdict), {PLAN.runbook: self._settled})
        self.state = RunState(run="r", plan=replace(PLAN, steps=list(steps), **plan), checks=checks)
        self.gets(Started("ann"))

    def _settled(self, _context, final):
        self.final = final
        return self.verdict

    def gets(self, *events):
        """Return the kinds of the last event's effects."""
        for event in events:
            self.state, self.effects = advance(self.state, Deadline(self.token) if event is LATE else event)
            self.token = next((one.token for one in self.effects if isinstance(one, Arm)), self.token)
        return set(map(type, self.effects))

    def ignores(self, *events):
        return all(advance(self.state, event) == (self.state, []) for event in events)

    def restart(self, event):
        state = self.state
        self.state = RunState(run="r", plan=state.plan, checks=state.checks, progress=state.progress)
        return self.gets(event)

    @property
    def shown(self):
        return f"{self.state.progress.state} {self.state.progress.code}".strip()

    @property
    def sent(self):
        return [one.op.removeprefix("r.") for one in self.effects if isinstance(one, Send)]


def test_events_that_do_not_fit_change_nothing():
    run = Run(step(calls=2))
    run.gets(ok("a.0"))
    assert run.ignores(failed("a.0"), failed("b.0"), SEEN, Deadline("a:verify:0"), OpAdvanced("r.a.0", 1))
    run.gets(failed("a.1"))
    assert run.ignores(BACK, Watched({}, {}), WatchPending("x"), OpAdvanced("r.a.undo1.0", 1))
    run.gets(ok("a.undo1.0"))
    assert run.ignores(BACK)
    assert (run.restart(Started("ann")), run.shown) == ({Stop}, "aborted op-failed")


@pytest.mark.parametrize("hasty", [False, True])
@pytest.mark.parametrize("event", [failed("a.0"), BACK], ids=["failure", "rollback"])
def test_only_a_hasty_step_does_not_wait_for_its_other_calls(hasty, event):
    run = Run(step(calls=3, hasty=hasty, inverse=[CALL, CALL]), step("b"))
    assert not run.gets(failed("a.2", "gone"))
    assert (Drop in run.gets(event)) == hasty
    if not hasty:
        run.gets(ok("a.0"), ok("a.1"))
    assert run.sent == ["a.undo1.0", "a.undo1.1"]
    assert not run.gets(failed("a.undo1.0")), "an undoing is never hasty"


def test_a_precheck_fails_at_once_and_a_verification_at_its_deadline():
    run = Run(step(precheck="c"))
    run.verdict = Problem("not-yet", "", final=False)
    run.gets(SEEN)
    assert run.shown == "aborted not-yet"
    assert Drop in Run(step(precheck="c")).gets(BACK)
    run = Run(step(precheck="c", verify="c"))
    run.gets(SEEN)
    assert (run.restart(Started("ann")), run.sent) == ({Record, Arm, Send}, ["a.0"])
    run.verdict = Problem("not-yet", "", final=False)
    assert run.gets(ok("a.0"), SEEN) == {Observe}
    run.gets(LATE, ok("a.undo1.0"))
    assert run.shown == "aborted not-yet"


def test_silence_fails_a_call_an_undoing_and_a_watch():
    run = Run(step(calls=2, deadline_s=7))
    run.gets(ok("a.0"), LATE, LATE)
    assert run.shown == "held rank-silent"
    first, second = run.state.progress.text.split("Could not be undone")
    assert ("within 7 s" in first, "within 60" in second) == (True, True)
    run = Run(step(calls=0, watch_steps=3, inverse=[]))
    assert Watch(3) in run.effects
    run.gets(WatchPending("rank 2 is behind"), LATE)
    assert run.state.progress.text.endswith("rank 2 is behind")


def test_a_second_rollback_keeps_the_first_cause():
    run = Run(step())
    run.gets(failed("a.0"), failed("a.undo1.0"), BACK)
    assert run.sent == ["a.undo2.0"]
    run.restart(Started("ann"))
    assert run.sent == ["a.undo2.0"], "a restart is no new attempt"
    run.gets(ok("a.undo2.0"))
    assert run.shown == "aborted op-failed"


@pytest.mark.parametrize("code", ["outcome-unknown", "node-unreachable"])
def test_an_unknown_commit_is_held_until_a_person_accepts_just_that(code):
    run = Run(step(commits=True))
    assert run.gets(failed("a.0"), SEEN) == {Observe}
    assert not run.final
    run.verdict = Problem(code, "")
    run.gets(SEEN)
    assert run.ignores(BACK)
    for accept in (False, True):
        assert run.shown == f"held {code}"
        run.verdict = Problem("outcome-unknown" if accept else code, "")
        run.restart(Started("ann", accept))
        run.gets(failed("a.0"), SEEN)
    assert run.state.progress.state == ("done" if code == "outcome-unknown" else "held")


def test_a_commit_without_any_sign_is_held_after_a_last_look():
    run = Run(step(commits=True))
    run.gets(failed("a.0"), LATE, SEEN)
    assert (run.shown, run.final) == ("held outcome-unknown", True)
    assert "handover h1" in run.state.progress.text


def test_a_failed_watch_is_repeated_unless_it_is_accepted():
    run = Run(step(commits=True), step("b", calls=0, watch_steps=3))
    run.gets(ok("a.0"))
    assert Watch in run.restart(Started("ann", accept=True)), "there is nothing to accept yet"
    run.gets(LATE)
    assert Watch in run.restart(Started("ann"))


@pytest.mark.parametrize(
    ("plan", "during", "after"),
    [
        ({}, "in its cutover", "ranks have moved.*new handover"),
        ({"runbook": "reset"}, "may already", "be undone"),
    ],
)
def test_a_rollback_is_refused_from_the_commit_on(plan, during, after):
    run = Run(step(), step("b", commits=True), step("c"), **plan)
    machine.check_can_roll_back(run.state)
    for op, why in (("a.0", during), ("b.0", after)):
        run.gets(ok(op))
        with pytest.raises(Refused, match=why):
            machine.check_can_roll_back(run.state)


def test_a_run_that_is_done_says_how_to_reverse_it():
    assert "--to n2" in machine.done("r", PLAN).text
    assert "make a new plan" in machine.done("r", replace(PLAN, moves=[])).text
    reset = replace(PLAN, runbook="reset")
    assert machine.done("r", reset).text.endswith(reset.traits.irreversible)


def test_a_check_of_the_replies_needs_no_poll_and_its_failure_keeps_them():
    run = Run(step(calls=2, verify=min(RESULT_ONLY)))
    run.verdict = Problem("differs", "")
    assert Observe not in run.gets(ok("a.0"), OpEnded("r.a.1", True, value="seen"))
    assert run.effects[0].data.values == ["seen"]


def test_a_step_that_is_not_undone_keeps_no_earlier_one_from_it():
    waits = step("c", inverse=[replace(CALL, undoes=("d", 0))])
    run = Run(step(), step("b", stays_after="c"), waits, step("d"))
    run.gets(ok("a.0"), ok("b.0"), ok("c.0"), failed("d.0"), failed("d.undo1.0"))
    assert run.sent == ["a.undo1.0"]


def test_an_interrupted_run_is_rolled_back_in_the_name_of_who_asked():
    run = Run(step())
    run.restart(BACK)
    run.gets(ok("a.undo1.0"))
    assert (run.shown, run.state.progress.text) == ("rolled-back aborted", "rolled back by bob")
