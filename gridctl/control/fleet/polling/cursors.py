"""Store how far each node's stream was read, and what stood against the node then, for the next start."""

import asyncio
import logging
import threading
from collections.abc import Callable
from pathlib import Path

import msgspec

from gridagent.common.clock import SYSTEM_CLOCK
from gridagent.common.identity import write_file
from gridagent.job.ports import Clock
from gridctl.detect.standing import Standing
from gridctl.ports.agents import Position

SAVE_S = 10.0
#: Records per node whose events are read again after a start, for the rules that count over time.
REREAD_RECORDS = 20_000
#: Records read again in full, divided among the nodes.
FLEET_REREAD_RECORDS = 100_000
#: Of what a node recorded while nobody read, at least so many records are read in full: about three minutes.
BACKLOG_RECORDS = 2_000

log = logging.getLogger("gridctl.control")


class Cursor(msgspec.Struct, frozen=True, omit_defaults=True):
    """All findings about a node's records up to `seq` are in the journal."""

    seq: int
    t_unix_s: float  #: the latest of their times: a later record with such a seq is from a new spool
    standing: Standing


class _Stored(msgspec.Struct):
    journal_seq: int
    nodes: dict[str, Cursor]


def first_position(cursor: Cursor | None, newest: int, nodes: int) -> Position:
    """Return where a controller of `nodes` nodes starts to read a stream whose last seq is `newest`."""
    troubled = cursor is not None and bool(cursor.standing.findings)
    full = REREAD_RECORDS if troubled else min(REREAD_RECORDS, FLEET_REREAD_RECORDS // nodes)
    if cursor is None or cursor.seq > newest:
        after = 0 if cursor else max(0, newest - REREAD_RECORDS)
        return Position(after, max(0, newest - full))
    return Position(
        after=max(0, cursor.seq - REREAD_RECORDS),
        thin_until=max(0, cursor.seq - full, newest - max(full, BACKLOG_RECORDS)),
    )


def load_cursors(path: Path, journal_seq: int) -> dict[str, Cursor]:
    """Return the stored cursors; none if they are damaged, or ahead of a journal that was replaced."""
    try:
        stored = msgspec.json.decode(path.read_bytes(), type=_Stored) if path.is_file() else _Stored(0, {})
    except (OSError, ValueError, RecursionError) as error:
        log.warning("cannot read %s, so only the nodes' recent records are read: %s", path, error)
        return {}
    return stored.nodes if stored.journal_seq <= journal_seq else {}


class CursorFile:
    """Writes the cursors. Never raises: with older ones, the next start only reads more."""

    def __init__(
        self,
        path: Path,
        cursors: Callable[[], dict[str, Cursor]],
        journal_seq: Callable[[], int],
        clock: Clock = SYSTEM_CLOCK,
    ) -> None:
        self._clock = clock
        self._path, self._cursors, self._journal_seq = path, cursors, journal_seq
        self._due_s = clock.monotonic_s() + SAVE_S
        self._writing = threading.Lock()  # a cancelled tick's thread may still be at work
        self._failed = False

    async def tick(self) -> None:
        if self._clock.monotonic_s() >= self._due_s:
            self._due_s = self._clock.monotonic_s() + SAVE_S
            await asyncio.to_thread(self._write, self._content())

    def save(self) -> None:
        self._write(self._content())

    def _content(self) -> bytes:
        return msgspec.json.encode(_Stored(self._journal_seq(), self._cursors()))

    def _write(self, content: bytes) -> None:
        failed, self._failed = self._failed, False
        try:
            with self._writing:
                write_file(self._path, content, 0o600)
        except OSError as error:
            self._failed = True
            if not failed:
                log.warning("cannot store the streams' cursors; the next start will read more: %s", error)
