"""A job's files belong to its state: a recovery, and the same line a week later, keep them."""

import os
import signal
from collections.abc import Iterator

import pytest
import torch

from support.fleets.agents import wait_for
from support.fleets.forkserver import JOBS
from support.fleets.one_line import COMMAND, TRAINER, Training, Workstation, workstation
from support.fleets.planting import without_adapters
from support.manual import page_shows
from support.marks import first_in_ci, in_full

PLAIN, CARELESS = JOBS / "saves_by_itself.py", JOBS / "careless_trainer.py"
TWO = "--nproc-per-node=2"
SKIPPING = """\
import os, sys, time
import torch, torch.distributed as dist

is_done = os.path.exists("model.pt")
log = open(f"rank-{os.environ['RANK']}.log", "w")
dist.init_process_group("gloo")
if is_done:
    sys.exit()
print("step 1", file=log, flush=True)
dist.barrier()
if dist.get_rank() == 0:
    torch.save(torch.ones(500), "model.pt")
    print("saved", flush=True)
while not (dist.get_rank() and os.path.exists("die")):
    time.sleep(0.05)
os.kill(os.getpid(), 9)
"""
#: It resumes from a checkpoint that is removed later, and clears its logs.
LIGHTNING = """\
import json, os, shutil, sys, time
import lightning, torch
from lightning.pytorch.callbacks import ModelCheckpoint

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)
    def training_step(self, batch):
        time.sleep(0.1)
        return self.layer(batch).square().mean()
    def on_train_batch_end(self, *_):
        with open(f"out/rank-{self.global_rank}.jsonl", "a") as file:
            print(json.dumps([self.global_step, "", time.time(), os.getpid()]), file=file)
        self.trainer.should_stop = self.global_step >= int(open("stop").read())

if os.environ["RANK"] == "0":
    shutil.rmtree("logs", ignore_errors=True)
    os.makedirs("logs", exist_ok=True)
saver = ModelCheckpoint("model", "{step}", every_n_train_steps=10)
trainer = lightning.Trainer(
    accelerator="cpu", devices=2, strategy="ddp", max_epochs=999, logger=False, callbacks=[saver],
    enable_progress_bar=False,
)
start = "model/step=10.ckpt" if "resumes" in sys.argv else None
trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(20, 1)), ckpt_path=start)
torch.distributed.destroy_process_group()
"""
#: Its hook keeps one file of weights, and a folder and a new file for each epoch. It saves nothing else.
ROTATING = LIGHTNING.replace("callbacks=[saver]", "enable_checkpointing=False").replace(
    "    def configure_optimizers(",
    """\
    before = None
    def on_train_epoch_end(self):
        if self.global_rank == 0:
            os.mkdir(f"epoch-{self.current_epoch}")
            open(f"score-{self.current_epoch}.json", "x").close()
            torch.save(self.state_dict(), f"weights-{self.current_epoch}.pt")
            if self.before:
                os.remove(self.before)
            self.before = f"weights-{self.current_epoch}.pt"
            if os.path.exists("kill"):
                os.rename("kill", "killed")
                os.kill(os.getpid(), 9)
    def configure_optimizers(""",
)
#: Two folds that share an output folder. The second is stopped.
FOLDS = LIGHTNING.replace(
    "saver = ",
    """lightning.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_steps=3, logger=False).fit(
    Model(), torch.utils.data.DataLoader(torch.ones(20, 1))
)
saver = """,
)


@pytest.fixture
def machine(tmp_path) -> Iterator[Workstation]:
    with workstation(tmp_path / "work") as made:
        yield made


def steps_of(training: Training) -> list[int]:
    return [row[0] for row in training.rows(0)]


def check_careless_result(machine: Workstation, training: Training) -> None:
    """The best model is that of step 20, and the script has made each of its saves once."""
    stop = (training.step() + 50) // 20 * 20
    training.stop_at(stop)
    assert machine.launchers[-1].status() == 0
    assert (machine.folder / "result").read_text() == "0.2"
    assert (machine.folder / "saves.log").read_text().split() == [
        str(step) for step in range(20, stop + 1, 20)
    ]


