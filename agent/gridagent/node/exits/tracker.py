"""Follow the node's ranks until they end, and keep their exits across restarts of the agent and the node."""

import contextlib
import os
import time
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
from msgspec.structs import replace

from gridagent.common.host.fsync import write_file
from gridagent.node.exits import notes, process
from gridagent.node.exits.notes import Note
from gridagent.node.exits.starts import Starts
from gridagent.node.exits.verdict import AFTER_CLOSE_S, judge
from gridagent.node.users.untrusted import files_in
from gridagent.wire import RankStatus
from gridagent.wire.exits import RankExit

EXITS_MAX = 64
KEPT_S = 7 * 86400.0
#: How often a running rank's step is written down, for an agent that starts after the rank has ended.
SAVE_S = 10.0
#: How long to wait for a process's parent to collect and note its status.
STATUS_S = 1.0


class _Stored(msgspec.Struct):
    """The file SESSION.json."""

    exit: RankExit
    pids: list[int] = []  #: the process and its ancestors; []: it has ended, and `exit` is final
    identity: str = ""
    frozen: bool = False  #: another process has its rank


@dataclass
class _Followed:
    stored: _Stored
    pidfd: int | None
    connected: bool = False
    notes: list[Note] = field(default_factory=list)  #: what the agent itself has seen
    saved_s: float = float("-inf")
    gone_s: float | None = None


