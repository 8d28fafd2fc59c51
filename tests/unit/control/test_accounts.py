"""The record of a fault, from a real journal to the digest, SQL and the list of repairs."""

import time
from types import SimpleNamespace

import pytest
from msgspec.structs import fields, replace

from gridagent.common.journal import Journal
from gridagent.wire import Member, NodeStatus, StreamRecord
from gridagent.wire.runner import RunnerStatus
from gridctl.control.incidents.digests import gather
from gridctl.control.ladder import accounts
from gridctl.history import History
from gridctl.history.report import derive, source
from gridctl.home import Home
from gridctl.journal.state import JournalState, close_incident
from gridctl.model.fleet import Node
from gridctl.model.plans import Move
from gridctl.model.policy import Policy
from gridctl.model.records import Audit, StepRecord
from gridctl.model.recovery.ladder import Fault
from gridctl.notify.digest import lines
from support.services.nights import Night

EMPTY = NodeStatus(**{field.name: field.type() for field in fields(NodeStatus) if field.required})


class Site(Night):
    def __init__(self, home: Home) -> None:
        self.history, self.now_unix_s = History(home.journal), 1_800_000_000.0
        super().__init__(JournalState(home, "test", Journal(home.journal, clock=lambda: self.now_unix_s)))
        self.fleet = SimpleNamespace(
            clock=self.state.clock,
            state=self.state,
            nodes={},
            policy=Policy(),
            home=SimpleNamespace(job=None),
        )

    def n2(self, **status) -> None:
        self.fleet.nodes["n2"] = Node(name="n2", url="", reachable=True, status=replace(EMPTY, **status))

    def step(self, incident: str, run: str, step: str, **more) -> None:
        self.state.write(StepRecord(incident=incident, run=run, step=step, state="done", index=0, **more))

    def digest(self):
        return gather(self.fleet, 0.0, self.now_unix_s + 1, self.now_unix_s)

    def postmortem(self, incident: str):
        return derive.report(source.read(self.history, incident))

    def sql(self, query: str):
        accounts.journal_recoveries(self.fleet)
        return self.history.query(query)[1]


@pytest.fixture
def site(tmp_path, monkeypatch):
    made = Site(Home.at(tmp_path))
    monkeypatch.setattr(time, "time", lambda: made.now_unix_s)
    yield made
    made.state.close()


def test_a_stall_ends_at_the_cutover_and_not_after_the_checks_that_follow(site):
    site.open("i-1", "rank_died")
    site.now_unix_s += 50
    run = site.run("i-1", "recover-rank", who="ann")
    site.now_unix_s += 3
    site.step("i-1", run, "cut", values=[{"cut_ms": 900.0, "outcome": "commit"}])
    site.now_unix_s += 9
    site.end("i-1", run)
    assert [fault.stalled_s for fault in site.digest().faults] == [53]
    assert site.sql("SELECT stalled_s, person FROM recoveries") == [(53, "ann")]
    assert site.sql("SELECT until_unix_s - from_unix_s FROM stands") == [(53,)]


@pytest.mark.parametrize(("launched_after_s", "stalled_s"), [(0, 32), (600, 2)])
def test_a_restart_stalls_until_its_first_step_but_not_until_a_later_launch(
    site, launched_after_s, stalled_s
):
    site.open("i-1", "job_failed")
    site.trouble("i-1")
    run = site.run("i-1", "restart")
    site.now_unix_s += 2
    site.step("i-1", run, "start")
    site.end("i-1", run)
    site.ladder("i-1", "recovered", rung="restart", run=run, stalled_s=2.0)
    assert site.sql("SELECT stalled_s, lacks_startup FROM recoveries") == [(2, True)]

    started_unix_s = site.now_unix_s + launched_after_s
    runner = RunnerStatus("llm", 1, "running", 0, launch="a", started_unix_s=started_unix_s, connected=True)
    site.n2(runners=[runner])
    for t_unix_s in (site.now_unix_s - 5, started_unix_s + 30, started_unix_s + 31):
        v = {"job": "llm", "step": 7}
        step = StreamRecord(seq=1, boot="b", t_unix_s=t_unix_s, node="n2", kind="progress", v=v)
        accounts.note_step(site.fleet, step)
    assert [fault.stalled_s for fault in site.digest().faults] == [stalled_s]
    assert ("+ start" in "".join(lines(site.digest()))) == bool(launched_after_s)
    assert site.sql("SELECT stalled_s, lacks_startup FROM recoveries") == [
        (stalled_s, bool(launched_after_s))
    ]


