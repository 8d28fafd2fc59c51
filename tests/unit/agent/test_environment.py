"""Environment variables of a training process: which are carried to a spare, and which are digested."""

import json
import os
import subprocess
import sys

import pytest

from gridagent.common.local.environment import (
    ALL,
    DIGESTS_MAX,
    carried_variables,
    count_withheld,
    variable_digests,
)

HOST_SPECIFIC = {
    "HOSTNAME": "a", "HOME": "/root", "PWD": "/x", "SSH_AUTH_SOCK": "/s", "XDG_RUNTIME_DIR": "/r",
    "LANG": "C", "SLURM_JOB_ID": "7", "KUBERNETES_SERVICE_HOST": "10.0.0.1",
    "DB_PORT_5432_TCP_ADDR": "10.0.0.2", "PATH": "/b", "VIRTUAL_ENV": "/v", "CUDA_VISIBLE_DEVICES": "3",
    "NVIDIA_VISIBLE_DEVICES": "all", "RANK": "1", "TMPDIR": "/t", "MASTER_PORT": "1",
    "TORCHELASTIC_RUN_ID": "x", "GRIDAGENT_JOB": "lm", "WANDB_RUN_ID": "r", "PYTHONPATH": "/p",
    "https_proxy": "http://p", "INVOCATION_ID": "9", "_": "/usr/bin/env", "BASH_FUNC_module%%": "() { :; }",
}  # fmt: skip
#: Variables that may change a result, including ones easily mistaken for host-specific.
RELEVANT = (
    "LOSS_SCALE", "OMP_NUM_THREADS", "MKL_CBWR", "NCCL_ALGO", "TORCH_LOGS", "CUBLAS_WORKSPACE_CONFIG",
    "PYTORCH_CUDA_ALLOC_CONF", "NVIDIA_TF32_OVERRIDE", "PYTHONHASHSEED", "LD_PRELOAD", "TEMP", "USE_CACHE",
    "DATA_DIRECTORY", "PROMPT_LENGTH", "HISTORY", "MASTER_WEIGHTS", "SLURM_ARRAY_TASK_ID", "WANDB_SWEEP_ID",
    "MODEL_VERSION", "FLUX_GUIDANCE", "OPENBLAS_NUM_THREADS", "TZ",
)  # fmt: skip


@pytest.mark.parametrize("name", RELEVANT)
def test_a_relevant_variable_is_digested_and_a_changed_value_is_detected(name: str) -> None:
    here, there = (
        variable_digests({**HOST_SPECIFIC, name: "1"}),
        variable_digests({**HOST_SPECIFIC, name: "2"}),
    )
    assert here is not None
    assert there is not None
    assert here.keys() == there.keys() == {name}
    assert here != there
    assert variable_digests({name: "1", "HOME": "/y"}) == here


@pytest.mark.parametrize("name", HOST_SPECIFIC)
def test_a_host_specific_variable_is_not_digested(name: str) -> None:
    assert variable_digests({name: HOST_SPECIFIC[name]}) == {}


SECRETS = {"MY_API_KEY": "hush-1", "HF_TOKEN": "hush-2", "DATABASE_URL": "postgres://u:hush-3@db/x"}


def test_secrets_are_counted_but_not_digested() -> None:
    environ = {**HOST_SPECIFIC, **SECRETS, "LOSS_SCALE": "0.7"}
    assert (variable_digests(environ) or {}).keys() == {"LOSS_SCALE"}
    assert count_withheld(environ) == len(SECRETS)
    assert count_withheld({"XAUTHORITY": "/x", "SSH_AUTH_SOCK": "/s"}) == 0, (
        "login variables do not affect a script's results"
    )


def test_digests_are_small_ascii_and_hold_no_values() -> None:
    odd = {"A\x1b[2J\n": "0.7", "B\udcff": "\udcfe", "C" * 9999: "0.7"}
    found = variable_digests(odd)
    assert found is not None
    assert len(found) == 3
    assert all(name.isascii() and name.isprintable() and len(name) <= 64 for name in found)
    assert "0.7" not in json.dumps(found)
    many = {f"V{number}": "1" for number in range(DIGESTS_MAX + 1)}
    assert (variable_digests(many) or {}).keys() == {ALL}
    assert variable_digests(many) != variable_digests({**many, "V3": "2"})
    assert len(variable_digests(dict(list(many.items())[1:])) or {}) == DIGESTS_MAX


def test_variables_read_only_at_process_start_are_not_carried() -> None:
    assert carried_variables({"PYTHONHASHSEED": "1", "OMP_DYNAMIC": "1", "OMP_NUM_THREADS": "1"}, ["*"]) == {
        "OMP_NUM_THREADS": "1"
    }


def test_gridagents_job_settings_are_carried() -> None:
    kept = {"GRIDAGENT_HOLD_S": "60", "GRIDAGENT_CUDA_INNER": "gloo"}
    assert carried_variables({**kept, "GRIDAGENT_SOCKET": "/s", "GRIDAGENT_DAMAGE": "bit"}, []) == kept


def test_a_script_cannot_change_what_its_process_was_started_with() -> None:
    script = (
        "import json, os; os.environ['LOSS_SCALE'] = '1'; os.environ['LATER'] = '1'\n"
        "from gridagent.common.local.environment import initial_environment;"
        " print(json.dumps(initial_environment()))"
    )
    environ = {**os.environ, "LOSS_SCALE": "0.7"}
    done = subprocess.run([sys.executable, "-c", script], env=environ, capture_output=True, check=True)
    seen = json.loads(done.stdout)
    assert seen["LOSS_SCALE"] == "0.7"
    assert "LATER" not in seen


BECOME = """
import os, sys
from gridagent import wire
from gridagent.train.programs import park
from gridagent.train.rank.context import CONTEXT
first = CONTEXT.identity.environment
launch = wire.LaunchSpec(job="lm", rank=1, world_size=3, argv=["python", sys.argv[1]], cwd="/",
                         env={"MYJOB_LR": "2", "GRIDAGENT_CUDA_INNER": "gloo"})
park.run_as_rank(wire.Specialise(handover="h", launch=launch, epoch=0, step=5))
now = CONTEXT.identity.environment
assert first.keys() ^ now.keys() == {"MYJOB_LR"}, (first, now)
assert first["LOSS_SCALE"] == now["LOSS_SCALE"]
"""


@pytest.mark.costly
def test_a_spare_reports_its_scripts_environment_and_drops_its_own_job_settings(
    tmp_path: os.PathLike[str],
) -> None:
    script = os.path.join(tmp_path, "script.py")
    with open(script, "w", encoding="utf-8") as file:
        file.write("import os\nprint({k: v for k, v in os.environ.items() if k[:5] in ('GRIDA', 'MYJOB')})\n")
    environ = {**os.environ, "LOSS_SCALE": "0.7", "GRIDAGENT_HOLD_S": "9"}
    done = subprocess.run(
        [sys.executable, "-c", BECOME, script], env=environ, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert "'MYJOB_LR': '2'" in done.stdout
    assert "'GRIDAGENT_CUDA_INNER': 'gloo'" in done.stdout
    assert "GRIDAGENT_HOLD_S" not in done.stdout, "a moved rank uses its job's hold time"
