"""What a rehearsal makes of the checks of its assumptions, and the report that can be shared."""

import json
import os
import sys

import pytest

from gridagent.wire.rehearsal import SlotCost
from gridctl.cli.commands.rehearse import report_of
from gridctl.demo.assumptions import run_ranks
from gridctl.demo.slot_costs import measure_slots
from gridctl.model.recovery.rehearsals import AssumptionResult, Combination, Rehearsal, TrialResult

SIZES = {"ranks_per_node": 1, "steps": 50, "deadline_s": 60.0}
PASSED = Rehearsal(id="rehearsal-1", state="passed", nodes=["gpu-1", "gpu-17", "gpu-2"], **SIZES)


@pytest.mark.parametrize(
    ("code", "deadline_s", "expected"),
    [
        ("print('noise'); print('640 MiB')", 120, ("holds", "640 MiB")),
        ("rank or time.sleep(600); print('it is unset'); sys.exit(1)", 120, ("differs", "it is unset")),
        ("rank and os.kill(os.getpid(), 9)", 120, ("differs", "rank 1 ended with -9")),
        ("time.sleep(600)", 0.1, ("hung", "no answer within 0.1 s")),
    ],
)
def test_a_check_ends_within_its_deadline(code, deadline_s, expected):
    argv = [sys.executable, "-c", f"import os, sys, time; rank = int(os.environ['RANK']); {code}"]
    assert run_ranks(argv, os.environ, deadline_s) == expected


@pytest.mark.parametrize(("is_needed", "state"), [(True, "failed"), (False, "passed")])
def test_only_a_needed_assumption_fails_the_rehearsal(is_needed, state):
    result = AssumptionResult(name="aborts", text="an abort ends a kernel", is_needed=is_needed, state="hung")
    found = PASSED.with_assumptions([result])
    assert (found.state, ("assumption", "hung: an abort ends a kernel") in found.summary()) == (state, True)


@pytest.mark.parametrize(
    ("cost", "state", "line"),
    [
        (
            SlotCost(state="exact", state_bytes=10**8, cost_s=0.00134, step_s=0.03, step_with_slot_s=0.0315),
            "passed",
            "identical to the state; 100.0 MB hold training up for 1.34 ms;"
            " a step takes 31.5 ms with a slot, and 30 ms without",
        ),
        (SlotCost(state="exact", is_pinned=False, host_waits=True), "passed", "memory cannot be pinned"),
        (SlotCost(state="exact", is_pinned=True, host_waits=True), "passed", "cannot order all streams"),
        (SlotCost(state="differs", text="model/0.bias"), "failed", "differs from the state in model/0.bias"),
        (SlotCost(state="unmeasured", text="no memory"), "passed", "not measured: no memory"),
    ],
)
def test_a_slot_is_reported_and_fails_the_rehearsal_only_if_it_differs(cost, state, line):
    found = PASSED.with_slots([cost])
    assert found.state == state
    assert line in dict(found.summary())["slot"]
    assert report_of(found)["slots"][0]["state"] == cost.state


@pytest.mark.matrix
def test_without_a_gpu_a_slot_is_measured_on_the_cpu():
    (cost,) = measure_slots([], {})
    assert (cost.device, cost.state, cost.is_pinned) == ("CPU", "exact", None), cost
    assert min(cost.cost_s, cost.step_s, cost.step_with_slot_s) > 0
    assert round(cost.state_bytes / 1e8) == 1


def test_a_measurement_that_hangs_or_dies_says_so():
    assert measure_slots([], {}, deadline_s=0.01)[0].text == "no answer within 0.01 s"
    assert measure_slots([], {"PYTHONHASHSEED": "wrong"})[0].text == "its process ended with 1"


def test_the_report_names_no_person_machine_folder_or_secret():
    text = "on gpu-17, File '/home/ann/acme/train.py': 10.1.2.3:29500 refused ann, HF_TOKEN=hf_abcdef123456"
    rehearsal = Rehearsal(
        id="rehearsal-1",
        state="failed",
        nodes=PASSED.nodes,
        who="ann",
        reason="acme's launch",
        local="acme-login",
        script="/home/ann/acme/train.py",
        combinations=[Combination("H100", "570.86.15", "2.13.0+cu130", "2.30.7")],
        trials=[TrialResult(name="kill", state="failed", text=text)],
        notes=["acme-login has no GPU readings"],
        **SIZES,
    )
    report = report_of(rehearsal)
    assert not [word for word in ("acme", "gpu-", "10.1.2", "hf_abc", "ann,") if word in json.dumps(report)]
    assert report["trials"][0]["text"].startswith("on node2, File '.../train.py': ADDRESS:29500 refused USER")
    assert report["combinations"][0]["driver"] == "570.86.15"
