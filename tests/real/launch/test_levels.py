"""The three levels of protection, and the way down when gridctl's own code makes a job fail."""

import json
import os
import shutil
import signal
import sys
from pathlib import Path

import pytest

from support.fleets.agents import wait_for
from support.fleets.one_line import (
    AGREED,
    COMMAND,
    SESSION,
    TRAINER,
    Training,
    Workstation,
    swap_live,
)
from support.fleets.planting import plant, status_after_restarts, without_adapters
from support.fleets.snapshot_steps import (
    judged_recoveries,
    wait_for_budget,
    wait_for_steps_after_a_snapshot,
)
from support.manual import page_shows
from support.marks import in_full, in_rotation

LIGHTNING = TRAINER.with_name("train_lightning.py")
SCRIPTS = {"trainer": TRAINER, "lightning": LIGHTNING, "session": SESSION}
RESIZED = Path(__file__).parents[2] / "support" / "jobs" / "resized"
OLD_PYTHON = Path(sys.prefix, "python-3.10", "bin", "python")
SEGFAULT = "__import__('ctypes').string_at(0)"
#: A file of gridagent, and the line before which a fault is planted.
END_STEP = ("train/session.py", "        now_s = time.perf_counter()\n")
HANDOVER = (
    "train/step/attempt.py",
    "        failures.leaves_together = True\n",
)
#: An error there leaves the saves to the framework.
WITHOUT_ADAPTER = {
    "trainer": ("train/frameworks/hf_trainer.py", "        self._starting: list[Any] | None = None\n"),
    "lightning": ("train/frameworks/lightning.py", "        self._loader = Fetcher("),
}


def save_every(machine: Workstation, steps: int) -> None:
    (machine.folder / ".gridctl").mkdir(mode=0o700)
    (machine.folder / ".gridctl" / "policy.toml").write_text(f"[[protect]]\ncheckpoints = {steps}\n")


def repeated_steps(training: Training) -> int:
    steps = [row[0] for row in training.rows(0)]
    return len(steps) - len(set(steps))


def starts(training: Training) -> int:
    return len({row[3] for row in training.rows(0)})


def has_saved(machine: Workstation, training: Training) -> bool:
    listed = machine.data("checkpoint", "list")
    return any(one["state"] == "written" for one in listed) or any(
        training.job().saves.glob("*/checkpoint-*")
    )


def survive_kill_swap_and_preemption(machine: Workstation, training: Training, *flags: str, command=COMMAND):
    """Run a job at the level `checkpoint` on two nodes and a spare, and return its first log."""
    save_every(machine, 17)
    size = ("--nnodes=2", "--spares=1", *flags)
    launchers = [machine.node(rank, *size, command=command) for rank in range(3)]
    launchers[0].says("its ranks report the level checkpoint")
    wait_for("a save", lambda: training.step() > 20 and has_saved(machine, training))
    os.kill(training.pid(1), signal.SIGKILL)
    wait_for("a new process trains", lambda: starts(training) == 2)
    training.advances()
    rows = training.rows(0)
    # Rows count from 0, and a step's row is written after its checkpoint.
    assert next(row[0] for row in rows if row[3] == training.pid(0)) >= 16
    assert "level:" in (shown := machine.do("jobs", "train"))
    assert "checkpoint" in shown.partition("level:")[2].splitlines()[0]

    repeated = repeated_steps(training)
    node = machine.data("jobs", "train")["ranks"][1]["node"]
    plan = wait_for("a plan", lambda: machine.data("swap", "plan", node))
    assert "work lost: none" in plan["cost"]["basis"]
    machine.do("swap", "apply", plan["id"], *AGREED)
    wait_for("the spare trains", lambda: starts(training) == 3)
    training.advances()
    for launcher in launchers:
        launcher.signal_all(signal.SIGTERM)  # as Slurm does
    assert [launcher.status() for launcher in launchers] == [75] * 3

    training.stop_soon()
    again = [machine.node(rank, *size, command=command) for rank in range(3)]
    assert [launcher.status() for launcher in again] == [0] * 3
    assert repeated_steps(training) == repeated
    assert not training.job().saves.exists()
    return launchers[0].log


@pytest.mark.parametrize("script", [*in_full("trainer"), *in_rotation("lightning")])
def test_the_level_checkpoint_loses_no_step_to_a_swap_or_a_preemption(machine, tmp_path, script) -> None:
    training = Training(machine.folder, SCRIPTS[script], 2)
    page_shows("train/levels.md", survive_kill_swap_and_preemption(machine, training, "--protect=checkpoint"))
    training.check_against_torchrun(tmp_path / "reference")
    assert not list((machine.folder / "out").glob("checkpoint*"))


