"""Refuse a loaded checkpoint with which the job would train other layers, or on other data."""

import contextlib
import os
from pathlib import Path

from gridagent.common.local.environment import ATTEMPT
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.train.data.feeds import Feeds
from gridagent.train.injected import (
    ACCEPTS_CHANGES,
    DATA,
    FILES,
    SAVES_FOLDER,
    START_FOLDER,
    TRAINED,
    TRAINING_DATA,
)
from gridagent.train.rank.inventory import RankState
from gridagent.train.variables.variables import describe
from gridagent.wire.checkpoint import NEEDS_SECOND_START

_WAY_ON = "(`--continue` accepts that)"
#: In a rank's note, in place of a checksum: two starts have shown that its data is random.
_RANDOM = "random"


def check(state: RankState, feeds: Feeds, rank: int, *, is_resized: bool) -> None:
    """Raise `CheckpointError` on proof of that, unless the user has accepted changes.

    A batch that differs is no such proof, since augmentation may be unseeded.
    """
    if os.environ.get(ACCEPTS_CHANGES) or is_resized:
        return
    if flags := next((one for one in state.checks.differences if one.part == TRAINED), None):
        raise CheckpointError(f"{flags.text} {_WAY_ON}")
    # If the script reads through the session, any other iterator is rarely the one that it trains on.
    if not feeds.used and (lost := state.variables.lost_places):
        raise CheckpointError(f"it lacks the job's place in the data: {describe(lost[0])} {_WAY_ON}")
    if (changed := _changed_data(state, feeds)) and state.checks.fingerprinter:
        is_random = _is_random(state.checks.fingerprinter.checksum_of_data(), rank)
        if is_random is None:
            raise CheckpointError(f"{changed} is not what the job was reading; {NEEDS_SECOND_START}")
        if not is_random:
            raise CheckpointError(f"{changed} has changed since the job was saved {_WAY_ON}")


def _changed_data(state: RankState, feeds: Feeds) -> str:
    """Return the name of the data that has changed, unless the batch at the job's place is still the same."""
    names = {one.part: one.names for one in state.checks.differences}
    if FILES in names and not feeds.used:
        return f"the file that `{names[FILES][0]}` reads"
    found = feeds.findings()
    has_same_batch = bool(found.verified) and not found.differs
    return "its training data" if TRAINING_DATA in names.get(DATA, ()) and not has_same_batch else ""


def _is_random(checksum: str, rank: int) -> bool | None:
    """Return whether each process has other data; None if that shows only after one more start."""
    if not (folder := os.environ.get(SAVES_FOLDER)):
        return False
    note = Path(folder, f"other-data-{rank}")
    start = os.path.basename(os.environ.get(START_FOLDER, ""))
    attempt = os.environ.get(ATTEMPT, "0")
    words: list[str] = []
    with contextlib.suppress(OSError):
        words = note.read_text().split()
    if words == [_RANDOM]:
        return True
    is_second_start = words[:1] == [start] and words[1:2] != [attempt]
    is_random = is_second_start and words[2:] != [checksum]
    try:
        if is_random or not is_second_start:
            note.write_text(_RANDOM if is_random else f"{start} {attempt} {checksum}")
    except OSError:
        return False
    return is_random if is_second_start else None
