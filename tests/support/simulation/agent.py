"""A node's agent, with the real table of sessions, lease and dispatcher; and the connections to it."""

import asyncio
import signal
from pathlib import Path
from types import SimpleNamespace

import msgspec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from gridagent import wire
from gridagent.common.local.agent_link import LinkError
from gridagent.common.local.framing import Unframer
from gridagent.errors import OpFailed, Refused
from gridagent.node.api import BODY_BYTES_MAX
from gridagent.node.checkpoint import keys
from gridagent.node.ops import runners, snapshots
from gridagent.node.ops.cordon import Cordon, Cordons, Uncordon
from gridagent.node.ops.dispatcher import Dispatcher
from gridagent.node.ops.fence import KillRank
from gridagent.node.ops.freeze import Freezes
from gridagent.node.ops.handover import (
    RELAYED,
    Handovers,
    Relay,
    RetireSpare,
    SpecialiseSpare,
    affected_jobs,
    target_session,
)
from gridagent.node.ops.lease import Lease
from gridagent.node.ops.oplog import OpLog
from gridagent.node.sessions.server import Sessions
from gridagent.runner.spec import Launches
from gridagent.wire.batches import STATUS_S, Unpacked
from gridagent.wire.protection import SLOT
from gridctl import __version__
from gridctl.ports.agents import CONNECT_S, READ_S, AgentRefused, AgentTimeout, AgentUnreachable
from support.simulation.clock import CLOCK, Event, Loop, Thread
from support.simulation.machine import AGENT, Machine

_START_S = 1.0
_ROUND_TRIP_S = 0.001
_FETCH_S = 0.2
#: TCP sends an answer again until its link is back, at ever longer intervals.
_RETRANSMIT_S = 10.0
_OFFER = keys.public_key_hex(X25519PrivateKey.from_private_bytes(bytes(32)))
_NOTHING = SimpleNamespace(see=lambda _: None, note=lambda *_: None)


class _NoAccounts:
    """Takes the place of the files in which an agent keeps its users' exits."""

    def __init__(self) -> None:
        self._account = SimpleNamespace(exits=_NOTHING, socket=None)

    def of(self, _guest, _socket=None):
        return self._account


class Spool:
    """The node's records, which outlive its agent's process."""

    def __init__(self, node: str) -> None:
        self._node = node
        self.records: list[wire.StreamRecord] = []
        self.readers: list[asyncio.Future] = []

    def append(self, kind: str, values: dict, t_unix_s: float = 0.0) -> None:
        seq = len(self.records) + 1
        t_unix_s = t_unix_s or CLOCK.unix_s()
        record = wire.StreamRecord(seq=seq, boot="b", t_unix_s=t_unix_s, node=self._node, kind=kind, v=values)
        self.records.append(record)

    def flush_now(self) -> None:
        while self.readers:
            _finish(self.readers.pop(), None)


