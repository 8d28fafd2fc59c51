"""The callbacks of the level `checkpoint`, and the self-test, with the real frameworks."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from gridagent.inject.levels import self_test, stack
from gridagent.runner.hook import with_hook
from support.marks import in_full, in_rotation

JOB = Path(__file__).parents[2] / "support" / "jobs" / "resumed_by_callback.py"


@pytest.mark.matrix
@pytest.mark.parametrize("framework", ["trainer", "lightning"])
def test_a_resume_from_any_step_gives_the_undisturbed_weights_and_files(tmp_path, framework) -> None:
    done = subprocess.run([sys.executable, JOB, framework], cwd=tmp_path, capture_output=True, text=True)
    assert done.stdout.splitlines()[-1:] == ["compared"], done.stderr[-3000:]
    assert [line for line in done.stdout.splitlines() if line.startswith("DIFFERS")] == []


@pytest.fixture
def _in_a_rank(tmp_path, monkeypatch) -> None:
    for name, value in with_hook({**os.environ, "RANK": "5", "WORLD_SIZE": "8"}, None).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))


@pytest.mark.usefixtures("_in_a_rank")
@pytest.mark.parametrize(
    ("level", "framework"),
    [
        *in_full(("live", "Session")),
        *in_rotation(("live", "Trainer"), ("live", "Lightning")),
        *in_rotation(("checkpoint", "Session"), ("checkpoint", "Trainer"), ("checkpoint", "Lightning")),
    ],
)
def test_the_self_test_passes_here_and_runs_once(level, framework, capsys) -> None:
    for _ in range(2):
        assert self_test.failure_at(level, stack.describe(framework)) == ""
    assert capsys.readouterr().err.count("testing level") == 1


@pytest.mark.usefixtures("_in_a_rank")
def test_the_self_test_names_the_error_of_a_stack_that_does_not_fit(tmp_path, monkeypatch) -> None:
    (tmp_path / "torch.py").write_text("raise ImportError('no _FrameAction')")
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{os.environ['PYTHONPATH']}")
    assert self_test.failure_at("live", stack.describe("Session")) == "ImportError: no _FrameAction"