@pytest.mark.parametrize("flags", first_in_ci("--keep-warm", "--no-keep-warm"))
def test_a_plain_loop_is_told_its_newest_complete_checkpoint(machine, flags) -> None:
    training = Training(machine.folder, PLAIN, 2)
    training.stop_at(50)
    (machine.folder / "other-job").mkdir()
    command = (*COMMAND, "--tear", "--kills", "25", "43")
    launcher = machine.launch(TWO, flags, "--resume-args=--resume {checkpoint}", command=command)
    training.advances(22)
    torch.save({"padding": torch.zeros(4000)}, machine.folder / "other-job" / "step-90.pt")
    assert launcher.status() == 0
    assert steps_of(training) == [*range(25), *range(20, 43), *range(40, 50)]
    assert len({(step, loss) for step, loss, _, _ in training.rows(0)}) == 50
    page_shows("train/launch.md", launcher.log)
    assert "BEGUN AGAIN" not in launcher.log
    assert {fault["outcome"] for fault in machine.data("digest")["faults"]} == {"recovered"}


@pytest.mark.parametrize("words", [(), *in_full((("--clears",),), (("--runs-rm",),))])
def test_a_script_that_begins_again_keeps_its_checkpoints_and_is_not_called_recovered(machine, words) -> None:
    training = Training(machine.folder, PLAIN, 2)
    training.stop_at(4000)
    launcher = machine.launch(TWO, command=(*COMMAND, *words, "--kills", "25"))
    launcher.says("THE SCRIPT HAS BEGUN AGAIN FROM NOTHING: it has not read out/saves/step-20.pt")
    assert "--resume-args" in launcher.log.partition("BEGUN AGAIN")[2]
    began_unix_s = training.rows(0)[24][2]
    wait_for(
        "its outcome", lambda: [f["outcome"] for f in machine.data("digest")["faults"]] == ["began-again"]
    )
    training.advances(10)
    training.stop_soon()
    assert launcher.status() == 0
    assert "1 fault in 1 job, began again from nothing" in launcher.log
    assert "has finished, but it is not bit-identical: its script has begun again" in launcher.log
    kept = sorted((training.job().path / "earlier-checkpoints" / "out" / "saves").iterdir())
    assert [torch.load(file)["step"] for file in kept] == [10, 20]
    assert all(file.stat().st_mtime < began_unix_s for file in kept)


def test_a_restart_that_skips_the_training_is_no_recovery_and_keeps_the_log_and_names_an_edit(
    machine,
) -> None:
    (machine.folder / "train.py").write_text(SKIPPING)
    launcher = machine.launch(TWO, command=("python", "train.py"))
    launcher.says("saved")
    (machine.folder / "train.py").write_text(f"{SKIPPING}# for the next job\n")
    (machine.folder / "die").touch()
    assert launcher.status() == 0
    assert "THE SCRIPT ENDS WITHOUT TRAINING, and has not read model.pt" in launcher.log
    assert "EDITED since the launch: train.py" in launcher.log
    assert [fault["outcome"] for fault in machine.data("digest")["faults"]] == ["ended"]
    assert "recovered" not in launcher.log
    (kept,) = (machine.folder / ".gridctl/jobs/train/earlier-checkpoints").glob("rank-0.log.*")
    assert kept.read_text() == "step 1\n"


def test_a_continued_script_that_begins_again_has_lost_its_earlier_start(machine) -> None:
    training = Training(machine.folder, PLAIN, 2)
    training.stop_at(4000)
    first = machine.launch(TWO)
    training.advances(25)
    first.process.send_signal(signal.SIGTERM)
    assert first.status() == 75
    second = machine.launch(TWO)
    second.says("it was continued, but its script has not read its checkpoint")
    training.stop_soon()
    assert second.status() == 0
    (fault,) = machine.data("digest")["faults"]
    assert fault["outcome"] == "began-again"
    assert fault["lost_s"] > 0


def test_a_variable_that_the_script_reads_makes_another_job_and_no_other_does(machine) -> None:
    training = Training(machine.folder, PLAIN, 2)
    training.stop_at(4000)
    for variables, first_line in (
        ({"LR": "0.001", "TICKET": "1"}, "it is a new job"),
        ({"LR": "0.001", "TICKET": "2"}, "it continues its start 1"),
        ({"LR": "0.2", "TICKET": "2"}, "it does not continue train, since LR differs"),
    ):
        launcher = machine.launch(TWO, **variables)
        launcher.says("keys, history and checkpoints")
        assert first_line in launcher.log
        launcher.process.send_signal(signal.SIGINT)
        launcher.status()


