"""sinfo in the formats that sites choose, and Slurm's accounting."""

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gridctl.diagnose import diagnose
from gridctl.model.health.diagnosis import Diagnosis, InputText

LOST = "gres/gpu count reported lower than configured (7 < 8)"
ROWS = [
    {"PARTITION": "h100", "NODELIST": "n[01-02,05]", "STATE": "idle", "CPUS": "96", "REASON": "none"},
    {"PARTITION": "h100", "NODELIST": "n03", "STATE": "drained*", "CPUS": "96", "REASON": LOST},
]


def of(text: str) -> list[Diagnosis]:
    return diagnose([InputText("slurm.txt", text)])


def brief(text: str) -> list[tuple[str, str]]:
    return [(one.kind, one.action) for one in of(text)]


@settings(max_examples=60, deadline=None)
@given(
    st.permutations(list(ROWS[0])), st.sampled_from(["|", ",", ";", "\t", "   ", " | ", ":"]), st.booleans()
)
def test_any_separator_and_order_with_or_without_header(head: list[str], bar: str, header: bool) -> None:
    lines = [bar.join(head)] * header + [bar.join(row[name] for name in head) for row in ROWS]
    found = of("\n".join(lines) + "\n")
    if (head[0], bar) == ("CPUS", ":") and len(found) == 1:  # `96:` passes for the label of `srun -l`
        assert (found[0].kind, found[0].action) == ("missing_data", "manual_review")
        return
    lost, states = found
    assert (lost.action, [event["node"] for event in lost.events]) == ("drain_and_diagnose", ["n03"])
    assert [event["node"] for event in states.events if event["available"]] == ["n01", "n02", "n05"]


@pytest.mark.parametrize(
    "text",
    [
        "PARTITION AVAIL  TIMELIMIT  NODES  STATE NODELIST\na* up infinite 1 mix n1\nb up 1:00:00 0 n/a \n",
        "a100* down 1-00:00:00 1 mix n1\n",
        "Wed May 06 07:08:09 2026\nNODELIST NODES PARTITION STATE CPUS S:C:T MEMORY AVAIL_FE REASON\n"
        "n1 1 a* mixed 96 2:48:1 9 (null) none\n",
        "NODELIST,CPUS(A/I/O/T),STATE,GRES\nn1,1/2/0/3,mix,gpu:h100:8(S:0-1)\n",
        'HOSTNAMES,STATE,REASON\n"n1","mixed","fan, noisy"\n',
        "n1 1 a* mix\n",
        "n1|none|Unknown|mixed\n",
        json.dumps({"sinfo": [{"node": {"state": ["MIXED"]}, "nodes": {"total": 1, "nodes": ["n1"]}}]}),
    ],
)
def test_the_usual_formats_are_understood_completely(text: str) -> None:
    (found,) = of(text)
    assert [(event["node"], event["base"]) for event in found.events] == [("n1", "MIXED")]


def test_reasons_without_a_header() -> None:
    text = "Kill task failed     root      2026-05-06T07:08:09 n[1-2]\n"
    assert brief(text) == [("kill_task_failed", "drain_and_diagnose")]
    assert brief(text.replace("Kill task failed", "Node unexpectedly re"))[0] == (
        "node_failure",
        "manual_review",
    )


def test_a_row_that_is_not_understood_is_reported() -> None:
    assert ("missing_data", "manual_review") in brief("NODELIST STATE\nn1 idle\nn2 melting\n")


@pytest.mark.parametrize(
    "text", ["ib0 DOWN 00:11:22 <NO-CARRIER>\n", "disk1 error while reading\n", "eth0 down\n"]
)
def test_other_text_with_a_state_word_is_not_sinfo(text: str) -> None:
    assert "slurm_states" not in {one.kind for one in of(text)}


@pytest.mark.parametrize(
    ("state", "nodes", "expected"),
    [
        ("NODE_FAIL", "n7", ("node_failure", "drain_and_diagnose")),
        ("NODE_FAIL", "n[1-7]", ("node_failure", "manual_review")),
        ("NODE_FAIL", "gpu-node-01+", ("node_failure", "manual_review")),
        ("OUT_OF_ME+", "n7", ("host_oom", "fix_app")),
        ("TIMEOUT", "n7", ("none", "none")),
        ("COMPLETED", "n7", ("none", "none")),
        ("FAILED", "n7", ("missing_data", "manual_review")),
    ],
)
def test_the_state_of_a_job_in_every_tool(state: str, nodes: str, expected: tuple[str, str]) -> None:
    for text in (
        f"JobID|State|NodeList\n71|{state}|{nodes}\n",
        "JobID         Partition      State        NodeList\n"
        "------------ ---------- ---------- ---------------\n"
        f"71                train {state:>10} {nodes:>15}\n71.batch                {state:>10} {nodes:>15}\n",
        f"JobId=71 JobName=t\n   JobState={state} Reason=None\n   ReqNodeList=(null)\n   NodeList={nodes}\n",
    ):
        assert brief(text) == [expected]


def test_seff() -> None:
    text = "Job ID: 71\nState: OUT_OF_MEMORY (exit code 0)\nJob Wall-clock time: 00:01:00\n"
    assert brief(text) == [("host_oom", "fix_app")]
