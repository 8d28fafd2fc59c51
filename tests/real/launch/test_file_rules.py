"""What becomes of a script's files when it runs again: its own guards and callbacks, without a launcher."""

import signal
from collections.abc import Iterator

import pytest
import torch

from gridagent.inject.constants import FRAMEWORK_SAVES, RESUME_ARGS, SAVE_EVERY, SAVE_SPACE
from support.fleets import forkserver
from support.fleets.forkserver import JOBS
from support.fleets.guarded_job import LIBRARIES, GuardedJob

SCRIPTS = {
    "": JOBS / "saves_by_itself.py",
    "Trainer": JOBS / "careless_trainer.py",
    "Lightning": JOBS / "careless_lightning.py",
}
KILLED = -signal.SIGKILL


@pytest.fixture(scope="module", autouse=True)
def _server() -> Iterator[None]:
    yield
    forkserver.close_shared(LIBRARIES)


def job_in(tmp_path, framework: str = "", text: str = "") -> GuardedJob:
    job = GuardedJob(tmp_path / "work", SCRIPTS[framework], framework)
    if text:
        (job.folder / "train.py").write_text(text)
    return job


# ------------------------------------------------------------------------------------------- plain loops


@pytest.mark.parametrize("how", ["", "warm"])
def test_a_plain_loop_is_told_its_newest_complete_checkpoint(tmp_path, how) -> None:
    job = job_in(tmp_path)
    job.environ[RESUME_ARGS] = "--resume {checkpoint}"
    job.stop_at(50)
    words = ("--tear", "--kills", "25", "43")
    assert job.launch(*words, how=how).status == KILLED
    (job.folder / "other-job").mkdir()
    torch.save({"padding": torch.zeros(4000)}, job.folder / "other-job" / "step-90.pt")
    second, third = job.restart(*words, how=how), job.restart(*words, how=how)
    assert third.status == 0
    assert "step-20.pt; out/saves/step-25.pt is passed over, since it is not complete" in second.log
    assert job.steps() == [*range(25), *range(20, 43), *range(40, 50)]
    assert len({(step, loss) for step, loss, _, _ in job.rows(0)}) == 50
    assert not second.told("has_begun_again") + third.told("has_begun_again")


@pytest.mark.parametrize("words", [(), ("--clears",), ("--runs-rm",)])
def test_a_script_that_begins_again_is_told_so_and_keeps_its_checkpoints(tmp_path, words) -> None:
    job = job_in(tmp_path)
    job.stop_at(40)
    job.launch(*words, "--kills", "25")
    saved = [file.read_bytes() for file in sorted(job.folder.glob("out/saves/*"))]
    began_unix_s = job.rows(0)[24][2]
    again = job.restart(*words)
    assert (again.status, again.told("has_begun_again")) == (0, [True])
    assert "THE SCRIPT HAS BEGUN AGAIN FROM NOTHING: it has not read out/saves/step-20.pt" in again.log
    assert "--resume-args" in again.log.partition("BEGUN AGAIN")[2]
    kept = sorted((job.job().path / "earlier-checkpoints" / "out" / "saves").iterdir())
    assert [torch.load(file)["step"] for file in kept] == [10, 20]
    assert [file.read_bytes() for file in kept] == saved
    assert all(file.stat().st_mtime < began_unix_s for file in kept)


@pytest.mark.parametrize("makes_folder", [False, True])
def test_it_is_noticed_wherever_it_saves(tmp_path, makes_folder) -> None:
    (tmp_path / "far").mkdir()
    text = SCRIPTS[""].read_text().replace('out / "saves"', 'Path("../far")')
    job = job_in(tmp_path, text=text if makes_folder else text.replace(".mkdir(", ".exists() or dict("))
    job.stop_at(40)
    job.launch("--kills", "25")
    again = job.restart()
    assert f"FROM NOTHING: it has not read ../far/step-{20 if makes_folder else 10}.pt" in again.log
    assert again.told("has_begun_again")


def test_a_restart_that_skips_the_training_is_told_so_and_keeps_the_log(tmp_path) -> None:
    job = job_in(tmp_path)
    job.launch("--skips", "--kills", "15")
    again = job.restart("--skips")
    assert (again.status, again.told("has_skipped_training")) == (0, [True])
    assert "THE SCRIPT ENDS WITHOUT TRAINING, and has not read out/saves/step-10.pt" in again.log
    (kept,) = (job.job().path / "earlier-checkpoints").glob("rank-0.log.*")
    assert kept.read_text() == "training\n"


# ---------------------------------------------------------------------------------- start-ups that run again


@pytest.mark.parametrize(
    ("habit", "how"), [("refuses", ""), ("clears", "warm"), ("runs-rm", ""), ("clears", "wrapped")]
)
def test_a_job_continues_although_its_start_up_would_harm_it(tmp_path, habit, how) -> None:
    job = job_in(tmp_path, "Trainer")
    job.launch(habit, "continues", stopped_after=43, how=how)
    with (job.folder / "hook0").open("a") as log:
        print("of training", file=log)
    stop = (job.step() + 20) // 20 * 20
    job.stop_at(stop)
    again = job.launch(habit, "continues", how=how)
    assert again.status == 0
    assert "Trainer resumes from step" in again.log
    assert job.steps() == [*range(1, stop + 1)]
    assert (job.folder / "result").read_text() == "0.2", "the best model is that of step 20"
    assert [*map(int, (job.folder / "saves.log").read_text().split())] == [*range(20, stop + 1, 20)]
    assert (job.folder / "hook0").read_text() == "head\nof training\n"
    assert (job.folder / "port").read_text() == job.environ["MASTER_PORT"], "only start-ups have written it"


