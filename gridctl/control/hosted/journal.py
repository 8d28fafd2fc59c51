"""The journal's own files: their hash chain, and their records for a SIEM."""

import json
import time
from collections import deque
from collections.abc import Iterator
from pathlib import Path

from gridagent.common import journal
from gridagent.common.journal import GENESIS, JournalDamaged, Tail, Verification, read, read_verified
from gridctl.control.hosted.calls import hosted
from gridctl.errors import ConfigError
from gridctl.home import Home

FOLLOW_S = 1.0
#: The record of a large plan would not fit in one answer.
_PART_CHARS = 1 << 20


def journal_of(home: Home) -> Path:
    """Return the journal's folder. Raises `ConfigError` if no controller has ever run in this home."""
    if not home.journal.is_dir():
        raise ConfigError(f"there is no journal in {home.journal}: has a controller run in this home?")
    return home.journal


@hosted
def verify(home: Home) -> Verification:
    """Check every byte of the hash chain."""
    return journal.verify(journal_of(home))


@hosted
def export(home: Home, after: int, from_unix_s: float | None, *, follow: bool) -> Iterator[str]:
    """Yield the chain's damage or "", then the text of the ECS lines; with `follow`, also "" while idle."""
    from gridctl.history.audit.siem import Export

    folder = journal_of(home)
    yield _damage(folder, after)
    tail, converter = Tail(folder, after, damaged=True), Export()
    while True:
        for found in tail.new():
            if from_unix_s is None or found.t_unix_s >= from_unix_s:
                line = json.dumps(converter.ecs(found)) + "\n"
                yield from (line[at : at + _PART_CHARS] for at in range(0, len(line), _PART_CHARS))
        if not follow:
            return
        yield ""
        time.sleep(FOLLOW_S)


def _damage(folder: Path, after: int) -> str:
    """Describe the first break in the hash chain after record `after`, or return ""."""

    first = next(read(folder, after, damaged=True), None)
    try:
        deque(read_verified(folder, after, first.prev if first and after else GENESIS), maxlen=0)
    except JournalDamaged as error:
        return str(error)
    return ""
