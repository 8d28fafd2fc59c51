"""The faults of a seed, and a run under `gridctl launch` that is struck by them.

The script holds rank 0 at a *gate*, a number of batches in a file. So a fault comes at its batch on any
machine, and no step has to be slow.
"""

import os
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gridagent.job.status import EXIT_REQUEUE
from gridagent.wire.levels import LIVE
from gridctl.cli.exits import Exit
from gridctl.common.job_folder import JobFolder
from support.fleets import forkserver
from support.fleets.one_line import AGREED, Launcher, Workstation, workstation
from support.twins import running
from support.twins.jobs import Job
from support.twins.options import Dice

KILL = "kill"
SWAP = "swap"
TERM = "SIGTERM"
#: A job needs this many batches, since some pass while a swap or a SIGTERM takes effect.
BATCHES_MIN = 70
#: More than a rank can run ahead of a dead peer, as it does while it accumulates gradients.
_GAP_MIN_BATCHES = 8
#: The time of a batch while gridctl needs the job to move.
_CRAWL_S = 0.5
#: A swap needs many batches if the job accumulates gradients, and must not starve.
_CRAWL_S_MAX = 3.0
#: A job that has not trained another batch by then hangs, even on a loaded machine.
_PATIENCE_S = 400.0
#: A job that takes no checkpoints by then, as one without an adapter, gets its fault all the same.
_SET_UP_S = 20.0
#: As a scheduler's. Lightning's own handler of SIGTERM may block for good, as it does under torchrun.
_GRACE_S = 60
_POLL_S = 0.05
_FIRST_GATE_BATCHES = 6
_OPEN = 10**9


@dataclass(frozen=True)
class Fault:
    kind: str
    share: float  #: of the job's batches, which it trains between the last fault and this one
    rank: int  #: that is killed, or whose node is swapped


def draw(seed: int, ranks: int) -> list[Fault]:
    """Return two or three faults. There is one spare, and so at most one swap."""
    dice = Dice(f"faults {seed}")
    kinds = {KILL: 4, TERM: 3, SWAP: 2}
    faults = []
    for number in range(dice.pick("count", (2, 3))):
        own = dice.within(number)
        kind = own.weighted("kind", kinds)
        faults.append(Fault(kind, own.pick("share", (0.1, 0.14, 0.18)), own.pick("rank", range(ranks))))
        if kind == SWAP:
            del kinds[SWAP]
    return faults


def checkpoint_steps(seed: int) -> int | None:
    """Return the policy's interval. By default so short a job has few checkpoints, and a kill repeats all."""
    return Dice(f"faults {seed}").pick("checkpoint steps", (None, 3, 5, 7))


class _Ended(Exception):
    """The launch has ended by itself."""


class _Hung(Exception):
    pass


