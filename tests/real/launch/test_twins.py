"""Jobs that a seed draws come out the same under torchrun and under `gridctl launch`, also after faults.

`python -m support.twins` runs any range of seeds.
"""

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from support.twins import jobs, running
from support.twins.comparison import differences
from support.twins.jobs import Job

TESTS = Path(__file__).parents[2]
#: The first ones, and those that have found a difference.
SEEDS = (*range(16), 68, 82, 114)
#: A cheap one; those that have found a difference; one with a swap and an unseeded augmentation.
WITH_FAULTS = (6, 7, 10, 20, 1012, 2006, 2023, 2048, 2049, 2050, 2096, 2099, 2118, 2138, 359)


def check_seed(seed: int, folder: Path, *flags: str) -> None:
    """The command forks its own process, which pytest's must not be."""
    command = [sys.executable, "-m", "support.twins", str(seed), str(seed), f"--folder={folder}", *flags]
    environ = {**os.environ, "PYTHONPATH": str(TESTS)}
    done = subprocess.run(command, env=environ, capture_output=True, text=True, check=False)
    for file in folder.rglob("differences.txt"):
        print(file.read_text(), file.with_name("output.log").read_text(errors="replace")[-6000:])
    assert done.returncode == 0, done.stdout + done.stderr
    verdict, _, rest = done.stdout.partition(" ")
    assert verdict in ("equal", "sound"), done.stdout
    assert rest.startswith(f"{seed}: {jobs.kind_of(seed, has_faults=bool(flags))}")


@pytest.mark.rotating
@pytest.mark.parametrize("seed", SEEDS)
def test_a_seed_has_an_equal_twin(tmp_path, seed) -> None:
    check_seed(seed, tmp_path)


@pytest.mark.rotating
@pytest.mark.parametrize("seed", WITH_FAULTS)
def test_after_faults_at_each_level_a_twin_is_equal_and_has_lost_no_file(tmp_path, seed) -> None:
    check_seed(seed, tmp_path, "--faults")


TRAINER = Job(
    kind="trainer",
    ranks=2,
    is_long=False,
    habits=[],
    settings={
        "family": "causal",
        "auto_class": "AutoModelForCausalLM",
        "model": "gpt2",
        "adapter": None,
        "arguments": {"output_dir": "out", "use_cpu": True, "per_device_train_batch_size": 4},
    },
)
LIGHTNING = Job(
    kind="lightning",
    ranks=1,
    is_long=False,
    habits=[],
    settings={
        "package": "lightning.pytorch",
        "arguments": {"accelerator": "cpu", "strategy": "ddp", "max_epochs": 3},
        "callbacks": {},
        "optimizer": "SGD",
        "optimizer_arguments": {},
        "scheduler": None,
        "scheduler_arguments": {},
        "batch_norm": False,
    },
)
SESSION = Job(kind="session", ranks=2, is_long=False, habits=[], settings=LIGHTNING.settings | {"ddp": {}})
#: Gives the script a release of its framework in which a private name is another.
RENAMING = """\
import importlib.machinery, re
read = importlib.machinery.SourceFileLoader.get_code
def get_code(loader, module):
    text = loader.get_source(module) if module.startswith({modules!r}) else ""
    if {name!r} not in text:
        return read(loader, module)
    return compile(re.sub(r"\\b{name}\\b", "{name}_now", text), loader.path, "exec")
importlib.machinery.SourceFileLoader.get_code = get_code
"""


def check_job(job: Job, folder: Path, first_lines: str = "", pause_s: float = 0.0) -> str:
    """Compare the twins of a job, and return the output under gridctl."""
    start = folder / "start"
    job.write(start)
    (start / "train.py").write_text(first_lines + (start / "train.py").read_text())
    reference = running.under_torchrun(job, start)
    assert reference.status == 0, reference.log
    assert reference.losses()["losses-0"]
    twin = running.under_gridctl(job, start, ["--protect=live"], pause_s)
    assert differences(reference, twin) == [], twin.log
    return twin.log


@pytest.mark.rotating
def test_a_scheduler_may_begin_within_a_fit(tmp_path) -> None:
    averaging = {"StochasticWeightAveraging": {"swa_lrs": 0.01, "swa_epoch_start": 2}}
    job = replace(LIGHTNING, settings=LIGHTNING.settings | {"callbacks": averaging})
    assert "handover enabled" in check_job(job, tmp_path)


@pytest.mark.rotating
@pytest.mark.parametrize("job", [TRAINER, SESSION], ids=["trainer", "session"])
def test_a_job_may_wait_for_minutes_and_get_harder(tmp_path, job) -> None:
    habits = ["waits_for_an_evaluation", "uploads_at_the_end", "gets_harder"]
    log = check_job(replace(job, habits=habits, is_long=True), tmp_path, pause_s=0.3)
    assert "gridctl: WARNING: " in log


@pytest.mark.rotating
def test_a_trainer_with_its_own_loop_over_batches_trains_without_handover(tmp_path) -> None:
    log = check_job(replace(TRAINER, habits=["subclass_with_epoch"]), tmp_path)
    assert "has a _run_epoch of its own" in log
    assert "calls no callbacks" in log


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("job", "modules", "name"),
    [
        (LIGHTNING, "lightning.", "_signal_connector"),
        (LIGHTNING, "lightning.", "_PrefetchDataFetcher"),
        (LIGHTNING, "lightning.", "_callback_metrics"),
        (LIGHTNING, "lightning.", "_data_fetcher"),
        (TRAINER, "transformers.trainer", "hp_search_backend"),
        (TRAINER, "transformers.trainer", "model_wrapped"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_adapter_that_cannot_set_itself_up_lets_the_script_train(tmp_path, job, modules, name) -> None:
    log = check_job(job, tmp_path, RENAMING.format(modules=modules, name=name))
    assert "training continues without handover" in log
    assert "handover enabled" not in log
