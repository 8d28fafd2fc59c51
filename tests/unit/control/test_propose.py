"""The autopilot: proposing plans, applying them automatically, and resuming its own runs."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from gridagent.common.journal import read
from gridagent.wire import Blocker
from gridctl.control.fleet.role import Role
from gridctl.control.runs.autopilot import Autopilot
from gridctl.detect.job.dead_ranks import StalledJobs
from gridctl.errors import Refused
from gridctl.home import Home
from gridctl.journal.state import POLICY, JournalState
from gridctl.model.fleet import Node, jobs
from gridctl.model.health.findings import Decision
from gridctl.model.plans import PROPOSER, Gate, Plan, Request
from gridctl.model.policy import Policy, Rollout
from gridctl.model.records import parse
from gridctl.model.runs import Run
from gridctl.runbook.engine.gates import with_digest
from support.samples.runbook_world import fleet, plan_for, rank

STALLED = {
    "n1": {"ranks": [rank(0, state="standing", ward=2)]},
    "n2": {"ranks": [rank(1, state="lost"), rank(0, job="other", world_size=1, session="o")]},
    "n3": {"ranks": [rank(2, state="standing", ward=1)]},
}
OPENED = {"incident": "i1", "state": "open", "kind": "rank_died", "title": "t", "node": "n2", "job": "lm"}
RUN = {"incident": "i1", "run": "r1", "plan": "p1", "node": "n2", "job": "lm"}


class FakeController:
    """A fake controller that journals real plans and records what is applied or resumed."""

    def __init__(self, folder: Path) -> None:
        self.asked: list[Request] = []
        self.applied: list[str] = []
        self.resumed: list[tuple[str, Gate]] = []
        self.refuse: list[str] = []
        self.out_of_space: set[str] = set()
        self.automatic, self.blockers = True, list[Blocker]()
        self.stands = True
        self.config_error, self.files, self.checks = "", self, self
        self.policy, self.read_only = Policy(auto=True, plan_expiry_s=1e12), ""
        self.nodes: dict[str, Node] = fleet()
        self.role = Role()
        self.assessor: Any = SimpleNamespace(choice_for=self._weigh)
        self.state = JournalState(Home.at(folder), "ann-1")
        self.clock = self.state.clock
        self._journal = Home.at(folder).journal
        if not self.state.incidents.all():
            self.state.write(parse("incident", OPENED))
        self.autopilot = Autopilot(self, self.assessor, self)

    def _weigh(self, _: object) -> Any:
        return SimpleNamespace(action="swap_now", automatic=self.automatic, why=["held back: a cap"])

    async def plan(self, request: Request, *, poll_only: set[str] | None = None) -> Plan:
        self.asked.append(request)
        made = plan_for(fleet(**STALLED), self.policy, job=request.job)
        name = f"p{len(self.state.plans) + 1}"
        changes = {"blockers": self.blockers, "standing": self.stands}
        made = with_digest(msgspec.structs.replace(made, who=PROPOSER, id=name, **changes))
        self.state.write(parse("plan", {"incident": "i1", "plan": msgspec.to_builtins(made)}))
        return made

    async def apply(self, plan_id: str, gate: Gate) -> Run:
        if self.refuse:
            raise Refused(self.refuse.pop(0), "not now")
        self.applied.append(plan_id)
        self.state.write(parse("run", {**RUN, "plan": plan_id, "state": "running", "who": gate.who}))
        return self.state.run("r1")

    async def resume(self, run: str, gate: Gate) -> Run:
        if self.refuse:
            raise Refused(self.refuse.pop(0), "not now")
        self.resumed.append((run, gate))
        self.state.driven.add(run)
        return self.state.run(run)

    def may_start(self, _job: str) -> None:
        """Nothing is frozen."""

    def propose(self) -> bool:
        (decision,) = [
            out
            for out in StalledJobs().update(jobs(fleet(**STALLED).values()), 1.0)
            if isinstance(out, Decision)
        ]
        return asyncio.run(self.autopilot.propose(self.state.incident("i1"), decision))

    def notes(self) -> list[str]:
        return [moment.what for moment in self.state.incident("i1").timeline if moment.kind == "note"]

    def topics(self) -> list[str | None]:
        """Return what the notes have stored, which a timeline would make up for from their texts."""
        return [record.data.get("topic") for record in read(self._journal) if record.kind == "note"]

    def interrupted(self, who: str) -> None:
        """Leave a run interrupted in its second step, and start the next controller."""
        asyncio.run(self.plan(Request(node="n2", job="lm")))
        self.state.write(parse("run", {**RUN, "state": "running", "who": who}))
        self.state.write(parse("step", {**RUN, "step": "preflight", "index": 0, "state": "done"}))
        self.state.write(parse("step", {**RUN, "step": "engage", "index": 1, "state": "started"}))
        self.autopilot = Autopilot(self, self.assessor, self)

    def resume_interrupted(self) -> None:
        asyncio.run(self.autopilot.resume_interrupted())


@pytest.fixture
def controller(tmp_path: Path) -> Iterator[FakeController]:
    made = FakeController(tmp_path)
    yield made
    made.state.close()


def test_the_plan_is_for_the_stalled_job_even_if_another_shares_the_node(controller: FakeController) -> None:
    assert controller.propose()
    assert [(request.node, request.job) for request in controller.asked] == [("n2", "lm")]
    assert controller.applied == ["p1"]
    assert controller.notes() == []


def test_a_non_automatic_action_is_planned_and_reported_once(controller: FakeController) -> None:
    controller.automatic = False
    assert controller.propose()
    assert (len(controller.asked), controller.applied) == (1, [])
    (note,) = controller.notes()
    assert "operator needed: plan p1 is not applied automatically" in note
    assert controller.topics() == ["operator-needed"]
    assert "held back: a cap. Run `gridctl swap apply p1`" in note
    controller.autopilot = Autopilot(controller, controller.assessor, controller)  # the next controller
    assert controller.propose()
    assert len(controller.notes()) == 1


def test_outside_the_stage_a_plan_waits_and_stays_the_operators(controller: FakeController) -> None:
    for rollout in (Rollout(stage="share", share=1e-9), Rollout(stage="all")):
        controller.policy = msgspec.structs.replace(controller.policy, rollout=rollout)
        assert controller.propose()
        (note,) = controller.notes()
        assert "waits for confirmation: the rollout of `auto` is at stage share: lm is not a canary" in note
        assert "does not include n2. Run `gridctl swap apply p1`" in note
        assert controller.applied == []


def test_an_interrupted_run_waits_while_auto_is_disarmed(controller: FakeController) -> None:
    controller.interrupted(POLICY)
    controller.state.write(parse("audit", {"what": "disarm", "incident": "i2", "text": "failed swaps"}))
    controller.resume_interrupted()
    assert controller.resumed == []
    assert "disarmed until `gridctl policy rearm`: failed swaps" in controller.notes()[0]


def test_without_auto_only_a_plan_is_made(controller: FakeController) -> None:
    controller.policy, controller.automatic = Policy(plan_expiry_s=1e12), False
    assert controller.propose()
    assert (len(controller.asked), controller.applied, controller.notes()) == (1, [], [])


@pytest.mark.parametrize(
    ("code", "stands", "acts"),
    [
        ("driver-differs", False, True),  # the site has accepted that
        ("driver-differs", True, False),
        ("not-proven", True, False),
        ("environment", True, False),
        ("environment", False, False),
        ("torch-differs", False, False),
        ("what a later version finds", False, False),
    ],
)
def test_only_proven_bit_identical_plans_are_applied_automatically(
    controller: FakeController, code: str, *, stands: bool, acts: bool
) -> None:
    controller.blockers = [Blocker(code=code, text="this and that", fatal=False)]
    controller.stands = stands
    assert controller.propose()
    assert controller.applied == (["p1"] if acts else [])
    assert [("although `auto` is armed: this and that." in note) for note in controller.notes()] == [True] * (
        not acts
    )


@pytest.mark.parametrize(("codes", "asked", "applied"), [(["busy"], 1, "p1"), (["stale-plan"], 2, "p2")])
def test_a_refused_plan_is_retried_and_a_stale_one_is_replaced(
    controller: FakeController, codes: list[str], asked: int, applied: str
) -> None:
    controller.refuse = codes
    assert not controller.propose()
    assert controller.propose()
    assert (len(controller.asked), controller.applied) == (asked, [applied])


@pytest.mark.parametrize(("code", "may_pass"), [("busy", True), ("frozen", False), ("no-spare", False)])
def test_only_some_refusals_may_pass(controller: FakeController, code: str, *, may_pass: bool) -> None:
    controller.refuse = [code]
    assert not controller.propose()
    assert controller.autopilot.may_refusal_pass("i1") == may_pass


def test_an_interrupted_run_of_its_own_is_resumed_once_by_the_next_controller(
    controller: FakeController,
) -> None:
    controller.interrupted(POLICY)
    controller.resume_interrupted()
    ((run, gate),) = controller.resumed
    assert (run, gate.who, gate.reason) == ("r1", POLICY, "the controller that was executing run r1 exited")
    controller.state.driven.clear()  # interrupted again, for example by a lost lease
    controller.resume_interrupted()
    assert len(controller.resumed) == 1


def test_a_run_that_a_person_began_waits_and_says_so_once(controller: FakeController) -> None:
    controller.interrupted("ann")
    for _ in range(2):
        controller.resume_interrupted()
        controller.autopilot = Autopilot(controller, controller.assessor, controller)
    assert controller.resumed == []
    (note,) = controller.notes()
    assert "run r1 by ann was interrupted in step engage when its controller exited, and is waiting" in note
    assert controller.topics() == ["run-interrupted"]
    assert "Continue it with `gridctl run resume r1`, or undo it with `gridctl run rollback r1`" in note


@pytest.mark.parametrize("what", ["aborted", "rolled-back", "rollback", "resume"])
def test_a_run_in_which_an_operator_intervened_is_not_resumed_automatically(
    tmp_path: Path, what: str
) -> None:
    controller = FakeController(tmp_path)
    controller.interrupted(POLICY)
    controller.state.write(
        parse("audit", {**RUN, "what": what, "who": "ann", "reason": "no", "text": "ann: no"})
    )
    controller.state.close()
    controller = FakeController(tmp_path)
    controller.resume_interrupted()
    assert controller.resumed == []
    assert "an operator started it or intervened" in controller.notes()[0]
    controller.state.close()


def test_a_held_run_is_left_to_a_person(controller: FakeController) -> None:
    controller.interrupted(POLICY)
    controller.state.write(parse("run", {**RUN, "state": "held", "code": "out-of-band", "text": "nan"}))
    controller.resume_interrupted()
    assert (controller.resumed, controller.notes()) == ([], [])


@pytest.mark.parametrize(
    "hindrance", ["disarmed", "read-only", "frozen", "frozen there", "silent", "refused"]
)
def test_a_blocked_resume_waits_and_reports_the_reason_once(
    controller: FakeController, hindrance: str
) -> None:
    controller.interrupted(POLICY)
    policy, nodes = controller.policy, controller.nodes
    freeze = {"what": "freeze", "scope": "lm", "who": "ann", "reason": "look"}
    match hindrance:
        case "disarmed":
            controller.policy, words = Policy(), "`auto` is not armed any more"
        case "read-only":
            controller.read_only = words = "it is read-only"
        case "frozen":
            controller.state.write(parse("audit", freeze))
            words = "lm is frozen"
        case "frozen there":
            controller.nodes, words = fleet(n4={"frozen": ["fleet"]}), "fleet is frozen"
        case "silent":
            silent = msgspec.structs.replace(nodes["n4"], reachable=False)
            controller.nodes, words = {**nodes, "n4": silent}, "no answer yet from n4"
        case _:
            controller.refuse, words = ["no-lease", "no-lease"], "not now"
    for _ in range(2):
        controller.resume_interrupted()
    assert controller.resumed == []
    (note,) = controller.notes()
    assert words in note
    controller.policy, controller.read_only, controller.nodes = policy, "", nodes
    if hindrance == "frozen":
        controller.state.write(parse("audit", {**freeze, "what": "thaw"}))
    controller.resume_interrupted()
    assert [run for run, _ in controller.resumed] == ["r1"]