def test_lightning_below_a_wrapper_keeps_its_logs_and_needs_no_checkpoint_that_has_gone(tmp_path) -> None:
    job = job_in(tmp_path, "Lightning")
    job.stop_at(10)
    assert job.run_unguarded().status == 0
    job.stop_at(4000)
    job.launch("resumes", stopped_after=25, how="wrapped")
    (job.folder / "logs" / "of-training").touch()
    with (job.folder / "hook0").open("a") as log:
        print("of training", file=log)
    (job.folder / "model" / "step=10.ckpt").unlink(missing_ok=True)
    job.stop_at(stop := job.step() + 5)
    assert job.launch("resumes", how="wrapped").status == 0
    assert job.steps() == [*range(1, stop + 1)]
    assert (job.folder / "logs" / "of-training").exists()
    assert (job.folder / "hook0").read_text() == "head\nof training\n"


def test_steps_that_are_repeated_make_their_files_again(tmp_path) -> None:
    job = job_in(tmp_path, "Lightning")
    job.launch("rotates", stopped_after=3)  # which gives the job a checkpoint
    job.launch("rotates", killed_after=25)
    job.stop_at(stop := (job.step() + 20) // 10 * 10)
    assert job.restart("rotates").status == 0
    assert len(job.steps()) > stop + 20
    assert len([*job.folder.glob("epoch-*")]) == len([*job.folder.glob("score-*")]) == stop // 10


# ------------------------------------------------------------------------------ the script's own checkpoints


@pytest.mark.parametrize("framework", ["Trainer", "Lightning"])
def test_without_room_for_gridctls_checkpoints_a_job_continues_from_the_scripts(tmp_path, framework) -> None:
    job = job_in(tmp_path, framework)
    job.environ |= {SAVE_EVERY: "7", SAVE_SPACE: "1"}
    first = job.launch(killed_after=45)
    assert "checkpoint_space_gb" in f"{first.log} {first.reports}"
    assert not [*job.job().saves.rglob("*.safetensors"), *job.job().saves.rglob("*.ckpt")]
    logged = len(job.steps())
    job.stop_at(50)
    job.environ[FRAMEWORK_SAVES] = ""  # as beside an adapter
    again = job.launch()
    assert again.status == 0
    assert f"{framework} resumes from step 40" in again.log
    assert job.steps()[logged:] == [*range(41, 51)]
    assert framework == "Lightning" or (job.folder / "model" / "checkpoint-20").is_dir()


@pytest.mark.parametrize(("data", "steps"), [("epochs", 60), ("stream", 90)])
def test_lightning_trains_all_its_steps_after_resuming_from_its_own(tmp_path, data, steps) -> None:
    job = job_in(tmp_path, "Lightning")
    job.environ[SAVE_EVERY] = "off"
    job.launch(data, killed_after=23)
    again = job.launch(data)
    assert again.status == 0
    assert "that checkpoint has no random state" in again.log
    assert job.steps()[-1] == steps


def test_one_run_is_never_resumed_from_the_checkpoint_of_another(tmp_path) -> None:
    job = job_in(tmp_path, "Lightning")
    job.environ[SAVE_EVERY] = "off"
    job.launch("folds", killed_after=28)
    logged = len(job.steps())
    job.environ[FRAMEWORK_SAVES] = ""  # as beside an adapter
    job.launch("folds", killed_after=6)
    assert job.steps()[logged : logged + 3] == [1, 2, 3]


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


@pytest.mark.parametrize(("epoch_steps", "resumed"), [(30, 5), (5, 10)])
def test_trainer_does_not_begin_again_after_a_kill_that_follows_its_last_save(tmp_path, epoch_steps, resumed):
    job = job_in(tmp_path, "Trainer", DIES_AT_THE_END.replace("EPOCH_STEPS", str(epoch_steps)))
    first, again = job.launch(), job.restart()
    assert (first.status, again.status) == (KILLED, 0)
    assert f"Trainer resumes from step {resumed}," in again.log
    assert (first.log + again.log).count("trained until step 10") == 2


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


def test_a_script_that_adds_state_to_its_checkpoints_continues_from_its_own(tmp_path) -> None:
    job = job_in(tmp_path, "Trainer", AVERAGES)
    job.environ[SAVE_EVERY] = "3"
    first, again = job.launch(), job.restart()
    assert (first.status, again.status) == (KILLED, 0)
    assert "Trainer resumes from step 10," in again.log
    assert "the average has 30 steps" in again.log


#: Its own state looks like a copy of its weights, and is in no checkpoint.
FORGETS_AVERAGE = (
    AVERAGES.replace("torch.save(average,", "print(")
    .replace('get_last_checkpoint("model") if os.path.isdir("model") else None', "None")
    .replace('{"steps": 0}', '{"weight": torch.zeros(1, 1), "steps": torch.zeros(1)}')
    .replace('average["steps"] += 1', "for total in average.values(): total += 1")
)


def test_a_script_with_an_average_that_nothing_saves_is_not_resumed_without_it(tmp_path) -> None:
    job = job_in(tmp_path, "Trainer", FORGETS_AVERAGE)
    first, again = job.launch(), job.restart()
    assert (first.status, again.status) == (KILLED, 0)
    assert any("`average` is a changing copy of the weights" in why for why in first.told("why"))
    assert "the average has tensor([30.]) steps" in again.log
    assert again.told("has_begun_again")
