"""The agent's end of the Unix socket: track the node's ranks and spares and send them commands.

A session outlives its connection: a process that reconnects, even to a new agent, keeps its id. It counts as
lost once its process is gone, or after `RECONNECT_S` without a connection.
"""

import asyncio
import contextlib
import os
import re
import statistics
import sys
import time
from collections import deque
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec

from gridagent.errors import OpFailed, SessionLost
from gridagent.exits.notes import Note, folder_of, remove
from gridagent.exits.tracker import Exits
from gridagent.framing import Unframer, WireError, frame
from gridagent.launcher.spec import LaunchError, Launches
from gridagent.names import job_name_error
from gridagent.telemetry.spool import Spool
from gridagent.users.rights import is_guest, peer_of
from gridagent.wire import (
    WIRE_VERSION,
    Answer,
    Ask,
    Command,
    Farewell,
    Gpu,
    Hello,
    Message,
    Owner,
    Phase,
    Progress,
    RankStatus,
    Reply,
    SpareStatus,
    StepEntry,
)
from gridagent.wire.rehearsal import is_rehearsal

MEDIAN_STEPS = 50
HELLO_S = 10.0
RECONNECT_S = 10.0
SWEEP_S = 0.5
READ_BYTES = 64 << 10
#: How long after its deadline a session's reply is still accepted.
GRACE_S = 2.0
#: The most ended sessions that the status shows.
ENDED_MAX = 64
MARK_BYTES_MAX = 96
MARK = re.compile(r"[0-9]{1,20} [0-9a-f]{64}( begun)?")
#: The most marks of unknown sessions that the status reports.
MARKS_MAX = 32
#: Older marks are useless: their job ended long ago.
MARK_AGE_S_MAX = 7 * 86400.0
#: Session ids become file names.
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}")


class Session:
    """One training process or parked spare."""

    def __init__(self, hello: Hello, pid: int, owner: Owner | None = None) -> None:
        self.owner = owner
        self.id = hello.session
        self.pid = pid
        self.writer: asyncio.StreamWriter | None = None
        self.lost_since_s = 0.0
        self.steps_s: deque[float] = deque(maxlen=MEDIAN_STEPS)
        self.t_step_unix_s = 0.0
        self.loss: float | None = None
        self.gpus: list[int] = []
        self.digests: dict[str, str] = {}
        self.state = "parked"
        self.apply_hello(hello)

    def apply_hello(self, hello: Hello) -> None:
        """Update the session from the process's latest `Hello`."""
        self.role, self.job, self.rank = hello.role, hello.job, hello.rank
        self.world_size, self.epoch, self.step = hello.world_size, hello.epoch, hello.step
        self.facts, self.environment, self.seat = hello.facts, hello.environment, hello.seat
        self.buddy_of, self.protection, self.following = hello.ward, hello.protection, hello.following
        self.gpus = self.gpus or hello.gpus
        if hello.role == "rank":
            self.state = hello.state or "training"

    @property
    def connected(self) -> bool:
        return self.writer is not None

    @property
    def ended(self) -> bool:
        return self.state in ("finished", "lost")

    def advance(self, entries: list[StepEntry]) -> None:
        """Record finished steps."""
        for entry in entries:
            self.steps_s.append(entry.step_s)
            self.step, self.t_step_unix_s = entry.step, entry.t_unix_s
            self.loss = entry.loss if entry.loss is not None else self.loss

    def as_rank(self) -> RankStatus:
        """Return the session as an entry of `NodeStatus.ranks`."""
        return RankStatus(
            job=self.job,
            rank=self.rank,
            world_size=self.world_size,
            session=self.id,
            pid=self.pid,
            epoch=self.epoch,
            step=self.step,
            connected=self.connected,
            state=self.state,
            ward=self.buddy_of,
            t_step_unix_s=self.t_step_unix_s,
            step_s_median=statistics.median(self.steps_s) if self.steps_s else 0.0,
            loss=self.loss,
            gpus=self.gpus,
            digests=self.digests,
            protection=self.protection,
            seat=self.seat,
            owner=self.owner,
        )

    def as_spare(self) -> SpareStatus:
        """Return the session as an entry of `NodeStatus.spares`."""
        return SpareStatus(
            session=self.id,
            pid=self.pid,
            connected=self.connected,
            state=self.state,
            facts=self.facts,
            environment=self.environment,
            following=self.following,
            seat=self.seat,
            gpus=self.gpus,
            owner=self.owner,
        )


