"""A runner on a simulated machine: the real one, with simulated ports."""

import itertools
import signal
from pathlib import Path
from types import MappingProxyType, SimpleNamespace

from gridagent.job.status import shell_status
from gridagent.runner import options as runner_options
from gridagent.runner import tree
from gridagent.runner.cancellation import Cancellation
from gridagent.runner.main import Runner
from gridagent.runner.ports import Ports
from gridagent.runner.restarts.activity import Monitor
from gridagent.runner.restarts.checkpoints import CheckpointWatch
from gridagent.runner.restarts.parts import Parts
from gridagent.runner.restarts.placement import WithRestarts
from gridagent.runner.restarts.state_pipe import StatePipe
from gridagent.runner.worker import Worker
from gridagent.wire.runner import STATE_PIPE, Awaited, Rendezvous, RunnerStatus, Stack
from support.simulation.agent import Link
from support.simulation.clock import CLOCK
from support.simulation.live import LiveRank, Spare
from support.simulation.machine import LOG, RUNNERS, own_mount
from support.simulation.script import HOLD_S, LIVE, SOCKETS, Rank, Training

_PARK = ["park"]
_ANSWER_S = 2.0
_PORTS = itertools.count(2000)


def _nothing(*_, **__) -> None:
    return None


def run_runner(command: list[str], world) -> int:
    """Do what `gridagent exec` does under `gridctl launch`."""
    process = CLOCK.process
    environ = process.environ
    words = dict(word.partition("=")[::2] for word in command[: command.index("--")])
    job, host = words["--job"], process.machine.name
    environ |= {"GRIDAGENT_MAX_RESTARTS": words["--max-restarts"], "GRIDAGENT_AUTO_RESUME": "1"}
    environ |= {"GRIDAGENT_JOB": job, "GRIDAGENT_SLOT": job}
    children = _Children(world.training)
    ports = Ports(
        clock=CLOCK,
        process=_OwnProcess(),
        worker=Worker(children, CLOCK, Cancellation(CLOCK, HOLD_S)),
        files=_AgentFiles(Path(words["--home"])),
        environ=environ,
        say=lambda line: LOG.note(f"says: {line}"),
        hold_s=HOLD_S,
    )
    parts = Parts(
        runner_id=CLOCK.random.randbytes(8).hex(),
        host=host,
        command=_UserCommand(environ, world.training.script),
        connect=lambda hello: Link("", hello),
        state_pipe=_StatePipe(int(environ.pop(STATE_PIPE))),
        network=_Network(world.listeners),
        rendezvous=SimpleNamespace(reserve=lambda: Rendezvous(host, next(_PORTS)), release=_nothing),
        monitor=Monitor(_CheckpointWatch("", [], CLOCK), CLOCK, _Probe(children.ranks)),
        storage=SimpleNamespace(
            problem=lambda: "the folder does not answer" if own_mount().is_stalled else ""
        ),
        resume_args=SimpleNamespace(for_start=lambda _: [], note_failure=_nothing),
    )
    is_spare = "--as-spare" in words
    first = RunnerStatus(
        job,
        int(environ["WORLD_SIZE"]),
        "idle",
        local_rank=int(environ["LOCAL_RANK"]),
        resumes=bool(world.training.shards) and not is_spare,
    )
    rank = -1 if is_spare else int(environ["RANK"])
    placement = WithRestarts(ports, parts, runner_options.read_options(environ), first, rank)
    return shell_status(Runner(ports, placement).run())


class _OwnProcess:
    witness = SimpleNamespace(has_seen_notice=bool)
    prepare_exit = _nothing

    def __init__(self) -> None:
        self._process = CLOCK.process
        self.pid = self._process.pid
        self.wake = self._process.news.set

    def catch(self, number: int, handler) -> None:
        self._process.handlers[number] = handler

    def wait(self, timeout_s: float, _child) -> None:
        if timeout_s:
            self._process.wait_for_news(timeout_s)


class _AgentFiles:
    register = unregister = note_start = note_exit = label_output = _nothing

    def __init__(self, home: Path) -> None:
        self.home = SimpleNamespace(launch=home)


