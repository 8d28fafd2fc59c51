"""The training script: ranks that meet in a collective after each step, save, pause, and may have a bug."""

import os
import signal
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from gridagent import wire
from gridagent.common.local.agent_link import LinkError
from gridagent.job.status import EXIT_REQUEUE
from gridagent.node.checkpoint import keys
from gridagent.runner.reports import RankReport
from gridagent.wire.levels import CHECKPOINT
from support.simulation.agent import Link
from support.simulation.clock import CLOCK, Event, Process
from support.simulation.machine import LOG, RANKS, Machine

PLAIN = "plain"  #: a loop with torch's collectives
SOCKETS = "sockets"  #: one with sockets of its own
SESSION = "session"  #: one whose `Session` takes our checkpoints
LIVE = "live"  #: one whose `Session` also takes snapshots, and whose dead ranks are replaced
#: How long a rank or a runner waits for a recovery: the product's default.
HOLD_S = 600.0
_LOST_PEER = "RuntimeError: [gloo/transport/tcp/pair.cc:553] Connection closed by peer [10.0.0.1]:1"
_TIMED_OUT = "RuntimeError: [gloo/transport/tcp/unbound_buffer.cc:81] Timed out waiting 1000ms for recv"
_MEETING_S = 600.0
_SAVE_S, _LOAD_S = 1.5, 4.0


@dataclass(kw_only=True)
class Script:
    """What a seed has chosen."""

    kind: str
    world_size: int
    steps: int
    step_s: float
    start_s: float  #: for its imports
    save_every: int
    timeout_s: float | None  #: of its collectives
    pauses: dict[int, tuple[float, bool]] = field(default_factory=dict)  #: step -> how long; on a CPU?
    keeps_one_file: bool = False  #: each save replaces the last
    reads_folder: bool = False  #: for the data of each step
    handles_sigterm: bool = False  #: it exits only between two steps
    resumes: bool = True
    takes_slots: bool = False  #: after each step, if it is `LIVE`
    last_status: int = 0  #: after its last save
    export_s: float = 0.0  #: for which rank 0 works on alone after the last step

    @property
    def has_session(self) -> bool:
        return self.kind in (SESSION, LIVE)


class Attempt(NamedTuple):
    """One set of processes that train together. A restart or a live recovery begins the next."""

    restarts: int = 0
    generation: int = 0  #: the live recoveries since the last restart

    def __str__(self) -> str:
        return f"{self.restarts}.{self.generation}"


FIRST = Attempt()


class Failed(Exception):
    """The script raises an error."""


class PeerFailed(Failed):
    """A collective raises one."""


class Group:
    """The ranks that have met at one address."""

    def __init__(self) -> None:
        self.ranks: dict[int, Rank] = {}

    def wake(self) -> None:
        for rank in self.ranks.values():
            rank.changed.set()


class Training:
    """All ranks that ever ran the script, and what they have saved."""

    def __init__(self, script: Script, folder: Path) -> None:
        self.script = script
        self.folder = folder
        self.ranks: list[Rank] = []
        self.groups: dict[tuple[str, str], Group] = {}
        self.handovers = {}  #: by id
        self.saved_step = 0
        self.shards: list[wire.Shard] = []
        self.written: list[tuple[float, wire.Shard]] = []  #: also those that were removed since
        self.stepped: list[tuple[float, Attempt, int]] = []  #: time, attempt and step, of rank 0
        self.writes: list[tuple[float, Attempt]] = []  #: time and attempt of each write to a checkpoint
        self.has_finished = False
        self.suspended_s = 0.0  #: when a runner last stopped or continued its rank

    def living(self) -> list["Rank"]:
        return [rank for rank in self.ranks if rank.process.status is None and not rank.is_past]

    def wake(self) -> None:
        """Have all ranks look again whether they reach each other."""
        for rank in self.living():
            rank.changed.set()

    def holdings(self, node: str) -> wire.Holdings:
        copies = [wire.Copy(one, f"{one.checkpoint}/{one.rank}", "shared", node) for one in self.shards]
        return wire.Holdings(copies)

    def drop(self, names: list[str]) -> None:
        self.shards = [shard for shard in self.shards if shard.checkpoint not in names]