class Agent:
    """Serves one machine, in the process that calls `serve`. `store` has the job's checkpoints."""

    def __init__(self, machine: Machine, home: Path, store, machines: dict[str, Machine]) -> None:
        self.machine = machine
        self.process = CLOCK.process
        self._home = home
        self._store = store
        self._machines = machines
        before = machine.agent
        self.spool = before.spool if before else Spool(machine.name)
        self.links: list[Link] = before.links if before else []
        self.loop = Loop()
        self.calls: set[asyncio.Future] = set()
        self._beats = 0
        (home / "launch").mkdir(exist_ok=True)
        launches = Launches(home / "launch")
        self.sessions = Sessions(
            home / "socket",
            self.spool,
            launches,
            None,
            successor=bool(before),
            accounts=_NoAccounts(),
            clock=CLOCK,
        )
        self._lease = Lease(home / "lease", CLOCK.monotonic_s, CLOCK.unix_s)
        self._cordons = Cordons(home / "cordon")
        log = OpLog(home / "ops", CLOCK)
        handovers = Handovers(log, machine.name)
        effects = {
            **dict.fromkeys(RELAYED, Relay(self.sessions, handovers)),
            "handover.specialise": SpecialiseSpare(self.sessions, handovers, launches, self._cordons),
            "handover.retire": RetireSpare(self.sessions, handovers),
            "rank.kill": _KillRank(self.sessions),
            **dict.fromkeys((*snapshots.KINDS, "snapshot.offer"), _Snapshots(machine, machines)),
            **dict.fromkeys(runners.KINDS, runners.ToRunner(self.sessions)),
            **dict.fromkeys((f"checkpoint.{verb}" for verb in ("offer", "expect", "load", "drop")), self),
            "node.cordon": Cordon(self._cordons),
            "node.uncordon": Uncordon(self._cordons),
        }
        freezes = Freezes(home / "freezes")
        self._dispatcher = Dispatcher(log, self._lease, freezes, self.spool, effects, allow_damage=False)
        self.process.on_exit += [log.close, self._break_connections]

    @property
    def url(self) -> str:
        return f"https://{self.machine.name}:1"

    def serve(self) -> None:
        CLOCK.sleep(_START_S)
        (self._home / "url").write_text(self.url)
        self.machine.agent = self
        self.links = [link for link in self.links if link.process.status is None]
        for link in self.links:
            Thread(link.connect, process=link.process).start()
        self.loop.run_forever()

    def _break_connections(self) -> None:
        for link in self.links:
            link.connected.clear()
        for call in sorted(self.calls, key=lambda one: one.number) if not self.machine.is_silent else ():
            _finish(call, AgentUnreachable(f"no answer from {self.url}: connection reset"))

    def beat(self) -> None:
        self._beats += 1
        self.spool.append("beat", {"boot": "b", "seq": self._beats})

    def status(self) -> wire.NodeStatus:
        cordon = self._cordons.state
        for link in self.links:
            link.note_if_stopped()
        return wire.NodeStatus(
            node=self.machine.name,
            url=self.url,
            serial=self.machine.name,
            boot_id="b",
            version=__version__,
            now_unix_s=CLOCK.unix_s(),
            request_bytes_max=BODY_BYTES_MAX,
            sources=[],
            cordoned=bool(cordon.owner),
            cordon_owner=cordon.owner,
            cordon_reason=cordon.reason,
            quarantined=cordon.quarantined,
            fence=self._lease.fence,
            lease_holder=self._lease.holder if self._lease.live else "",
            lease_left_s=self._lease.left_s,
            cert_not_after_unix_s=2e9,
            ranks=self.sessions.ranks(),
            runners=self.sessions.runners(),
            spares=self.sessions.spares(),
            series=sorted({one.series for one in self.machine.snapshots}),
            complete=self.sessions.complete,
            shared_store="/shared",
            stream_seq=len(self.spool.records),
        )

    async def answer(self, path: list[str], params: dict, body):
        """Answer a request, as `gridagent/node/api.py` does. Raises `Refused`."""
        match path:
            case ["lease"]:
                return self._lease.acquire(body)
            case ["ops"]:
                return await self._dispatcher.submit(body, "operator", affected_jobs(body, self.sessions))
            case ["ops", op]:
                return await self._dispatcher.wait(op, params["wait_s"])
            case ["checkpoints", where]:
                return self._store.holdings(self.machine.name) if where == "shared" else wire.Holdings()
            case ["launch"]:
                return wire.LaunchSpec(
                    params["job"], params["rank"], self._store.script.world_size, ["python", "train.py"], "/"
                )
            case ["probe"]:
                is_reached = self.machine.reaches(self._machines[params["node"]], AGENT)
                await asyncio.sleep(_ROUND_TRIP_S if is_reached else 1.0)
                result = {"target": params["node"], "rtt_us": 100.0 if is_reached else None}
                self.spool.append("probe", result)
                return result
        raise Refused("not-found", f"a simulated agent has no {'/'.join(path)}")

    # The operations on checkpoints.

    def check(self, _request: wire.OpRequest) -> None:
        """All are valid."""

    async def run(self, request: wire.OpRequest):
        while self.machine.mount.is_stalled and request.kind != "checkpoint.offer":
            await asyncio.sleep(1.0)
        if request.kind == "checkpoint.drop":
            self._store.drop(request.args["checkpoints"].get("shared", []))
        if request.kind == "checkpoint.load":
            args = {"checkpoint": request.args["release"]["terms"]["checkpoint"]}
            loads = (
                self.sessions.command(one, "load", args, request.deadline_s)
                for one in request.args["sessions"]
            )
            return await asyncio.gather(*loads)
        return _OFFER if request.kind == "checkpoint.offer" else None


