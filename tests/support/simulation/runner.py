"""A runner on a simulated machine."""

import itertools
import os
import signal
import socket
import time
from pathlib import Path
from types import MappingProxyType, SimpleNamespace

from gridagent.common.home import AgentConfig
from gridagent.common.home import Home as AgentHome
from gridagent.runner import activity, calls, peers, state_pipe, tree
from gridagent.runner import main as runner
from gridagent.runner import options as runner_options
from gridagent.wire.runner import Awaited, Rendezvous, RunnerStatus, Stack
from support.simulation.agent import Link
from support.simulation.clock import CLOCK, THREADING, Future
from support.simulation.machine import LOG, RUNNERS, own_mount
from support.simulation.script import SOCKETS, Rank, Training


def _nothing(*_, **__) -> None:
    return None


def _stub(**members):
    """Return a class whose objects have these members, and ignore their arguments."""
    return lambda *_, **__: SimpleNamespace(**members)


def run_runner(command: list[str], training: Training) -> int:
    """Do what `gridagent exec` does under `gridctl launch`."""
    words = dict(word.partition("=")[::2] for word in command[: command.index("--")])
    os.environ.update({"GRIDAGENT_MAX_RESTARTS": words["--max-restarts"], "GRIDAGENT_AUTO_RESUME": "1"})
    config = AgentConfig(node=socket.gethostname(), listen=f"{socket.gethostname()}:0")
    place = int(os.environ["WORLD_SIZE"]), "idle"
    resumes = bool(training.shards) and "--as-spare" not in words
    status = RunnerStatus(words["--job"], *place, local_rank=int(os.environ["LOCAL_RANK"]), resumes=resumes)
    options = runner_options.read_options(os.environ)
    argv = command[command.index("--") + 1 :]
    own = runner.Runner(AgentHome(Path(words["--home"])), config, argv, options, status)
    return own.run(-1 if "--as-spare" in words else int(os.environ["RANK"]))


class _Calls(calls.Calls):
    def __init__(self) -> None:
        super().__init__()
        self._process = CLOCK.process

    def put(self, call) -> None:
        self._waiting.append(call)
        self._process.news.set()

    def run_next(self, timeout_s: float, _inbox) -> None:
        if not self._waiting:
            self._process.wait_for_news(timeout_s)
        if self._waiting:
            self._waiting.popleft()()


class _Child:
    """A rank's process, as `Child` and its `Tree` show it."""

    inbox_to_wait_on = True
    level_reports = MappingProxyType({})
    task = ""
    split = None
    is_debugged = was_warm = was_oom_killed = has_lost_session = False
    iteration = (0, None)

    def __init__(self, rank: Rank, script) -> None:
        self.rank = rank
        self.pid = rank.process.pid
        self.tree = self.relay = self.output = self
        self.poll = rank.process.poll
        self.send = rank.process.send_signal
        self._script = script

    @property
    def report(self):
        return self.rank.report

    @property
    def size_bytes(self) -> int:
        return self.rank.printed_bytes

    @property
    def collectives(self) -> tuple[int, bool]:
        if self._script.kind == SOCKETS or not self.rank.collectives:
            return -1, False
        return self.rank.collectives, self.rank.in_collective

    @property
    def step(self) -> int:
        return self.rank.step if self.rank.report.ranks else 0

    @property
    def waiting(self) -> tuple[float, list[Awaited]]:
        rank, script = self.rank, self._script
        if script.kind == SOCKETS or not rank.collectives or time.monotonic() < rank.entered_s + 10:
            return 0.0, []
        name = "barrier" if rank.fate == "deadlock" else "all_reduce"
        return script.timeout_s, [
            Awaited("0", script.world_size, rank.collectives, name)
        ] * rank.in_collective

    def terminate(self) -> None:
        self.send(signal.SIGTERM)

    @property
    def is_terminating(self) -> bool:
        return self.poll() is None

    def processes(self) -> list[tree.Process]:
        process = self.rank.process
        state = "T" if process.is_stopped else "S"
        return [tree.Process(self.pid, state, 0, self.rank.cpu_s)] if process.status is None else []

    def trainers(self, _processes) -> list[int]:
        return [self.pid]

    def send_signal(self, number: int) -> list[tree.Process]:
        found = self.processes()
        self.rank.process.send_signal(number)
        return found

    def signal_handlers(self, _number: int) -> bool:
        return False

    def kill(self, _timeout_s: float) -> bool:
        self.send_signal(signal.SIGKILL)
        return True

    def stacks(self) -> list[Stack]:
        folder = "/site-packages/torch/distributed" if self.rank.in_collective else ""
        return [Stack(self.pid, [f"{folder}/train.py:1 in {self.rank.place}"], "S", is_rank=True)]

    let_survivors_go = divert = _nothing

    def close(self) -> str:
        return self.rank.output


