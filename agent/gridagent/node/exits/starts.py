"""Follow a rank's process from `gridagent exec` until it has a session: a job may die while it starts."""

import contextlib
import os
import secrets
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
from msgspec.structs import replace

from gridagent.common.host.fsync import write_file
from gridagent.common.local.environment import seat_from_environment
from gridagent.node.exits import notes, process
from gridagent.node.exits.notes import Note
from gridagent.node.exits.verdict import judge
from gridagent.node.users.claims import flaw_in
from gridagent.node.users.untrusted import files_in, runs_as
from gridagent.wire import RankStatus
from gridagent.wire.exits import RankExit
from gridagent.wire.rehearsal import is_rehearsal

#: An end whose status nobody saw is a failure only this early. Later, a script without a session may be done.
STARTUP_S = 600.0
#: How many of a guest's announcements are read, and their size.
_GUEST_STARTS_MAX, _GUEST_BYTES_MAX = 128, 1024


class _Stored(msgspec.Struct):
    """The file PID.start."""

    exit: RankExit
    pid: int
    identity: str


@dataclass
class _Start:
    stored: _Stored
    pidfd: int | None
    seen_running: bool
    notes: list[Note] = field(default_factory=list)
    gone_unix_s: float | None = None


def announce_start(environment: Mapping[str, str], pid: int, error: str = "") -> None:
    """Tell the agent that `pid` is to become the environment's rank, or why it could not. Raises nothing."""
    if is_rehearsal(environment["GRIDAGENT_JOB"]):  # whose end is no job's death
        return
    folder, now_unix_s = notes.folder_of(environment["GRIDAGENT_SOCKET"]), time.time()
    seen = RankExit(
        job=environment["GRIDAGENT_JOB"],
        rank=int(environment["RANK"]),
        world_size=int(environment["WORLD_SIZE"]),
        session=f"start-{secrets.token_hex(8)}",
        started_unix_s=now_unix_s,
        t_unix_s=now_unix_s,
        allocation=seat_from_environment(environment).allocation,
    )
    if error:
        notes.write(folder, str(pid), Note("raised", now_unix_s, error))
    with contextlib.suppress(OSError):
        folder.mkdir(mode=0o700, exist_ok=True)
        stored = _Stored(seen, pid, process.identity(pid))
        write_file(folder / f"{pid}.start", msgspec.json.encode(stored), None, durable=False)


class Starts:
    """The announced processes of this node that have no session yet."""

    def __init__(self, folder: Path, uid: int | None = None) -> None:
        self._folder, self._uid = folder, uid
        self._starts: dict[Path, _Start] = {}

    def read(self) -> None:
        """Follow the processes that were announced since the last call."""
        new = [path for path in files_in(self._folder, self._uid, ".start") if path not in self._starts]
        for path in new if self._uid is None else new[: _GUEST_STARTS_MAX - len(self._starts)]:
            with contextlib.suppress(msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
                data = notes.read_file(path, self._uid)
                stored = msgspec.json.decode(
                    data if self._uid is None else data[:_GUEST_BYTES_MAX], type=_Stored
                )
                if self._uid is not None:
                    if flaw_in(stored.exit, self._uid):
                        continue
                    # The session names a file that the agent writes.
                    stored.exit = replace(stored.exit, session=f"start-{secrets.token_hex(8)}", uid=self._uid)
                    if not runs_as(stored.pid, self._uid):
                        stored.identity = ""
                runs = _runs(stored)
                self._starts[path] = _Start(stored, process.open_pidfd(stored.pid) if runs else None, runs)

    def has_session(self, rank: RankStatus) -> None:
        """Stop following the process that has become this rank, or has started it."""
        self.read()
        pids = process.lineage(rank.pid)
        for path, start in list(self._starts.items()):
            seen = start.stored.exit
            if start.stored.pid in pids or (seen.job, seen.rank) == (rank.job, rank.rank):
                self._drop(path)

    def sweep(self, status_s: float) -> Iterator[RankExit]:
        """Yield the exits of those that ended unfinished. A parent has `status_s` to note the status."""
        self.read()
        now_unix_s = time.time()
        for path, start in list(self._starts.items()):
            if _runs(start.stored):
                continue
            start.gone_unix_s = start.gone_unix_s or now_unix_s
            if (status := process.exit_status(start.stored.pid, start.pidfd)) is not None:
                start.notes.append(Note("status", start.gone_unix_s, status=status))
            if abs(now_unix_s - start.gone_unix_s) >= status_s:
                self._drop(path)
                yield from self._judge(start, start.gone_unix_s)

    def _judge(self, start: _Start, gone_unix_s: float) -> Iterator[RankExit]:
        seen, name = start.stored.exit, str(start.stored.pid)
        found = [
            note for note in notes.read(self._folder, name, self._uid) if note.t_unix_s >= seen.started_unix_s
        ]
        found += start.notes
        t_unix_s = min((note.t_unix_s for note in found if note.what == "status"), default=gone_unix_s)
        ended = judge(replace(seen, t_unix_s=t_unix_s), found)
        # One that was never seen may have had a session while no agent ran, or live in another pid namespace.
        is_early = start.seen_running and t_unix_s - seen.started_unix_s <= STARTUP_S
        if ended and ended.how != "finished" and (found or is_early):
            yield ended

    def _drop(self, path: Path) -> None:
        if (pidfd := self._starts.pop(path).pidfd) is not None:
            os.close(pidfd)
        with contextlib.suppress(OSError):
            path.unlink()


def _runs(stored: _Stored) -> bool:
    return bool(stored.identity) and process.identity(stored.pid) == stored.identity
