"""`gridctl launch --` before the line of another launcher starts what that would, with its variables."""

import json
import os
import sys
from pathlib import Path

import pytest

from gridctl.errors import UsageError
from gridctl.launch.other_launchers import what_it_starts
from support.marks import in_full

DEEPSPEED = Path(sys.prefix, "deepspeed")
SCRIPT = """\
import json, os, sys
with open(f"rank-{os.environ['RANK']}.json", "w") as file:
    json.dump({"argv": sys.argv[1:], "environ": dict(os.environ)}, file)
"""
FSDP = """\
distributed_type: FSDP
num_processes: 2
mixed_precision: bf16
fsdp_config: {fsdp_version: 2, fsdp_reshard_after_forward: true}
"""
#: As these programs start their training.
FRONT_ENDS = {
    "axolotl": 'os.execvp("accelerate", ["accelerate", "launch", "--config_file", "acc.yaml", "-m", "train",'
    " *sys.argv[2:]])",
    "swift": 'subprocess.run([sys.executable, "-c", "pass"])\nsubprocess.run([sys.executable, "-m",'
    ' "torch.distributed.run", "--nproc_per_node", "2", "train.py", *sys.argv[2:]])',
}
ACCELERATE = {"ACCELERATE_MIXED_PRECISION": "bf16", "ACCELERATE_USE_FSDP": "true", "FSDP_VERSION": "2"}
LINES = {
    "accelerate": ("accelerate launch --config_file acc.yaml train.py --rate 3", ACCELERATE),
    "torchrun": (
        "torchrun --standalone --nproc_per_node=2 --role worker train.py --rate 3",
        {"ROLE_NAME": "worker"},
    ),
    "deepspeed": (
        "python -m deepspeed.launcher.runner -H hosts --no_ssh_check --master_addr 127.0.0.1"
        " train.py --rate 3",
        {"LOCAL_SIZE": "2"},
    ),
    "axolotl": ("./axolotl train --rate 3", ACCELERATE),
    "swift": ("./swift sft --rate 3", {}),
}


@pytest.fixture
def project(machine, monkeypatch):
    (machine.folder / "train.py").write_text(SCRIPT)
    (machine.folder / "acc.yaml").write_text(FSDP)
    (machine.folder / "hosts").write_text("localhost slots=2\n")
    for name, body in FRONT_ENDS.items():
        (machine.folder / name).write_text(f"#!{sys.executable}\nimport os, subprocess, sys\n{body}\n")
        (machine.folder / name).chmod(0o755)
    monkeypatch.chdir(machine.folder)
    return machine


@pytest.mark.parametrize("name", ["accelerate", "swift", *in_full("torchrun", "deepspeed", "axolotl")])
def test_the_ranks_get_the_launchers_words_and_variables(project, name):
    line, variables = LINES[name]
    more = {"PYTHONPATH": str(DEEPSPEED), "DS_ACCELERATOR": "cpu"} if name == "deepspeed" else {}
    launcher = project.launch(command=tuple(line.split()), **more)
    assert launcher.status() == 0
    assert "job train has 2 ranks on 1 node" in launcher.log
    for rank in range(2):
        seen = json.loads((project.folder / f"rank-{rank}.json").read_text())
        assert seen["argv"] == [*([f"--local_rank={rank}"] if name == "deepspeed" else []), "--rate", "3"]
        assert seen["environ"].items() >= (variables | {"LOCAL_RANK": str(rank), "WORLD_SIZE": "2"}).items()


def test_a_launcher_that_fails_is_quoted_and_nothing_runs(project):
    with pytest.raises(UsageError, match=r"torchrun has ended with status 2.*unrecognized arguments"):
        what_it_starts(["torchrun", "--no-such=1", "train.py"], project.environ, has_ranks=False)
    assert not list(project.folder.glob("rank-*"))


def test_a_front_end_is_one_rank_if_the_user_has_counted_the_ranks():
    assert what_it_starts(["axolotl", "train", "sft.yaml"], os.environ, has_ranks=True) is None
    assert (
        what_it_starts(["axolotl", "train", "a.yaml", "--sweep=b.yaml"], os.environ, has_ranks=False) is None
    )
    assert what_it_starts(["python", "train.py"], os.environ, has_ranks=False) is None
