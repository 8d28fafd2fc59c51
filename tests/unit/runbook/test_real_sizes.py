"""Plans for the models that people train meet their own deadlines, fit, and cost the job least."""

from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest
from msgspec import convert, structs

from gridagent.wire import COPY_STEPS, OPERATION_S_MAX, HandoverCut
from gridctl.errors import Refused
from gridctl.model.policy import Policy
from gridctl.model.recovery.proofs import ProofPolicy
from gridctl.runbook.swap.cost import WARMUP_STEPS
from gridctl.runbook.swap.proving import check_delay
from support.marks import in_full
from support.samples.shapes import GB, LINKS_GBIT, SHAPES, fleet_of, plan_of

SMALL = SHAPES[0]
fleet = cache(fleet_of)


@cache
def default_plan(shape, link_gbit):
    return plan_of(shape, fleet(shape), link_gbit)


def call_of(plan, name):
    return next((step.calls[0] for step in plan.steps if step.name == name), None)


def assert_in_time(plan, shape):
    cost, cut = plan.cost, convert(call_of(plan, "cut").args, HandoverCut)
    slowed_step_s = shape.step_s + cost.transfer.standby_step_s
    assert all(0 < call.deadline_s <= OPERATION_S_MAX for step in plan.steps for call in step.calls)
    assert call_of(plan, "preflight").deadline_s > 2 * shape.step_s
    assert call_of(plan, "specialise").deadline_s > 2 * (shape.startup_s + WARMUP_STEPS * shape.step_s)
    assert call_of(plan, "join").deadline_s > 3 * slowed_step_s
    assert cut.arm_deadline_s > 2 * cut.lead_steps * slowed_step_s
    assert cut.cut_deadline_s > 1.5 * cost.pause_s
    for call in filter(None, (call_of(plan, "shadow"), call_of(plan, "prove"))):
        assert call.deadline_s > 1.5 * (cost.slowed_s + COPY_STEPS * shape.step_s)


@pytest.mark.costly
@pytest.mark.parametrize("link_gbit", [0, 25, 400])
@pytest.mark.parametrize(
    "shape", [*SHAPES[:-1], *in_full(SHAPES[-1])], ids=lambda shape: f"{shape.name} on {shape.gpus}"
)
def test_the_default_plan_meets_its_deadlines(shape, link_gbit):
    plan = default_plan(shape, link_gbit)
    assert (len(plan.moves), plan.bit_identical) == (8, True), (plan.blockers, plan.unverified)
    assert_in_time(plan, shape)


@pytest.mark.parametrize("link_gbit", LINKS_GBIT)
@pytest.mark.parametrize("shape", SHAPES[:-1], ids=lambda shape: f"{shape.name} on {shape.gpus}")
def test_no_other_method_costs_less_and_a_standby_is_in_time_too(shape, link_gbit):
    hot, cold = (plan_of(shape, fleet(shape), link_gbit, shadow=shadow) for shadow in (True, False))
    assert default_plan(shape, link_gbit).cost.delay_s == min(hot.cost.delay_s, cold.cost.delay_s)
    assert hot.cost.pause_s < 1
    assert_in_time(hot, shape)


def test_a_job_of_one_node_has_no_rank_that_could_coordinate():
    with pytest.raises(Refused, match="at least one must stay"):
        plan_of(SMALL, fleet_of(replace(SMALL, gpus=8)))


def test_a_spare_of_a_stalled_job_has_time_to_start():
    shape = replace(SHAPES[1], startup_s=1200)
    plan = plan_of(shape, fleet_of(shape, dead=1), runbook="recover-rank")
    assert call_of(plan, "specialise").deadline_s > 2400
    chosen = plan_of(shape, fleet_of(shape, dead=1), policy=Policy(startup_s=3500), runbook="recover-rank")
    assert call_of(chosen, "specialise").deadline_s == 3500


def test_a_proof_that_nobody_asked_for_has_the_same_limit():
    plan = plan_of(SMALL, fleet_of(SMALL), 25, Policy(proofs=ProofPolicy(delay_max_s=3600)))
    check_delay(plan, Policy(proofs=ProofPolicy(delay_max_s=3600)))
    with pytest.raises(Refused, match="makes one anyway"):
        check_delay(plan, Policy())


def test_shadow_steps_are_left_out_if_they_cost_too_much_or_do_not_fit():
    patient, nodes = Policy(proofs=ProofPolicy(delay_max_s=3600)), fleet_of(SMALL)
    assert call_of(plan_of(SMALL, nodes, 400), "prove")
    slow = plan_of(SMALL, nodes, 25)
    assert (call_of(slow, "prove"), "they would delay the job by 2 m 05 s" in " ".join(slow.notes)) == (
        None,
        True,
    )
    assert_in_time(plan_of(SMALL, nodes, 25, patient), SMALL)
    nodes["n0"] = structs.replace(
        nodes["n0"], status=structs.replace(nodes["n0"].status, memory_bytes=200 * GB)
    )
    assert "need 160.0 GB of the 200.0 GB of memory on n0" in " ".join(
        plan_of(SMALL, nodes, 400, patient).notes
    )


def test_kernels_that_were_picked_by_timing_need_shadow_steps():
    proved, not_proved = (
        plan_of(SMALL, fleet(SMALL), link, reported={"autotuned": True}) for link in (400, 25)
    )
    assert (proved.identity, not_proved.identity) == ("yes", "unverified")


def test_a_full_gpu_and_variables_that_come_too_late_are_named():
    late = {"CUDA_DEVICE_MAX_CONNECTIONS": "digest"}
    reported = {"communicators": 3, "device_spare_bytes": GB, "environment": late}
    notes = " ".join(plan_of(SMALL, fleet(SMALL), reported=reported).notes)
    assert "new communicators may take 1.6 GB" in notes
    assert "parked with other values of CUDA_DEVICE_MAX_CONNECTIONS" in notes


def test_a_rank_that_moves_alone_changes_the_layout():
    plan = plan_of(SMALL, fleet_of(SMALL, dead=1), runbook="recover-rank")
    assert "change from 8 to 7+1: NCCL may sum in another order" in " ".join(plan.unverified)
    assert not plan.bit_identical


def row(shape):
    def cell(link_gbit):
        plan = default_plan(shape, link_gbit)
        proof = f" + {plan.cost.slowed_s:,.0f}" if call_of(plan, "prove") else ""
        return f"{plan.cost.pause_s:,.1f}{proof}"

    standby = plan_of(
        shape, fleet(shape), LINKS_GBIT[-1], Policy(proofs=ProofPolicy(delay_max_s=0)), shadow=True
    )
    about = (f"{shape.gpus:,}", f"{sum(shape.state_bytes.values()) / GB:.1f}", f"{shape.step_s:g}")
    cells = (shape.name, *about, cell(25), cell(400), f"{standby.cost.slowed_s:,.0f}")
    return f"| {' | '.join(cells)} |"


@pytest.mark.costly
def test_the_docs_have_these_predictions():
    assert "\n".join(map(row, SHAPES)) in (Path(__file__).parents[3] / "docs/train/gpus.md").read_text()
