"""Keep the bucket up to date with the host's copy of the folder."""

import contextlib
import hashlib
import re
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from gridagent.job.ports import Thread
from gridctl.common.folder_log import FolderLog, HostRecord, LogEntry, Piece
from gridctl.common.job_folder import JOBS, jobs_in
from gridctl.launch.ports import SYSTEM_PORTS, Ports

#: What a successor needs of each job. Telemetry stays on its nodes.
_KEPT = (
    *("job.json", "lowering.json", "progress.json", "terms/[0-9]*", "starts/*/*.json", "starts/*/nodes/*"),
    *("controller/fleet.toml", "controller/notify.toml", "controller/holder", "controller/trust/**/*"),
)
_JOURNAL = "controller/journal/*.jsonl"
#: A heartbeat in which nothing else has changed is not worth a request.
_BEAT = re.compile(rb'"beat":[0-9]+')
_LOOK_S, BEAT_S = 0.5, 2.0
#: No node takes over sooner than this after the host's last entry.
SILENT_S = 6.0
#: A reader needs at most so many entries.
_ENTRIES_MAX = 300
_LAST_TRY_S = 20.0


class Changes:
    """Finds what has changed in a folder since the last `commit`. Raises `OSError`."""

    def __init__(self, top: Path) -> None:
        self._top = top
        self._sent: dict[str, bytes | tuple[int, int]] = {}  #: a digest; of a journal, its inode and size
        self._found: dict[str, bytes | tuple[int, int]] = {}

    def find(self, *, is_whole: bool) -> tuple[list[Piece], list[str]]:
        """Return the new content, and the files that have gone."""
        sent = {} if is_whole else self._sent
        self._found = {}
        pieces = []
        for pattern in (*_KEPT, _JOURNAL):
            read = self._appended if pattern == _JOURNAL else self._rewritten
            for path in self._top.glob(f"{JOBS}/*/{pattern}"):
                with contextlib.suppress(FileNotFoundError, IsADirectoryError):
                    name = str(path.relative_to(self._top))
                    pieces += read(path, name, sent.get(name))
        return pieces, sorted(sent.keys() - self._found.keys())

    def commit(self) -> None:
        """Note that the result of the last `find` is stored."""
        self._sent = self._found

    def _rewritten(self, path: Path, name: str, before: object) -> list[Piece]:
        content = path.read_bytes()
        self._found[name] = hashlib.sha256(_BEAT.sub(b"", content).rstrip()).digest()
        return [] if self._found[name] == before else [Piece(name, 0, content, path.stat().st_mtime)]

    def _appended(self, path: Path, name: str, before: bytes | tuple[int, int] | None) -> list[Piece]:
        found = path.stat()
        is_same = isinstance(before, tuple) and before[0] == found.st_ino and before[1] <= found.st_size
        offset = before[1] if is_same and before else 0
        with path.open("rb") as file:
            file.seek(offset)
            lines, newline, _unfinished = file.read().rpartition(b"\n")
        self._found[name] = (found.st_ino, offset + len(lines + newline))
        return [Piece(name, offset, lines + newline)] if newline or not is_same else []


class Mirror:
    """One host's part of the log. After `claim`, it works in a thread of its own until `close`.

    Args:
        misses_guest: returns whether some node is unheard, and so may be taking over.
    """

    def __init__(
        self,
        log: FolderLog,
        top: Path,
        host: HostRecord,
        misses_guest: Callable[[], bool],
        ports: Ports = SYSTEM_PORTS,
    ) -> None:
        self._ports = ports
        self._clock = ports.clock
        self.is_deposed = False
        self._log = log
        self._top = top
        self._host = host
        self._misses_guest = misses_guest
        self._changes = Changes(top)
        self._number = self._base = 0
        self._unsure: LogEntry | None = None  #: the bucket may have it, though the put has failed
        self._stored_s = self._stored_unix_s = 0.0
        self._problem = ""
        self._is_closing = ports.clock.event()
        self._threads: list[Thread] = []

    @property
    def stored_s(self) -> float:
        """When the bucket last took an entry of this host's."""
        return self._clock.monotonic_s() - self._silent_s()

    def claim(self, number: int) -> bool:
        """Become the host with the entry after `number`, unless another node has. Raises `OSError`."""
        self._number = number
        self._note_stored()
        self._store(is_due=True)
        if not self.is_deposed:
            self._threads = [self._clock.start_thread(work) for work in (self._run, self._guard)]
        return not self.is_deposed

    def close(self) -> None:
        """Store the rest, and let another node take over at once."""
        self._is_closing.set()
        self._threads[0].join(_LAST_TRY_S)
        if self._threads[0].is_alive() or self._problem:
            self._ports.say(f"the end of the job's history is not stored in {self._log.url}")

    def _run(self) -> None:
        is_last = False
        while not (is_last or self.is_deposed):
            is_last = self._is_closing.wait(_LOOK_S)
            self._host = replace(self._host, has_left=is_last)
            try:
                if self._unsure:
                    self._put(self._unsure)
                self._store(is_due=is_last or self._clock.monotonic_s() - self._stored_s >= BEAT_S)
                self._note_problem("")
            except OSError as error:
                self._note_problem(str(error))

    def _store(self, *, is_due: bool) -> None:
        if self.is_deposed:
            return
        is_whole = not self._base or self._number - self._base >= _ENTRIES_MAX
        pieces, removed = self._changes.find(is_whole=is_whole)
        if not (is_due or pieces or removed):
            return
        base = self._number + 1 if is_whole else self._base
        before = self._base
        self._put(
            LogEntry(
                host=self._host, t_unix_s=self._clock.unix_s(), base=base, pieces=pieces, removed=removed
            )
        )
        if is_whole and before and not self.is_deposed:
            self._log.prune(before)  # somebody may still be reading from there on

    def _put(self, entry: LogEntry) -> None:
        self._unsure = entry
        # After a long pause, a successor may have used the next number, and pruned it again.
        is_late = self._silent_s() > SILENT_S and self._log.newest()[0] > self._number + 1
        if is_late or not self._log.append(self._number + 1, entry):
            self.is_deposed = True
            return
        self._unsure = None
        self._changes.commit()
        self._number += 1
        self._base = entry.base
        self._note_stored()

    def _note_stored(self) -> None:
        self._stored_s = self._clock.monotonic_s()
        self._stored_unix_s = self._clock.unix_s()

    def _silent_s(self) -> float:
        """The steady clock stands still while a virtual machine is paused."""
        return max(self._clock.monotonic_s() - self._stored_s, self._clock.unix_s() - self._stored_unix_s)

    def _guard(self) -> None:
        """Hold the controller back while another node may have taken over unnoticed."""
        while not self._is_closing.wait(_LOOK_S):
            is_held = self.is_deposed or (self._silent_s() > SILENT_S - 2 * _LOOK_S and self._misses_guest())
            with contextlib.suppress(OSError):
                for job in jobs_in(self._top, self._ports.files):
                    if is_held:
                        job.hold_file.touch()
                    else:
                        job.hold_file.unlink(missing_ok=True)

    def _note_problem(self, problem: str) -> None:
        if problem and not self._problem:
            self._ports.say(
                f"the job trains on, but its history and checkpoints are not stored now: {problem}"
            )
        elif self._problem and not problem:
            self._ports.say(f"{self._log.url} answers again")
        self._problem = problem
