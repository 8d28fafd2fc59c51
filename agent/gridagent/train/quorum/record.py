"""The record of who took part in each step: a folder for each run, and in it a file for each replica."""

import logging
import os
from pathlib import Path

import msgspec

from gridagent.train.errors import SessionError
from gridagent.train.quorum.messages import Decision

_log = logging.getLogger("gridagent.train")
_FILES = "replica-*.jsonl"


class QuorumRecorder:
    """Appends the steps that one process learns of. Raises `SessionError` if it cannot create its file."""

    def __init__(self, folder: Path, replica: int, incarnation: int) -> None:
        self._path = folder / f"replica-{replica}-{incarnation}.jsonl"
        try:
            folder.mkdir(parents=True, exist_ok=True)
            self._file = self._path.open("ab", buffering=0)
        except OSError as error:
            raise SessionError(
                f"cannot write the record {self._path}: {error.strerror}. Set GRIDAGENT_QUORUM_RECORD to a"
                " folder that the job can write"
            ) from error

    def write(self, decision: Decision) -> None:
        """Append a step. A full disk ends this file, but not the training: the others record too."""
        if self._file.closed:
            return
        line = msgspec.json.encode(decision) + b"\n"
        try:
            while line:
                line = line[self._file.write(line) :]
        except OSError as error:
            _log.warning("%s ends before step %s: %s", self._path, decision.step, error.strerror)
            self.close()

    def close(self) -> None:
        self._file.close()


def read(folder: str | os.PathLike[str]) -> list[Decision]:
    """Return the steps of a run in order. `folder` is the run's, or holds just one run.

    Raises `SessionError` if the files are damaged, contradict each other, or leave a gap.
    """
    paths = sorted(Path(folder).glob(_FILES)) or sorted(Path(folder).glob(f"*/{_FILES}"))
    if len(runs := sorted({path.parent for path in paths})) > 1:
        raise SessionError(f"{folder} holds the records of {len(runs)} runs: name one, such as {runs[-1]}")
    steps: dict[int, Decision] = {}
    for path in paths:
        for decision in _read_file(path):
            if steps.setdefault(decision.step, decision) != decision:
                raise SessionError(
                    f"{path} contradicts another file on step {decision.step}: keep only one run's files"
                )
    if not steps:
        raise SessionError(f"{folder} holds no recorded step: name the folder with the files {_FILES}")
    if (before_gap := min(step for step in steps if step + 1 not in steps)) < max(steps):
        raise SessionError(f"{folder} lacks step {before_gap + 1}: copy the files of all nodes into it")
    return [steps[step] for step in sorted(steps)]


def _read_file(path: Path) -> list[Decision]:
    try:
        lines = path.read_bytes().split(b"\n")[:-1]  # a killed process may leave half a line
    except OSError as error:
        raise SessionError(f"cannot read {path}: {error.strerror}") from error
    decisions = []
    for number, line in enumerate(lines, 1):
        try:
            decisions.append(decision := msgspec.json.decode(line, type=Decision))
            if not decision.on_time:
                raise ValueError("no gradient is of this step")
        except (msgspec.MsgspecError, ValueError) as error:
            raise SessionError(
                f"{path}, line {number}, is damaged ({error}): remove the file, other replicas have copies"
            ) from None
    return decisions