@pytest.mark.rotating
@pytest.mark.skipif(not OLD_PYTHON.exists(), reason="`make matrix` installs Python 3.10 with torch 2.6")
def test_an_old_torch_in_a_python_without_gridagent_gets_the_level_checkpoint(machine, tmp_path) -> None:
    training = Training(machine.folder, TRAINER, 2)
    demo = tmp_path / "library" / "gridctl" / "demo"  # the script's own modules, and nothing else of ours
    demo.mkdir(parents=True)
    for name in ("record.py", "model.py", "trouble.py"):
        shutil.copy(TRAINER.with_name(name), demo)
    machine.environ["PYTHONPATH"] = str(demo.parents[1])
    log = survive_kill_swap_and_preemption(machine, training, command=(str(OLD_PYTHON), *COMMAND[1:]))
    assert "the job's Python 3.10" in log
    training.check_against_torchrun(
        tmp_path / "reference", python=str(OLD_PYTHON), PYTHONPATH=str(demo.parents[1])
    )


@pytest.mark.matrix  # on the pinned torch
@pytest.mark.newest_torch
def test_by_default_a_trainer_goes_back_to_a_snapshot_and_has_one_rank_replaced(machine, tmp_path) -> None:
    """Its script imports Trainer before torch."""
    machine.flags = ()
    training = Training(machine.folder, TRAINER, 2)
    (machine.folder / "train.py").write_text("from transformers import Trainer\n" + TRAINER.read_text())
    launcher = machine.launch("--nproc-per-node=2")
    training.advances()
    wait_for_budget(machine)
    assert [job["level"] for job in machine.data("jobs")] == ["live"]
    wait_for_steps_after_a_snapshot(machine, training)
    os.kill(training.pid(1), signal.SIGKILL)
    (run,) = wait_for("the recovery", lambda: judged_recoveries(machine))
    assert (run["identity"], run["repeats"]) == ("yes", "identical")
    machine.has_recovered(1)
    training.stop_soon()
    assert launcher.status() == 0
    assert starts(training) == 1
    training.check_against_torchrun(tmp_path / "reference")


@pytest.mark.rotating
@pytest.mark.newest_torch_in_matrix
def test_by_default_an_unchanged_trainer_is_live_through_a_kill_and_a_swap(machine, tmp_path) -> None:
    machine.flags = ()
    training = Training(machine.folder, TRAINER, 2)
    launchers = machine.nodes(2, 1)
    launchers[0].says("its ranks report the level live")
    training.advances(20)
    survivor = training.pid(0)
    os.kill(killed := training.pid(1), signal.SIGKILL)
    wait_for("a new process trains", lambda: training.pid(1) != killed)
    training.advances()
    swap_live(machine, machine.data("jobs", "train")["ranks"][1]["node"])
    training.advances()
    assert training.pid(0) == survivor
    training.stop_soon()
    assert [launcher.status() for launcher in launchers] == [0] * 3
    training.check_against_torchrun(tmp_path / "reference")


@pytest.mark.parametrize(
    ("script", "faults", "level"),
    [
        *in_full(("session", [(END_STEP, "1 / (self.step - 3)")], "restart")),
        *in_rotation(
            ("session", [(END_STEP, f"self.step == 3 and {SEGFAULT}")], "restart"),
            ("trainer", [(HANDOVER, SEGFAULT)], "checkpoint"),
            ("lightning", [(END_STEP, "self.step == 3 and CONTEXT.is_live and os._exit(1)")], "checkpoint"),
            ("trainer", [(END_STEP, "1 / (self.step - 3)")], "restart"),
        ),
    ],
)
def test_a_crash_in_our_own_code_lowers_the_level_and_is_called_ours(
    machine, tmp_path, script, faults, level
):
    training = Training(machine.folder, SCRIPTS[script], 2)
    training.stop_at(30)
    plant(machine, *faults)
    launcher = machine.launch("--nproc-per-node=2")
    assert status_after_restarts(launcher) == 0
    assert f"the fault was gridctl's, and not the script's: train works at the level {level}" in launcher.log
    assert "the script of train fails" not in launcher.log
    assert json.loads(training.job().lowering_file.read_text())["level"] == level
    reference = training.reference(tmp_path / "reference")
    assert [losses for losses, _ in training.result()] == [losses for losses, _ in reference.result()]


@pytest.mark.rotating
def test_a_job_that_steps_down_keeps_its_state(machine) -> None:
    training = Training(machine.folder, TRAINER, 2)
    training.stop_at(60)
    save_every(machine, 4)
    machine.environ["GRIDCTL_DEMO_SAVE_STEPS"] = "1000"
    plant(machine, (END_STEP, "CONTEXT.is_live and 1 / (self.step - 40)"))
    assert status_after_restarts(machine.launch("--nproc-per-node=2")) == 0
    assert machine.data("digest")["faults"][-1]["outcome"] == "recovered"
    assert [row[0] for row in training.rows(0)].count(0) == 1
    (job,) = machine.data("jobs")
    assert (job["level"], job["step"]) == ("checkpoint", 60)