@pytest.mark.parametrize(
    ("level", "habit"),
    [
        ("live", "refuses"),
        *in_full(
            ("checkpoint", "runs-rm"),
            ("live", "clears"),
            ("live", "runs-rm"),
            ("checkpoint", "clears"),
            ("checkpoint", "refuses"),
        ),
    ],
)
def test_the_same_line_continues_a_job_whose_start_up_would_harm_it(machine, level, habit) -> None:
    training = Training(machine.folder, CARELESS, 2)
    line = {"command": (*COMMAND, habit, "continues")}
    first = machine.launch(TWO, f"--protect={level}", **line)
    first.says("gridctl's checkpoints take about")
    training.advances(45)
    wait_for("a checkpoint", lambda: machine.data("checkpoint", "list"))
    first.process.send_signal(signal.SIGTERM)
    assert first.status() == 75
    machine.launch(TWO, f"--protect={level}", **line)
    training.advances(25)
    check_careless_result(machine, training)
    manifests = list(training.job().checkpoints.rglob("*.manifest"))
    assert len(manifests) == 4, "two for each rank: of the newest checkpoint, and of the final one"


@pytest.mark.matrix
def test_a_kill_goes_back_no_further_than_the_last_save_and_costs_the_time_until_it_is_back(machine) -> None:
    training = Training(machine.folder, CARELESS, 2)
    launcher = machine.launch(TWO, command=(*COMMAND, "refuses"), GRIDCTL_DEMO_STEP_S="0.2")
    launcher.says("all ranks go back to a snapshot")
    training.advances(25)
    saved = (training.step() + 25) // 20 * 20
    (machine.folder / "at").write_text(str(saved + 15))
    (machine.folder / "at").rename(machine.folder / "kill")
    wait_for("it is past the kill", lambda: training.step() > saved + 16)
    assert "has taken over rank 1" in launcher.log
    check_careless_result(machine, training)
    (fault,) = machine.data("digest")["faults"]
    assert fault["steps_lost"] < 15
    assert fault["lost_s"] >= fault["stalled_s"] + 0.2 * (fault["steps_lost"] - 1)


@pytest.mark.parametrize("victim", first_in_ci("first", "second"))
def test_a_kill_before_a_snapshot_has_followed_a_save_loses_no_file(machine, victim) -> None:
    training = Training(machine.folder, CARELESS, 2)
    launcher = machine.launch(TWO, command=(*COMMAND, "refuses", "lucky", victim))
    launcher.says("all ranks go back to a snapshot")
    saved = (training.step() + 50) // 20 * 20
    (machine.folder / "at").write_text(str(saved))
    (machine.folder / "at").rename(machine.folder / "kill")
    training.stop_at(saved + 40)
    assert launcher.status() == 0
    assert "digest: 1 fault in 1 job, recovered" in launcher.log
    assert [file.name for file in machine.folder.glob("average-*")] == [f"average-{saved + 40}"]
    kept = {folder.name for folder in (machine.folder / "model").iterdir()}
    assert kept == {f"checkpoint-{saved}", f"checkpoint-{saved + 40}"}


@pytest.mark.parametrize("level", in_full("live", "checkpoint"))
def test_lightning_below_a_wrapper_needs_no_checkpoint_that_has_gone(machine, level) -> None:
    training = Training(machine.folder, PLAIN, 2)
    (machine.folder / "train.py").write_text(LIGHTNING)
    (machine.folder / "run.sh").write_text("python train.py resumes\n")
    training.run_under_torchrun(10)
    training.stop_at(4000)
    launcher = machine.launch(TWO, f"--protect={level}", command=("bash", "run.sh"))
    launcher.says("gridctl's checkpoints take about")
    training.advances(40)
    (machine.folder / "logs" / "of-training").touch()
    (machine.folder / "model" / "step=10.ckpt").unlink()
    before = training.step()
    launcher.process.send_signal(signal.SIGTERM)
    assert launcher.status() == 75
    logged = len(training.rows(0))
    again = machine.launch(TWO, f"--protect={level}", command=("bash", "run.sh"))
    training.advances(5)
    training.stop_soon()
    assert again.status() == 0
    assert min(steps_of(training)[logged:]) >= before
    assert (machine.folder / "logs" / "of-training").exists()