class _KillRank(KillRank):
    async def run(self, request: wire.OpRequest):
        target_session(request, self._sessions).writer.process.send_signal(signal.SIGKILL)
        return {}


class _Snapshots:
    """The operations on the slots and snapshots in one machine's memory. They are not encrypted."""

    def __init__(self, machine: Machine, machines: dict[str, Machine]) -> None:
        self._machine = machine
        self._machines = machines

    def check(self, _request: wire.OpRequest) -> None:
        """All are valid."""

    async def run(self, request: wire.OpRequest):
        kept = self._machine.snapshots
        if request.kind == "snapshot.list":
            of_series = (one for one in kept if one.series == request.args["series"])
            return [wire.plain(one) for one in of_series if one.tier != SLOT or request.args.get("slots")]
        if request.kind == "snapshot.free":
            kept[:] = [one for one in kept if one.series != request.args["series"]]
        if request.kind == "snapshot.fetch":
            snapshot = msgspec.convert(request.args["snapshot"], wire.Snapshot)
            reader = self._machines[request.args["node"]]
            await asyncio.sleep(_FETCH_S)
            if snapshot not in kept or not self._machine.reaches(reader, AGENT):
                raise OpFailed(f"cannot send {snapshot.name} to {reader.name}")
            reader.fetched.append(snapshot)
        return {}


def _finish(future: asyncio.Future, outcome) -> None:
    if not future.done():
        future.set_result(outcome)


class _Call(asyncio.Future):
    def __init__(self) -> None:
        super().__init__()
        self.number = next(CLOCK.order)


class Network:
    """The controller's `Transport`."""

    def __init__(self, machines: dict[str, Machine]) -> None:
        self._machines = machines

    async def close(self) -> None:
        """No connection is kept."""

    async def _connect(self, url: str) -> Agent:
        machine = self._machines[url.split("/")[2].partition(":")[0]]
        if not CLOCK.process.machine.reaches(machine, AGENT) and (machine.is_on or machine.is_silent):
            await asyncio.sleep(CONNECT_S)
            raise AgentTimeout(f"no answer from {url}: timed out")
        await asyncio.sleep(0)
        if machine.agent is None or machine.agent.process.status is not None:
            await asyncio.sleep(_ROUND_TRIP_S)
            raise AgentUnreachable(f"no answer from {url}: connection refused")
        return machine.agent

    async def call(self, _method, url: str, kind, *, params=None, body=None, read_s=READ_S, **_):
        agent = await self._connect(url)
        path = url.partition("/v1/")[2].split("/")
        if path == ["status"] and not agent.process.is_stopped:
            return agent.status()
        call = _Call()
        caller = CLOCK.process.machine

        async def serve() -> None:
            try:
                answer = (
                    agent.status() if path == ["status"] else await agent.answer(path, params, _copy(body))
                )
                outcome = msgspec.json.decode(msgspec.json.encode(answer), type=kind)
            except Refused as error:
                outcome = AgentRefused(error.code, str(error), 409, held_by=error.held_by)
            except OpFailed as error:
                outcome = AgentRefused("failed", str(error), 500)
            while not (caller.reaches(agent.machine, AGENT) or call.done()):
                await asyncio.sleep(_RETRANSMIT_S)
            _finish(call, outcome)

        agent.calls.add(call)
        agent.loop.call_soon(lambda: agent.loop.create_task(serve()))
        try:
            outcome = await asyncio.wait_for(call, read_s)
        except TimeoutError:
            outcome = AgentTimeout(f"no answer from {url}: timed out")
        finally:
            agent.calls.discard(call)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    async def stream(self, url: str, _node, position, *_):
        agent = await self._connect(url)
        own = CLOCK.process.machine
        loop = asyncio.get_running_loop()
        seq = position.after
        heard_s = CLOCK.monotonic_s()
        while agent.process.status is None or agent.machine.is_silent:
            if own.reaches(agent.machine, AGENT) and not agent.process.is_stopped:
                heard_s = CLOCK.monotonic_s()
                agent.beat()
                records = agent.spool.records[seq:]
                seq += len(records)
                yield Unpacked(records, seq, heard_s, agent.status())
            elif CLOCK.monotonic_s() - heard_s > 60:
                break
            agent.spool.readers.append(news := loop.create_future())
            timer = loop.call_later(STATUS_S, _finish, news, None)
            await news
            timer.cancel()
            if news in agent.spool.readers:
                agent.spool.readers.remove(news)
        raise AgentUnreachable(f"the stream of {url} has ended")


