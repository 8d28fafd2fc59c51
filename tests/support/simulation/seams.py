"""Put simulated parts in the place of those through which the product touches its machine."""

import asyncio
import contextlib
import logging
import os
import random
import secrets
import signal
import socket
from pathlib import Path
from types import SimpleNamespace

import msgspec

from gridagent.common import journal
from gridagent.inject.gridagent_levels import script_checkpoints
from gridagent.wire.runner import STATE_PIPE
from gridctl.client import routes
from gridctl.common import shared_files
from gridctl.control import in_folder
from gridctl.control.fleet.ports import Ports
from gridctl.control.incidents import digests
from gridctl.errors import GridctlError, NoResponse
from gridctl.home import Home
from gridctl.launch import (
    gathering,
    leader,
    membership,
    node,
    own_controller,
    parts,
    reporter,
    runners,
    space,
)
from gridctl.launch import main as launch
from gridctl.model.fleet import jobs
from gridctl.ports.agents import READ_S
from support.simulation.agent import Agent, Network
from support.simulation.clock import CLOCK, THREADING, Future, Loop, Process
from support.simulation.machine import LOG, Machine, MountedFolder, own_mount
from support.simulation.runner import replace_in_runner, run_runner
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
)


class World:
    """What all simulated processes share."""

    def __init__(self, folder: Path, training: Training) -> None:
        self.folder = folder
        self.training = training
        self.files = MountedFolder()
        self.machines: dict[str, Machine] = {}
        self.listeners = {}  #: the runners' ports
        self.controllers: dict[Path, ControllerProcess] = {}  #: by socket
        self.on_record = lambda: None  #: called after each record of the controller's journal


def _nothing(*_, **__) -> None:
    return None


def _stub(**members):
    """Return a class whose objects have these members, and ignore their arguments."""
    return lambda *_, **__: SimpleNamespace(**members)


def install(world: World, seed: int) -> None:
    """Change the product's modules for good. Call it once, in a process of its own."""
    _seed_all(seed)
    _replace_system()
    _replace_folder(world)
    _replace_in_launcher(world)
    replace_in_runner(world)


def _seed_all(seed: int) -> None:
    CLOCK.random.seed(seed)
    random.seed(seed)
    secrets.token_hex = lambda size: random.randbytes(size).hex()


class _ToLog(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        LOG.note(f"log: {record.getMessage()}")
        if record.exc_info and not isinstance(record.exc_info[1], OSError | GridctlError):
            CLOCK.errors.append(f"{CLOCK.process.name}: {self.format(record)}")


def _replace_system() -> None:
    os.getpid = lambda: CLOCK.process.pid
    os.fsync = _nothing
    socket.gethostname = lambda: CLOCK.process.machine.name
    signal.signal = lambda number, handler: CLOCK.process.handlers.update({number: handler})
    signal.set_wakeup_fd = _nothing
    for module in (membership, leader):
        module.threading = THREADING
    for module in (membership, leader, node, reporter, runners, gathering, launch):
        module.say = lambda *lines: [LOG.note(f"says: {line}") for line in lines]
    logging.basicConfig(handlers=[_ToLog()], level=logging.WARNING, force=True)
    logging.getLogger("gridctl.launch").setLevel(logging.DEBUG)  # at which it logs its threads' errors


# ------------------------------------------------------------------------------------------------- the folder


def _through_mount(owner, name: str, before) -> None:
    real = getattr(owner, name)

    def call(*args, **options):
        before(*args)
        return real(*args, **options)

    setattr(owner, name, call)


def _date_starts() -> None:
    """A leader tells a start's age by its file, which the real clock has dated."""
    began_s: dict[int, float] = {}

    def start_file(job, number: int):
        age_s = CLOCK.monotonic_s() - began_s.setdefault(number, CLOCK.monotonic_s())
        return SimpleNamespace(stat=lambda: SimpleNamespace(st_mtime=job.terms.stat().st_mtime - age_s))

    reporter.start_file = start_file


def _replace_folder(world: World) -> None:
    def before_scan(_folder: str) -> None:
        own_mount().read()
        CLOCK.sleep(0.01)  # by which the runner paces its scans

    _through_mount(shared_files, "names", lambda *_: own_mount().read())
    _through_mount(shared_files, "read", lambda *_: own_mount().read())
    _through_mount(shared_files, "_write", lambda path, *_: own_mount().write(grows=not os.path.exists(path)))
    _through_mount(script_checkpoints, "_entries", before_scan)
    _date_starts()
    real_check = space.SpaceCheck.__init__

    def make_check(check: space.SpaceCheck, *args) -> None:
        real_check(check, *args)
        check._file = SimpleNamespace(write_bytes=lambda _: own_mount().write(grows=True), unlink=_nothing)

    space.SpaceCheck.__init__ = make_check
    space._NEEDED_BYTES = 1


# ----------------------------------------------------------------------------------------------- the launcher


class Signals(node.Signals):
    """The real ones, with a simulated wait."""

    def __init__(self) -> None:
        super().__init__()
        self._process = CLOCK.process

    def wake(self) -> None:
        self._process.news.set()


class _Daemon:
    """An agent's or a controller's process."""

    def __init__(self, world: World, words, _log, environ) -> None:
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


def _replace_in_launcher(world: World) -> None:
    def make_scratch():
        disk = world.folder / "scratch" / str(os.getpid())
        disk.mkdir(parents=True)
        return SimpleNamespace(
            disk=disk, memory=disk, janitor_pid=0, remove=_nothing, keep_if_killed=_nothing
        )

    def start_runner(command, *, env, pass_fds, **_) -> Process:
        pipe = os.dup(pass_fds[0])
        environ = {**env, STATE_PIPE: str(pipe)}
        process = Process(
            "runner", CLOCK.process.machine, lambda: run_runner(command, world.training), environ
        )
        process.on_exit.append(lambda: os.close(pipe))
        return process

    def select(_readers, _writers, _errors, timeout_s):
        CLOCK.process.wait_for_news(timeout_s)
        return [], [], []

    node.Scratch = make_scratch
    node.OutputCopy = _stub(close=_nothing)
    node.KeptCheckpoints = lambda parent, *_: SimpleNamespace(path=parent, close=_nothing)
    node.Witness = _stub(close=_nothing, pids=[], has_seen_notice=lambda: False)
    node.descendants = node.left_by_ranks = list
    node.end_descendants = _nothing  # they die with the launcher
    node.select = SimpleNamespace(select=select)
    runners.subprocess = SimpleNamespace(Popen=start_runner)
    parts.Daemon = lambda *args: _Daemon(world, *args)
    own_controller.OwnController._client = lambda self: _client(world, self._part.home)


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
        self._ports = Ports(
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


@contextlib.contextmanager
def _client(world: World, home: Home):
    """Yield what a launcher uses of the controller's API."""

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
    with contextlib.suppress(GridctlError):
        yield SimpleNamespace(request=request, view=view, call=call)