class _StatePipe(StatePipe):
    def _write(self, line: str) -> None:
        super()._write(line)
        CLOCK.process.parent.news.set()


class _UserCommand:
    argv = roots = ()
    wrapper = None
    program = ""

    def __init__(self, environ, script) -> None:
        self._environ = environ
        self._script = script

    def has_torch(self) -> bool:
        return self._script.kind != SOCKETS

    def prepare_spare(self, **_):
        return _PARK, dict(self._environ)

    def prepare_rank(self, _job, _world_size, *, resume: bool, more=()):
        return [], {**self._environ, "GRIDAGENT_RESUME": "1" if resume else ""}


class _CheckpointWatch(CheckpointWatch):
    def _scan(self) -> tuple[int, int]:
        own_mount().read()
        CLOCK.sleep(0.02)  # by which the runner paces its scans
        return super()._scan()


class _Network:
    """A `PeerNetwork`. Both ends of a question run in the asker's thread."""

    def __init__(self, listeners: dict) -> None:
        self._listeners = listeners

    def serve(self, answer) -> int:
        port = next(_PORTS)
        self._listeners[CLOCK.process.machine.name, port] = CLOCK.process, answer
        return port

    def ask(self, peer, node: str) -> bytes:
        process, answer = self._listeners[peer.host, peer.port]
        machine = process.machine
        is_refused = process.status is not None and not machine.is_silent
        if not CLOCK.process.machine.reaches(machine, RUNNERS) or process.is_stopped:
            CLOCK.sleep(0.0 if is_refused and not machine.is_on else _ANSWER_S)
            raise TimeoutError
        if is_refused:
            raise ConnectionRefusedError
        return answer(node)

    def for_each(self, work, contacts) -> None:
        for contact in contacts:
            work(contact)


class _Children:
    keep_warm = end_warm = reap_orphans = read_warm_reports = _nothing

    def __init__(self, training: Training) -> None:
        self.ranks: dict[int, Rank] = {}  #: by pid
        self._training = training

    def start(self, command, environ, **_) -> "_Child":
        of_script = LiveRank if self._training.script.kind == LIVE else Rank
        kind = Spare if command == _PARK else of_script
        rank = kind(self._training, CLOCK.process.machine, environ)
        self.ranks[rank.process.pid] = rank
        LOG.note("parks a spare" if kind is Spare else f"starts rank {rank.rank} of attempt {rank.attempt}")
        return _Child(rank, self._training.script)

    def forget(self, child: "_Child") -> str:
        return child.rank.output


class _Probe:
    read_process = _nothing

    def __init__(self, ranks: dict[int, Rank]) -> None:
        self._ranks = ranks

    def traffic(self, pid: int, **_) -> tree.Traffic:
        return tree.Traffic(1, self._ranks[pid].printed_bytes)

    def queued_s(self, _pid: int) -> float:
        return 0.0

    def waits_for_child(self, _pid: int) -> bool:
        return False

    def written_files(self, pid: int) -> dict:
        path = self._ranks[pid].writing
        return {path: (0, int(1e9 * CLOCK.unix_s()))} if path else {}


class _Child:
    """A rank's process, as `Child` and its `Tree` show it."""

    inbox_to_wait_on = is_watched = True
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
        if script.kind == SOCKETS or not rank.collectives or CLOCK.now_s < rank.entered_s + 10:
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
        if number in (signal.SIGSTOP, signal.SIGCONT):
            self.rank.training.suspended_s = CLOCK.now_s
        self.rank.process.send_signal(number)
        return found

    def signal_handlers(self, _number: int) -> bool:
        return False

    def kill(self, _timeout_s: float) -> bool:
        self.send_signal(signal.SIGKILL)
        return True

    def stacks_bytes(self, _pid: int) -> int:
        return 0

    def stacks(self) -> list[Stack]:
        folder = "/site-packages/torch/distributed" if self.rank.in_collective else ""
        return [Stack(self.pid, [f"{folder}/train.py:1 in {self.rank.place}"], "S", is_rank=True)]

    let_survivors_go = divert = _nothing
