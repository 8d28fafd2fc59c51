"""The gates before a run, each at its boundary, and what they look at."""

import pytest
from msgspec.structs import replace

from gridagent.wire import Blocker, Protection
from gridagent.wire.runner import RunnerStatus
from gridctl.errors import Refused
from gridctl.model.fleet import spares
from gridctl.model.plans import Cost, Gate, Plan, Request
from gridctl.model.recovery.transfers import Transfer
from gridctl.model.runs import Run
from gridctl.runbook.engine import gates, preconditions
from gridctl.runbook.engine.claims import Claims
from support.samples.runbook_world import NOW, fleet, node, plan_for, rank, spare, status

PLAN = plan_for(fleet())


def code(check, *arguments):
    try:
        check(*arguments)
    except Refused as refused:
        return refused.code
    return ""


def test_only_this_plan_with_a_reason_and_its_name_is_confirmed():
    def confirmed(plan=PLAN, **changes):
        gate = Gate(who="ann", digest=PLAN.digest, reason="ecc", typed=PLAN.name)
        return code(gates.check_confirmation, plan, replace(gate, **changes))

    assert confirmed() == confirmed(typed="", yes=True) == ""
    assert confirmed(digest="0") == confirmed(replace(PLAN, node="n1")) == "wrong-digest"
    assert confirmed(typed="n9") == confirmed(reason=" ", yes=True) == "not-confirmed"


def test_the_digest_covers_each_optional_field_once_it_is_set():
    cost, request = PLAN.cost, PLAN.request
    changed = [
        {"unverified": ["x"]},
        {"unverified": ["y"]},
        {"cost": replace(cost, slowed_s=1.0)},
        {"cost": replace(cost, transfer=None)},
        {"cost": replace(cost, transfer=replace(cost.transfer, probed=True))},
        {"request": replace(request, at_once=True)},
        {"request": None},
    ]
    digests = {gates.digest(replace(PLAN, **one)) for one in changed}
    assert len(digests - {PLAN.digest}) == len(changed)


def test_auto_takes_only_what_is_proven_or_accepted():
    def against(*arguments, may_restart=None, **changes):
        plan = replace(PLAN, **{"blockers": [], "unverified": []} | changes)
        allowed = {} if may_restart is None else {"may_restart": may_restart}
        return len(gates.reasons_against_auto(plan, *arguments, **allowed))

    driver, lossy = [Blocker(code="driver-differs", text="", fatal=False)], replace(PLAN.cost, steps_lost=2)
    assert (against(blockers=driver), against(blockers=driver, standing=True)) == (0, 1)
    assert (against(unverified=["x"]), against(unverified=["x"], standing=True)) == (1, 0)
    assert (against(2, cost=lossy), against(1, cost=lossy)) == (0, 1)
    assert (against(runbook="restart", may_restart=True, cost=lossy), against(runbook="restart")) == (0, 1)


def test_a_plan_is_fresh_only_within_its_time_and_while_its_facts_hold():
    times = (NOW - 6, NOW - gates.CLOCK_SLACK_S, PLAN.expires_unix_s - 1, PLAN.expires_unix_s)
    assert [code(gates.check_fresh, PLAN, t, fleet()) for t in times] == [
        "expired-plan",
        "",
        "",
        "expired-plan",
    ]
    assert not code(gates.check_fresh, PLAN, NOW, fleet(n4={"attestation": "attested"}))
    assert code(gates.check_fresh, PLAN, NOW, fleet(n4={"boot_id": "new"})) == "stale-plan"
    silent = fleet() | {"n2": replace(fleet()["n2"], reachable=False)}
    dead = replace(PLAN, assume_dead=True)
    asked = ((dead, fleet()), (dead, silent), (PLAN, fleet()))
    assert [code(gates.check_still_unreachable, *one) for one in asked] == ["stale-plan", "", ""]


