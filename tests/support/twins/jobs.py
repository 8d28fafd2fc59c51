"""The generator: a seed's job, and its files. Nothing here runs a job."""

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from support.twins import architectures, lightning_jobs, loop_jobs, trainer_jobs
from support.twins.options import Dice

_SCRIPTS = Path(__file__).with_name("scripts")
#: Kind -> what draws its settings, and its files. The first file becomes train.py.
KINDS = {
    "trainer": (trainer_jobs, ("with_trainer.py", "tiny_models.py")),
    "lightning": (lightning_jobs, ("with_lightning.py", "pieces.py")),
    "loop": (loop_jobs, ("with_loop.py", "pieces.py", "training.py")),
    "session": (loop_jobs, ("with_session.py", "pieces.py", "training.py")),
}
#: State that no framework saves (scripts/state.py).
_STATE = ("keeps_an_average", "counts_steps", "schedules_a_factor", "reads_files")
#: These look ill, since two runs differ in them, but are sound. gridctl must let such a job finish.
CONTROLS = ("augments_unseeded", "keeps_a_clock")
#: Habits of any script.
HABITS = (
    *_STATE,
    *CONTROLS,
    "reads_its_path",
    "reads_its_place",
    "sets_threads",
    "names_trainer",
    "handles_sigterm",
    "keeps_a_log_open",
    "runs_a_program",
    "saves_at_exit",
    "calls_exit",
    "waits_for_an_evaluation",
    "uploads_at_the_end",
)
#: For the habits that hide much else of a job, or take minutes.
_CHANCES = {"subclass_with_epoch": 0.03, "waits_for_an_evaluation": 0.1, "uploads_at_the_end": 0.1}
_CHANCES |= dict.fromkeys((*_STATE, "stream"), 0.3) | {"augments_unseeded": 0.1}
#: Options that add seconds to each start, of which a job with faults has many, and one with which its nodes
#: would write the same files.
_NOT_WITH_FAULTS = ("torch_compile", "dataloader_multiprocessing_context", "save_on_each_node")
#: With faults, the loops of lower seeds have a `Session`, and the others are saved as they are.
_WATCHED_FROM_SEED = 3000
_DATA_FILES = 9
_LINES_PER_FILE = 17
#: gridctl begins its snapshots and checkpoints within this time.
LONG_S = 28.0
# The output guard can hide what `open` writes, so a spare or a warm-up would not count as a start.
_COUNT_START = """\
if __name__ == "__main__":
    import io, os
    with io.FileIO("../starts", "a") as starts:
        starts.write(os.environ.get("RANK", "none").encode() + b"\\n")
"""


def _data_files() -> dict[str, str]:
    numbers = iter(range(_DATA_FILES * _LINES_PER_FILE))
    return {
        f"weights-{part}.txt": "".join(f"{1 - next(numbers) / 400}\n" for _ in range(_LINES_PER_FILE))
        for part in range(_DATA_FILES)
    }


@dataclass(frozen=True)
class Job:
    """A job that may be healthy: only running it shows."""

    kind: str
    ranks: int
    is_long: bool  #: it has more batches; without faults they wait, so that it trains for `LONG_S`
    habits: list[str]
    settings: dict[str, Any]

    def files(self) -> dict[str, str]:
        script, *modules = KINDS[self.kind][1]
        head = ""
        if "names_trainer" in self.habits:
            head += '"""Trains as the Trainer of transformers or of Lightning would."""\n'
        if "sets_threads" in self.habits:
            head += 'import os; os.environ["OMP_NUM_THREADS"] = "3"\n'
        text = head + _COUNT_START + (_SCRIPTS / script).read_text()
        if self.kind == "lightning":
            text = text.replace("lightning.pytorch", self.settings["package"])
        files = {"train.py": text}
        files |= {name: (_SCRIPTS / name).read_text() for name in ("common.py", "state.py", *modules)}
        files |= _data_files() if "reads_files" in self.habits else {}
        return files | {"job.json": json.dumps(asdict(self) | {"data_files": _DATA_FILES}, indent=1)}

    def write(self, folder: Path) -> None:
        folder.mkdir(parents=True)
        for name, text in self.files().items():
            (folder / name).write_text(text)


def kind_of(seed: int, *, has_faults: bool = False) -> str:
    """Return one of `KINDS`."""
    kind = Dice(str(seed)).weighted("kind", {"trainer": 8, "lightning": 7, "loop": 2, "session": 3})
    return "session" if has_faults and kind == "loop" and seed < _WATCHED_FROM_SEED else kind


def level_of(seed: int) -> str:
    """Return the value for `--protect`. It is no part of the job."""
    return Dice(str(seed)).weighted("protect", {"auto": 6, "checkpoint": 3, "restart": 1})


def draw(seed: int, attempt: int = 0, *, has_faults: bool = False) -> Job:
    """Return a seed's job. If that is not healthy, the next attempt gives one of the same kind."""
    fixed = Dice(str(seed))
    dice = fixed.within(attempt)
    kind = kind_of(seed, has_faults=has_faults)
    source = KINDS[kind][0]
    habits = [habit for habit in (*HABITS, *source.HABITS) if dice.happens(habit, _CHANCES.get(habit, 0.15))]
    if not has_faults:  # all files of such a job are compared
        habits = [habit for habit in habits if habit != "augments_unseeded"]
    settings = source.draw(dice, habits)
    if has_faults and "arguments" in settings:
        arguments = settings["arguments"].items()
        settings["arguments"] = {
            name: value for name, value in arguments if not name.startswith(_NOT_WITH_FAULTS)
        }
    if kind == "trainer":
        settings |= architectures.draw(fixed, dice)
    return Job(
        kind=kind,
        ranks=fixed.weighted("ranks", {2: 1, 1: 1} if has_faults else {2: 5, 1: 1}),
        is_long=has_faults or fixed.happens("long", 0.5),
        habits=habits,
        settings=settings,
    )