def _copy(body):
    return body and msgspec.json.decode(msgspec.json.encode(body), type=type(body))


class Link:
    """Takes the place of a runner's or a session's connection to its agent, and of the agent's end of it."""

    def __init__(self, _path: str, hello, *, has_steps: bool = True) -> None:
        self.handlers = {}
        self.connected = Event()
        self.process = CLOCK.process
        self._hello = hello
        self._agent: Agent | None = None
        self._session = None
        self._commands: list[Thread] = []

    def start(self) -> None:
        self.process.on_exit.append(self._lose)
        Thread(self._register).start()

    def _register(self) -> None:
        while (agent := self.process.machine.agent) is None:
            CLOCK.sleep(0.5)
        agent.links.append(self)
        self.connect()

    def connect(self) -> None:
        self._agent = self.process.machine.agent
        self._session = None
        if self._agent.process.status is None:
            self.connected.set()
            self.send(self._hello())

    def send(self, message) -> bool:
        if not self.connected.is_set():
            return False
        sessions = self._agent.sessions
        caller = self.process.pid, wire.Owner(0, 0), self, sessions.accounts.of(None)
        self._session = sessions._admit(self._session, message, *caller)
        sessions._handle_message(self._session, message)
        return True

    def request(self, kind: str, *_):
        if kind != "node" or not self.connected.is_set():
            raise LinkError(f"the agent does not answer {kind}")
        return {"cordoned": self._agent.status().cordoned}

    def wait_for_commands(self, timeout_s: float) -> None:
        for thread in self._commands:
            thread.join(timeout_s)

    def close(self, farewell=None) -> None:
        if farewell:
            self.send(farewell)

    def note_if_stopped(self) -> None:
        """Do what the agent's sweep does with the process's state in /proc."""
        if session := self._session:
            is_stopped = session.role == "rank" and self.process.is_stopped and self.process.status is None
            session.stopped_unix_s = (session.stopped_unix_s or CLOCK.unix_s()) if is_stopped else 0.0

    def _lose(self) -> None:
        if self.connected.is_set():
            self.connected.clear()
            self._session.writer = None
            self._session.lost_since_s = CLOCK.monotonic_s()
            if not self._session.ended:
                self._agent.sessions._end(self._session, "lost", "its process is gone")

    # What the agent's table of sessions calls.

    def write(self, frame: bytes) -> None:
        [command] = Unframer(at_agent=False).feed(frame)
        thread = Thread(self._execute, [command], self.process)
        self._commands = [*(one for one in self._commands if one.is_alive()), thread]
        thread.start()

    async def drain(self) -> None:
        """Nothing is buffered."""

    def _execute(self, command: wire.Command) -> None:
        try:
            reply = wire.Reply(command.id, True, self.handlers[command.kind](command.args))
        except (LinkError, OSError) as error:
            reply = wire.Reply(command.id, False, error=str(error))
        self.send(reply)
