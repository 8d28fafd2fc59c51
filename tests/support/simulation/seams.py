"""The ports that a simulated launcher and its controller are passed. No module is patched."""

import asyncio
import contextlib
import logging
import os
import random
import signal
from pathlib import Path
from types import SimpleNamespace

import msgspec

from gridagent.common import journal
from gridagent.wire.runner import STATE_PIPE
from gridctl.client import routes
from gridctl.control import in_folder
from gridctl.control.fleet.ports import Ports as ControllerPorts
from gridctl.control.incidents import digests
from gridctl.errors import GridctlError, NoResponse
from gridctl.home import Home
from gridctl.launch import (
    processes,
)
from gridctl.launch.ports import Ports as LauncherPorts
from gridctl.model.fleet import jobs
from gridctl.ports.agents import READ_S
from support.simulation.agent import Agent, Network
from support.simulation.clock import CLOCK, Future, Loop, Process
from support.simulation.keeping import Bucket, Peers
from support.simulation.machine import LOG, Machine, MountedFolder, own_mount
from support.simulation.runner import run_runner
from support.simulation.script import Training

_CONTROLLER_START_S = 1.5
#: The services that a launched job's recovery depends on. The others need hardware or a scheduler.
_SERVICES = (
    "following node streams",
    "following the allocations of jobs",
    "resuming interrupted runs",
    "recovering jobs",
    "running periodic checks",
    "managing checkpoints",
    "growing jobs",
    "protecting jobs",
    "keeping its own node's status",
)


class World:
    """What all simulated processes share."""

    def __init__(self, folder: Path, training: Training) -> None:
        self.folder = folder
        self.training = training
        self.bucket: Bucket | None = None
        self.files = MountedFolder()
        self.machines: dict[str, Machine] = {}
        self.peers = Peers(self.machines)
        self.listeners = {}  #: the runners' ports
        self.controllers: dict[Path, ControllerProcess] = {}  #: by socket
        self.on_record = lambda: None  #: called after each record of the controller's journal


def _nothing(*_, **__) -> None:
    return None


def begin(seed: int) -> None:
    """Seed all chance, and have the product log into `LOG`. Call it once, in a process of its own."""
    CLOCK.random.seed(seed)
    random.seed(seed)
    logging.basicConfig(handlers=[_ToLog()], level=logging.WARNING, force=True)
    logging.getLogger("gridctl.launch").setLevel(logging.DEBUG)  # at which it logs its threads' errors