def test_a_node_fault_counts_once_as_in_sql_whoever_moves_the_job(site):
    site.hardware("i-1")
    assert site.digest().summary == "1 node fault that stopped no job; 1 incident needs a person"
    site.finding("i-1", "ecc", "Xid 48 again", "decision", decision="swap_now")
    run = site.run("i-1", "hot-swap", who="ann")
    site.step("i-1", run, "cut", values=[{"cut_ms": 250.0, "outcome": "commit"}])
    site.end("i-1", run)
    assert site.digest().summary == "1 fault in 1 job, recovered by a person; 250 ms and 0 steps lost"
    assert site.sql("SELECT job FROM incidents") == [("llm",)]

    site.now_unix_s += 7200
    site.hardware("i-2")
    site.end("i-2", site.run("i-2", "recover-node"))  # this time the rank has died of it
    assert [fault.is_node_fault for fault in site.digest().faults] == [True, True]
    assert site.sql("SELECT count(*) FROM faults") == [(2,)]


def test_a_node_awaits_repair_from_the_close_of_its_incident_until_it_is_back(site):
    site.hardware("i-1")
    site.n2(cordoned=True)
    assert site.digest().repairs == []
    close_incident(site.state, "i-1", "its job has left")
    site.now_unix_s += 30 * 86400
    assert [(repair.node, repair.incident) for repair in site.digest().repairs] == [("n2", "i-1")]
    assert (site.digest().waiting, site.state.incidents.open()) == ([], []), "so nobody is paged"
    site.state.write(Audit(what="uncordon", node="n2", who="ann"))
    assert site.digest().repairs == [], "a later cordon is not for this fault"


def test_a_held_run_needs_a_person_although_its_incident_is_a_manual_one(site):
    site.open("i-1", "manual")
    run = site.run("i-1", "hot-swap", who="ann")
    site.state.driven.add(run)
    assert site.digest().waiting == []
    site.end("i-1", run, "held")
    (waiting,) = site.digest().waiting
    assert f"gridctl run show {run}" in waiting.why
    assert gather(site.fleet, 0.0, site.now_unix_s, site.now_unix_s, tenant="acme").waiting == []


def move(rank: int, origin: str, **more) -> Move:
    ends = {role: Member(role, rank, "n9", "", "") for role in ("source", "target")}
    return Move(rank=rank, origin=origin, **ends, **more)


@pytest.mark.parametrize(
    ("runbook", "also_lost", "moves"),
    [
        ("restart", ["n3"], []),  # on fewer ranks, so none moves
        ("restart", [], [move(1, "n2"), move(2, "n3"), move(3, "n4")]),  # n4 answers, and is only avoided
        ("recover-node", [], [move(1, "n2", dead=True), move(2, "n3", dead=True)]),
    ],
)
def test_a_fault_names_all_the_nodes_that_its_job_has_lost(site, runbook, also_lost, moves):
    site.fleet.nodes = {name: Node(name=name, url="", error="timed out") for name in ("n2", "n3", "n7")}
    site.open("i-1", "node_lost")
    lost = Fault(kind="lost", text="n2 does not answer", since_unix_s=site.now_unix_s, node="n2")
    site.ladder("i-1", "trouble", trouble=replace(lost, also_lost=also_lost))
    answering = "n4" if runbook == "restart" else "n3"
    run = site.run("i-1", runbook, moves=moves, members=[Member("survivor", 3, answering, "", "")])
    site.end("i-1", run)
    site.ladder("i-1", "recovered", rung=runbook, run=run, stalled_s=2.0)
    digest = gather(site.fleet, 0.0, site.now_unix_s + 1, site.now_unix_s, job="llm")
    assert [fault.lost_nodes for fault in digest.faults] == [["n2", "n3"]]
    assert [out.node for out in digest.nodes_out] == ["n2", "n3"]
    assert "n2 does not answer; ranks were lost on n2, n3" in "".join(lines(digest))
    assert site.postmortem("i-1").summary[0].endswith("; ranks were lost on n2, n3.")


