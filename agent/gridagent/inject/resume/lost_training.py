"""How much training gridctl gives up by itself, and what shows that a script is giving up more. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable

#: Rather than give up more training than this, gridctl ends the job with status 75, for a person to decide.
GIVEN_UP_S_MAX = 180.0
#: With these a script can load a checkpoint without opening a file in Python.
UNSEEN_READERS = (
    "azure.storage",
    "botocore",
    "google.cloud.storage",
    "gcsfs",
    "h5py",
    "mlflow",
    "obstore",
    "s3torchconnector",
    "tensorstore",
    "wandb",
)
#: Each run of a script may have a folder of its own, named by the time or by a counter.
_RUN_STAMP = re.compile(r"[0-9]{4}-?[0-9]{2}-?[0-9]{2}[0-9T_:./-]*(?=/)|[0-9]{10,}(?=/)|version_[0-9]+(?=/)")
_LAST_NUMBER = re.compile(r"([0-9]+)([^0-9]*)$")


def repeats_a_save(path: str, earlier: Iterable[str]) -> bool:
    """Return whether a script that writes `path` is at or behind a point at which it has saved before.

    One that skips its finished runs has not read their files either, but goes on to new names.
    """
    series, number = _place_of(path)
    return any(series == other and number <= reached for other, reached in map(_place_of, earlier))


def _place_of(path: str) -> tuple[str, int]:
    plain = _RUN_STAMP.sub("", path)
    found = _LAST_NUMBER.search(plain)
    return (f"{plain[: found.start()]}#{found[2]}", int(found[1])) if found else (plain, 0)


def minutes_text(time_s: float) -> str:
    """Format a time of minutes or hours."""
    return f"{time_s / 3600:.1f} h" if time_s >= 5400 else f"{time_s / 60:.0f} min"
