"""Spool the nodes' telemetry for the history as it arrives, and compact it hourly or when it has grown.

Neither may block the event loop or take disk space from the journal. A thread writes the spool, records that
it cannot write in time are dropped and counted, and compaction runs in a low-priority process.
"""

import asyncio
import contextlib
import logging
import os
import sys
import time
from collections.abc import Callable

from gridagent.wire import StreamRecord
from gridctl.common.tasks import cancel_all
from gridctl.control.archive.taps import TOO_SLOW, Taps
from gridctl.history.storage.spool import Line, Spool, line_of
from gridctl.home import Home

COMPACT_S = 3600.0
#: Soon after the start, since a controller on a laptop may never be an hour old.
FIRST_S = 120.0
#: So much new telemetry is compacted without waiting for the hour.
COMPACT_BYTES = 256 << 20
BATCH_S = 0.25
#: Lines that may wait for the disk (about 70 MB). Beyond this new samples are dropped, at twice this all.
WAITING_MAX = 100_000

log = logging.getLogger("gridctl.control")


class _Waiting:
    """Lines for the spool. Encoding each at once is cheaper than later, and keeps the thread off the GIL."""

    def __init__(self) -> None:
        self.lines: list[Line] = []
        self.lost = 0

    def feed(self, record: StreamRecord) -> None:
        if line := line_of(record):
            if len(self.lines) < (WAITING_MAX if record.kind == "sample" else 2 * WAITING_MAX):
                self.lines.append(line)
            else:
                self.lost += 1

    def lose(self, node: str, last: tuple[int, str, float], count: int) -> None:
        self.lost += count


class TelemetryArchiver:
    """One per controller. Never raises on a full disk."""

    def __init__(self, home: Home, taps: Taps, clock: Callable[[], float] = time.monotonic) -> None:
        self._home = home
        self._taps = taps
        self._clock = clock
        self._spool = Spool(home.spool)
        self._tasks: list[asyncio.Task[None]] = []
        self.child: asyncio.subprocess.Process | None = None  #: the running compaction
        self._due_s = clock() + FIRST_S
        self._due_bytes = COMPACT_BYTES
        self._last_problem = ""

    def start(self) -> None:
        """Start spooling."""
        self._tasks.append(asyncio.create_task(self._spool_forever()))

    async def tick(self) -> None:
        """Start a compaction if one is due, and log a failure of the last one. Call periodically."""
        if self.child is not None:
            if self.child.returncode is None:
                return
            if self.child.returncode:
                log.warning(
                    "history compaction ended with status %s; the journal is not affected",
                    self.child.returncode,
                )
            self.child = None
        if self._clock() < self._due_s and self._spool.offered_bytes < self._due_bytes:
            return
        self._due_s = self._clock() + COMPACT_S
        self._due_bytes = self._spool.offered_bytes + COMPACT_BYTES
        home = (os.fspath(self._home.config), os.fspath(self._home.state))
        self.child = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "gridctl.control.archive.compaction", *home
        )

    async def close(self) -> None:
        """Flush the spool and terminate a running compaction; the next one resumes its work."""
        await cancel_all(*self._tasks)
        self._spool.close()
        if self.child is not None and self.child.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                self.child.terminate()
            await self.child.wait()

    async def _spool_forever(self) -> None:
        self._taps.taps.add(waiting := _Waiting())
        try:
            while True:
                await asyncio.sleep(BATCH_S)
                if lines := waiting.lines:
                    waiting.lines = []
                    await asyncio.to_thread(self._spool.write_lines, lines, time.time())
                if waiting.lost:
                    self._spool.lose(waiting.lost, TOO_SLOW)
                    waiting.lost = 0
                self._log_loss()
        finally:
            self._taps.taps.discard(waiting)

    def _log_loss(self) -> None:
        """Log once when telemetry starts being lost, and once when that ends."""
        why = self._spool.why
        if bool(why) != bool(self._last_problem):
            if why:
                log.warning("dropping telemetry (no other data is affected): %s", why)
            else:
                log.warning("storing telemetry again; lines lost so far: %s", self._spool.lost)
        self._last_problem = why
