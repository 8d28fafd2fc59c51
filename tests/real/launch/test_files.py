"""A job's files belong to its state: a recovery, and the same line a week later, keep them.

These jobs cover what needs a launcher, a controller or an adapter. `test_file_rules.py` has each rule.
"""

import os
import signal
from collections.abc import Iterator

import pytest

from support.fleets.agents import wait_for
from support.fleets.forkserver import JOBS
from support.fleets.one_line import COMMAND, Training, Workstation, workstation
from support.manual import page_shows
from support.marks import in_full, in_rotation

PLAIN = JOBS / "saves_by_itself.py"
TRAINER = JOBS / "careless_trainer.py"
LIGHTNING = JOBS / "careless_lightning.py"
ONE, TWO = "--nproc-per-node=1", "--nproc-per-node=2"
COLD = "--no-keep-warm"


@pytest.fixture
def machine(tmp_path) -> Iterator[Workstation]:
    with workstation(tmp_path / "work") as made:
        yield made


def steps_of(training: Training) -> list[int]:
    return [row[0] for row in training.rows(0)]


def outcomes(machine: Workstation) -> list[str]:
    return [fault["outcome"] for fault in machine.data("digest")["faults"]]


def set_policy(machine: Workstation, line: str) -> None:
    (machine.folder / ".gridctl").mkdir(mode=0o700)
    (machine.folder / ".gridctl" / "policy.toml").write_text(f"[[protect]]\n{line}\n")


def kill_after(machine: Workstation, step: int) -> None:
    (machine.folder / "at").write_text(str(step))
    (machine.folder / "at").rename(machine.folder / "kill")


@pytest.mark.parametrize(("ranks", "warmth"), [(1, COLD), *in_rotation((2, "--keep-warm"))])
def test_a_plain_loop_is_told_its_newest_complete_checkpoint(machine, ranks, warmth) -> None:
    training = Training(machine.folder, PLAIN, ranks)
    training.stop_at(35)
    flags = (f"--nproc-per-node={ranks}", warmth, "--resume-args=--resume {checkpoint}")
    launcher = machine.launch(*flags, command=(*COMMAND, "--tear", "--kills", "25"))
    assert launcher.status() == 0
    assert steps_of(training) == [*range(25), *range(20, 35)]
    assert len({(step, loss) for step, loss, _, _ in training.rows(0)}) == 35
    page_shows("train/launch.md", launcher.log)
    assert "BEGUN AGAIN" not in launcher.log
    assert outcomes(machine) == ["recovered"]


@pytest.mark.matrix
def test_a_script_that_begins_again_after_a_stop_and_a_kill_is_not_called_recovered(machine) -> None:
    training = Training(machine.folder, PLAIN, 1)
    training.stop_at(4000)
    first = machine.launch(ONE, COLD, LR="0.001", TICKET="1")
    training.advances(15)
    first.process.send_signal(signal.SIGTERM)
    assert first.status() == 75
    second = machine.launch(ONE, COLD, LR="0.001", TICKET="2")
    second.says("it was continued, but its script has not read its checkpoint")
    assert "it is a new job" in first.log
    assert "it continues its start 1" in second.log, "the script does not read TICKET"
    (fault,) = machine.data("digest")["faults"]
    assert fault["outcome"] == "began-again"
    assert fault["lost_s"] > 0
    training.advances()
    os.kill(training.pid(0), signal.SIGKILL)
    wait_for("its outcome", lambda: outcomes(machine) == ["began-again"] * 2)
    training.stop_at(0)
    assert second.status() == 0
    assert "began again from nothing" in second.log.rpartition("digest: ")[2]
    assert "has finished, but it is not bit-identical: its script has begun again" in second.log


@pytest.mark.rotating
def test_a_restart_that_skips_the_training_is_no_recovery_and_names_an_edit(machine) -> None:
    training = Training(machine.folder, PLAIN, 1)
    training.stop_at(4000)
    line = {"command": (*COMMAND, "--skips")}
    other = machine.launch(ONE, COLD, LR="0.001", **line)
    other.says("keys, history and checkpoints")
    other.process.send_signal(signal.SIGINT)
    other.status()
    launcher = machine.launch(ONE, COLD, LR="0.2", **line)
    launcher.says("it does not continue train, since LR differs")
    training.advances(15)
    (machine.folder / "train.py").write_text(f"{PLAIN.read_text()}# for the next job\n")
    os.kill(training.pid(0), signal.SIGKILL)
    assert launcher.status() == 0
    assert "THE SCRIPT ENDS WITHOUT TRAINING" in launcher.log
    assert "EDITED since the launch: train.py" in launcher.log
    assert "recovered" not in launcher.log
    assert "ended" in outcomes(machine)