def test_each_fact_that_a_plan_relies_on_is_noticed():
    def facts(changes=None, **of_node):
        nodes = fleet(n2=changes or {}, n4=of_node.pop("n4", {}))
        return preconditions.member_facts(PLAN.members, nodes | {"n2": replace(nodes["n2"], **of_node)})

    def runner(**more):
        return {"runners": [RunnerStatus(job="lm", world_size=3, state="running", **{"id": "s1"} | more)]}

    assert facts(runner(gone=True)) == facts(runner(id="other")) == facts()
    assert facts(reachable=False) == facts(status=None)
    different = [
        facts(),
        *(facts({key: True}) for key in ("cordoned", "quarantined")),
        facts({"cordoned": True, "cordon_owner": "ann"}),
        facts({"frozen": ["lm"]}),
        facts({"ranks": []}),
        *(facts({"ranks": [rank(1, protection=Protection(tenant=t, tenant_by="user"))]}) for t in "ab"),
        *(facts(runner(attempt=n)) for n in (1, 2)),
        *(facts(tenant=t) for t in "ab"),
        facts(reachable=False),
        *(facts(n4={"spares": [one]}) for one in (spare("other"), spare(tenant="a"), spare(tenant="b"))),
    ]
    assert len(set(map(str, different))) == len(different)
    assert facts()["quarantine of n2"] == "no"
    assert preconditions.member_facts(PLAN.members[:1], {}) == {f"node {PLAN.members[0].node}": "no answer"}


@pytest.mark.parametrize(
    ("holder", "left_s", "answer"), [("bob", 1, "fenced"), ("bob", 0, ""), ("ann", 1, ""), ("", 1, "")]
)
def test_only_anothers_live_lease_is_in_the_way(holder, left_s, answer):
    held = node(status("n1", lease_holder=holder, lease_left_s=left_s))
    assert code(gates.check_lease_free, "ann", [replace(held, status=None), held]) == answer


def test_only_an_unfinished_run_on_the_same_node_or_job_is_in_the_way():
    run = Run(id="r0", plan="p0", incident="", node="n1", job="lm", who="", state="held")
    for where, job, what in (("n1", "", "node n1"), ("n2", "lm", "job lm")):
        with pytest.raises(Refused, match=f"r0 on {what} is held"):
            gates.check_no_other_run(where, job, [run])
    gates.check_no_other_run("n2", "other", [run])
    gates.check_no_other_run("n2", "", [replace(run, job="")])
    gates.check_no_other_run("n1", "lm", [replace(run, state="done"), replace(run, gives_way=True)])


def test_a_node_and_a_spare_serve_one_run():
    apart = replace(PLAN, node="n9", members=[], moves=[], steps=[])
    gates.check_nodes(PLAN, Claims({"r0": apart}))
    for other, what in ((PLAN, "the spare on n4"), (replace(apart, node="n2"), "n2, and")):
        with pytest.raises(Refused, match=f"run r1 .* is using {what}"):
            gates.check_nodes(PLAN, Claims({"r0": apart, "r1": other}))
    chosen, beside = sorted(
        spares(fleet(n4={"spares": [spare(), spare("z")]}).values()), key=lambda s: s.session
    )
    running, planned = Claims({"r1": PLAN}), Claims(plans=[PLAN])
    assert [bool(running.taken(one)) for one in (chosen, beside)] == [True, False]
    assert [bool(running.wanted(one, "x")) for one in (beside, replace(beside, node="n9"))] == [True, False]
    asked = ((chosen, "x"), (chosen, "lm"), (beside, "x"))
    assert [len(planned.notes([one], job)) for one, job in asked] == [1, 0, 0]


def test_a_journaled_plan_keeps_its_digest_in_later_releases():
    cost = Cost(
        steps_lost=0,
        pause_s=1.0,
        preparation_s=2.0,
        state_bytes=3,
        transfer=Transfer(transport="tcp", bytes_per_s=4.0),
    )
    names = dict.fromkeys(("id", "runbook", "incident", "who", "node", "job"), "x")
    times = {"created_unix_s": 1.0, "expires_unix_s": 2.0}
    plan = Plan(devices=[], steps=[], relied_on={}, request=Request(), cost=cost, **names, **times)
    assert gates.digest(plan)[:16] == "cf6cefcc6c763749"