class Rank:
    """One process of the script. Its attributes are what its runner can see of it."""

    def __init__(self, training: Training, machine: Machine, environ) -> None:
        self.training = training
        self._script = training.script
        self.machine = machine
        self.attempt = FIRST
        self.group = Group()
        self.is_past = False  #: this is a record of a process that has gone on to a later generation
        self.has_left_group = False
        self.began_s = CLOCK.now_s
        self.ended_s = float("inf")
        self.changed = Event()
        self.step = 0
        self.collectives = 0
        self.in_collective = False
        self.entered_s = 0.0  #: its last collective
        self.printed_bytes = 0
        self.writing = ""  #: the file that it has open
        self.place = "import"
        self.output = ""
        self.report = RankReport()
        self.fate = ""  #: "raise", "hang" or "deadlock": what a fault makes it do at its next step
        self.was_struck = False  #: by a fault's signal
        self.has_timed_out = False
        self.was_held_up = False  #: in its last collective, gridctl had suspended some rank
        self._busy_s = 0.0
        self._busy_since_s: float | None = None
        self._is_told_to_end = False
        self._session: Session | None = None
        self.process = Process("rank", machine, self._main, environ)
        self.process.on_exit += [self._note_end]
        self._take_place(environ)

    def _take_place(self, environ) -> None:
        self.rank = int(environ["RANK"])
        self.attempt = Attempt(int(environ["GRIDAGENT_ATTEMPT"]))
        address = environ["MASTER_ADDR"], environ["MASTER_PORT"]
        self.group = self.training.groups.setdefault(address, self.group)
        self.training.ranks.append(self)

    @property
    def cpu_s(self) -> float:
        return self._busy_s + (CLOCK.now_s - self._busy_since_s if self._busy_since_s else 0.0)

    def _note_end(self) -> None:
        self.ended_s = CLOCK.now_s
        LOG.note(f"rank {self.rank} of attempt {self.attempt} ends with {self.process.status}")
        self.group.wake()

    def _main(self) -> int:
        try:
            return self._train()
        except Failed as error:
            self.output = (
                f'Traceback (most recent call last):\n  File "/train.py", line 9, in main\n{error}\n'
            )
            return 1

    def _train(self) -> int:
        script = self._script
        self.compute(script.start_s * CLOCK.random.uniform(0.8, 1.2))
        if self.rank in self.group.ranks:
            raise Failed("DistStoreError: this rank has joined already")
        self.group.ranks[self.rank] = self
        self.meet(_MEETING_S)
        if script.handles_sigterm:
            self.process.handlers[signal.SIGTERM] = self._on_sigterm
        if script.has_session:
            self._session = self._make_session()
            if not self._session.begin():
                return EXIT_REQUEUE
        elif script.resumes:
            self.machine.mount.read()
            self.step = self.training.saved_step
        return self._train_on()

    def _make_session(self) -> "Session":
        return Session(self, self.training)

    def _train_on(self) -> int:
        script = self._script
        while self.step < script.steps:
            self._step()
            if self._is_told_to_end:
                return 0
        if self._session:
            self._session.end()
        if script.export_s and self.rank:
            return 0
        if script.export_s:
            self.place = "export"
            self.compute(script.export_s)
        self.training.has_finished |= not script.last_status
        return script.last_status

    def _on_sigterm(self, *_) -> None:
        self._is_told_to_end = True

    def _step(self) -> None:
        script = self._script
        self.place = "step"
        if script.reads_folder:
            self.machine.mount.read()
        self._follow_fate()
        self.compute(script.step_s)
        if self.rank == 0 and self.step in script.pauses:
            self.place = "evaluate"
            length_s, is_busy = script.pauses[self.step]
            (self.compute if is_busy else CLOCK.sleep)(length_s)
        self.meet(script.timeout_s)
        if any(abs(other.step - self.step) > 1 for other in self.group.ranks.values()):
            CLOCK.errors.append(f"the ranks of attempt {self.attempt} have begun at different steps")
        self.step += 1
        self.printed_bytes += 20
        if self.rank == 0:
            self.training.stepped.append((CLOCK.now_s, self.attempt, self.step))
        is_due = self.step % script.save_every == 0 or self.step == script.steps
        if self._session:
            self._session.end_step(saves=is_due)
        elif is_due and self.rank == 0:
            self._save()

    def _follow_fate(self) -> None:
        if self.fate == "raise":
            raise Failed(f"ValueError{self.process.pid}: a passing error")
        if self.fate == "hang":
            self.place = "read_shard"
            Event().wait()

    def compute(self, length_s: float) -> None:
        self._busy_since_s = CLOCK.now_s
        CLOCK.sleep(length_s)
        self._busy_s = self.cpu_s
        self._busy_since_s = None

    def meet(self, timeout_s: float | None) -> None:
        """Wait in a collective until all ranks have entered it."""
        self.collectives += 1
        self.in_collective = True
        self.entered_s = CLOCK.now_s
        self.place = "all_reduce"
        self.group.wake()
        until_s = CLOCK.now_s + timeout_s if timeout_s else None
        while not self._has_met():
            self.changed.clear()
            if until_s and CLOCK.now_s >= until_s:
                self.has_timed_out = True
                self.was_held_up = self.training.suspended_s > self.entered_s
                raise PeerFailed(_TIMED_OUT)
            self.changed.wait(until_s and until_s - CLOCK.now_s)
        self.in_collective = False

    def _has_met(self) -> bool:
        ranks = self.group.ranks.values()
        has_met = len(ranks) == self._script.world_size
        for other in ranks:
            has_come = other.collectives >= self.collectives and "deadlock" not in (self.fate, other.fate)
            is_cut = RANKS in (*self.machine.cuts, *other.machine.cuts) and other.machine is not self.machine
            is_gone = other.process.status is not None or other.has_left_group
            if self.has_left_group or (is_gone and not (has_come or is_cut or other.machine.is_silent)):
                raise PeerFailed(_LOST_PEER)
            has_met = has_met and has_come and not is_cut
        return has_met

    def write(self, name: str) -> bool:
        """Write a checkpoint's file, and return whether there was room. The script goes on without."""
        self.place = "save"
        self.writing = name
        CLOCK.sleep(_SAVE_S)
        try:
            self.machine.mount.write(grows=True)
        except OSError:
            return False
        finally:
            self.writing = ""
        self.training.writes.append((CLOCK.now_s, self.attempt))
        return True

    def _save(self) -> None:
        path = self.training.folder / ("last.pt" if self._script.keeps_one_file else f"step-{self.step}.pt")
        if self.write(str(path)):
            for older in sorted(path.parent.iterdir(), key=os.path.getmtime)[:-1]:
                older.unlink()
            path.write_bytes(b"state")
            os.utime(path, (CLOCK.unix_s(), CLOCK.unix_s()))
            self.training.saved_step = self.step


