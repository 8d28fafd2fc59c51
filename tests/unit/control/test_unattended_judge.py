"""Whether gridctl or a person has an incident. It is of lm on n2, and opens at 100 s."""

from types import SimpleNamespace

import pytest

from gridagent.wire.runner import RunnerStatus
from gridctl.control.incidents.unattended import (
    EXPECTED,
    HANDLED,
    HEADWAY_S,
    PERSON,
    describe,
    judge,
    judge_now,
    out_of_service,
)
from gridctl.journal.handling import Escalation, Handling, Recovery
from gridctl.model.cluster.drains import NODE_DRAINED
from gridctl.model.display.digest import ENDED, GAVE_UP, RECOVERED, RUNNING
from gridctl.model.fleet import Node
from gridctl.model.runs import Incident
from support.samples.runbook_world import node, status

HARDWARE = {"kind": "ecc", "decision": {"decision": "swap_now"}}
LOST = {"kind": "missing_data", "job": ""}
CLOSED = {"state": "closed", "closed_unix_s": 105.0}


def recovery(outcome=RECOVERED, at_s=110.0, **more):
    usual = {"incident": "i", "job": "lm", "node": "n2", "what": "", "nodes": {more.get("node", "n2")}}
    times = dict.fromkeys(("t_unix_s", "tried_unix_s", "headway_unix_s"), at_s)
    return Recovery(outcome=outcome, **usual | times | more)


def other(*given, **more):
    return recovery(*given, incident="other", **more)


def found(kind, **more):
    return {"findings": [{"type": "finding", "kind": kind, "severity": "critical", **more}]}


def judged(about, *recoveries, now_s=120.0, jobs=("lm",), is_out=False, symptom_s=100.0, **left):
    usual = {"id": "i", "kind": "job_failed", "state": "open", "title": "", "node": "n2", "job": "lm"}
    handling = Handling()
    handling.symptom_unix_s["i"] = symptom_s
    for one in recoveries:
        handling.by_incident[one.incident].append(one)
        handling.by_job[one.job].append(one)
        handling.by_node[one.node].append(one)
    for name, at_s in left.items():
        getattr(handling, name)["i"] = Escalation(at_s, name)
    return judge(Incident(**usual | about, opened_unix_s=100.0), handling, jobs, now_s, is_out=is_out)


@pytest.mark.parametrize(
    ("about", "recoveries", "more", "state"),
    [
        ({}, [], {}, EXPECTED),
        ({}, [], {"now_s": 160.0}, PERSON),
        ({}, [], {"jobs": ()}, PERSON),
        (CLOSED, [], {}, PERSON),
        ({"reopened_by": "ann"}, [recovery()], {}, PERSON),
        ({"members": ["i2"]}, [recovery()], {}, PERSON),
        ({"kind": "job_died"}, [recovery()], {}, PERSON),
        ({}, [recovery(person="ann")], {}, PERSON),
        ({}, [recovery(GAVE_UP)], {}, PERSON),
        ({}, [recovery(RUNNING)], {"now_s": 109 + HEADWAY_S}, HANDLED),
        ({}, [recovery(RUNNING)], {"now_s": 110 + HEADWAY_S}, PERSON),
        # A later attempt takes back what was left to a person.
        ({}, [recovery()], {"asked": 110.0}, PERSON),
        ({}, [recovery()], {"gave_up": 109.0}, HANDLED),
        # What else was found
        (found("ecc"), [recovery()], {}, PERSON),
        (found("ecc", severity="info"), [recovery()], {}, HANDLED),
        (found("ecc", type="decision"), [recovery()], {}, HANDLED),
        (found("rank_died", fault="node"), [recovery(by_ladder=True)], {}, HANDLED),
        (HARDWARE | CLOSED | found("ecc", fault="node"), [recovery(by_ladder=True)], {}, PERSON),
        (
            HARDWARE | CLOSED | found("ecc", fault="node"),
            [recovery(by_ladder=True)],
            {"is_out": True},
            HANDLED,
        ),
        (HARDWARE | CLOSED | found("ecc", fault="node"), [recovery()], {}, HANDLED),
        # Which recoveries count
        ({}, [other(node="n3")], {}, HANDLED),
        ({}, [other(node="n3", is_swap=True)], {}, EXPECTED),
        ({}, [other(job="vit")], {}, EXPECTED),
        ({}, [other(at_s=99.0)], {}, EXPECTED),
        ({}, [other(at_s=100.0)], {}, HANDLED),
        ({}, [other(RUNNING, at_s=99.0)], {}, HANDLED),
        (CLOSED, [other()], {}, PERSON),
        (CLOSED, [other(at_s=105.0)], {}, HANDLED),
        (CLOSED, [recovery()], {}, HANDLED),
        (HARDWARE, [other(RUNNING)], {}, HANDLED),
        (HARDWARE | found("rank_died"), [other(RUNNING, node="n3")], {}, EXPECTED),
        (HARDWARE | found("missing_data"), [other(at_s=50.0)], {"is_out": True}, EXPECTED),
        (LOST, [other(at_s=50.0, is_loss=True)], {}, HANDLED),
        (LOST, [other()], {}, EXPECTED),
        (LOST, [recovery()], {}, HANDLED),
        (found("missing_data"), [other(node="n3")], {}, HANDLED),
        # What is left to do after a recovery has ended
        ({"kind": "rank_died"}, [recovery()], {}, EXPECTED),
        ({"kind": "rank_died"}, [recovery()], {"jobs": ()}, EXPECTED),
        ({"kind": NODE_DRAINED}, [recovery()], {"is_out": True}, EXPECTED),
        (HARDWARE, [recovery()], {}, EXPECTED),
        (HARDWARE, [recovery()], {"is_out": True}, HANDLED),
        (HARDWARE, [recovery(ENDED)], {"is_out": True}, EXPECTED),
        ({}, [recovery(ENDED)], {}, HANDLED),
        # A refused swap
        (HARDWARE, [recovery()], {"refused": 110.0}, PERSON),
        (HARDWARE, [recovery()], {"refused": 109.0}, EXPECTED),
        (HARDWARE | found("rank_died"), [], {"refused": 110.0}, EXPECTED),
        (LOST, [], {"refused": 110.0}, EXPECTED),
        # Neither another run of the job nor new symptoms put the page off for ever.
        (HARDWARE, [other(RUNNING, node="n3")], {"now_s": 500.0}, EXPECTED),
        (HARDWARE, [other(node="n3")], {"now_s": 500.0}, PERSON),
        (HARDWARE, [other(RUNNING, node="n3")], {"now_s": 100 + HEADWAY_S}, PERSON),
        ({}, [], {"now_s": 100 + HEADWAY_S, "symptom_s": 99 + HEADWAY_S}, PERSON),
    ],
)
def test_whose_it_is(about, recoveries, more, state):
    assert judged(about, *recoveries, **more).state == state


