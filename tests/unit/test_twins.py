"""The twin test's generator covers the frameworks' lists, and its comparison sees what it must."""

import itertools
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.twins import faults, jobs, seeds
from support.twins.comparison import differences, differing_files
from support.twins.options import Dice, Options
from support.twins.running import Run

#: Runs apart, since the frameworks take seconds to import and stay in the process.
SURVEY = """
import json
from support.twins import architectures, jobs, lightning_jobs, loop_jobs, trainer_jobs

first = [jobs.draw(seed, attempt).files() for seed in range(40) for attempt in range(2)]
for files in first:
    compile(files["train.py"], "train.py", "exec")
drawn = [jobs.draw(seed, has_faults=seed >= 2000) for seed in range(3000)]
never = []
for kind, source in (("trainer", trainer_jobs), ("lightning", lightning_jobs)):
    options = source.arguments()
    wanted = {repr((name, value)) for name in options.listed for value in options.values(name)}
    chosen = [job.settings["arguments"] for job in drawn if job.kind == kind]
    never += wanted - {repr(item) for arguments in chosen for item in arguments.items()}
    never += options.unaccounted()
callbacks = {name for job in drawn for name in job.settings.get("callbacks", ())}
never += lightning_jobs.callbacks().keys() - callbacks
never += loop_jobs.optimizers().keys() - {job.settings.get("optimizer") for job in drawn}
never += set(loop_jobs.schedulers()) - {job.settings.get("scheduler") for job in drawn}
for kind, (source, _) in jobs.KINDS.items():
    habits = {habit for job in drawn if job.kind == kind for habit in job.habits}
    # A plain loop gets no faults, and so no unseeded augmentation.
    never += {*jobs.HABITS, *source.HABITS} - habits - ({"augments_unseeded"} if kind == "loop" else set())
never += architectures.FAMILIES.keys() - {job.settings.get("family") for job in drawn}
print(json.dumps({
    "models": len({job.settings.get("model") for job in drawn}),
    "experts": architectures.names_in("experts"),
    "repeats": first[::2] == [job.files() for job in drawn[:40]],
    "distinct": len({files["job.json"] for files in first}),
    "never": never,
    "optimizers": trainer_jobs.arguments().values("optim"),
}))
"""


@pytest.mark.matrix
def test_seeds_reach_every_option_and_always_give_the_same_jobs() -> None:
    environ = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[1])}
    found = json.loads(subprocess.check_output([sys.executable, "-c", SURVEY], env=environ))
    assert found["never"] == [], "give each new option of a framework values, or a reason to leave it out"
    assert {"adamw_torch", "adafactor", "sgd"} <= set(found["optimizers"])
    assert found["models"] > 200
    assert "mixtral" in found["experts"]
    assert "llama" not in found["experts"]
    assert found["distinct"] == 80
    assert found["repeats"]


def test_choices_depend_neither_on_the_process_nor_on_the_order_of_a_list() -> None:
    assert [jobs.kind_of(seed) for seed in range(4)] == ["session", "trainer", "lightning", "loop"]
    for seed in range(50):
        assert Dice(str(seed)).pick("a", "xyz") == Dice(str(seed)).pick("a", "zyx")


def test_a_new_option_leaves_the_other_choices_of_a_seed_alone() -> None:
    listed = {"a": [1, 2, 3], "c": [True, False]}
    for seed in range(200):
        later = Options({"b": [4, 5], **listed}).draw(Dice(str(seed)), 0.5)
        later.pop("b", None)
        assert later == Options(listed).draw(Dice(str(seed)), 0.5)


def test_excluded_values_are_never_drawn_and_needed_options_always() -> None:
    options = Options(
        listed={"a": [1, 2, 3], "b": [], "c": [7], "new": []},
        excluded={"a=2": "why", "a=3": "", "b": "why"},
        needs={"a=3": {"c": 8}},
    )
    drawn = [options.draw(Dice(str(seed)), 0.5) for seed in range(200)]
    assert {(one.get("a"), one.get("c")) for one in drawn} == {
        (None, None),
        (None, 7),
        (1, None),
        (1, 7),
        (3, 8),
    }
    assert options.unaccounted() == ["new"]


def test_all_kinds_and_levels_occur_together() -> None:
    assert len({(jobs.kind_of(seed), jobs.level_of(seed)) for seed in range(300)}) == 12