AskHandler = Callable[[Session, Ask], Awaitable[Any]]


class Sessions:
    """All sessions of the node.

    Args:
        on_request: Handles a session's requests to the agent.
        successor: Whether an earlier agent used this home, whose sessions may reconnect.
    """

    def __init__(
        self, path: Path, spool: Spool, launches: Launches, on_request: AskHandler, *, successor: bool
    ) -> None:
        self._path = path
        self._marks = path.parent / "marks"
        self.exits = Exits(folder_of(path))
        self._spool = spool
        self._launches = launches
        self._on_request = on_request
        self._server: asyncio.Server | None = None
        self._complete_at_s = time.monotonic() + RECONNECT_S if successor else 0.0
        self._by_id: dict[str, Session] = {}
        # Not from 1: a late reply to a dead agent must not match a command of its successor.
        self._next_id = time.time_ns()
        self._waiting: dict[int, tuple[str, str, asyncio.Future[Reply]]] = {}  #: id -> session, kind, reply
        self._tasks: set[asyncio.Task[None]] = set()
        self._last_warning = ""

    async def start(self) -> None:
        """Delete stale marks and listen on a socket that only its owner can use."""
        for mark in self._marks.glob("*"):
            with contextlib.suppress(OSError):
                if time.time() - mark.stat().st_mtime > MARK_AGE_S_MAX:
                    mark.unlink()
        mask = os.umask(0o177)
        try:
            self._server = await asyncio.start_unix_server(self._serve, self._path)
        finally:
            os.umask(mask)

    async def stop(self) -> None:
        """Close all connections. The processes keep running and reconnect to the next agent."""
        if self._server:
            self._server.close()
        for session in self._by_id.values():
            if session.writer:
                session.writer.close()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._path.unlink(missing_ok=True)

    @property
    def complete(self) -> bool:
        """Whether the sessions of an earlier agent have had time to reconnect."""
        return time.monotonic() >= self._complete_at_s

    def locate_gpus(self, index_of: Callable[[str, str], int | None]) -> None:
        """Replace the sessions' guesses by the driver's indices: in a cgroup, every job counts from 0."""
        for session in self._by_id.values():
            if (gpu := session.seat.gpu) and (index := index_of(gpu.uuid, gpu.pci)) is not None:
                session.gpus = [index]

    def last_user(self, gpus: list[int]) -> Gpu | None:
        """Return how the latest process on these GPUs saw its own."""
        return next((s.seat.gpu for s in reversed(self._by_id.values()) if s.gpus == gpus), None)

    def ranks(self) -> list[RankStatus]:
        """Return this node's live and ended ranks, sorted by job and rank."""
        found = [
            session.as_rank() if session.connected else self._with_mark(session.as_rank())
            for session in self._by_id.values()
            if session.role == "rank"
        ]
        return sorted(found, key=lambda rank: (rank.job, rank.rank, rank.session))

    def _with_mark(self, rank: RankStatus) -> RankStatus:
        return msgspec.structs.replace(rank, mark=self._mark(rank.session))

    def marks(self) -> dict[str, str]:
        """Return session -> last fingerprint for the newest sessions that this agent does not know."""
        oldest_unix_s = time.time() - MARK_AGE_S_MAX
        found: list[tuple[float, str]] = []
        with contextlib.suppress(OSError), os.scandir(self._marks) as entries:
            for entry in entries:
                if entry.name in self._by_id or not NAME.fullmatch(entry.name):
                    continue
                with contextlib.suppress(FileNotFoundError):  # its process is exiting
                    if (t_unix_s := entry.stat(follow_symlinks=False).st_mtime) > oldest_unix_s:
                        found.append((t_unix_s, entry.name))
        newest = [name for _, name in sorted(found, reverse=True)[:MARKS_MAX]]
        return {name: mark for name in newest if (mark := self._mark(name))}

    def _mark(self, session: str) -> str:
        """Return a process's last fingerprint (`train/state/fingerprint.py`); "" if there is none."""
        try:
            with open(self._marks / session, "rb", opener=_open_nonblocking) as file:
                mark = file.read(MARK_BYTES_MAX).decode("ascii", errors="replace").strip()
        except OSError:
            return ""
        return mark if MARK.fullmatch(mark) else ""

    def spares(self) -> list[SpareStatus]:
        """Return the live spares."""
        found = [s.as_spare() for s in self._by_id.values() if s.role == "spare" and not s.ended]
        return sorted(found, key=lambda spare: spare.session)

    def get(self, session: str) -> Session:
        """Return a session that has not ended. Raises `SessionLost`."""
        found = self._by_id.get(session)
        if found is None or found.ended:
            raise SessionLost(f"session {session} is not running on this node; check the node's status")
        return found

    def parked_by(self, pid: int) -> Session | None:
        """Return the live spare with this pid, if any."""
        found = (s for s in self._by_id.values() if s.pid == pid and s.role == "spare" and not s.ended)
        return next(found, None)

    def forget_rehearsed(self) -> bool:
        """Drop the sessions of a rehearsal, and their files; return False while one is still connected."""
        found = [s for s in self._by_id.values() if is_rehearsal(s.job) or is_rehearsal(s.seat.slot_of)]
        if any(session.connected for session in found):
            return False
        for session in found:
            if not session.ended:
                self._end(session, "finished", "its rehearsal has ended it")
            del self._by_id[session.id]
            (self._marks / session.id).unlink(missing_ok=True)
            remove(folder_of(self._path), session.id)
        return True

    async def command(self, session: str, kind: str, args: dict[str, Any], deadline_s: float) -> Any:
        """Send a command to a session and return the value of its reply.

        Raises `SessionLost` if its process ends first, `OpFailed` if it refuses, fails or times out.
        """
        target = self.get(session)
        self._next_id += 1
        command = Command(id=self._next_id, kind=kind, args=args, deadline_s=deadline_s)
        future: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self._waiting[command.id] = (session, kind, future)
        try:
            async with asyncio.timeout(deadline_s + GRACE_S):
                while target.writer is None and not future.done():  # until it reconnects or is marked lost
                    await asyncio.wait([future], timeout=SWEEP_S / 5)
                if target.writer and not future.done():
                    await _send(target.writer, command)
                reply = await future
        except ConnectionError:
            raise OpFailed(f"the connection to session {session} broke while sending {kind}") from None
        except TimeoutError:
            raise OpFailed(f"session {session} did not answer {kind} within {deadline_s:.1f} s") from None
        finally:
            del self._waiting[command.id]
        if not reply.ok:
            raise OpFailed(reply.error or f"session {session} failed at {kind} and gave no reason")
        try:
            return _builtin(reply.value)
        except WireError as error:
            raise OpFailed(f"session {session} answered {kind} with {error}") from None

    async def sweep(self) -> None:
        """Mark disconnected sessions as lost once that is certain. Runs until cancelled."""
        while True:
            now_s = time.monotonic()
            for session in list(self._by_id.values()):
                if session.connected and not session.ended:
                    self._follow(session)
                if session.connected or session.ended:
                    continue
                if not _alive(session.pid):
                    self._end(session, "lost", "its process is gone")
                elif now_s - session.lost_since_s > RECONNECT_S:
                    self._end(session, "lost", f"disconnected for {RECONNECT_S:.0f} s")
            self.exits.sweep(self._by_id.keys())
            await asyncio.sleep(SWEEP_S)

    def _follow(self, session: Session) -> None:
        if session.role == "rank" and not is_rehearsal(session.job):  # whose end is no job's death
            self.exits.see(session.as_rank())

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.exits.starts.read()  # `gridagent exec` connects, and may be gone before the next sweep
        session: Session | None = None
        try:
            pid, owner = peer_of(writer.get_extra_info("socket"))
            if is_guest(owner):
                raise WireError(f"a process of {owner} may not be a session of this agent")
            unframer = Unframer(at_agent=True)
            async with asyncio.timeout(HELLO_S) as hello_timeout:
                while data := await reader.read(READ_BYTES):
                    for message in unframer.feed(data):
                        session = self._admit(session, message, pid, owner, writer)
                        hello_timeout.reschedule(None)
                        self._handle_message(session, message)
        except TimeoutError:
            _warn("a process connected but did not identify itself")
        except WireError as error:
            self._log_close(f"a session's connection was closed: {error}")
        except ConnectionError:
            pass  # the same as an end of the stream
        finally:
            if session and session.writer is writer:
                session.writer, session.lost_since_s = None, time.monotonic()
                self._follow(session)
            writer.close()

    def _log_close(self, why: str) -> None:
        """Log why a connection was closed, once for a process that keeps retrying."""
        if why != self._last_warning:
            self._last_warning = why
            _warn(why)

    def _admit(
        self, session: Session | None, message: Message, pid: int, owner: Owner, writer: asyncio.StreamWriter
    ) -> Session:
        """Return this connection's session. Raises `WireError` without a valid `Hello`."""
        if not isinstance(message, Hello):
            if session is None:
                raise WireError(f"expected Hello as the first message, got {type(message).__name__}")
            return session
        if message.wire != WIRE_VERSION:
            raise WireError(f"process {pid} uses wire version {message.wire}, this agent uses {WIRE_VERSION}")
        known = self._by_id.get(message.session)
        if message.role not in ("rank", "spare") or (session and session is not known):
            raise WireError(f"process {pid} changed its session or has the unknown role {message.role!r}")
        if not NAME.fullmatch(message.session):
            raise WireError(f"process {pid} has an invalid session id {message.session!r}")
        if message.role == "rank":
            _check_job(message.job, pid)
        if known and known.pid != pid:
            raise WireError(f"process {pid} claims the session of process {known.pid}")
        return self._attach(known, message, pid, owner, writer)

    def _attach(
        self, known: Session | None, hello: Hello, pid: int, owner: Owner, writer: asyncio.StreamWriter
    ) -> Session:
        if known is None or known.ended:
            session = self._by_id[hello.session] = Session(hello, pid, owner)
            session.gpus = session.gpus or (known.gpus if known else [])
            if session.role == "spare" and self._launches.is_assigned(session.id):
                session.state = "specialising"  # an earlier agent gave it a rank
            self._forget_ended()
        else:
            session = known
            session.apply_hello(hello)
        if session.writer and session.writer is not writer:
            session.writer.close()
        session.writer = writer
        self._follow(session)
        self._spool.append("session", {"event": "hello", "state": session.state, **_session_fields(session)})
        if session.state == "standing":
            self._spool.flush_now()
        if session.role == "rank":
            self._register_launch(session)
        return session

    def _handle_message(self, session: Session, message: Message) -> None:
        match message:
            case Progress():
                self._progress(session, message)
            case Phase():
                detail = {"handover": message.handover, "phase": message.phase}
                detail["detail"] = _builtin(message.detail)
                self._spool.append("phase", {**_session_fields(session), **detail}, message.t_unix_s)
            case Reply():
                waiting = self._waiting.get(message.id)
                if waiting and waiting[0] == session.id and not waiting[2].done():
                    waiting[2].set_result(message)
            case Ask():
                task = asyncio.ensure_future(self._answer(session, message))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
            case Farewell():
                self._farewell(session, message)

    def _progress(self, session: Session, message: Progress) -> None:
        _check_job(message.job, session.pid)
        if session.role == "spare":  # it has taken over a rank
            session.role, session.state = "rank", "training"
        moved = (session.job, session.rank) != (message.job, message.rank)
        session.job, session.rank = message.job, message.rank
        session.epoch = max(session.epoch, message.epoch)  # an older generation's steps may follow a hello
        session.advance(message.entries)
        if moved:
            self._register_launch(session)
        for entry in message.entries:
            values = {
                "job": message.job,
                "rank": message.rank,
                "epoch": message.epoch,
                "step": entry.step,
                "loss": entry.loss,
                "step_s": entry.step_s,
                "grad_norm": entry.grad_norm,
            }
            self._spool.append("progress", values, entry.t_unix_s)

    def _register_launch(self, session: Session) -> None:
        """Register the rank's launch spec on this node, including that of a former spare."""
        try:
            spec = self._launches.take(session.id, session.gpus) or self._launches.get(
                session.job, session.rank
            )
        except (LaunchError, OSError) as error:
            _warn(f"cannot register the launch spec of rank {session.rank}: {error}")
            return
        if spec:
            session.gpus = session.gpus or spec.gpus
            session.world_size = session.world_size or spec.world_size

    def _farewell(self, session: Session, message: Farewell) -> None:
        session.epoch, session.digests = message.epoch or session.epoch, message.digests
        session.step = message.step or session.step
        self._follow(session)
        self.exits.note(session.id, Note(message.reason, time.time()))
        self._end(session, "lost" if message.reason == "failed" else "finished", message.reason)
        if message.reason in ("released", "retired"):  # it holds no rank any more
            self._by_id.pop(session.id, None)

    def _end(self, session: Session, state: str, reason: str) -> None:
        session.state = state
        event = {"event": state, "reason": reason, "step": session.step, "digests": session.digests}
        self._spool.append("session", {**_session_fields(session), **event})
        try:
            if state == "finished" or not _alive(session.pid):  # else it may come back with its rank
                self._launches.forget(session.id)
            live_ranks = {
                (other.job, other.rank)
                for other in self._by_id.values()
                if other.role == "rank" and not other.ended
            }
            # Keep the spec if the rank has only moved to another device of this node.
            if reason == "released" and (session.job, session.rank) not in live_ranks:
                self._launches.drop(session.job, session.rank)
        except (LaunchError, OSError) as error:
            _warn(f"cannot remove the launch spec of {session.job} rank {session.rank}: {error}")
        for command, (owner, kind, future) in self._waiting.items():
            if owner != session.id or future.done():
                continue
            if (kind, reason) in (("release", "released"), ("retire", "retired")):
                future.set_result(Reply(id=command, ok=True, value={}))  # it exited before replying
            else:
                future.set_exception(SessionLost(f"session {session.id} ended: {reason}"))

    def _forget_ended(self) -> None:
        ended = [session for session in self._by_id.values() if session.ended]
        for session in ended[: max(len(ended) - ENDED_MAX, 0)]:
            del self._by_id[session.id]

    async def _answer(self, session: Session, ask: Ask) -> None:
        try:
            answer = Answer(id=ask.id, ok=True, value=await self._on_request(session, ask))
        except (OpFailed, OSError) as error:
            answer = Answer(id=ask.id, ok=False, error=str(error))
        if session.writer:
            with contextlib.suppress(ConnectionError):  # it will retry, or is gone
                await _send(session.writer, answer)


