"""Quorum steps under kills and partitions at any moment.

Whoever takes part, the result must be that of plain torch on the record's samples, and replay bit for bit.
"""

import random
import subprocess
import sys

import pytest

from support.fleets.forkserver import JOBS
from support.fleets.quorum_trial import trial
from support.marks import in_rotation
from support.programs import need

STEPS_PER_KILL = 15


@pytest.mark.parametrize(
    ("kind", "replicas", "staleness", "kills"),
    [("ddp", 4, 2, 2), *in_rotation(("ddp", 3, 0, 12), ("ddp", 5, 1, 12), ("hsdp", 3, 2, 6))],
)
def test_a_run_with_kills_equals_the_reference_and_its_replay(tmp_path, kind, replicas, staleness, kills):
    draw, steps = random.Random(replicas), STEPS_PER_KILL * kills + 5
    with trial(tmp_path / "run", kind, replicas, steps, GRIDAGENT_QUORUM_STALENESS=str(staleness)) as it:
        it.limit(0)
        it.start(*it.replicas)
        for number in range(kills):
            it.limit(limit := STEPS_PER_KILL * (number + 1))
            it.reach(limit - draw.randrange(8, STEPS_PER_KILL), *it.replicas)
            it.replace(draw.choice(list(it.processes)) if number else 0)  # rank 0 leads, and has the store
            it.reach(limit, *it.replicas)
        decisions = it.judge()
    assert all(decision.step - part.step <= staleness for decision in decisions for part in decision.parts)


@pytest.mark.rotating
@pytest.mark.parametrize("split", ["ddp 4 1", "ddp 5 2", "ddp 4 2", "hsdp 3 1"])
def test_in_a_partition_only_a_majority_trains(tmp_path, split):
    apart = ["unshare", "--map-root-user", "--net"]
    need("ip", "nft")
    if subprocess.run([*apart, "nft", "list tables"], capture_output=True).returncode:
        pytest.skip("needs the right to make network namespaces")
    command = [*apart, sys.executable, "-m", "support.fleets.quorum_partition", tmp_path / "run"]
    done = subprocess.run([*command, *split.split()], cwd=JOBS.parents[1], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
