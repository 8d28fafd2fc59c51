"""What the journal must show before a restart loads the slots that are left."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from gridagent.common.journal import Record
from gridagent.wire import Member, Snapshot, plain
from gridagent.wire.levels import CHECKPOINT, LIVE
from gridagent.wire.protection import SLOT
from gridctl.assess.checkpoints import newest_slots
from gridctl.control.checkpoints.left_slots import doubt_since, series_after
from gridctl.journal.folded import FoldedState
from gridctl.model.plans import Call, Plan, Request, Step
from gridctl.model.records import Audit, IncidentRecord, Note, PlanRecord, RunRecord, StepRecord
from gridctl.model.runbooks import RECOVER_RANK, RESTART, ROLLBACK

SAVES, SNAPSHOTS, OTHER = "aa" * 8, "bb" * 8, "cc" * 8
SAVED = SimpleNamespace(
    job="llm",
    series=SAVES,
    epoch=0,
    step=10,
    world_size=2,
    t_unix_s=5000.0,
    shards=[SimpleNamespace(node="n1")],
)


class Story:
    """The journal of a job whose ranks have been given their checkpoints and snapshots."""

    def __init__(self) -> None:
        self.state = FoldedState()
        self.count = 0
        self.sessions = ("a", "b")
        self.order("checkpoint", SAVES)
        self.order("replicate", SNAPSHOTS)

    def write(self, record, t_unix_s=6000.0) -> None:
        self.count += 1
        body = {"seq": self.count, "t_unix_s": t_unix_s, "kind": record.KIND, "data": record.stored()}
        self.state.take(Record(**body, actor="", prev="", hash=""))

    def run(self, runbook, name, kind, args, end="done", node="n1", **wanted) -> None:
        plan = Plan(
            id=f"p-{self.count}",
            runbook=runbook,
            request=Request(runbook=runbook, **wanted),
            incident="i-0",
            who="policy",
            node="n1",
            job="llm",
            devices=[],
            created_unix_s=0.0,
            expires_unix_s=0.0,
            steps=[Step(name=name, text="", calls=[Call(node="n1", url="", kind=kind, args=args)])],
            relied_on={},
            members=[Member("survivor", rank, node, "", one) for rank, one in enumerate(self.sessions)],
        )
        self.write(PlanRecord(plan=plain(plan)))
        self.write(RunRecord(run=f"r{plan.id}", plan=plan.id, state="running"))
        for state in ("started", end):
            self.write(StepRecord(run=f"r{plan.id}", step=name, state=state))

    def order(self, what, series) -> None:
        self.run(what, what, f"job.{what}", {"series": series})

    def go_back(self, to_step, runbook=RECOVER_RANK, end="done", **wanted) -> None:
        back_to = plain(Snapshot(SNAPSHOTS, 0, 0, to_step))
        self.run(runbook, "cut", "handover.cut", {"back_to": back_to}, end, **wanted)

    def restore(self, series=SAVES, **details) -> None:
        self.sessions = (f"c{self.count}", f"d{self.count}")
        details |= {"session": self.sessions[0], "into": "llm", "rewinds": {series: []}}
        self.write(Audit(what="checkpoint-restore", state="committed", id="llm@10", rest=details))

    def incident(self, kind, node, job="", t_unix_s=6000.0) -> None:
        opened = IncidentRecord(incident="i-1", state="open", kind=kind, node=node, job=job, title="")
        self.write(opened, t_unix_s)
        self.write(replace(opened, state="closed"), t_unix_s)

    def loads(self, level=LIVE, of=SNAPSHOTS) -> int | None:
        """Return the step from which a restart goes on, if the node has slots of the steps 20 to 22."""
        slots = [Snapshot(of, rank, 0, step, SLOT) for rank in (0, 1) for step in (20, 21, 22)]
        for series, rewinds in series_after(self.state, SAVED, level):
            if found := newest_slots({"n1": slots}, {0: "n1", 1: "n1"}, series, SAVED, rewinds):
                return None if doubt_since(self.state, SAVED, ["n1"]) else found[1]
        return None


@pytest.fixture
def story() -> Story:
    return Story()


def test_each_level_has_its_series(story):
    assert (story.loads(), story.loads(of=OTHER)) == (22, None)
    assert story.loads(of=SAVES) == 22  # where ranks without attempts keep them
    assert (story.loads(CHECKPOINT), story.loads(CHECKPOINT, SAVES)) == (None, 22)


def test_slots_that_the_journal_knows_nothing_of_are_not_loaded(story):
    story.state = FoldedState()
    assert story.loads() is None


@pytest.mark.parametrize(
    ("step", "runbook", "end", "wanted", "found"),
    [
        (21, RECOVER_RANK, "done", {}, 21),
        (15, RECOVER_RANK, "done", {}, None),
        (15, RECOVER_RANK, "failed", {}, 22),
        (15, RECOVER_RANK, "failed", {"step": 15}, None),
        (15, ROLLBACK, "failed", {}, None),
    ],
)
def test_steps_that_were_rolled_back_or_were_to_be_are_not_loaded(story, step, runbook, end, wanted, found):
    story.go_back(step, runbook, end, **wanted)
    assert story.loads() == found


def test_a_restore_keeps_only_slots_from_which_it_has_gone_on(story):
    story.go_back(21)
    story.restore(slots=21)
    assert story.loads() == 21
    story.restore()
    assert story.loads() is None
    story.order("replicate", OTHER)
    assert (story.loads(), story.loads(of=OTHER)) == (None, 22)


@pytest.mark.parametrize("orders", [["replicate"], ["replicate", "checkpoint"], ["checkpoint", "replicate"]])
def test_another_run_of_the_same_name_has_nothing_to_do_with_the_checkpoint(story, orders):
    story.sessions = ("x", "y")
    for what in orders:
        story.order(what, OTHER)
    assert (story.loads(), story.loads(of=OTHER)) == (None, None)


@pytest.mark.parametrize(
    ("wanted", "found"), [({}, 22), ({"before_step": 15}, None), ({"skips": [15]}, None)]
)
def test_a_restart_may_be_meant_to_leave_the_steps_behind(story, wanted, found):
    story.run(RESTART, "stop", "runner.stop", {}, **wanted)
    assert (story.loads(), story.loads(CHECKPOINT, SAVES)) == (found, found)


@pytest.mark.parametrize(("since_unix_s", "found"), [(5500.0, None), (1000.0, 22)])
def test_a_suspicion_since_the_checkpoint_rules_them_out(story, since_unix_s, found):
    story.write(Note(job="llm", text="", suspect_since_unix_s=since_unix_s))
    assert story.loads() == found


@pytest.mark.parametrize(
    ("kind", "node", "job", "t_unix_s", "found"),
    [
        ("silent_corruption", "n1", "", 6000.0, None),
        ("silent_corruption", "left", "", 6000.0, None),
        ("steps_differ", "", "llm", 6000.0, None),
        ("silent_corruption", "elsewhere", "other", 6000.0, 22),
        ("silent_corruption", "n1", "", 1000.0, 22),
        ("rank_died", "n1", "llm", 6000.0, 22),
    ],
)
def test_so_does_corruption_wherever_the_job_has_run(story, kind, node, job, t_unix_s, found):
    story.run(RECOVER_RANK, "cut", "handover.cut", {}, node="left")
    story.incident(kind, node, job, t_unix_s)
    assert story.loads() == found
