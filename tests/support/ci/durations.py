"""How long the tests take: a total for the CI tests of each file, and each matrix case that has passed."""

import os
from collections.abc import Mapping
from pathlib import Path

FILE = ".ci/durations.txt"
_HEADING = "Seconds for the CI tests of a file, or for a matrix case. Written by `pytest --record-durations`."
#: A smaller change is noise, and would only fill the diff.
NOISE_SHARE = 0.25
NOISE_S = 2


def file_of(name: str) -> str:
    return name.partition("::")[0]


def read_durations(root: Path) -> dict[str, int]:
    """Return the recorded seconds of the test files that still exist, and of their cases."""
    file = root / FILE
    lines = file.read_text(encoding="utf-8").splitlines() if file.exists() else []
    rows = (line.split(maxsplit=1) for line in lines if line and not line.startswith("#"))
    return {name: int(value) for value, name in rows if (root / file_of(name)).exists()}


def merged(recorded: Mapping[str, int], name: str, measured_s: float | None) -> dict[str, int]:
    """Return the durations with one more measurement. None removes the name."""
    durations = dict(recorded)
    if measured_s is None:
        durations.pop(name, None)
    elif name not in recorded or abs(measured_s - recorded[name]) > max(
        NOISE_S, NOISE_SHARE * recorded[name]
    ):
        durations[name] = round(measured_s)
    return durations


def record_duration(root: Path, name: str, measured_s: float | None) -> None:
    """Replace the file at once, so that an interrupted run leaves it whole."""
    durations = merged(read_durations(root), name, measured_s)
    lines = [f"# {_HEADING}", *(f"{durations[name]:>4} {name}" for name in sorted(durations))]
    draft = root / f"{FILE}.{os.getpid()}.new"
    draft.write_text("\n".join(lines) + "\n", encoding="utf-8")
    draft.replace(root / FILE)