class _Story:
    """The launches of one job. `struck` tells what became of each fault."""

    def __init__(self, machine: Workstation, job: Job, level: str, *, has_spare: bool) -> None:
        self.struck: list[str] = []
        self._machine = machine
        self._has_spare = has_spare
        self._rank_count = job.ranks
        self._flags = (f"--protect={level}", f"--shutdown-timeout={_GRACE_S}")
        self._outside = machine.folder.parent
        self._launchers: list[Launcher] = []
        self._gate = 0
        self._batches_max = 0  #: beyond them, the job only goes round in circles

    def play(self, faults: list[Fault], batches: int) -> int:
        """Return the status of the last launch."""
        self._batches_max = (len(faults) + 1) * batches
        strike = {KILL: self._kill, SWAP: self._swap, TERM: self._terminate}
        try:
            self._move_gate(_FIRST_GATE_BATCHES)
            self._launch()
            self._hold()
            for fault in faults:
                self._move_gate(self.batches() + max(_GAP_MIN_BATCHES, int(fault.share * batches)))
                self._hold()
                strike[fault.kind](fault)
            self._move_gate(_OPEN)
            self._wait(lambda: False)
        except _Ended:
            return self._status()
        except _Hung:
            pass
        return running.HUNG

    def batches(self) -> int:
        """Return how many batches rank 0 has trained, with those that it has repeated."""
        return len(self._pids(0))

    def _pids(self, rank: int) -> list[int]:
        return list(map(int, (self._outside / f"batches-{rank}").read_text().split()))

    def _hold(self) -> None:
        """Wait for rank 0 at the gate, and for the controller, which a job of a second would outrun."""
        self._wait(lambda: self.batches() >= self._gate)
        until_s = time.monotonic() + _SET_UP_S
        self._crawl(lambda: self._takes_checkpoints() or time.monotonic() > until_s, poll_s=0.5)

    def _ranks(self) -> list[dict[str, Any]]:
        return (self._machine.data("jobs", "train") or {}).get("ranks", [])

    def _takes_checkpoints(self) -> bool:
        ranks = self._ranks()
        return bool(ranks) and all(
            rank["pid"] in self._pids(rank["rank"])[-1:] and rank["protection"].get("saving")
            for rank in ranks
        )

    def _launch(self) -> None:
        command = ("python", "train.py")
        if self._has_spare:
            # A node for each rank, since a live swap needs a rank that stays.
            flags = (f"--nnodes={self._rank_count}", "--spares=1", "--nproc-per-node=1", *self._flags)
            nodes = range(self._rank_count + 1)
            self._launchers = [self._machine.node(rank, *flags, command=command) for rank in nodes]
        else:
            flags = (f"--nproc-per-node={self._rank_count}", *self._flags)
            self._launchers = [self._machine.launch(*flags, command=command)]

    def _has_ended(self) -> bool:
        return all(launcher.process.poll() is not None for launcher in self._launchers)

    def _status(self) -> int:
        return max((launcher.process.returncode for launcher in self._launchers), key=abs)

    def _move_gate(self, batches: int) -> None:
        self._gate = batches
        (self._outside / "gate.new").write_text(str(batches))
        (self._outside / "gate.new").replace(self._outside / "gate")

    def _wait(self, poll: Callable[[], Any], poll_s: float = _POLL_S) -> Any:
        """Return the first true result. Raises `_Ended` and `_Hung`."""
        batches = -1
        until_s = 0.0
        while not (found := poll()):
            if self._has_ended():
                raise _Ended
            if batches < min(self.batches(), self._batches_max):
                batches = self.batches()
                until_s = time.monotonic() + _PATIENCE_S
            if time.monotonic() > until_s:
                raise _Hung
            time.sleep(poll_s)
        return found

    def _crawl(self, poll: Callable[[], Any], poll_s: float = _POLL_S) -> Any:
        """Wait, and let single batches pass: ever more slowly, or a loaded machine would use up all."""
        pause_s = _CRAWL_S
        next_s = time.monotonic() + pause_s

        def step_and_poll() -> Any:
            nonlocal pause_s, next_s
            if time.monotonic() > next_s and self.batches() >= self._gate:
                self._move_gate(self._gate + 1)
                pause_s = min(1.1 * pause_s, _CRAWL_S_MAX)
                next_s = time.monotonic() + pause_s
            return poll()

        return self._wait(step_and_poll, poll_s)

    def _kill(self, fault: Fault) -> None:
        os.kill(self._pids(fault.rank)[-1], signal.SIGKILL)
        self.struck.append(KILL)

    def _terminate(self, _: Fault) -> None:
        for launcher in self._launchers:
            launcher.process.send_signal(signal.SIGTERM)
        self._crawl(self._has_ended)
        if self._status() != EXIT_REQUEUE:
            raise _Ended
        self.struck.append(TERM)
        self._launch()

    def _swap(self, fault: Fault) -> None:
        machine = self._machine
        with ThreadPoolExecutor(1) as user:
            plan = self._plan(fault.rank)
            words = ["swap", "apply", plan["id"], *AGREED]
            applied = user.submit(
                forkserver.run, words, machine.environ, "", str(machine.folder), _PATIENCE_S
            )
            self._crawl(applied.done)
        done = applied.result()
        (self._outside / "swap.log").write_text(f"{done.stdout}{done.stderr}")
        outcome = plan["runbook"] if done.returncode == Exit.OK else f"declined with {done.returncode}"
        self.struck.append(f"{SWAP} ({outcome})")

    def _plan(self, rank: int) -> dict[str, Any]:
        def is_parked() -> bool:
            return any(spare["state"] == "parked" for spare in self._machine.data("spares") or ())

        leaving = self._wait(lambda: [one for one in self._ranks() if one["rank"] == rank], 2.0)[0]
        if self._rank_count > 1 and leaving["protection"]["level"] == LIVE:
            self._crawl(is_parked, 2.0)
        node = leaving["node"]
        with ThreadPoolExecutor(1) as user:  # a rank answers the plan's questions between two steps
            planned = user.submit(self._wait, lambda: self._machine.data("swap", "plan", node), 2.0)
            self._crawl(planned.done)
        return planned.result()


@dataclass(frozen=True)
class Struck:
    """A run with faults."""

    run: running.Run
    faults: list[str]  #: those that have come, which are fewer than were drawn if the job ended early
    batches: int  #: of rank 0, with the repeated ones
    cause: str  #: why gridctl has ended the job; "" if it has not said so


def run(seed: int, job: Job, start: Path, level: str, batches: int) -> Struck:
    """Run a job that has this many batches at a level. Its folder has the level's name."""
    faults = draw(seed, job.ranks)
    stories = []

    def run_in(work: Path, log: Path) -> int:
        for rank in range(job.ranks):
            (work.parent / f"batches-{rank}").write_text("")
        if steps := checkpoint_steps(seed):
            (work / ".gridctl").mkdir(mode=0o700)
            (work / ".gridctl/policy.toml").write_text(f"[[protect]]\ncheckpoints = {steps}\n")
        with workstation(work, is_quiet=True) as machine:
            machine.environ = running.environ_of(job, work.parent) | {"TWIN_FAULTS": "1"}
            if job.ranks > 1:  # torchrun has set it, but a launcher of a single rank would not
                machine.environ["OMP_NUM_THREADS"] = "1"
            stories.append(_Story(machine, job, level, has_spare=any(one.kind == SWAP for one in faults)))
            try:
                return stories[0].play(faults, batches)
            finally:
                log.write_text("".join(f"== a launcher\n{one.log}" for one in machine.launchers))

    done = running.run_in_copy(start.parent, level, start, run_in)
    ending = JobFolder(done.work / ".gridctl/jobs/train").last_ending()
    return Struck(
        done, stories[0].struck, stories[0].batches(), (ending.why or ending.cause) if ending else ""
    )
