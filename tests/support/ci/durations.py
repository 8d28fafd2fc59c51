"""How long the tests take: a total for the CI tests of each file, and each matrix case that has passed."""

from collections.abc import Mapping
from pathlib import Path

from support.ci.tables import read_table, write_table

FILE = ".ci/durations.txt"
_HEADING = "Seconds for the CI tests of a file, or for a matrix case. Written by `pytest --record-durations`."
#: A smaller change is noise, and would only fill the diff.
NOISE_SHARE = 0.25
NOISE_S = 2


def file_of(name: str) -> str:
    return name.partition("::")[0]


def is_case(name: str) -> bool:
    return "::" in name


def read_durations(root: Path) -> dict[str, int]:
    """Return the recorded seconds of the test files that still exist, and of their cases."""
    rows = read_table(root / FILE)
    return {name: int(value) for name, value in rows.items() if (root / file_of(name)).exists()}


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
    write_table(root / FILE, _HEADING, merged(read_durations(root), name, measured_s))