@pytest.mark.parametrize(
    ("level", "habit"), [*in_full(("live", "refuses")), *in_rotation(("checkpoint", "runs-rm"))]
)
def test_a_careless_script_outlives_a_kill_and_a_stop_with_all_its_files(machine, level, habit) -> None:
    training = Training(machine.folder, TRAINER, 2)
    flags = (TWO, COLD, f"--protect={level}")
    line = {"command": (*COMMAND, habit, "continues"), "GRIDCTL_DEMO_STEP_S": "0.2"}
    first = machine.launch(*flags, **line)
    first.says("gridctl's checkpoints take about")
    training.advances(25)
    if level == "live":
        first.says("all ranks go back to a slot or a snapshot")
        saved = (training.step() + 25) // 20 * 20
        kill_after(machine, saved + 15)
        wait_for("it is past the kill", lambda: training.step() > saved + 16)
        first.says("is over: recovered")
        assert "has taken over rank 1" in first.log
        (fault,) = machine.data("digest")["faults"]
        assert fault["steps_lost"] < 15, "it goes back no further than the last save"
        assert fault["lost_s"] >= fault["stalled_s"] + 0.2 * (fault["steps_lost"] - 1)
    wait_for("a checkpoint", lambda: machine.data("checkpoint", "list"))
    with (machine.folder / "hook0").open("a") as log:
        print("of training", file=log)
    first.process.send_signal(signal.SIGTERM)
    assert first.status() == 75
    training.stop_at(stop := (training.step() + 40) // 20 * 20)
    again = machine.launch(*flags, **line)
    assert again.status() == 0
    assert "has taken over rank 0" in again.log
    assert (machine.folder / "result").read_text() == "0.2", "the best model is that of step 20"
    assert [*map(int, (machine.folder / "saves.log").read_text().split())] == [*range(20, stop + 1, 20)]
    assert (machine.folder / "hook0").read_text() == "head\nof training\n"
    manifests = list(training.job().checkpoints.rglob("*.manifest"))
    assert len(manifests) == 4, "two for each rank: of the newest checkpoint, and of the final one"


@pytest.mark.parametrize("victim", in_rotation("first", "second"))
def test_a_kill_before_a_snapshot_has_followed_a_save_loses_no_file(machine, victim) -> None:
    training = Training(machine.folder, TRAINER, 2)
    launcher = machine.launch(TWO, COLD, command=(*COMMAND, "refuses", "lucky", victim))
    launcher.says("all ranks go back to a slot or a snapshot")
    saved = (training.step() + 50) // 20 * 20
    kill_after(machine, saved)
    training.stop_at(saved + 40)
    assert launcher.status() == 0
    assert "digest: 1 fault in 1 job, recovered" in launcher.log
    assert [file.name for file in machine.folder.glob("average-*")] == [f"average-{saved + 40}"]
    kept = {folder.name for folder in (machine.folder / "model").iterdir()}
    assert kept == {f"checkpoint-{saved}", f"checkpoint-{saved + 40}"}


@pytest.mark.rotating
def test_lightning_below_a_wrapper_keeps_its_logs_and_needs_no_checkpoint_that_has_gone(machine) -> None:
    training = Training(machine.folder, LIGHTNING, 1)
    (machine.folder / "run.sh").write_text("python train.py resumes\n")
    training.run_under_torchrun(10)
    training.stop_at(4000)
    launcher = machine.launch(ONE, command=("bash", "run.sh"))
    launcher.says("gridctl's checkpoints take about")
    training.advances(15)
    (machine.folder / "logs" / "of-training").touch()
    with (machine.folder / "hook0").open("a") as log:
        print("of training", file=log)
    (machine.folder / "model" / "step=10.ckpt").unlink(missing_ok=True)
    before = training.step()
    launcher.process.send_signal(signal.SIGTERM)
    assert launcher.status() == 75
    logged = len(training.rows(0))
    training.stop_soon()
    again = machine.launch(ONE, command=("bash", "run.sh"))
    assert again.status() == 0
    assert "has taken over rank 0" in again.log
    assert min(steps_of(training)[logged:]) >= before
    assert (machine.folder / "logs" / "of-training").exists()
    assert (machine.folder / "hook0").read_text() == "head\nof training\n"


@pytest.mark.parametrize(
    ("framework", "script"),
    in_rotation(("Trainer", TRAINER), ("Lightning", LIGHTNING)),
    ids=["Trainer", "Lightning"],
)
def test_without_room_for_gridctls_checkpoints_a_live_job_continues_from_the_scripts(
    machine, framework, script
) -> None:
    training = Training(machine.folder, script, 2)
    training.stop_at(4000)
    set_policy(machine, "checkpoint_space_gb = 1e-8")
    first = machine.launch(TWO, COLD)
    training.advances(45)
    wait_for("the advice", lambda: "checkpoint_space_gb" in first.log + machine.do("jobs", "train"))
    first.process.send_signal(signal.SIGTERM)
    assert first.status() == 75
    assert not [*training.job().checkpoints.rglob("*.manifest"), *training.job().saves.rglob("*.safetensors")]
    logged = len(training.rows(0))
    again = machine.launch(TWO, COLD)
    again.says(f"{framework} resumes from step")
    training.advances(10)
    os.kill(training.pid(1), signal.SIGKILL)
    again.says("is over: recovered without a person; the rank was replaced")
    training.stop_soon()
    assert again.status() == 0
    assert "begins again" not in again.log
    assert min(steps_of(training)[logged:]) >= 40
    assert framework == "Lightning" or (machine.folder / "model" / "checkpoint-20").is_dir()


DATED_LOOP = """\
import json, os, time, torch, torch.distributed as dist
from gridagent.train import Session
dist.init_process_group("gloo")
rank = dist.get_rank()
names = [time.strftime("runs/%Y%m%d-%H%M%S")]
dist.broadcast_object_list(names)
if rank == 0:
    os.makedirs(names[0] + "/saved")
    log = open(names[0] + "/log", "w")
dist.barrier()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
loader = torch.utils.data.DataLoader(torch.ones(5000, 1))
session = Session(model=model, optimizer=optimizer, loader=loader)
for batch in session.batches(loader):
    with session.attempt():
        time.sleep(0.1)
        model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        session.end_step()
    if session.is_owner:
        if rank == 0:
            print(session.step, file=log, flush=True)
        with open(f"out/rank-{rank}.jsonl", "a+") as file:
            print(json.dumps([session.step, "", time.time(), os.getpid()]), file=file)
    if session.step >= int(open("stop").read()):
        break
if rank == 0:
    open(names[0] + "/saved/last", "w").close()
dist.destroy_process_group()
"""


@pytest.mark.rotating
def test_a_loop_keeps_its_dated_folder_through_a_kill_and_a_stop(machine) -> None:
    training = Training(machine.folder, PLAIN, 2)
    (machine.folder / "train.py").write_text(DATED_LOOP)
    training.stop_at(4000)
    first = machine.launch(TWO)
    training.advances(20)
    wait_for("a checkpoint", lambda: machine.data("checkpoint", "list"))
    os.kill(training.pid(0), signal.SIGKILL)
    first.says("is over: recovered without a person; the rank was replaced")
    first.process.send_signal(signal.SIGTERM)
    assert first.status() == 75
    again = machine.launch(TWO)
    training.advances()
    training.stop_soon()
    assert again.status() == 0
    (folder,) = (path for path in (machine.folder / "runs").iterdir() if not path.is_symlink())
    assert (folder / "saved" / "last").exists()
    assert {*map(int, (folder / "log").read_text().split())} >= {1, training.step()}


@pytest.mark.parametrize("overhead", in_rotation("1%", "100%"))
def test_a_hook_that_rotates_its_own_files_outlives_a_kill_just_after_it(machine, overhead) -> None:
    training = Training(machine.folder, LIGHTNING, 2)
    training.stop_at(4000)
    set_policy(machine, f'overhead = "{overhead}"')
    launcher = machine.launch(TWO, COLD, command=(*COMMAND, "rotates"))
    launcher.says("all ranks go back")
    training.advances(20)
    (machine.folder / "kill").touch()
    launcher.says("is over")
    stop = (training.step() + 40) // 10 * 10
    training.stop_at(stop)
    assert launcher.status() == 0
    assert "Traceback" not in launcher.log
    assert "digest: 1 fault in 1 job, recovered" in launcher.log
    assert [file.name for file in machine.folder.glob("weights-*")] == [f"weights-{stop // 10 - 1}.pt"]
    assert len(list(machine.folder.glob("epoch-*"))) == stop // 10
