"""What `gridctl demo -- COMMAND` runs, where it runs it, and what it answers."""

from pathlib import Path

import pytest

from gridagent.wire.rehearsal import NO_STEP, Program
from gridctl.assess.rehearsal import verdict
from gridctl.cli.commands.demo import demo
from gridctl.control.rehearsals import folder
from gridctl.demo.script import answer, program_for
from gridctl.errors import UsageError
from gridctl.model.recovery.rehearsals import NO_ATTEMPTS, Rehearsal, TrialResult


@pytest.fixture
def project(tmp_path, monkeypatch) -> Path:
    (path := tmp_path / "project").mkdir()
    (path / "train.py").write_text("pass")
    monkeypatch.chdir(path)
    return path


@pytest.mark.parametrize(
    "start",
    [
        "",
        "python",
        "python -u",
        "torchrun --nproc-per-node 8",
        "python -m torch.distributed.run",
        "accelerate launch",
    ],
)
def test_every_way_to_start_a_script_runs_one_rank(project, start):
    program = program_for([*start.split(), "train.py", "--config", "other.py"])
    watched = {"GRIDAGENT_WATCHES_LOOP": "1"}  # it has neither a trainer nor a Session
    assert program == Program(
        ["python", "train.py", "--config", "other.py"], str(project), watched, auto=True
    )


@pytest.mark.parametrize(
    "command", ["python", "python -m", "python -c pass", "torchrun", "bash train.py", "-m", "python none.py"]
)
def test_other_commands_are_usage_errors(project, command):
    with pytest.raises(UsageError):
        program_for(command.split())


def test_the_built_in_jobs_flags_are_refused(project):
    with pytest.raises(UsageError, match="--night is for the built-in job"):
        demo(["train.py"], night=True)


def test_each_trial_gets_the_folder_as_it_was(project, tmp_path, monkeypatch):
    monkeypatch.setattr(folder, "BYTES_MAX", 10)
    (tmp_path / "data").write_text("beside")
    (project / "out").mkdir()
    (project / "out/last").write_text("old")
    (project / "large").write_text("x" * 11)
    (root := project / "tmp").mkdir()
    copy = folder.FolderCopy(project, root)
    for _ in range(2):
        assert copy.renew()[0].endswith(": large")
        assert [path.read_text() for path in (copy.path / "out").iterdir()] == ["old"]
        assert (copy.path / "../data").read_text() == "beside"
        assert (copy.path / "large").read_text() == "x" * 11
        for name in ("last", "new"):
            (copy.path / "out" / name).write_text("written")
    assert [path.read_text() for path in (project / "out").iterdir()] == ["old"]
    moved = copy.relocate(Program(["python", f"{project}/train.py", f"--out={project}", f"{project}2"]))
    assert moved.argv[1:] == [f"{copy.path}/train.py", f"--out={copy.path}", f"{project}2"]


@pytest.mark.parametrize(
    ("changes", "identical", "text"),
    [
        ({}, True, "bit-identical"),
        ({"swap": {"identity": "no"}}, False, "NOT identical: swap"),
        ({"swap": {}, "repeat": {"identity": "no"}}, None, "not deterministic"),
        ({"kill": {"state": "skipped", "text": NO_ATTEMPTS}}, None, "own-loop.md"),
        ({"kill": {"state": "failed", "text": "rank 0 ended\nKeyError"}}, None, "KeyError"),
        ({"baseline": {"state": "failed", "text": f"rank 0 ended\n{NO_STEP}"}}, None, "plain-loop.md"),
    ],
)
def test_the_answer(changes, identical, text):
    fields = {"baseline": {}, "swap": {"identity": "yes"}, "kill": {"identity": "yes"}} | changes
    trials = [TrialResult(name=name, **values) for name, values in fields.items()]
    state, why = verdict(trials, fields)
    sizes = {"nodes": ["a", "b", "c"], "ranks_per_node": 1, "steps": 40, "deadline_s": 1}
    found, lines = answer(Rehearsal(id="", state=state, text=why, trials=trials, **sizes))
    assert (found, lines[0][0]) == (identical, "result")
    assert text in str(lines)