@pytest.mark.parametrize(
    ("verdict", "words"),
    [
        ("identical", "a result"),
        ("noise", "repeated steps within noise"),
        ("differs", "repeated steps DIFFER"),
        ("", "repeated steps not checked"),
    ],
)
def test_run_digest_and_postmortem_agree_on_the_repeated_steps(site, verdict, words):
    site.recovery("i-1")
    (name,) = site.state.runs
    if verdict:
        site.note("i-1", "compared", run=name, job="llm", repeats={"verdict": verdict, "text": "a result"})
    run = site.state.run(name)
    report = site.postmortem("i-1")
    for (shown,) in (site.digest().faults, report.faults, report.runs):
        assert (shown.repeats, shown.repeats_text) == (verdict or "not-checked", run.repeats_text)
    assert f"recovered, {words}" in "".join(lines(site.digest()))
    assert ("completed, but a result" in "".join(report.summary)) == (verdict == "differs")


def test_time_is_lost_until_the_job_is_back_and_a_failed_restart_counts_no_step_twice(site):
    def fault(incident: str, attempt: int, steps_done: int, event: str) -> None:
        site.open(incident, "job_failed")
        about = {"launch": "a", "attempt": attempt, "steps_done": steps_done}
        site.ladder(
            incident,
            "trouble",
            trouble=Fault(kind="signal", text="", since_unix_s=site.now_unix_s, **about),
        )
        run = site.run(incident, "restart")
        site.now_unix_s += 2
        site.step(incident, run, "start")
        site.end(incident, run)
        site.ladder(incident, event, rung="restart", run=run, stalled_s=2.0)

    fault("i-1", 0, 100, "recovered")
    site.now_unix_s += 8
    fault("i-2", 1, 0, "recovered")
    site.n2(
        runners=[
            RunnerStatus("llm", 1, "running", 0, launch="a", started_unix_s=site.now_unix_s, connected=True)
        ]
    )
    site.now_unix_s += 10
    for index in range(60, 110):
        site.now_unix_s += 1
        v = {"job": "llm", "step": index, "step_s": 1.0}
        step = StreamRecord(seq=1, boot="b", t_unix_s=site.now_unix_s, node="n2", kind="progress", v=v)
        accounts.note_step(site.fleet, step)
    assert [(one.lost_s, one.steps_lost) for one in site.digest().faults] == [(10, 0), (52, 40)]
    assert site.digest().summary.endswith("; 62 s and 40 steps lost")
    assert site.sql("SELECT lost_s FROM recoveries ORDER BY t_unix_s") == [(10,), (52,)]


def restart_after(site, incident: str, since_unix_s: float, steps_done: int) -> None:
    """The ranks have been started again 4 s from now."""
    site.open(incident, "job_failed")
    trouble = Fault(kind="lost", text="n2 is lost", since_unix_s=since_unix_s, steps_done=steps_done)
    site.ladder(incident, "trouble", trouble=trouble)
    run = site.run(incident, "restart")
    site.now_unix_s += 4
    site.step(incident, run, "start")
    site.end(incident, run)
    site.ladder(incident, "recovered", rung="restart", run=run, stalled_s=site.now_unix_s - since_unix_s)


def test_a_loss_that_is_dated_before_the_last_recovery_does_not_count_that_again(site):
    began_unix_s = site.now_unix_s
    restart_after(site, "i-1", began_unix_s, 50)
    site.now_unix_s += 10
    restart_after(site, "i-2", began_unix_s + 1, 50)
    assert [fault.stalled_s for fault in site.digest().faults] == [4, 14]


def test_training_after_a_return_that_nobody_has_noted_is_not_lost(site):
    restart_after(site, "i-1", site.now_unix_s, 50)
    site.now_unix_s += 100
    restart_after(site, "i-2", site.now_unix_s, 900)
    assert site.digest().faults[0].least_lost_s == 4