BUG = """\
import os, pathlib, torch, transformers
with open("starts", "a") as starts:
    print(os.environ["RANK"], os.environ["GRIDAGENT_LEVEL"], file=starts)
class Model(torch.nn.Linear):
    def forward(self, inputs):
        return {"loss": super().forward(inputs).sum()}
class Bug(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if state.global_step == 7 and not pathlib.Path("fixed").exists():
            raise KeyError("the script's own")
arguments = transformers.TrainingArguments("out", max_steps=9, save_steps=5, use_cpu=True, disable_tqdm=True)
data = [{"inputs": torch.ones(2)}] * 400
transformers.Trainer(Model(2, 2), arguments, train_dataset=data, callbacks=[Bug()]).train()
"""


@pytest.mark.rotating
def test_a_script_that_fails_one_level_lower_too_is_blamed_and_keeps_its_level(machine) -> None:
    (machine.folder / "train.py").write_text(BUG)
    launcher = machine.launch("--nproc-per-node=2")
    assert status_after_restarts(launcher) == 1
    assert "Trainer resumes from step 5" in launcher.log or "taken over rank 0" in launcher.log
    assert "the script of train fails" in launcher.log
    assert "the fault was gridctl's" not in launcher.log
    assert "restart" not in (machine.folder / "starts").read_text()
    (machine.folder / "fixed").touch()
    again = machine.launch("--nproc-per-node=2")
    assert again.status() == 0
    assert "its ranks report the level live" in again.log


FIRST_LINES = '''\
"""It names a Trainer here."""
import json, os, sys
seen = {"file": __file__, "argv": sys.argv, "path": sys.path[0], "has_torch": "torch" in sys.modules}
os.environ["OMP_NUM_THREADS"] = "2"
import torch, torch.distributed as dist
if len(sys.argv) > 99:
    from transformers import %s
dist.init_process_group("gloo")
seen |= {"threads": torch.get_num_threads(), "group": type(dist.group.WORLD).__name__}
json.dump(seen, open(f"seen-{dist.get_rank()}", "w"))
dist.barrier()  # gloo fails a rank that is still connecting when its peer closes, also under torchrun
dist.destroy_process_group()
'''


@pytest.mark.parametrize(
    ("imported", "flags", "group"),
    [
        pytest.param("Trainer", [], "ForwardingGroup", marks=pytest.mark.quick),
        *in_rotation(
            ("AutoModel", [], "ProcessGroup"),
            ("Trainer", ["--protect=checkpoint"], "ProcessGroup"),
            ("Trainer", ["--protect=restart"], "ProcessGroup"),
        ),
    ],
)
def test_a_script_starts_as_python_starts_it_and_is_promised_nothing_by_its_words(
    machine, imported, flags, group
):
    (machine.folder / "train.py").write_text(FIRST_LINES % imported)
    launcher = machine.launch("--nproc-per-node=2", *flags)
    assert launcher.status() == 0
    assert json.loads((machine.folder / "seen-0").read_text()) == {
        "file": str(machine.folder / "train.py"),
        "argv": list(COMMAND[1:]),
        "path": str(machine.folder),
        "has_torch": False,
        "threads": min(2, os.cpu_count() or 1),
        "group": group,
    }
    assert "the rank is replaced" not in launcher.log


@pytest.mark.rotating
@pytest.mark.parametrize("script", ["trainer", "lightning"])
def test_a_save_for_gridctl_that_cannot_be_written_does_not_reach_the_script(machine, script) -> None:
    training = Training(machine.folder, SCRIPTS[script], 1)
    source = (machine.folder / "train.py").read_text()
    without_adapters(machine)
    limit = "import resource, signal, sys\nsys.dont_write_bytecode = True  # or it would be cut off\n"
    limit += "signal.signal(signal.SIGXFSZ, signal.SIG_IGN)\n"
    limit += "resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, 100_000))\nimport torch.distributed\n"
    limit += "torch.distributed.init_process_group('gloo')\n"
    (machine.folder / "train.py").write_text(limit + source)
    training.stop_at(15)
    save_every(machine, 4)
    launcher = machine.launch()
    assert launcher.status() == 0
    assert "its ranks report the level checkpoint: the self-test fails" in launcher.log
    assert launcher.log.count("could not be saved for gridctl") == 1
    assert (starts(training), training.step()) == (1, 14)


