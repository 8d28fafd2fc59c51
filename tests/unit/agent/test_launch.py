"""How `gridagent exec` interprets a command line and a launcher's variables."""

import ipaddress
import os
import random
import struct
import sys

import pytest

from gridagent.common.local.environment import carried_variables, variable_digests
from gridagent.common.local.names import job_name_error
from gridagent.runner import hook
from gridagent.runner.placement.command import default_job, rewrite_launcher_command
from gridagent.runner.placement.detect import launcher_name, parse_address
from gridagent.runner.spec import LaunchError
from gridctl.runbook.engine.references import resolve


@pytest.mark.parametrize(
    ("given", "is_the_rank"),
    [
        ("python train.py -u", True),
        ("/v/bin/python3.12 -u -m lm.train 1", True),
        ("bash train.sh", False),
        ("python -c pass", False),
        ("./train.py", False),
    ],
)
def test_auto_adapts_a_python_command_at_once_and_any_other_at_its_framework(given, is_the_rank, monkeypatch):
    monkeypatch.setenv("GRIDAGENT_AUTO", "1")
    environ = hook.for_rank(os.environ, hook.wrapper_of(given.split(), []))
    assert hook.read_settings(environ).adapts == is_the_rank
    assert "GRIDAGENT_AUTO" in carried_variables(os.environ, ())


@pytest.mark.parametrize(
    ("given", "run"),
    [
        ("torchrun --tee 3 3 -m x", "torchrun --tee 3 -m EXEC PYTHON -u 3 -m x"),
        ("/v/torchrun -m lm.train -- a", "/v/torchrun -m EXEC PYTHON -u -m lm.train a"),
        ("torchrun --no-python -- ./go a", "torchrun --no-python PYTHON -m EXEC ./go a"),
        ("python3 -m torch.distributed.run t.py", "python3 -m torch.distributed.run -m EXEC python3 -u t.py"),
        ("accelerate launch --cpu t.py a", "accelerate launch --cpu -m EXEC PYTHON -u t.py a"),
        ("accelerate launch -m lm.train", "accelerate launch -m EXEC PYTHON -u -m lm.train"),
        ("python torchrun", ""),
        ("python -m accelerate.test_utils", ""),
    ],
)
def test_a_launcher_after_exec_comes_first(given, run):
    line = " ".join(rewrite_launcher_command(given.split(), ["exec", "--job=lm"]))
    assert line == run.replace("EXEC", "gridagent exec --job=lm --").replace("PYTHON", sys.executable)


@pytest.mark.parametrize("given", ["srun python t.py", "mpirun -n 2 t", "torchrun --run-path t.py"])
def test_a_launcher_that_cannot_come_first_is_an_error_with_the_right_line(given):
    with pytest.raises(LaunchError, match=r"torchrun --no-python \.\.\. gridagent exec"):
        rewrite_launcher_command(given.split(), ["exec"])


@pytest.mark.parametrize(
    ("environ", "line", "name"),
    [
        ({}, "python -u runs/train.py --lr 3", "train"),
        ({"TORCHELASTIC_RUN_ID": "none"}, "python -m lm.train", "lm.train"),
        ({"TORCHELASTIC_RUN_ID": "lm-7b", "SLURM_JOB_ID": "4"}, "python t.py", "lm-7b"),
        ({"TORCHELASTIC_RUN_ID": "0f8fad5b-d9cb-469f-a165-70867728950e"}, "python t.py", "t-0f8fad5b"),
        ({"SLURM_JOB_ID": "4", "SLURM_JOB_NAME": "my lm"}, "./go.sh", "my_lm-4"),
        ({}, "python fleet.py", "job"),
    ],
)
def test_the_default_name_of_a_job(environ, line, name):
    assert default_job(environ, line.split()) == name


def test_a_default_name_is_always_valid():
    draw = random.Random(1)
    for _ in range(500):
        word = "".join(draw.choices("./- \né\\a1", k=draw.choice((0, 1, 2, 5, 90))))
        environ = {draw.choice(("TORCHELASTIC_RUN_ID", "SLURM_JOB_ID", "OTHER")): word}
        assert not job_name_error(
            default_job(environ, draw.choice(([word], ["python", word], ["python", "-m", word])))
        )


def test_a_shell_in_a_slurm_step_does_not_count_as_srun():
    step = {"SLURM_PROCID": "0", "SLURM_STEP_NUM_TASKS": "1", "RANK": "0"}
    assert launcher_name({**step, "WORLD_SIZE": "3"}) == launcher_name({}) == ""
    assert launcher_name({**step, "WORLD_SIZE": "1"}) == "srun"


def test_addresses_are_read_as_the_kernel_prints_them():
    draw = random.Random(2)
    for _ in range(200):
        host, port = ipaddress.ip_address(draw.randbytes(draw.choice((4, 16)))), draw.randrange(1 << 16)
        mapped = bytes(10) + b"\xff\xff" if host.version == 4 and draw.random() < 0.5 else b""
        digits = "".join(f"{word:08X}" for (word,) in struct.iter_unpack("=I", mapped + host.packed))
        assert parse_address(f"{digits}:{port:04X}") == (str(host), port)


def test_variables_set_by_accelerate_launch_do_not_count_as_differences():
    spare = {"scale": "2"}
    rank = {
        **spare,
        "SCALE": "2",
        "ACCELERATE_DYNAMO_MODE": "default",
        "FSDP_VERSION": "2",
        "KMP_BLOCKTIME": "1",
    }
    assert (
        variable_digests({**spare, **carried_variables(rank, ())})
        == variable_digests(rank)
        != variable_digests({**rank, "SCALE": "3"})
    )


@pytest.mark.parametrize(
    "variables",
    [
        lambda rank, node, local, per_node, nodes: {
            "RANK": rank,
            "ROLE_RANK": rank,
            "LOCAL_RANK": local,
            "GROUP_RANK": node,
            "LOCAL_WORLD_SIZE": per_node,
            "TORCHELASTIC_RUN_ID": "none",
            "SLURM_NODEID": node,
        },
        lambda rank, node, local, per_node, nodes: {
            "RANK": rank,
            "LOCAL_RANK": local,
            "SLURM_PROCID": rank,
            "SLURM_LOCALID": local,
            "SLURM_NODEID": node,
            "SLURM_NNODES": nodes,
        },
    ],
    ids=["torchrun", "srun"],
)
def test_a_rank_of_a_dead_node_gets_its_own_place_from_another_ranks_launch(variables):
    draw = random.Random(3)
    for _ in range(100):
        per_node, nodes = draw.randint(1, 8), draw.randint(2, 5)

        def launch(rank, per_node=per_node, nodes=nodes):
            env = variables(rank, *divmod(rank, per_node), per_node, nodes)
            place = {"rank": rank, "local_rank": rank % per_node, "world_size": per_node * nodes}
            return {**place, "env": {name: str(value) for name, value in env.items()}}

        dead, donor = draw.sample(range(per_node * nodes), 2)
        reference = {"$launch": {"sha256": "x", "as": {"rank": dead, "local_rank": 0}}}
        assert resolve(reference, {}, {"x": launch(donor)}) == launch(dead)