def finished(folder: Path, status: int = 0, starts: str = "0", losses: str = "1 2 3") -> Run:
    (folder / "work").mkdir(parents=True)
    (folder / "run.json").write_text(json.dumps({"status": status}))
    (folder / "starts").write_text(starts)
    (folder / "work" / "losses-0.txt").write_text(losses)
    return Run(folder)


@pytest.mark.parametrize(
    ("change", "line"),
    [
        ({"status": 1}, "status: 1, not 0"),
        ({"starts": "0 0"}, "starts: of ranks ['0', '0'], not ['0']"),
        ({"losses": "1 4 3"}, "losses-0: 3 against 3, which part at batch 1"),
        ({"losses": "1 2"}, "losses-0: 2 against 3, which part at batch 2"),
    ],
)
def test_status_starts_and_losses_are_compared(tmp_path, change, line) -> None:
    reference = finished(tmp_path / "reference")
    assert differences(reference, finished(tmp_path / "same")) == []
    assert differences(reference, finished(tmp_path / "other", **change))[0] == line


def test_each_job_gets_two_or_three_faults_in_every_order() -> None:
    drawn = {tuple(fault.kind for fault in faults.draw(seed, 2)) for seed in range(1000)}
    every = itertools.chain(*(itertools.product(("kill", "swap", "SIGTERM"), repeat=n) for n in (2, 3)))
    assert drawn == {kinds for kinds in every if kinds.count("swap") <= 1}


@pytest.mark.parametrize(
    ("habit", "status", "cause", "files", "struck", "verdict"),
    [
        ("", 0, "", {}, 2, "equal"),
        ("", 0, "", {"losses-0.txt": "1 2 2 3"}, 2, "equal"),
        ("", 0, "", {"final-0.txt": "other"}, 2, "wrong"),
        ("", 0, "", {"result.txt": None}, 2, "wrong"),
        ("", 0, "", {}, 1, "error"),
        ("", 1, "no state is whole", {}, 2, "wrong"),
        ("", 75, "no state is whole", {"final-0.txt": None}, 1, "refused"),
        ("", 75, "not in the log", {}, 1, "wrong"),
        ("", 75, "", {}, 1, "wrong"),
        ("keeps_a_clock", 75, "no state is whole", {}, 1, "wrong"),
        ("keeps_a_clock", 0, "", {"final-0.txt": "other"}, 2, "wrong"),
        ("augments_unseeded", 0, "", {"final-0.txt": "other"}, 2, "sound"),
        ("augments_unseeded", 0, "", {"result.txt": None}, 2, "wrong"),
        ("augments_unseeded", 75, "no state is whole", {}, 1, "wrong"),
    ],
)
def test_verdicts_after_faults(tmp_path, habit, status, cause, files, struck, verdict) -> None:
    reference = finished(tmp_path / "reference")
    twin = finished(tmp_path / "twin", status)
    (twin.folder / "output.log").write_text("gridctl: no state is whole")
    for run, changes in ((reference, {}), (twin, files)):
        for name, text in ({"final-0.txt": "weights", "result.txt": "1"} | changes).items():
            if text is not None:
                (run.work / name).write_text(text)
    job = jobs.Job("session", 1, True, [habit], {})
    found = seeds.verdict_after_faults(job, reference, faults.Struck(twin, ["kill"] * struck, 3, cause), 2)
    assert found[0] == verdict


def test_files_are_compared_by_value_apart_from_times(tmp_path) -> None:
    import torch

    def write(name: str, moment: float = 1.0, loss: float = 0.5, runtime: float = 1.0) -> Path:
        folder = tmp_path / name
        (folder / ".gridctl" / name).mkdir(parents=True)
        torch.save({"state": [{"exp_avg": torch.tensor([0.0, moment])}]}, folder / "optimizer.pt")
        (folder / "state.json").write_text(json.dumps([{"loss": loss, "train_runtime": runtime}]))
        return folder

    def names(other: Path) -> list[str]:
        return [line.partition(":")[0] for line in differing_files(reference, other)]

    reference = write("reference")
    assert names(write("slower", runtime=2.0)) == []
    assert names(write("one bit", moment=1 + 2**-23)) == ["optimizer.pt"]
    assert names(write("loss", loss=0.25)) == ["state.json"]
    other = write("other names")
    (other / "state.json").rename(other / "moved.json")
    (other / "optimizer.pt").write_text("torn")
    assert names(other) == ["state.json", "moved.json", "optimizer.pt"]