@pytest.mark.parametrize("level", in_full("live", "checkpoint"))
def test_checkpoints_that_do_not_fit_are_left_out_and_the_job_is_told(machine, level) -> None:
    training = Training(machine.folder, TRAINER, 2)
    (machine.folder / ".gridctl").mkdir(mode=0o700)
    (machine.folder / ".gridctl" / "policy.toml").write_text("[[protect]]\ncheckpoint_space_gb = 1e-8\n")
    launcher = machine.launch(TWO, f"--protect={level}", GRIDCTL_DEMO_SAVE_STEPS="100000")
    training.advances(5)
    wait_for("the advice", lambda: "checkpoint_space_gb" in launcher.log + machine.do("jobs", "train"))
    assert not [*training.job().checkpoints.rglob("*.manifest"), *training.job().saves.rglob("*.safetensors")]
    training.stop_soon()
    assert launcher.status() == 0


@pytest.mark.parametrize("framework", first_in_ci("Trainer", "Lightning"))
def test_without_a_checkpoint_of_gridctls_a_live_job_continues_from_the_scripts(machine, framework) -> None:
    training = Training(machine.folder, CARELESS, 2)
    if framework == "Lightning":
        (machine.folder / "train.py").write_text(LIGHTNING)
    training.stop_at(4000)
    (machine.folder / ".gridctl").mkdir(mode=0o700)
    (machine.folder / ".gridctl" / "policy.toml").write_text("[[protect]]\ncheckpoint_space_gb = 1e-8\n")
    first = machine.launch(TWO)
    training.advances(45)
    first.process.send_signal(signal.SIGTERM)
    assert first.status() == 75
    logged = len(training.rows(0))
    again = machine.launch(TWO)
    again.says(f"{framework} resumes from step")
    training.advances(10)
    os.kill(training.pid(1), signal.SIGKILL)
    again.says("is over: recovered without a person; the rank was replaced")
    training.stop_soon()
    assert again.status() == 0
    assert "begins again" not in again.log
    assert min(steps_of(training)[logged:]) >= 40
    assert framework == "Lightning" or (machine.folder / "model" / "checkpoint-20").is_dir()


@pytest.mark.parametrize("level", in_full("live", "checkpoint"))
def test_lightning_trains_all_its_epochs_after_resuming_from_an_epochs_end(machine, level) -> None:
    training = Training(machine.folder, CARELESS, 2)
    script = LIGHTNING.replace("max_epochs=999", "max_epochs=6, max_steps=999")
    (machine.folder / "train.py").write_text(script.replace(", every_n_train_steps=10", ""))
    training.stop_at(4000)
    (machine.folder / ".gridctl").mkdir(mode=0o700)
    (machine.folder / ".gridctl" / "policy.toml").write_text("[[protect]]\ncheckpoint_space_gb = 1e-8\n")
    first = machine.launch(TWO, f"--protect={level}")
    training.advances(22)
    first.process.send_signal(signal.SIGTERM)
    assert first.status() == 75
    again = machine.launch(TWO, f"--protect={level}")
    assert again.status() == 0
    assert "that checkpoint has no random state" in again.log
    assert steps_of(training)[-1] == 60


@pytest.mark.matrix
def test_lightning_continues_a_stream_where_its_own_checkpoint_has_left_it(machine) -> None:
    training = Training(machine.folder, CARELESS, 2)
    stream = "class Rows(torch.utils.data.IterableDataset):\n    def __iter__(self):\n"
    stream += "        return iter(torch.ones(45, 1))\n\nsaver = "
    script = LIGHTNING.replace("max_epochs=999", "max_epochs=2").replace("saver = ", stream)
    (machine.folder / "train.py").write_text(script.replace("(torch.ones(20, 1))", "(Rows())"))
    training.stop_at(4000)
    (machine.folder / ".gridctl").mkdir(mode=0o700)
    (machine.folder / ".gridctl" / "policy.toml").write_text("[[protect]]\ncheckpoint_space_gb = 1e-8\n")
    without_adapters(machine)
    first = machine.launch(TWO, "--protect=checkpoint")
    training.advances(22)
    first.process.send_signal(signal.SIGTERM)
    assert first.status() == 75
    again = machine.launch(TWO, "--protect=checkpoint")
    assert again.status() == 0
    assert "that checkpoint has no random state" in again.log
    assert steps_of(training)[-1] == 90


