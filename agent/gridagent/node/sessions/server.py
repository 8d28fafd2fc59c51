"""The agent's end of the Unix socket: track the node's ranks and spares and send them commands.

A session outlives its connection: a process that reconnects, even to a new agent, keeps its id. It counts as
lost once its process is gone, or after `RECONNECT_S` without a connection.
"""

import asyncio
import contextlib
import functools
import os
import socket
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from io import FileIO
from pathlib import Path
from typing import Any

import msgspec

from gridagent.common.clock import SYSTEM_CLOCK
from gridagent.common.local import last_steps
from gridagent.common.local.framing import FRAME_BYTES_MAX, Unframer, WireError, frame
from gridagent.common.local.names import SESSION_ID, job_name_error
from gridagent.common.notice import print_notice
from gridagent.errors import OpFailed, SessionLost
from gridagent.job.ports import Clock
from gridagent.node.exits import process
from gridagent.node.exits.notes import Note, folder_of, remove
from gridagent.node.sessions import slurm_commands
from gridagent.node.sessions.state import Session, SessionTable, progress_record
from gridagent.node.telemetry.spool import Spool
from gridagent.node.users import allowance
from gridagent.node.users.accounts import Account, Accounts
from gridagent.node.users.claims import flaw_in
from gridagent.node.users.job_folders import remove_if_abandoned
from gridagent.node.users.rights import guest_uid, peer_of
from gridagent.runner.spec import LaunchError, Launches
from gridagent.wire import (
    WIRE_VERSION,
    WITHDRAWN,
    Advanced,
    Answer,
    Ask,
    Command,
    Farewell,
    Hello,
    Message,
    Owner,
    Phase,
    Progress,
    Reply,
    allowed_s,
    plain,
)
from gridagent.wire.rehearsal import is_rehearsal
from gridagent.wire.session import DESCRIPTOR

HELLO_S = 10.0
RECONNECT_S = 10.0
SWEEP_S = 0.5
READ_BYTES = 64 << 10
#: How long after its deadline a session's reply is still accepted.
GRACE_S = 2.0
#: The most ended sessions of one user that the status shows.
ENDED_MAX = 64
#: Between two warnings about one guest.
GUEST_WARNING_S = 10.0
#: What a process may ask without a session.
_OPEN_ASKS = ("status", "start", "slurm")


AskHandler = Callable[[Session, Ask], Awaitable[Any]]