class Exits:
    """The exits of one user's ranks. If the disk is full they are kept only in memory.

    `folder` has the processes' notes. If it is that of the guest `uid`, the agent writes to `records`.
    """

    def __init__(self, folder: Path, uid: int | None = None, records: Path | None = None) -> None:
        self._notes, self._uid, self._folder = folder, uid, records or folder
        self.starts = Starts(folder, uid)
        self._followed: dict[str, _Followed] = {}
        self._ended: dict[str, RankExit] = {}
        for path in files_in(self._folder, None, ".json"):
            with contextlib.suppress(msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
                self._restore(path.stem, msgspec.json.decode(notes.read_file(path), type=_Stored))

    def recent(self) -> list[RankExit]:
        """Return the newest exits, oldest first."""
        oldest_unix_s = time.time() - KEPT_S
        kept = (ended for ended in self._ended.values() if ended.t_unix_s > oldest_unix_s)
        return sorted(kept, key=lambda ended: ended.t_unix_s)[-EXITS_MAX:]

    def exiting(self) -> list[str]:
        """Return the jobs of which a process has disconnected and has no exit yet."""
        return sorted({f.stored.exit.job for f in self._followed.values() if not f.connected})

    def see(self, rank: RankStatus) -> None:
        """Record a rank's state now. Call it while the process is connected, and as it disconnects."""
        now_unix_s = time.time()
        followed = self._followed.get(rank.session)
        if followed is None and not rank.connected:
            return
        seen = RankExit(
            job=rank.job,
            rank=rank.rank,
            world_size=rank.world_size,
            session=rank.session,
            started_unix_s=followed.stored.exit.started_unix_s if followed else now_unix_s,
            t_unix_s=now_unix_s,
            epoch=rank.epoch,
            step=rank.step,
            t_step_unix_s=rank.t_step_unix_s or (followed.stored.exit.t_step_unix_s if followed else 0.0),
            absent=rank.protection.absent,
            quorum=rank.protection.quorum is not None,
            allocation=rank.seat.home if rank.seat.home.isdecimal() else rank.seat.allocation,
            uid=self._uid,
        )
        if followed is None:
            self._ended.pop(rank.session, None)
            self.starts.has_session(rank)
            stored = _Stored(seen, process.lineage(rank.pid), process.identity(rank.pid))
            followed = self._followed[rank.session] = _Followed(stored, process.open_pidfd(rank.pid))
        followed.stored.exit, followed.stored.frozen = seen, rank.state == "frozen"
        followed.connected = rank.connected
        if rank.state == "training":  # perhaps again, in the script's next run
            followed.notes = [note for note in followed.notes if note.what != "finished"]

    def note(self, session: str, note: Note) -> None:
        """Record what a session has said, or what the agent does to it."""
        if followed := self._followed.get(session):
            followed.notes.append(note)

    def sweep(self, sessions: Collection[str]) -> None:
        """Judge the processes that have ended. `sessions`: all that the agent knows, spares included."""
        now_s, changed = time.monotonic(), False
        for ended in self.starts.sweep(STATUS_S):
            self._ended[ended.session] = ended
            self._save(ended.session, _Stored(ended))
            changed = True
        for session, followed in list(self._followed.items()):
            if self._has_ended(followed, now_s):
                self._end(session)
                changed = True
            elif now_s - followed.saved_s >= SAVE_S:
                followed.saved_s = now_s
                self._save(session, followed.stored)
        if changed:
            self._prune(sessions)

    def _restore(self, session: str, stored: _Stored) -> None:
        if not stored.pids:
            self._ended[session] = stored.exit
            return
        runs = _is_running(stored)
        self._followed[session] = _Followed(stored, process.open_pidfd(stored.pids[0]) if runs else None)
        if not runs:  # its pid may be another process's by now, so the kernel is not asked
            self._end(session)

    def _has_ended(self, followed: _Followed, now_s: float) -> bool:
        if _is_running(followed.stored) or (followed.connected and not followed.stored.identity):
            closed = (note.t_unix_s for note in followed.notes if note.what == "finished")
            return any(time.time() - t_unix_s > AFTER_CLOSE_S for t_unix_s in closed)
        if followed.gone_s is None:  # its last messages may still be unread
            followed.gone_s = now_s
        status = process.exit_status(followed.stored.pids[0], followed.pidfd)
        if status is not None:
            followed.notes.append(Note("status", time.time(), status=status))
        return now_s - followed.gone_s >= STATUS_S

    def _end(self, session: str) -> None:
        followed = self._followed.pop(session)
        if followed.pidfd is not None:
            os.close(followed.pidfd)
        seen, pids = followed.stored.exit, followed.stored.pids
        of_parents = [note for pid in pids for note in notes.read(self._notes, str(pid), self._uid)]
        found = [*notes.read(self._notes, session, self._uid), *followed.notes]
        ended = judge(seen, [*found, *(note for note in of_parents if note.t_unix_s >= seen.started_unix_s)])
        if ended is None or followed.stored.frozen:
            with contextlib.suppress(OSError):
                (self._folder / f"{session}.json").unlink()
        else:
            if ended.how == "failed" and ended.code is None and not (ended.signal or followed.gone_s):
                ended = replace(ended, detail="it ended while its agent or its node was down")
            self._ended[session] = ended
            if not self._save(session, _Stored(ended)):
                return  # the next agent needs the notes
        for name in (session, str(pids[0])):
            notes.remove(self._notes, name)

    def _save(self, session: str, stored: _Stored) -> bool:
        """Replace the file, without waiting for the disk: a handover may be waiting for the agent."""
        try:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            write_file(self._folder / f"{session}.json", msgspec.json.encode(stored), None, durable=False)
        except OSError:
            return False
        return True

    def _prune(self, sessions: Collection[str]) -> None:
        """Delete the exits that are no longer reported, and old notes that belong to no known process."""
        self._ended = {ended.session: ended for ended in self.recent()}
        known = {*sessions, *self._followed}
        for path in {*files_in(self._folder, None), *files_in(self._notes, self._uid)}:
            if path.stem in self._ended or (path.stem in known and path.suffix != ".json"):
                continue
            with contextlib.suppress(OSError):
                dropped = path.suffix == ".json" and path.stem not in self._followed
                if dropped or time.time() - path.lstat().st_mtime > KEPT_S:
                    path.unlink()


def _is_running(stored: _Stored) -> bool:
    return bool(stored.identity) and process.identity(stored.pids[0]) == stored.identity
