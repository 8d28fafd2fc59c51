"""Which idle runners get a rank in a restart, and which of them its plan relies on."""

import pytest
from msgspec.structs import replace

from gridagent.wire.runner import RunnerStatus
from gridctl.errors import Refused
from gridctl.model.fleet import Node
from gridctl.model.plans import Plan, Request
from gridctl.model.policy import Policy
from gridctl.model.recovery.launches import launches
from gridctl.runbook.engine.gates import check_fresh
from gridctl.runbook.restart.lost_work import Resume
from gridctl.runbook.restart.placement import Fleet, place
from gridctl.runbook.restart.plan import Restart
from support.samples.runbook_world import node, status

RANK = RunnerStatus("lm", 1, "running", rank=0, launch="first", connected=True, id="r0")
IDLE = replace(RANK, state="idle", rank=-1)


def nodes_with(*idle: RunnerStatus) -> dict[str, Node]:
    return {"n0": node(status("n0", runners=[RANK])), "n1": node(status("n1", runners=list(idle)))}


def plan_without_n0(nodes: dict[str, Node], proving=()) -> Plan:
    request, launch = Request(job="lm", node="n0"), launches(nodes.values())["lm"]
    placement = place(request, launch, Fleet(nodes=nodes, policy=Policy(), tenant="default", proving=proving))
    restart = Restart(
        request, launch, None, placement, Resume(text=""), nodes, [], stalled=True, counts=False
    )
    return restart.plan(None, Policy(), ("p", "i"), 1.0)


def test_a_plan_relies_on_the_idle_runner_that_gets_a_rank_and_on_no_other() -> None:
    chosen, unused = replace(IDLE, id="r1", local_rank=0), replace(IDLE, id="r2", local_rank=1)
    plan = plan_without_n0(nodes_with(chosen, unused))
    assert [move.target.session for move in plan.moves] == ["r1"]
    check_fresh(plan, 2.0, nodes_with(chosen))
    with pytest.raises(Refused, match="idle runner r1") as refusal:
        check_fresh(plan, 2.0, nodes_with(unused))
    assert refusal.value.code == "stale-plan"


@pytest.mark.parametrize("spare_lives", [True, False])
@pytest.mark.parametrize(("is_of_pool", "wanted"), [(True, "r2"), (False, "r1")])
def test_a_runner_that_leaves_with_its_proof_gets_no_rank(is_of_pool, wanted, spare_lives) -> None:
    proving = replace(IDLE, id="r1", local_rank=0, borrowed=is_of_pool, parking=spare_lives)
    standby = replace(IDLE, id="r2", local_rank=1, borrowed=True, parking=True)
    plan = plan_without_n0(nodes_with(proving, standby), proving={"r1"})
    assert [move.target.session for move in plan.moves] == [wanted]