class Sessions(SessionTable):
    """Serves the socket, and keeps the table of sessions up to date.

    Args:
        on_request: Handles a session's requests to the agent.
        successor: Whether an earlier agent used this home, whose sessions may reconnect.
        about_node: Returns what every user may know of the node's status.
        on_start: Answers the request `start` of a guest, or of anyone else.
        accounts: The users' exits. By default they are files beside the socket.
    """

    def __init__(
        self,
        path: Path,
        spool: Spool,
        launches: Launches,
        on_request: AskHandler,
        *,
        successor: bool,
        about_node: Callable[[], dict[str, Any]] = dict,
        on_start: Callable[[dict[str, Any], int | None], Any] = lambda _args, _guest: None,
        accounts: Accounts | None = None,
        clock: Clock = SYSTEM_CLOCK,
    ) -> None:
        super().__init__(Accounts(path) if accounts is None else accounts, clock)
        self._on_start = on_start
        self._path = path
        self._about_node = about_node
        self._spool = spool
        self._launches = launches
        self._on_request = on_request
        self._servers: dict[Path, asyncio.Server] = {}  #: by the folder of their socket
        self._complete_at_s = self.clock.monotonic_s() + RECONNECT_S if successor else 0.0
        # Not from 1: a late reply to a dead agent must not match a command of its successor.
        self._next_id = int(1e9 * clock.unix_s())
        self._waiting: dict[int, tuple[str, str, asyncio.Future[Reply]]] = {}  #: id -> session, kind, reply
        self._advancing: dict[tuple[str, int], Callable[[str], None]] = {}  #: by session and command
        self._tasks: set[asyncio.Task[None]] = set()
        self._last_warning = ""
        self._warned_s: dict[int, float] = {}  #: by guest

    async def start(self) -> None:
        """Listen."""
        await self.listen_in(self._path.parent)

    async def listen_in(self, folder: Path) -> None:
        """Listen for all users if the agent is root, else only for its own. Raises `OSError`."""
        path = folder / self._path.name
        self.accounts.find_at(path)
        path.unlink(missing_ok=True)  # a killed agent's
        with contextlib.ExitStack() as unless_served:
            listener = unless_served.enter_context(socket.socket(socket.AF_UNIX))
            os.fchmod(listener.fileno(), 0o600)
            listener.bind(str(path))
            serve = functools.partial(self._serve, path)
            self._servers[folder] = await asyncio.start_unix_server(serve, sock=listener)
            unless_served.pop_all()
        if os.geteuid() == 0:
            path.chmod(0o666)

    def listens_in(self, folder: Path) -> bool:
        return folder in self._servers

    def leave_abandoned_folders(self) -> None:
        """Remove the folders of Kubernetes Jobs that have long ended."""
        in_use = {account.socket.parent for account in self.accounts}
        for folder in self._servers.keys() - in_use:
            if remove_if_abandoned(folder):
                self._servers.pop(folder).close()

    async def stop(self) -> None:
        """Close all connections. The processes keep running and reconnect to the next agent."""
        for server in self._servers.values():
            server.close()
        for session in self._by_id.values():
            if session.writer:
                session.writer.close()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for folder in self._servers:
            (folder / self._path.name).unlink(missing_ok=True)

    @property
    def complete(self) -> bool:
        """Whether the sessions of an earlier agent have had time to reconnect."""
        return self.clock.monotonic_s() >= self._complete_at_s

    def forget_rehearsed(self) -> bool:
        """Drop the sessions of a rehearsal, and their files; return False while one is still connected."""
        found = [s for s in self._by_id.values() if is_rehearsal(s.job) or is_rehearsal(s.seat.slot_of)]
        if any(session.connected for session in found):
            return False
        for session in found:
            if not session.ended:
                self._end(session, "finished", "its rehearsal has ended it")
            del self._by_id[session.id]
            remove(folder_of(self._path), session.id)
        return True

    async def command(
        self,
        session: str,
        kind: str,
        args: dict[str, Any],
        deadline_s: float,
        on_progress: Callable[[str], None] | None = None,
    ) -> Any:
        """Send a command to a session and return the value of its reply.

        With `on_progress`, the session's progress extends the deadline, and is passed on.
        Raises `SessionLost` if its process ends first, `OpFailed` if it refuses, fails or times out.
        """
        target = self.get(session)
        self._next_id += 1
        command = Command(
            id=self._next_id, kind=kind, args=args, deadline_s=deadline_s, extends=bool(on_progress)
        )
        future: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self._waiting[command.id] = (session, kind, future)
        loop = asyncio.get_running_loop()
        began_s, limit_s = loop.time(), deadline_s

        def advanced(text: str) -> None:
            nonlocal limit_s
            if on_progress and not timeout.expired():
                limit_s = allowed_s(deadline_s, loop.time() - began_s)
                timeout.reschedule(began_s + limit_s + GRACE_S)
                on_progress(text)

        self._advancing[session, command.id] = advanced
        try:
            async with asyncio.timeout(deadline_s + GRACE_S) as timeout:
                while target.writer is None and not future.done():  # until it reconnects or is marked lost
                    await asyncio.wait([future], timeout=SWEEP_S / 5)
                if target.writer and not future.done():
                    await _send(target.writer, command)
                reply = await future
        except ConnectionError as error:
            raise OpFailed(f"the connection to session {session} broke while sending {kind}") from error
        except TimeoutError as error:
            raise OpFailed(f"session {session} did not answer {kind} within {limit_s:.1f} s") from error
        finally:
            del self._waiting[command.id], self._advancing[session, command.id]
        if not reply.ok:
            raise OpFailed(reply.error or f"session {session} failed at {kind} and gave no reason")
        try:
            return _builtin(reply.value)
        except WireError as error:
            raise OpFailed(f"session {session} answered {kind} with {error}") from None

    async def sweep(self) -> None:
        """Mark disconnected sessions as lost once that is certain. Runs until cancelled."""
        while True:
            now_s = self.clock.monotonic_s()
            for session in list(self._by_id.values()):
                if session.connected and not session.ended:
                    self._follow(session)
                    is_stopped = session.role == "rank" and process.state(session.pid) == "T"
                    session.stopped_unix_s = (
                        (session.stopped_unix_s or self.clock.unix_s()) if is_stopped else 0.0
                    )
                if session.connected or session.ended:
                    continue
                if process.has_exited(session.pid):
                    self._end(session, "lost", "its process is gone")
                elif now_s - session.lost_since_s > RECONNECT_S:
                    self._end(session, "lost", f"disconnected for {RECONNECT_S:.0f} s")
            self.accounts.sweep(self._by_id.keys())
            await asyncio.sleep(SWEEP_S)

    def _follow(self, session: Session) -> None:
        if session.role == "rank" and not is_rehearsal(session.job):  # whose end is no job's death
            self.account_of(session).exits.see(session.as_rank())

    async def _serve(self, path: Path, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        guest = None
        try:
            pid, owner = peer_of(writer.get_extra_info("socket"))
            account = self._account_for(guest := guest_uid(owner), path)
            account.allowance.connections += 1
            try:
                await self._read(reader, writer, pid, owner, account)
            finally:
                account.allowance.connections -= 1
        except TimeoutError:
            self._log("a process connected but did not identify itself", guest)
        except ConnectionError:
            pass  # the same as an end of the stream
        except (WireError, OSError) as error:
            self._log(f"a session's connection was closed: {error}", guest)
            if guest is not None:  # who cannot read the agent's log
                writer.write(frame(Answer(id=0, ok=False, error=str(error))))
        finally:
            writer.transport.abort()  # `close` would wait for a peer that does not read

    def _account_for(self, guest: int | None, path: Path) -> Account:
        """Return the account of a user who may open another connection. Raises `WireError` or `OSError`."""
        if guest is None:
            return self.accounts.of(None, path)
        if os.geteuid() != 0:
            raise WireError("only an agent that runs as root serves other users")
        used = Counter[int]()
        for account in self.accounts:
            if account.uid:
                used[account.uid] += account.allowance.connections
        if used[guest] >= allowance.CONNECTIONS_MAX:
            raise WireError(f"this user has {allowance.CONNECTIONS_MAX} connections: end some processes")
        if sum(used.values()) >= allowance.ALL_CONNECTIONS_MAX:
            raise WireError(f"users have {allowance.ALL_CONNECTIONS_MAX} connections: end some processes")
        return self.accounts.open(guest, path)

    async def _read(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        pid: int,
        owner: Owner,
        account: Account,
    ) -> None:
        session: Session | None = None
        bytes_max = FRAME_BYTES_MAX if account.uid is None else allowance.FRAME_BYTES_MAX
        unframer = Unframer(at_agent=True, bytes_max=bytes_max)
        async with _turn(self.clock, account):
            account.exits.starts.read()  # `gridagent exec` connects, and may be gone before the next sweep
        try:
            async with asyncio.timeout(HELLO_S) as hello_timeout:
                while data := await reader.read(READ_BYTES):
                    async with _turn(self.clock, account, len(data)):
                        messages = unframer.feed(data)
                    for message in messages:
                        if session is None and isinstance(message, Ask) and message.kind in _OPEN_ASKS:
                            writer.write(frame(await self._answer_open(account, owner, message)))
                            continue
                        async with _turn(self.clock, account):
                            checked = _checked(message, account.uid)
                            session = self._admit(session, checked, pid, owner, writer, account)
                            hello_timeout.reschedule(None)
                            # The script's next run may have said hello on another connection already.
                            if session.writer is writer or not isinstance(checked, Farewell):
                                self._handle_message(session, checked)
                    if session is None:
                        await writer.drain()
        finally:
            if session and session.writer is writer:
                session.writer, session.lost_since_s = None, self.clock.monotonic_s()
                self._take_unsent_steps(session)
                self._follow(session)

    def _take_unsent_steps(self, session: Session) -> None:
        """Record the last steps of a rank whose connection has ended, before anybody hears of that."""
        with contextlib.suppress(WireError, OSError):
            unsent = session.unsent_steps() if session.role == "rank" and not session.ended else []
            for message in unsent:
                self._handle_message(session, _checked(message, session.guest))
            if unsent:
                session.expect_again(unsent)
                self._spool.flush_now()
        session.close_last_steps()

    async def _answer_open(self, account: Account, owner: Owner, ask: Ask) -> Answer:
        async with _turn(self.clock, account):
            if ask.kind == "start":
                return Answer(ask.id, True, self._on_start(ask.args, account.uid))
            if ask.kind == "status":
                return Answer(ask.id, True, self._status_for(account))
        return Answer(ask.id, True, await slurm_commands.run_for(owner, ask.args))

    def _status_for(self, account: Account) -> dict[str, Any]:
        own = [session for session in self._sessions_of(account.uid) if session.socket == account.socket]
        return {
            **self._about_node(),
            "guest": account.uid,  # a container may map the caller's uid to another
            "ranks": [plain(s.as_rank()) for s in own if s.role == "rank"],
            "spares": [plain(s.as_spare()) for s in own if s.role == "spare" and not s.ended],
            "exits": [plain(ended) for ended in account.exits.recent()],
        }

    def _log(self, text: str, guest: int | None) -> None:
        """Warn once about a process that keeps retrying, and let no guest fill the log."""
        if guest is not None:
            if self.clock.monotonic_s() - self._warned_s.get(guest, float("-inf")) < GUEST_WARNING_S:
                return
            self._warned_s[guest], text = self.clock.monotonic_s(), f"uid {guest}: {text[:500]}"
        if text != self._last_warning:
            self._last_warning = text
            print_notice(ascii(text)[1:-1])

    def _admit(
        self,
        session: Session | None,
        message: Message,
        pid: int,
        owner: Owner,
        writer: asyncio.StreamWriter,
        account: Account,
    ) -> Session:
        """Return this connection's session. Raises `WireError` without a valid `Hello`."""
        if not isinstance(message, Hello):
            if session is None:
                raise WireError(f"expected Hello as the first message, got {type(message).__name__}")
            if session.guest is not None and session.ended and isinstance(message, Farewell):
                raise WireError(f"session {session.id} has ended already")
            return session
        if message.wire != WIRE_VERSION:
            raise WireError(f"process {pid} uses wire version {message.wire}, this agent uses {WIRE_VERSION}")
        if message.role == "rank" and "torch" in message.facts and not message.protection.level:
            raise WireError(f"process {pid} runs a gridagent before 0.4.0: start its job again with this one")
        known = self._by_id.get(message.session)
        roles = ("runner",) if message.runner else ("rank", "spare")
        if message.role not in roles or (session and session is not known):
            raise WireError(f"process {pid} changed its session or has the unknown role {message.role!r}")
        if not SESSION_ID.fullmatch(message.session):
            raise WireError(f"process {pid} has an invalid session id {message.session!r}")
        if message.role != "spare":
            _check_job(message.job, pid)
        if known and (known.pid, known.guest) != (pid, guest_uid(owner)):
            raise WireError(f"process {pid} claims the session of process {known.pid}")
        if (guest := guest_uid(owner)) is not None:
            live = {other.id for other in self._sessions_of(guest) if not other.ended}
            if not account.admit(message.session, pid, live):
                raise WireError(f"this user has {allowance.CONNECTIONS_MAX} sessions: end some processes")
        return self._attach(known, message, pid, owner, writer, account.socket)

    def _attach(
        self,
        known: Session | None,
        hello: Hello,
        pid: int,
        owner: Owner,
        writer: asyncio.StreamWriter,
        path: Path,
    ) -> Session:
        before = known.runner if known and known.writer is writer else None
        followed = known.following if known and known.writer is writer else None
        if known is None or known.ended:
            session = self._by_id[hello.session] = Session(hello, pid, owner, path)
            session.gpus = session.gpus or (known.gpus if known else [])
            if session.role == "spare" and self._launches.is_assigned(session.id):
                session.state = "specialising"  # an earlier agent gave it a rank
            self._forget_ended(session.guest)
        else:
            session = known
            session.apply_hello(hello)
        if session.writer and session.writer is not writer:
            session.writer.close()
            session.close_last_steps()
        session.writer = writer
        if hello.runner and before and hello.runner.state == before.state:  # it says hello every few seconds
            return session
        if hello.following and followed and hello.following.state == followed.state:  # it does in every step
            return session
        self._follow(session)
        state = hello.runner.state if hello.runner else session.state
        event = {"event": "hello", "state": state, **_session_fields(session)}
        if session.protection.resuming:
            event["resuming"] = True
        self._spool.append("session", event)
        if state in ("standing", "failed", "finished") or session.protection.resuming:
            self._spool.flush_now()
        if session.role == "rank" or state == "running":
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
            case Advanced() if advanced := self._advancing.get((session.id, message.id)):
                advanced(message.text)
            case Reply():
                waiting = self._waiting.get(message.id)
                if waiting and waiting[0] == session.id and not waiting[2].done():
                    waiting[2].set_result(message)
            case Ask():
                used = self.account_of(session).allowance
                if session.guest is not None and used.requests >= allowance.REQUESTS_MAX:
                    raise WireError(f"this user has {allowance.REQUESTS_MAX} unanswered requests")
                used.requests += 1
                task = asyncio.ensure_future(self._answer(session, message))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
                task.add_done_callback(lambda _: used.answered())
            case Farewell():
                self._farewell(session, message)

    def _progress(self, session: Session, message: Progress) -> None:
        _check_job(message.job, session.pid)
        if session.role == "spare":  # it has taken over a rank
            session.role, session.state = "rank", "training"
        moved = (session.job, session.rank) != (message.job, message.rank)
        session.job, session.rank = message.job, message.rank
        session.epoch = max(session.epoch, message.epoch)  # an older generation's steps may follow a hello
        entries = session.advance(message.entries)
        session.split = message.split
        if moved:
            self._register_launch(session)
        for entry in entries:
            values = progress_record(message, entry, session.world_size)
            self._spool.append("progress", values, entry.t_unix_s)

    def _register_launch(self, session: Session) -> None:
        """Register the rank's launch spec on this node, including that of a former spare."""
        try:
            if session.guest is not None or session.socket not in (None, self._path):
                folder = self.account_of(session).launch_folder
                self._launches.adopt(
                    folder, session.job, session.rank, None if session.guest is None else session.owner
                )
            spec = self._launches.take(session.id, session.gpus) or self._launches.get(
                session.job, session.rank
            )
            if spec and session.program:
                self._launches.add_program(spec, session.program)
        except (LaunchError, OSError) as error:
            self._log(f"cannot register the launch spec of rank {session.rank}: {error}", session.guest)
            return
        if spec:
            session.gpus = session.gpus or spec.gpus
            session.world_size = session.world_size or spec.world_size

    def _farewell(self, session: Session, message: Farewell) -> None:
        session.epoch, session.digests = message.epoch or session.epoch, message.digests
        session.step = message.step or session.step
        self._follow(session)
        self.account_of(session).exits.note(session.id, Note(message.reason, self.clock.unix_s()))
        self._end(session, "lost" if message.reason == "failed" else "finished", message.reason)
        if message.reason in ("released", "retired", WITHDRAWN):  # it holds no rank any more
            self._by_id.pop(session.id, None)

    def _end(self, session: Session, state: str, reason: str) -> None:
        session.state = state
        session.close_last_steps()
        event = {"event": state, "reason": reason, "step": session.step, "digests": session.digests}
        self._spool.append("session", {**_session_fields(session), **event})
        try:
            if state == "finished" or process.has_exited(session.pid):  # else it may come back with its rank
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
            self._log(
                f"cannot remove the launch spec of {session.job} rank {session.rank}: {error}", session.guest
            )
        for command, (owner, kind, future) in self._waiting.items():
            if owner != session.id or future.done():
                continue
            if (kind, reason) in (("release", "released"), ("retire", "retired")):
                future.set_result(Reply(id=command, ok=True, value={}))  # it exited before replying
            else:
                future.set_exception(SessionLost(f"session {session.id} ended: {reason}"))

    def _forget_ended(self, guest: int | None) -> None:
        ended = [session for session in self._sessions_of(guest) if session.ended]
        for session in ended[: max(len(ended) - ENDED_MAX, 0)]:
            del self._by_id[session.id]

    async def _answer(self, session: Session, ask: Ask) -> None:
        try:
            is_own = ask.kind == last_steps.ASK
            if is_own and not session.connected:
                return
            value = session.share_last_steps() if is_own else await self._on_request(session, ask)
            answer = Answer(id=ask.id, ok=True, value=value)
            if isinstance(answer.value, FileIO):
                with answer.value as file:
                    if session.writer:
                        _send_file(session.writer, ask.id, file)
                return
        except (OpFailed, OSError) as error:
            answer = Answer(id=ask.id, ok=False, error=str(error))
        if session.writer:
            with contextlib.suppress(ConnectionError):  # it will retry, or is gone
                await _send(session.writer, answer)


@contextlib.asynccontextmanager
async def _turn(clock: Clock, account: Account, size_bytes: int = 0) -> AsyncIterator[None]:
    """Let others go first, wait until a guest is within its allowance, and charge it for what follows."""
    if account.uid is not None:
        await asyncio.sleep(0)
        while wait_s := account.allowance.wait_s(clock.monotonic_s()):
            await asyncio.sleep(wait_s)
    began_s = clock.monotonic_s()
    try:
        yield
    finally:
        account.allowance.spend(clock.monotonic_s() - began_s + size_bytes * allowance.BYTE_S, began_s)


def _checked(message: Message, guest: int | None) -> Message:
    """Return as much of a message as the agent takes. Raises `WireError` if a guest may not say it."""
    if guest is None:
        return message
    if isinstance(message, Progress):
        message = msgspec.structs.replace(message, entries=message.entries[-allowance.STEPS_MAX :])
    if flaw := flaw_in(message, guest):
        raise WireError(flaw)
    return message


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
    guest = {} if session.guest is None else {"uid": session.guest}
    return {"session": session.id, **guest, **{key: getattr(session, key) for key in keys}}


def _send_file(writer: asyncio.StreamWriter, number: int, file: FileIO) -> None:
    """Answer a request with a descriptor, which a stream cannot carry. Raises `OSError`."""
    if writer.transport.get_write_buffer_size():  # the frame would overtake what waits there
        raise BlockingIOError("this process has not read the agent's earlier messages")
    data = frame(Answer(id=number, ok=True, value=DESCRIPTOR))
    with writer.get_extra_info("socket").dup() as line:
        writer.write(data[socket.send_fds(line, [data], [file.fileno()]) :])


async def _send(writer: asyncio.StreamWriter, message: Message) -> None:
    writer.write(frame(message))
    await writer.drain()
