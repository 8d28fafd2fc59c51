"""What gridctl runs beside a job leaves the GPUs of that job, and of others, alone."""

import os
import sys
import sysconfig
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from gridagent.inject.levels import self_test, stack
from gridagent.inject.warm import EXIT_NOT_WARM
from gridagent.runner.child import Child
from gridagent.runner.hook import with_hook

pytestmark = pytest.mark.device
STACK = stack.describe("Session")._replace(gpu="some GPU")
NOTE_START = """\
import os
with open({starts!r}, "a") as file:
    print(os.environ["CUDA_VISIBLE_DEVICES"], file=file)
"""


@pytest.fixture
def starts(gpus, tmp_path, monkeypatch) -> Path:
    """Make this process rank 1 of two, on GPU 5. Return the file in which each trial notes its GPUs."""
    gpus.need_simulation()
    (tmp_path / "sitecustomize.py").write_text(NOTE_START.format(starts=str(tmp_path / "starts")))
    place = {"RANK": "1", "LOCAL_RANK": "1", "LOCAL_WORLD_SIZE": "2", "CUDA_VISIBLE_DEVICES": "4,5,6"}
    environ = with_hook({**os.environ, **gpus.env, **place, "XDG_CACHE_HOME": str(tmp_path)}, None)
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("PYTHONPATH", f"{environ['PYTHONPATH']}:{tmp_path}")
    return tmp_path / "starts"


@pytest.mark.matrix
def test_the_self_test_uses_the_jobs_own_gpus_and_forgets_that_they_were_busy(starts, monkeypatch):
    with monkeypatch.context() as busy:
        busy.setenv("SIM_MEMORY_MIB", "64")
        assert "the machine is busy" in self_test.failure_at("checkpoint", STACK)
    assert starts.read_text().split() == ["5"]
    monkeypatch.setattr(self_test, "_LOADED_UNIX_S", time.time())  # the next job's rank
    assert self_test.failure_at("checkpoint", STACK) == ""
    assert self_test.failure_at("live", STACK) == ""
    assert starts.read_text().split() == ["5", "5", "5,4", "5,4"]


@pytest.mark.matrix
def test_the_ranks_of_a_node_share_one_timeout(starts, monkeypatch, capsys):
    monkeypatch.setenv("LOCAL_RANK", "0")
    monkeypatch.setenv("SIM_FABRIC", "silent")
    monkeypatch.setattr(self_test, "_DEADLINE_S", 2.0)
    with ThreadPoolExecutor(8) as ranks:
        failures = set(ranks.map(lambda _: self_test.failure_at("live", STACK), range(8)))
    assert failures == {"it has not ended within 2 s"}
    assert capsys.readouterr().err.count("testing level") == 1


@pytest.mark.matrix
@pytest.mark.parametrize("uses_gpu", [True, False])
def test_a_warm_python_makes_no_context(gpus, tmp_path, uses_gpu):
    libraries = Path(sysconfig.get_path("purelib", "posix_user", {"userbase": str(tmp_path)}))
    libraries.mkdir(parents=True)
    use = "print(torch.ones(1, device=torch.accelerator.current_accelerator()).item(), flush=True)\n"
    (libraries / "library.py").write_text(f"import torch\n{use if uses_gpu else ''}")
    (tmp_path / "train.py").write_text(f"import library, torch\n{use}")
    command = [sys.executable, str(tmp_path / "train.py")]
    path = os.pathsep.join([str(libraries), gpus.env.get("PYTHONPATH", "")])
    environ = {**os.environ, **gpus.env, "PYTHONUSERBASE": str(tmp_path), "PYTHONPATH": path}
    warm = Child.warm_up(command, environ, ())
    if not uses_gpu:
        assert warm.become(command, environ)
    assert warm._process.wait() == (EXIT_NOT_WARM if uses_gpu else 0)
    assert ("1.0" in warm.close()) != uses_gpu