def test_it_says_why():
    assert judged({}, asked=110.0) == (PERSON, "asked", 110.0)
    assert judged({}, now_s=500.0, refused=110.0) == (PERSON, "refused", 160.0)
    assert judged({}, recovery(GAVE_UP), refused=110.0).why == "refused"
    assert [describe(one) for one in (recovery(RUNNING), recovery(rung="restart"), recovery(ENDED))] == [
        "gridctl is handling it; nobody is needed",
        "gridctl has handled it (restart)",
        "no recovery was needed",
    ]


def test_a_node_that_was_never_polled_is_not_out_of_service():
    nodes = [node(status("n1", **{key: True})) for key in ("quarantined", "cordoned", "complete")]
    nodes += [Node(name="n1", url="", error="timed out"), Node(name="n1", url="")]
    assert list(map(out_of_service, nodes)) == ["quarantined", "cordoned", "", "unreachable", ""]


def test_it_is_quiet_only_if_auto_is_armed_for_all_that_it_concerns():
    def now(job="lm", unarmed="", damage="", runners=(), unattended=True):
        rollout = SimpleNamespace(why_not_armed=lambda _policy, job, nodes: unarmed in {job, *nodes})
        journal = SimpleNamespace(
            incidents=SimpleNamespace(handling=handling), rollout=rollout, damage=damage, freezes={}
        )
        fleet = SimpleNamespace(
            policy=SimpleNamespace(unattended=unattended),
            nodes={"n2": node(status("n2", runners=list(runners)))},
            files=SimpleNamespace(config_error=""),
            state=journal,
            read_only="",
            home=SimpleNamespace(job=None),
        )
        incident = Incident(id="i", kind="job_failed", state="open", title="", node="n2", job=job)
        return judge_now(fleet, incident, 1.0)

    def state(**more):
        return now(**more).state

    handling = Handling()
    runner = RunnerStatus(job="lm", world_size=1, state="running", rank=0)
    assert (state(), state(job="", runners=[runner]), state(job="")) == (EXPECTED, EXPECTED, PERSON)
    assert state(unarmed="lm") == state(unattended=False) == state(damage="record 3 was altered") == PERSON
    handling.by_incident["i"].append(recovery(RUNNING, 0.0, node="n3", job="vit"))
    assert (state(), state(unarmed="n3"), state(unarmed="vit")) == (HANDLED, PERSON, PERSON)
    handling.asked["i"] = Escalation(1.0, "a cap is reached")
    assert now(unarmed="lm").why == "a cap is reached"


def test_a_recovered_failure_is_not_reopened_by_the_next_which_began_before_it_closed():
    next_failure = other(GAVE_UP, t_unix_s=104.9)
    assert judged(CLOSED, recovery(at_s=104.0), next_failure).state == HANDLED
    assert judged(CLOSED, recovery(GAVE_UP, at_s=104.0), next_failure).state == PERSON
