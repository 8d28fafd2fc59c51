"""Expanding and compressing host lists, the JSON of Slurm releases, and who owns a drain reason."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridctl.model.cluster.hostlist import compress, expand
from gridctl.model.cluster.slurm import SlurmNode
from gridctl.model.cluster.slurm_states import State
from gridctl.ports.slurm import shapes
from gridctl.runbook.scheduling import reason_of
from gridctl.runbook.slurm.allocations import why_down_kills
from gridctl.runbook.slurm.drains import objection


@given(st.sets(st.from_regex(r"(n|r1-n|a\.b)(0{0,2}(8|9|10|11|99|100)|[0-9]{12}|)", fullmatch=True)))
def test_host_lists_round_trip(names: set[str]) -> None:
    assert sorted(expand(compress(names))) == sorted(names)


def test_lists_as_slurm_writes_them() -> None:
    assert expand("g[09-10,7],r[1-2]n[1-2]-ib,g7") == "g09 g10 g7 r1n1-ib r1n2-ib r2n1-ib r2n2-ib".split()
    assert compress(expand("n[9-11],gpu[001-032,040],login1")) == "gpu[001-032,040],login1,n[9-11]"


@pytest.mark.parametrize(
    "text", ["n[", "n[]", "n[3-1]", "a,,b", "a;b", "n[a]", "n[1-999999999]", "[0-999][0-999]"]
)
def test_invalid_host_lists_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"list|backwards"):
        expand(text)


def test_old_and_new_slurm_formats_parse_alike() -> None:
    node = {"name": "n", "reason": "r", "comment": ""}
    old = shapes.node({**node, "state": "mixed", "state_flags": ["DRAIN"], "active_features": "a,b"})
    assert old == shapes.node({**node, "state": ["MIXED", "DRAIN"], "active_features": ["a", "b"]})
    job, seven = {"job_id": 1, "nodes": "n[1-2]"}, {"set": True, "infinite": False, "number": 7}
    new = shapes.job(
        {**job, "job_state": ["RUNNING"], "priority": seven, "end_time": {**seven, "infinite": True}}
    )
    assert new == shapes.job({**job, "job_state": "RUNNING", "priority": 7, "end_time": 0})


@pytest.mark.parametrize(
    "told", [{"errors": [{"error": "x"}], "nodes": []}, {"sinfo": []}, {"nodes": [{}]}, 3]
)
def test_an_invalid_response_is_not_an_empty_cluster(told: object) -> None:
    with pytest.raises(shapes.SlurmUnreachable):
        shapes.parse_list(json.dumps(told).encode(), "nodes", shapes.node)


@given(st.text(), st.text())
def test_only_a_drain_reason_written_entirely_by_gridctl_is_lifted(who: str, why: str) -> None:
    def lifted(reason: str) -> bool:
        return not objection("resume", SlurmNode(name="n", state=State("DOWN"), reason=reason))

    ours = reason_of(who, why, "i-1")
    assert all(map(lifted, (ours, f"{ours} : reboot issued : reboot timed out")))
    assert not any(map(lifted, ("", "Not responding", "gridctl: mine", f"{ours} keep!", f"NHC: {ours}")))


@pytest.mark.parametrize(
    ("script", "outlives"),
    [
        ("#!/bin/sh\n#SBATCH --no-kill\nsrun -N 3 --no-kill train", True),
        ("#!/bin/sh\n#SBATCH -N4 -k\n/usr/bin/srun \\\n -k train &\nwait", True),
        ("#!/bin/sh\n#SBATCH --no-kill\nsrun train --no-kill", False),  # the program's
        ("#!/bin/sh\n#SBATCH --no-kill\nsrun -k a\nsrun b", False),
        ("#!/bin/sh\ncd /x\n#SBATCH --no-kill\nsrun -k train", False),  # too late for sbatch
        ("#!/bin/sh\n#SBATCH --no-kill=off\nsrun -k train", False),
        ("#!/bin/sh\n#SBATCH -N4 # --no-kill\nsrun -k train", False),
        ("#!/bin/sh\n#SBATCH --no-kill\n./other.sh", False),
        ("", False),
    ],
)
def test_which_job_scripts_survive_a_node_going_down(script: str, outlives: bool) -> None:
    assert (not why_down_kills(script)) == outlives