class Session:
    """What a `Session` at the level `checkpoint` says to its agent, and how it follows a restore."""

    def __init__(self, rank: Rank, training: Training) -> None:
        self.rank = rank
        self._training = training
        self._id = f"s{rank.process.pid}"
        self._epoch = 0
        self._loaded: wire.Shard | None = None
        self._commanded = Event()
        self._protection = wire.Protection(
            resuming=CLOCK.process.environ.get("GRIDAGENT_RESUME") == "1", auto_resume=True, level=CHECKPOINT
        )
        self._link = Link("", self._hello)
        commands = (self.describe, self.checkpoint, self.load, self.probe, self.resume, self.requeue)
        self._link.handlers = {command.__name__: command for command in commands}

    def _hello(self) -> wire.Hello:
        rank = self.rank
        place = "train", rank.rank, self._training.script.world_size, self._epoch, rank.step
        return wire.Hello("rank", self._id, rank.process.pid, *place, protection=self._protection)

    def _tell(self, **changes) -> None:
        self._protection = replace(self._protection, **changes)
        self.rank.report = self._report()
        self._link.send(self._hello())

    def _report(self) -> RankReport:
        return RankReport([self.rank.rank], self._epoch, session=self._id)

    def begin(self) -> bool:
        """Wait for a checkpoint if the runner says so. Returns False if none has come in time."""
        self._tell()
        self._link.start()
        self.rank.place = "wait_for_checkpoint"
        while self._protection.resuming:
            if not self._commanded.wait(HOLD_S):
                return False
            self._commanded.clear()
        return True

    def end_step(self, *, saves: bool) -> None:
        rank = self.rank
        script = self._training.script
        entry = wire.StepEntry(rank.step, CLOCK.unix_s(), script.step_s, 1.0)
        self._link.send(wire.Progress("train", rank.rank, self._epoch, [entry]))
        if saves and (saving := self._protection.saving) and rank.write(""):
            place = self._epoch, rank.step, rank.rank, script.world_size
            shard = wire.Shard("train", saving.order, *place, CLOCK.unix_s(), node=rank.machine.name)
            wrapped_key = keys.wrap(saving.order.escrow, bytes(32), keys.key_purpose(shard))
            self._training.shards.append(replace(shard, wrapped_key=wrapped_key))
            self._training.written.append((CLOCK.now_s, shard))
            self._tell(saving=replace(saving, step=rank.step))

    def end(self) -> None:
        self._link.close(wire.Farewell("finished", self.rank.step, self._epoch))

    # The agent's commands.

    def describe(self, _args):
        hello = self._hello()
        place = hello.job, hello.rank, hello.world_size, hello.epoch, hello.step, hello.pid
        return wire.plain(wire.SessionReport("rank", *place, step_s_median=self._training.script.step_s))

    def checkpoint(self, args):
        self._tell(saving=wire.Saving(msgspec.convert(args, wire.Checkpointing)))

    def load(self, args):
        self._check_waits()
        self.rank.place = "load"
        CLOCK.sleep(_LOAD_S)
        self._loaded = next(
            (one for one in self._training.shards if one.checkpoint == args["checkpoint"]), None
        )
        if self._loaded is None:
            raise LinkError("its manifest is gone")
        return wire.plain(wire.Vitals(magnitude=1.0, count=1))

    def probe(self, _args):
        self._check_waits()
        try:
            self.rank.meet(self._training.script.timeout_s)
        except Failed as error:
            raise LinkError(str(error)) from error
        return "1.0"

    def resume(self, args):
        self._check_waits()
        order = msgspec.convert(args, wire.Resume)
        self.rank.step = self._loaded.step
        self._epoch = order.epoch
        self._tell(resuming=False, saving=wire.Saving(order.order))

    def requeue(self, _args):
        self.rank.process.exit(EXIT_REQUEUE)

    def _check_waits(self) -> None:
        if not self._protection.resuming:
            raise LinkError("this process is already training")
        self._commanded.set()
