"""Follow a script of `support/jobs/resized` through its sizes, and compare it with an undisturbed run."""

import json
from collections import Counter, defaultdict
from pathlib import Path
from statistics import fmean

import pytest

from support.fleets.agents import wait_for
from support.fleets.reference_run import run_reference, torchrun_line

SCRIPTS = Path(__file__).parents[1] / "jobs" / "resized"
SAMPLES = 192
#: A job grows only after twice the time of its start-up, and then starts once more.
_RESIZE_S = 400.0
#: Checkpoints come often, so that a test need not wait for one.
_POLICY = "[[protect]]\ncheckpoints = 7\n"


def files_of(script: str) -> dict[str, str]:
    """Return the files of a job's folder, by name."""
    sources = {"common.py": SCRIPTS / "common.py", "train.py": SCRIPTS / f"{script}.py"}
    return {name: path.read_text() for name, path in sources.items()} | {".gridctl/policy.toml": _POLICY}


class ResizedTraining:
    """A copy of a script in a folder, and the batches that it has logged there."""

    def __init__(self, folder: Path, script: str, *arguments: str) -> None:
        self.folder = folder
        self.script = script
        self.command = ("python", "train.py", *arguments)
        (folder / "out").mkdir(parents=True, exist_ok=True)
        for name, text in files_of(script).items():
            (folder / name).parent.mkdir(exist_ok=True)
            (folder / name).write_text(text)

    def rows(self) -> list[dict]:
        """Return every batch that was computed, oldest first."""
        files = (self.folder / "out").glob("batches-*.jsonl")
        rows = [json.loads(line) for file in files for line in file.read_text().split("\n")[:-1]]
        return sorted(rows, key=lambda row: row["t_unix_s"])

    def sizes(self) -> list[int]:
        """Return the number of ranks of each attempt that has trained."""
        return list({row["attempt"]: row["ranks"] for row in self.rows()}.values())

    def trains_on(self, ranks: int, steps: int = 5) -> None:
        """Wait until the newest attempt has that size, and has made so many steps."""

        def has_trained() -> bool:
            rows = self.rows()
            newest = [row for row in rows if row["attempt"] == rows[-1]["attempt"]]
            return bool(rows) and rows[-1]["ranks"] == ranks and len({row["step"] for row in newest}) > steps

        wait_for(f"the job trains on {ranks} ranks", has_trained, _RESIZE_S)

    def stop_soon(self) -> None:
        self.stop_at(max(row["step"] for row in self.rows()) + 30)

    def stop_at(self, step: int) -> None:
        (self.folder / "stop.new").write_text(str(step))
        (self.folder / "stop.new").replace(self.folder / "stop")

    def steps(self) -> list[list[dict]]:
        """Return the batches of each step, from the last attempt that has computed it."""
        by_step: dict[int, dict[int, dict]] = defaultdict(lambda: defaultdict(dict))
        for row in self.rows():
            by_step[row["step"]][row["attempt"]][tuple(row["samples"])] = row
        assert sorted(by_step) == list(range(len(by_step)))
        return [list(attempts[max(attempts)].values()) for _, attempts in sorted(by_step.items())]

    def repeated_steps(self, attempt: int) -> int:
        """Return how many steps this attempt has computed that the one before had begun."""
        before, own = (
            {r["step"] for r in self.rows() if r["attempt"] == one} for one in (attempt - 1, attempt)
        )
        return len(before & own)

    def check_same_training(self, folder: Path, full_ranks: int = 4) -> None:
        """Each step has the batches, the rate and the loss that it has under torchrun at the full size."""
        reference = ResizedTraining(folder, self.script, *self.command[2:])
        reference.stop_at(int((self.folder / "stop").read_text()))
        words = torchrun_line(full_ranks, self.command[1:])
        run_reference(words, folder, {"GRIDCTL_DEMO_STEP_S": "0", "OMP_NUM_THREADS": "1"})
        steps, expected = self.steps(), reference.steps()
        assert [_batches(step) for step in steps] == [_batches(step) for step in expected]
        assert [step[0]["rate"] for step in steps] == [step[0]["rate"] for step in expected]
        assert list(map(_loss, steps)) == pytest.approx(list(map(_loss, expected)), abs=1e-4)
        read = [sample for step in steps for row in step for sample in row["samples"]]
        assert len(read) > 2 * SAMPLES
        for first in range(0, len(read) - SAMPLES + 1, SAMPLES):
            assert Counter(read[first : first + SAMPLES]) == Counter(range(SAMPLES))


def _batches(step: list[dict]) -> list[list[int]]:
    return sorted(row["samples"] for row in step)


def _loss(step: list[dict]) -> float:
    return fmean(row["loss"] for row in step)
