"""What a rehearsal makes of the checks of its assumptions, and the report that can be shared."""

import json
import os
import sys

import pytest

from gridctl.cli.commands.rehearse import report_of
from gridctl.demo.assumptions import run_ranks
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