class _Socket:
    """One runner's connection to another's port. Both ends run in the asker's thread."""

    def __init__(self, answerer: peers.Peers | None = None) -> None:
        self._answerer = answerer
        self.sent = self.received = b""

    def __enter__(self):
        return self

    def __exit__(self, *_) -> None:
        """Nothing is open."""

    def makefile(self, _mode: str):
        return self

    settimeout = _nothing

    def read(self, _size: int) -> bytes:
        return self.received

    readline = read

    def sendall(self, data: bytes) -> None:
        self.sent = data
        if self._answerer:
            other = _Socket()
            other.received = data
            self._answerer._answer(other)
            self.received = other.sent


def _replace_runners_network(world) -> None:
    def connect(address: tuple[str, int], timeout_s: float) -> _Socket:
        process, answerer = world.listeners[address]
        machine = process.machine
        is_refused = process.status is not None and not machine.is_silent
        if not CLOCK.process.machine.reaches(machine, RUNNERS) or process.is_stopped:
            time.sleep(0.0 if is_refused and not machine.is_on else timeout_s)
            raise TimeoutError
        if is_refused:
            raise ConnectionRefusedError
        return _Socket(answerer)

    def listen(own: peers.Peers) -> None:
        world.listeners[socket.gethostname(), own.port] = CLOCK.process, own

    ports = itertools.count(2000)
    peers.socket = SimpleNamespace(
        SOCK_STREAM=0,
        getaddrinfo=lambda *_, **__: [[0]],
        create_server=lambda *_, **__: SimpleNamespace(getsockname=lambda: ("", next(ports))),
        create_connection=connect,
    )
    peers.Peers._serve = listen
    peers.ThreadPoolExecutor = _stub(submit=lambda work, *args: work(*args))
    peers.wait = _nothing
    runner.RendezvousPort = lambda host, _: SimpleNamespace(
        reserve=lambda: Rendezvous(host, next(ports)), release=_nothing
    )


def replace_in_runner(world) -> None:
    training = world.training
    ranks: dict[int, Rank] = {}

    def start_child(_command, environ, **_) -> _Child:
        rank = Rank(training, CLOCK.process.machine, environ)
        ranks[rank.process.pid] = rank
        LOG.note(f"starts rank {rank.rank} of attempt {rank.attempt}")
        return _Child(rank, training.script)

    def prepare_rank(_job, _world_size, *, resume: bool, more=()):
        return [], {**os.environ, "GRIDAGENT_RESUME": "1" if resume else ""}

    def write_state(pipe: state_pipe.StatePipe, line: str, real=state_pipe.StatePipe._write) -> None:
        real(pipe, line)
        CLOCK.process.parent.news.set()

    _replace_runners_network(world)
    activity.threading = peers.threading = THREADING
    runner.print_notice = lambda line: LOG.note(f"says: {line}")
    runner.Witness = _stub(close=_nothing, pids=[], has_seen_notice=lambda: False)
    runner.ctypes = state_pipe.ctypes = SimpleNamespace(CDLL=_stub(prctl=_nothing))
    state_pipe.StatePipe._write = write_state
    runner.Future = Future
    runner.router_from = _nothing
    runner.Link = Link
    runner.Calls = _Calls
    runner.Children = _stub(
        start=start_child,
        forget=_Child.close,
        keep_warm=_nothing,
        end_warm=_nothing,
        reap_orphans=_nothing,
        read_warm_reports=_nothing,
    )
    runner.UserCommand = _stub(
        argv=[], folder=None, wrapper=None, roots=[], program="", has_torch=bool, prepare_rank=prepare_rank
    )
    runner.StorageTest = _stub(problem=lambda: "the folder does not answer" if own_mount().is_stalled else "")
    runner.announce = _stub(name="/nowhere/entry")
    runner.announce_start = runner.drain = runner.label = runner.notes.write_child = _nothing
    activity.stacks = SimpleNamespace(file_of=lambda _: "/nowhere/stacks")
    activity.tree = SimpleNamespace(
        traffic=lambda pid, **_: tree.Traffic(1, ranks[pid].printed_bytes),
        queued_s=lambda _: 0.0,
        waits_for_child=lambda _: False,
        read_process=_nothing,
        written_files=lambda pid: {ranks[pid].writing: (0, time.time_ns())} if ranks[pid].writing else {},
    )