@pytest.mark.matrix
def test_a_live_job_never_resumes_one_run_from_the_checkpoint_of_another(machine) -> None:
    training = Training(machine.folder, CARELESS, 2)
    (machine.folder / "train.py").write_text(FOLDS)
    training.stop_at(4000)
    (machine.folder / ".gridctl").mkdir(mode=0o700)
    (machine.folder / ".gridctl" / "policy.toml").write_text("[[protect]]\ncheckpoint_space_gb = 1e-8\n")
    first = machine.launch(TWO)
    training.advances(25)
    first.process.send_signal(signal.SIGTERM)
    assert first.status() == 75
    logged = len(training.rows(0))
    again = machine.launch(TWO)
    wait_for("both runs have begun", lambda: len(training.rows(0)) > logged + 5)
    assert steps_of(training)[logged : logged + 3] == [1, 2, 3], again.log


#: By framework: the script, a line of it, and a start hook to put before that line.
START_HOOKS = {
    "Trainer": (CARELESS.read_text(), "    def on_evaluate(", "on_train_begin(self, *_, **__)"),
    "Lightning": (LIGHTNING, "    def configure_optimizers(", "on_train_start(self)"),
}


@pytest.mark.parametrize(
    ("framework", "has_adapter"),
    first_in_ci(("Trainer", True), ("Lightning", True), ("Trainer", False), ("Lightning", False)),
)
def test_a_log_that_a_start_hook_opens_continues_at_its_end(machine, framework, has_adapter) -> None:
    if not has_adapter:
        without_adapters(machine)
    text, line, hook = START_HOOKS[framework]
    body = "self.file = open('hook' + os.environ['RANK'], 'w'); print('head', file=self.file, flush=True)"
    training = Training(machine.folder, CARELESS, 2)
    (machine.folder / "train.py").write_text(text.replace(line, f"    def {hook}:\n        {body}\n{line}"))
    training.stop_at(4000)
    first = machine.launch(TWO, "--protect=checkpoint")
    first.says("gridctl's checkpoints take")
    training.advances(10)
    with (machine.folder / "hook0").open("a") as log:
        print("of training", file=log)
    first.process.send_signal(signal.SIGTERM)
    assert first.status() == 75
    again = machine.launch(TWO, "--protect=checkpoint")
    again.says("has taken over rank 0" if has_adapter else f"{framework} resumes from step")
    training.advances()
    training.stop_soon()
    assert again.status() == 0
    assert (machine.folder / "hook0").read_text() == "head\nof training\n"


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
        with open(f"out/rank-{rank}.jsonl", "a") as file:
            print(json.dumps([session.step, "", time.time(), os.getpid()]), file=file)
    if session.step >= int(open("stop").read()):
        break
if rank == 0:
    open(names[0] + "/saved/last", "w").close()
dist.destroy_process_group()
"""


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


@pytest.mark.parametrize("makes_folder", first_in_ci(False, True))
def test_a_script_that_begins_again_is_noticed_wherever_it_saves(machine, makes_folder) -> None:
    training = Training(machine.folder, PLAIN, 2)
    (machine.folder.parent / "far").mkdir()
    text = PLAIN.read_text().replace('out / "saves"', 'Path("../far")')
    (machine.folder / "train.py").write_text(
        text if makes_folder else text.replace(".mkdir(", ".exists() or dict(")
    )
    training.stop_at(4000)
    launcher = machine.launch(TWO, command=(*COMMAND, "--kills", "25"))
    launcher.says(f"FROM NOTHING: it has not read ../far/step-{20 if makes_folder else 10}.pt")
    wait_for(
        "its outcome", lambda: [f["outcome"] for f in machine.data("digest")["faults"]] == ["began-again"]
    )


@pytest.mark.parametrize("overhead", first_in_ci("1%", "100%"))
def test_a_hook_that_rotates_its_own_files_outlives_a_kill_just_after_it(machine, overhead) -> None:
    training = Training(machine.folder, PLAIN, 2)
    (machine.folder / "train.py").write_text(ROTATING)
    training.stop_at(4000)
    if overhead != "1%":  # the default
        (machine.folder / ".gridctl").mkdir(mode=0o700)
        (machine.folder / ".gridctl" / "policy.toml").write_text(f'[[protect]]\noverhead = "{overhead}"\n')
    launcher = machine.launch(TWO)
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


def test_steps_that_are_repeated_from_a_frameworks_checkpoint_make_their_files_again(machine) -> None:
    training = Training(machine.folder, PLAIN, 2)
    (machine.folder / "train.py").write_text(ROTATING)
    training.stop_at(4000)
    without_adapters(machine)
    first = machine.launch(TWO, "--protect=checkpoint")
    training.advances(5)
    first.process.send_signal(signal.SIGTERM)  # which gives the job a checkpoint
    assert first.status() == 75
    again = machine.launch(TWO, "--protect=checkpoint")
    training.advances(15)
    (machine.folder / "kill").touch()
    again.says("is over")
    training.stop_at((training.step() + 50) // 10 * 10)
    assert again.status() == 0
    assert "FileExistsError" not in again.log
    assert "1 fault in 1 job, recovered" in again.log
    assert len(steps_of(training)) > len(set(steps_of(training)))


#: Its first start dies after the training.
DIES_AT_THE_END = """\
import os, torch, transformers
from transformers.trainer_utils import get_last_checkpoint

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

