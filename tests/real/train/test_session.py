"""The session in a training script: without an agent, before a handover, and when a handover is blocked."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from gridctl.runbook.swap import preflight
from support.fleets.agents import Refused, free_port, wait_for
from support.fleets.driver import OpRefused
from support.fleets.fleet import Job, Run, TrainingFleet, assert_same
from support.fleets.forkserver import JOBS
from support.marks import in_rotation

AGENT = Path(__file__).parents[3] / "agent"


def log(run: Run, rank: int) -> str:
    return Path(run.folder, f"rank-{rank}.log").read_text()


@pytest.mark.matrix
def test_without_an_agent_a_script_runs_as_before_with_one_warning(trained: TrainingFleet) -> None:
    run = trained.start_alone(Job("ddp"))
    assert_same(run, run.finish(), trained.control(run.job))
    for rank in range(3):
        assert log(run, rank).splitlines() == [
            "no gridagent found (GRIDAGENT_SOCKET is not set): training runs without handover"
        ]


@pytest.mark.rotating
def test_a_job_with_an_invalid_name_warns_and_trains_without_handover() -> None:
    script = """
import torch, torch.distributed as dist
from gridagent.train import Session
dist.init_process_group("grid")
session = Session(model=torch.nn.Linear(2, 2))
session.end_step()
session.close()
dist.destroy_process_group()
"""
    alone = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    named = {"GRIDAGENT_JOB": "a\nb", "GRIDAGENT_SOCKET": "/nowhere/agent.sock"}
    environment = {**os.environ, **alone, **named}
    done = subprocess.run([sys.executable, "-c", script], env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    (line,) = (line for line in done.stderr.splitlines() if "GRIDAGENT_JOB" in line)
    assert line.startswith("GRIDAGENT_JOB: invalid job name 'a\\nb'")
    assert line.endswith("Training runs without handover")


def test_a_preflight_finds_every_blocker(trained: TrainingFleet) -> None:
    run = trained.start(Job("blocked", ("loose",)))
    handover = trained.handover(run, [1])
    handover.describe()
    found = {blocker.code: blocker for blocker in handover.reports[1].blockers}
    assert found.keys() == {"gradient-at-boundary", "unregistered-loader", "foreign-group"}
    assert all(blocker.fatal for blocker in found.values())
    assert "reads an unregistered Loader" in found["unregistered-loader"].text
    assert found["foreign-group"].text.startswith(
        "a process group with backend other: a spare cannot join it"
    )
    run.discard(handover.targets[1])
    handover.end()
    run.finish()


@pytest.mark.rotating
@pytest.mark.parametrize("args", [(), *in_rotation((("torchdata",),))], ids=["own", "torchdata"])
def test_the_loader_ends_exactly_at_the_boundary(trained: TrainingFleet, args: tuple[str, ...]) -> None:
    """Eleven batches an epoch, boundary 22: the target opens the next epoch of the data."""
    run = trained.start(Job("ddp", args))
    handover = trained.handover(run, [1], lead_steps=8)
    report = handover.swap()
    assert (report.outcome, report.boundary_step) == ("commit", 22), report
    assert_same(run, run.finish(), trained.control(run.job))


@pytest.mark.matrix
def test_takeover_callbacks_run_on_the_target_and_a_failing_one_is_only_logged(
    trained: TrainingFleet,
) -> None:
    run = trained.start(Job("takeover"))
    handover = trained.handover(run, [1])
    report = handover.swap()
    assert report.outcome == "commit", (report, run.logs())
    target = run.ranks[1].process.pid
    assert_same(run, run.finish(), trained.control(run.job))
    assert [path.name for path in run.folder.glob("owner-*")] == ["owner-1"]
    assert (run.folder / "owner-1").read_text() == f"{target} True 1"
    assert "no folder for logs on this node" in run.logs()


@pytest.mark.rotating
def test_the_boundary_is_after_the_last_step(trained: TrainingFleet) -> None:
    """The target has the rank and nothing left to train."""
    run = trained.start(Job("ddp", steps=17))
    report = trained.handover(run, [1]).swap()
    assert (report.outcome, report.boundary_step) == ("commit", 17), report
    assert_same(run, run.finish(), trained.control(run.job))


@pytest.mark.rotating
def test_the_job_ends_before_the_boundary(trained: TrainingFleet) -> None:
    run = trained.start(Job("ddp", steps=16))
    report = trained.handover(run, [1]).swap()
    assert report.outcome == "abort"
    assert "training has finished" in report.reason or "is gone" in report.reason
    assert_same(run, run.finish(), trained.control(run.job))


@pytest.mark.rotating
def test_specialise_is_refused_if_the_job_is_nearly_over(trained: TrainingFleet) -> None:
    run = trained.start(Job("ddp", steps=16))
    handover = trained.handover(run, [1])
    handover.describe()
    handover.reports[1] = msgspec.structs.replace(handover.reports[1], step=15)
    with pytest.raises(OpRefused, match="it finished within"):
        handover.specialise()
    handover.end()
    assert_same(run, run.finish(), trained.control(run.job))


@pytest.mark.rotating
def test_a_script_that_fails_in_the_spare_reports_its_error(
    trained: TrainingFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For example, the job's working directory does not exist on the spare's node."""
    run = trained.start(Job("ddp"))
    handover = trained.handover(run, [1])
    handover.describe()
    launch = handover.launch(1)
    moved = msgspec.structs.replace(launch, cwd="/nowhere")
    monkeypatch.setattr(handover, "launch", lambda _rank: moved)
    with pytest.raises(OpRefused, match=r"FileNotFoundError.*/nowhere"):
        handover.specialise()
    handover.end()
    (spare,) = handover.spares
    assert spare.process.wait(60) != 0
    run.left.remove(spare)
    assert_same(run, run.finish(), trained.control(run.job))