#: From its third step on, rank 0 can write only small files.
FULL_DISK = """\
import resource, signal, sys
sys.dont_write_bytecode = True
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
import common
log = common.log
def log_and_fill(step, *rest):
    log(step, *rest)
    if step == 2 and common.os.environ["RANK"] == "0":
        resource.setrlimit(resource.RLIMIT_FSIZE, (3000, 3000))
common.log = log_and_fill
"""
BROKEN_HOOK = """\
import lightning
lightning.LightningModule.on_save_checkpoint = lambda module, _: 1 / module.global_rank
"""


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("line", "first_lines"),
    [
        ("with_trainer zero3", FULL_DISK),
        ("with_trainer", FULL_DISK),
        ("with_lightning zero2", FULL_DISK),
        ("with_lightning", FULL_DISK),
        ("with_lightning", BROKEN_HOOK),
    ],
    ids=lambda text: {FULL_DISK: "full", BROKEN_HOOK: "hook"}.get(text, text),
)
def test_a_save_that_fails_on_one_rank_leaves_no_other_waiting(machine, line, first_lines) -> None:
    name, *arguments = line.split()
    source = (RESIZED / f"{name}.py").read_text().replace("4 // per_node", "1")
    source = source.replace("save_steps=3", 'save_strategy="no"')
    source = source.replace("max_epochs=200", "max_epochs=200, enable_checkpointing=False")
    (machine.folder / "train.py").write_text(first_lines + source)
    shutil.copy(RESIZED / "common.py", machine.folder)
    (machine.folder / "out").mkdir()
    (machine.folder / "stop").write_text("7")
    save_every(machine, 3)
    planted = without_adapters(machine).parent
    more = {"PYTHONPATH": f"{planted}:{sys.prefix}/deepspeed"} if arguments else {}
    command = ("python", "train.py", *arguments)
    launcher = machine.launch("--nproc-per-node=2", "--protect=checkpoint", command=command, **more)
    assert launcher.status() == 0
    assert launcher.log.count("could not be saved for gridctl") == 1
    for rank in range(2):
        rows = list(map(json.loads, (machine.folder / f"out/batches-{rank}.jsonl").read_text().splitlines()))
        assert {(row["step"], row["attempt"]) for row in rows} == {(step, 0) for step in range(7)}


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("script", "fault"),
    [
        ("trainer", None),
        *WITHOUT_ADAPTER.items(),
        ("lightning", ("train/frameworks/lightning.py", "        note_openings(package)\n")),
    ],
)
def test_a_run_that_its_adapter_cannot_serve_gets_the_level_checkpoint(machine, tmp_path, script, fault):
    training = Training(machine.folder, SCRIPTS[script], 2)
    if fault:
        plant(machine, (fault, "1 / 0"))
    else:
        own = 'type("Own", (transformers.Trainer,), {"_run_epoch": transformers.Trainer._run_epoch})('
        source = TRAINER.read_text().replace("= transformers.Trainer(", f"= {own}")
        (machine.folder / "train.py").write_text(source)
    save_every(machine, 17)
    launcher = machine.launch("--nproc-per-node=2", "--keep-warm")  # which may still choose `live`
    launcher.says("its ranks report the level checkpoint")
    wait_for("a save", lambda: training.step() > 20)
    why = "ZeroDivisionError" if fault else "_run_epoch"
    wait_for("`jobs` gives the reason", lambda: why in machine.do("jobs", "train"))
    os.kill(training.pid(1), signal.SIGKILL)
    wait_for("a new process trains", lambda: starts(training) == 2)
    assert next(row[0] for row in training.rows(0) if row[3] == training.pid(0)) >= 17
    training.stop_soon()
    assert launcher.status() == 0
    training.check_against_torchrun(tmp_path / "reference")


@pytest.mark.rotating
def test_a_trainer_with_a_vllm_server_keeps_its_state_and_gets_no_second_process(machine, tmp_path):
    training = Training(machine.folder, TRAINER, 2)
    uses_server = "transformers.TrainingArguments.use_vllm = True\n"
    source = TRAINER.read_text().replace("import transformers\n", f"import transformers\n{uses_server}", 1)
    (machine.folder / "train.py").write_text(source)
    launcher = machine.launch("--nproc-per-node=2")
    launcher.says("the job's vLLM server")
    wait_for("a checkpoint", lambda: machine.data("checkpoint", "list"))
    assert [job["level"] for job in machine.data("jobs")] == ["checkpoint"]
    os.kill(training.pid(1), signal.SIGKILL)
    launcher.says("all ranks were restarted")
    training.stop_soon()
    assert launcher.status() == 0
    training.check_against_torchrun(tmp_path / "reference")