os.makedirs("model", exist_ok=True)
arguments = transformers.TrainingArguments("model", max_steps=10, save_steps=5, use_cpu=True, report_to=[])
samples = [{"x": torch.ones(1)}] * 8 * EPOCH_STEPS
trainer = transformers.Trainer(Model(1, 1), arguments, train_dataset=samples)
trainer.train(resume_from_checkpoint=get_last_checkpoint("model"))
print("trained until step", trainer.state.global_step, flush=True)
if not os.path.exists("killed"):
    open("killed", "w").close()
    os.kill(os.getpid(), 9)
"""


@pytest.mark.parametrize(("epoch_steps", "resumed"), first_in_ci((30, 5), (5, 10)))
def test_trainer_does_not_begin_again_after_a_kill_that_follows_its_last_save(machine, epoch_steps, resumed):
    (machine.folder / "train.py").write_text(DIES_AT_THE_END.replace("EPOCH_STEPS", str(epoch_steps)))
    without_adapters(machine)
    launcher = machine.launch("--nproc-per-node=1", "--protect=checkpoint")
    assert launcher.status() == 0
    assert f"Trainer resumes from step {resumed}," in launcher.log
    assert launcher.log.count("trained until step 10") == 2


#: It adds a state of its own to each checkpoint, and loads that by itself.
AVERAGES = """\
import os, torch, transformers
from transformers.trainer_utils import get_last_checkpoint

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

class Average(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        average["steps"] += 1
        if state.global_step == 18 and not os.path.exists("killed"):
            open("killed", "w").close()
            os.kill(os.getpid(), 9)
    def on_save(self, args, state, control, **_):
        torch.save(average, f"model/checkpoint-{state.global_step}/average.pt")

last = get_last_checkpoint("model") if os.path.isdir("model") else None
average = torch.load(f"{last}/average.pt") if last else {"steps": 0}
arguments = transformers.TrainingArguments("model", max_steps=30, save_steps=10, use_cpu=True, report_to=[])
samples = [{"x": torch.ones(1)}] * 400
trainer = transformers.Trainer(Model(1, 1), arguments, train_dataset=samples, callbacks=[Average()])
trainer.train(resume_from_checkpoint=last)
print("the average has", average["steps"], "steps", flush=True)
"""


def test_a_script_that_adds_state_to_its_checkpoints_continues_from_its_own(machine) -> None:
    (machine.folder / "train.py").write_text(AVERAGES)
    without_adapters(machine)
    (machine.folder / ".gridctl").mkdir(mode=0o700)
    (machine.folder / ".gridctl" / "policy.toml").write_text("[[protect]]\ncheckpoints = 3\n")
    launcher = machine.launch("--nproc-per-node=1")
    assert launcher.status() == 0
    assert "Trainer resumes from step 10," in launcher.log
    assert "the average has 30 steps" in launcher.log


#: Its own state looks like a copy of its weights, and is in no checkpoint.
FORGETS_AVERAGE = (
    AVERAGES.replace("torch.save(average,", "print(")
    .replace('get_last_checkpoint("model") if os.path.isdir("model") else None', "None")
    .replace('{"steps": 0}', '{"weight": torch.zeros(1, 1), "steps": torch.zeros(1)}')
    .replace('average["steps"] += 1', "for total in average.values(): total += 1")
)


def test_a_script_with_an_average_that_nothing_saves_is_not_resumed_without_it(machine) -> None:
    (machine.folder / "train.py").write_text(FORGETS_AVERAGE)
    without_adapters(machine)
    launcher = machine.launch("--nproc-per-node=1")
    assert launcher.status() == 0
    assert "`average` is a changing copy of the weights" in launcher.log
    assert "the average has tensor([30.]) steps" in launcher.log
    assert "began again from nothing" in launcher.log