@pytest.mark.rotating
def test_a_collective_in_flight_in_a_side_thread_forbids_the_boundary(trained: TrainingFleet) -> None:
    """Rank 2 never takes part in it before the boundary: abort, and then it completes."""
    run = trained.start(Job("side_thread"))
    report = trained.handover(run, [1]).swap()
    assert report.outcome == "abort"
    assert "1 collective still in flight" in report.reason
    assert_same(run, run.finish(), trained.control(run.job))


@pytest.mark.matrix
def test_a_source_that_nobody_releases_ends_by_itself(trained: TrainingFleet) -> None:
    """The controller died after the commit, say, and none came back."""
    run = trained.start(Job("ddp"))
    handover = trained.handover(run, [1], frozen_s=0.5)
    handover.prepare()
    source = run.ranks[1]
    assert handover.cut().outcome == "commit"
    assert source.process.wait(60) == 0
    assert "rank 1 has moved, but its old process was not released within 0.5 s" in log(run, 1)
    gone = f"its agent does not show session {source.session} any more"
    wait_for(gone, lambda: source.session not in {r.session for r in source.agent.client().status().ranks})
    with pytest.raises(Refused, match="not-found"):  # a restarted controller treats this as done
        handover.op(source, "handover.release", {"handover": handover.id})
    handover.op(source, "run.end", {})
    assert_same(run, run.finish(), trained.control(run.job))


@pytest.mark.matrix
def test_the_damage_variable_is_ignored_without_allow_damage(trained: TrainingFleet) -> None:
    """GRIDAGENT_DAMAGE is set, but the agent was not started to allow damage."""
    agent = trained.node(2)
    agent.end(signal.SIGTERM)
    agent.start()
    run = trained.start(Job("ddp", env=(("GRIDAGENT_DAMAGE", "bit"),)))
    try:
        report = trained.handover(run, [1]).swap()
        assert report.outcome == "commit", report
        assert "ignoring GRIDAGENT_DAMAGE='bit'" in log(run, 1)
        assert "--allow-damage" in log(run, 1)
        assert_same(run, run.finish(), trained.control(Job("ddp")))
    finally:
        agent.end(signal.SIGTERM)
        agent.start("--allow-damage")


@pytest.mark.rotating
@pytest.mark.parametrize("edited", ["", "train.py", "beside.py"], ids=["moved only", "script", "module"])
def test_a_different_script_on_the_spare_is_detected_after_warm_up(
    trained: TrainingFleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, edited: str
) -> None:
    """The spare's node has the files at other paths; only their content counts."""
    here, there = tmp_path / "here", tmp_path / "there" / "deep"
    here.mkdir()
    text = f"import sys\nsys.path.append({str(JOBS)!r})\nimport beside, zoo\nzoo.main()\n"
    (here / "train.py").write_text(text)
    (here / "beside.py").write_text("")
    shutil.copytree(here, there)
    run = trained.start(Job(script=str(here / "train.py")))
    handover = trained.handover(run, [1])
    handover.describe()
    launch = handover.launch(1)
    moved = msgspec.structs.replace(
        launch, argv=[launch.argv[0], str(there / "train.py"), *launch.argv[2:]], cwd=str(there)
    )
    monkeypatch.setattr(handover, "launch", lambda _rank: moved)
    if edited:
        with (there / edited).open("a") as file:
            file.write("# changed\n")
    handover.specialise()
    scripts = [reports[1].facts["script"] for reports in (handover.reports, handover.warm)]
    assert (scripts[0] != scripts[1]) == bool(edited)
    retire = {"handover": handover.id, "reason": "not needed"}
    with pytest.raises(Refused, match=f"specialised for handover {handover.id}") as caught:
        handover.op(handover.targets[1], "handover.retire", {**retire, "handover": "another"})
    assert caught.value.code == "not-taken"
    handover.op(handover.targets[1], "handover.retire", retire)
    handover.end()
    run.finish()


@pytest.mark.matrix
def test_a_spare_with_other_code_of_the_same_version_is_refused_before_anything_begins(
    trained: TrainingFleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.copytree(AGENT, tmp_path / "agent")
    with (tmp_path / "agent" / "gridagent" / "train" / "park.py").open("a") as file:
        file.write("# a hot fix, the same version\n")
    run = trained.start(Job("ddp"))
    with monkeypatch.context() as changed:
        changed.setenv("PYTHONPATH", str(tmp_path / "agent"))
        odd = trained.park(run, execute=True)
    even = trained.park(run)
    run.left.append(odd)
    handover = trained.handover(run, [1], spares=[even])
    handover.describe()
    facts = {s.session: s.facts for s in even.agent.client().status().spares}
    blockers = {
        spare.session: list(preflight.report_blockers(handover.reports[1], facts[spare.session], "n5"))
        for spare in (odd, even)
    }
    assert not blockers[even.session]
    assert [(b.code, b.fatal) for b in blockers[odd.session]] == [("agent-code-differs", True)]
    for spare in (odd, even):
        run.discard(spare)
    handover.end()
    run.finish()