class _ToLog(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        LOG.note(f"log: {record.getMessage()}")
        if record.exc_info and not isinstance(record.exc_info[1], OSError | GridctlError):
            CLOCK.errors.append(f"{CLOCK.process.name}: {self.format(record)}")


# ----------------------------------------------------------------------------------------------- the launcher


def launcher_ports(world: World) -> LauncherPorts:
    """Return those of the process that calls it."""
    return LauncherPorts(
        clock=CLOCK,
        files=world.files,
        processes=_Processes(world),
        peers=world.peers,
        environ=CLOCK.process.environ,
        say=_say,
        token_hex=CLOCK.token_hex,
        controller_client=lambda home: contextlib.nullcontext(_client(world, home)),
        folder_log=lambda url, secret: world.bucket.open_log(url, secret),
        scratch=lambda: _scratch(world),
        output_copy=lambda *_: SimpleNamespace(close=_nothing),
        kept_checkpoints=lambda parent, *_: SimpleNamespace(path=parent, close=_nothing),
    )


def _say(*lines: str) -> None:
    for line in lines:
        LOG.note(f"says: {line}")


def _scratch(world: World) -> SimpleNamespace:
    disk = world.folder / "scratch" / str(CLOCK.process.pid)
    disk.mkdir(parents=True)
    return SimpleNamespace(disk=disk, memory=disk, janitor_pid=0, remove=_nothing, keep_if_killed=_nothing)


class Signals(processes.Signals):
    """The real ones, of a simulated process."""

    def _catch(self, numbers) -> None:
        self._process = CLOCK.process
        self._process.handlers |= dict.fromkeys(numbers, self._on_signal)

    def wake(self) -> None:
        self._process.news.set()

    def wait(self, _pipes, timeout_s: float) -> bool:
        self._process.wait_for_news(timeout_s)
        return False


class _Processes:
    descendants = left_by_ranks = list
    end_descendants = _nothing  # they die with the launcher

    def __init__(self, world: World) -> None:
        self._world = world

    def start_daemon(self, words, _log, _environ) -> "_Daemon":
        return _Daemon(self._world, words)

    def start_runner(self, command, environ, state_pipe: int) -> Process:
        pipe = os.dup(state_pipe)
        environ = {**environ, STATE_PIPE: str(pipe)}
        process = Process("runner", CLOCK.process.machine, lambda: run_runner(command, self._world), environ)
        process.on_exit.append(lambda: os.close(pipe))
        return process

    def start_witness(self) -> SimpleNamespace:
        return SimpleNamespace(close=_nothing, pids=[], has_seen_notice=bool)


class _Daemon:
    """An agent's or a controller's process."""

    def __init__(self, world: World, words) -> None:
        if words[0] == "gridagent":
            home = Path(words[2].removeprefix("--home="))
            machine = CLOCK.process.machine
            self._controller = None
            self._process = Process(
                "agent", machine, lambda: Agent(machine, home, world.training, world.machines).serve()
            )
        else:
            self._controller = ControllerProcess(world, Path(words[1]), Path(words[2]), int(words[3]))
            self._process = self._controller.process
        self.poll = self._process.poll

    def last_words(self) -> str:
        return ""

    def stop(self, wait_s: float) -> None:
        if self._controller and wait_s:
            self._controller.loop.call_soon(self._controller.stop.set)
            self._process.ended.wait(wait_s)
        self._process.send_signal(signal.SIGKILL)


# --------------------------------------------------------------------------------------------- the controller


class _Journal(journal.Journal):
    """The controller's, in the job's folder."""

    def __init__(self, world: World, *args) -> None:
        self._world = world
        super().__init__(*args)

    def _write(self, line: bytes) -> None:
        own_mount().write(grows=True)
        record = msgspec.json.decode(line)
        data = record["data"]
        words = (data.get(key) for key in ("what", "step", "state", "title", "text", "why"))
        LOG.note(f"journal: {record['kind']} {' '.join(str(word) for word in words if word)}"[:330])
        self._world.on_record()
        super()._write(line)


class _Controller(in_folder.JobController):
    def _services(self):
        return tuple(
            service for service in super()._services() if service.doing in _SERVICES or not service.tick
        )


class ControllerProcess:
    """The controller of one term."""

    def __init__(self, world: World, folder: Path, socket_file: Path, term: int) -> None:
        self.term = term
        self.loop = Loop()
        self.stop = asyncio.Event()
        self.controller: _Controller | None = None  #: once it listens
        self._home = Home(folder, folder, socket_file=socket_file, files=world.files)
        self._ports = ControllerPorts(
            clock=CLOCK,
            token_hex=CLOCK.token_hex,
            transport=lambda *_: Network(world.machines),
            open_journal=lambda *args: _Journal(world, *args),
            lag_tick_s=1.0,  # at its own rate, that measurement would be a tenth of all wake-ups
        )
        self.process = Process(f"controller {term}", CLOCK.process.machine, self._main)
        world.controllers[socket_file] = self

    def _main(self) -> int:
        CLOCK.sleep(_CONTROLLER_START_S)
        try:
            self.loop.run_until_complete(self._serve())
        except (GridctlError, journal.JournalError, OSError) as error:
            LOG.note(f"exits: {error}")
            return 1
        return 0

    async def _serve(self) -> None:
        own_mount().write(grows=True)  # it copies the journal's last segment
        controller = _Controller(self._home, self._home.job, self.term, self._ports)
        controller.archiver.start = controller.assessor.tick = _nothing  # no recovery depends on either
        try:
            await controller.start()
            self._home.socket.touch()
            self.controller = controller
            await controller.wait_until(self.stop)
        finally:
            await controller.close()

    def ask(self, question, timeout_s: float):
        if self.controller is None or self.process.status is not None:
            raise NoResponse("no controller is running")
        answer = Future()
        self.loop.call_soon(lambda: answer.set_result(question(self.controller)))
        try:
            return answer.result(timeout_s)
        except TimeoutError:
            raise NoResponse("the controller does not answer") from None


def _client(world: World, home: Home):
    """Return what a launcher uses of the controller's API."""

    def health(controller) -> dict:
        return {
            "url": "https://controller",
            "nodes_reachable": sum(n.reachable for n in controller.fleet.nodes.values()),
        }

    def request(route, last_s: float = 0.0, name: str = "", **_):
        questions = {
            id(routes.NODES): lambda fleet: list(fleet.nodes.values()),
            id(routes.JOBS): lambda fleet: jobs(fleet.nodes.values()),
            id(routes.STEPS): lambda fleet: fleet.steps.newest(name),
            id(routes.DIGEST): lambda fleet: digests.gather(
                fleet, CLOCK.unix_s() - last_s, CLOCK.unix_s(), CLOCK.unix_s()
            ),
        }
        return process.ask(lambda controller: questions[id(route)](controller.fleet), READ_S)

    def view(what: str, _kind):
        assert what == "stalls"
        return process.ask(lambda controller: list(controller.fix_inputs.now().stalls.values()), READ_S)

    def call(_method: str, target: str, *_, **options):
        if target == routes.CHECKPOINTS.target():
            raise NoResponse("simulated checkpoints are no files, and have no catalog")
        return process.ask(health, options["read_s"])

    process = world.controllers[home.socket]
    return SimpleNamespace(request=request, view=view, call=call)