def _open_nonblocking(path: str, flags: int) -> int:
    """Open without blocking, so that a FIFO at the path cannot hang the agent."""
    return os.open(path, flags | os.O_NONBLOCK | os.O_CLOEXEC)


def _check_job(job: str, pid: int) -> None:
    if flaw := job_name_error(job):
        raise WireError(f"process {pid} trains without this agent: {flaw}")


def _builtin(value: Any) -> Any:
    """Convert a session's value to JSON-compatible builtins. Raises `WireError`."""
    try:
        return msgspec.to_builtins(value, builtin_types=(bytes,), str_keys=True)
    except (TypeError, ValueError, RecursionError) as error:
        raise WireError(f"an unsupported value: {error}") from None


def _session_fields(session: Session) -> dict[str, Any]:
    keys = ("role", "job", "rank", "epoch", "pid")
    return {"session": session.id, **{key: getattr(session, key) for key in keys}}


async def _send(writer: asyncio.StreamWriter, message: Message) -> None:
    writer.write(frame(message))
    await writer.drain()


def _alive(pid: int) -> bool:
    """Return whether the process is running; a zombie is not."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(errors="replace")
    except OSError:
        return False
    return stat.rpartition(")")[2].split()[0] not in ("Z", "X")


def _warn(text: str) -> None:
    with contextlib.suppress(OSError):  # the log may be on a full disk
        print(f"gridagent: {ascii(text)[1:-1]}", file=sys.stderr, flush=True)
