"""The faults of a night. Each function causes one, and gives gridctl no command."""

import contextlib
import os
import signal
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from random import Random

from gridctl.demo.night.fleet import JOB, NightFleet
from gridctl.model.runs import Run

#: A fault that is not recovered by then has needed a person.
RECOVERY_S = 300.0


@dataclass(frozen=True)
class Outcome:
    """Times are from the fault."""

    fault: str
    acted_s: float  #: until gridctl's first run began
    lost_s: float  #: until all ranks were further than before


def _signal(pid: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)


def _any_rank(fleet: NightFleet, rng: Random) -> int:
    return fleet.pid_of(rng.randrange(fleet.world_size))


def crash(fleet: NightFleet, rng: Random) -> None:
    """A rank is killed"""
    _signal(_any_rank(fleet, rng), signal.SIGKILL)


def crash_after_step(fleet: NightFleet, rng: Random) -> None:
    """A rank is killed just after its optimizer's step"""
    rank = rng.randrange(fleet.world_size)
    step, pid, until_s = fleet.last_step(JOB, rank), fleet.pid_of(rank), time.monotonic() + 10
    while fleet.last_step(JOB, rank) == step and time.monotonic() < until_s:  # it logs there
        pass
    _signal(pid, signal.SIGKILL)


def two_crashes(fleet: NightFleet, rng: Random) -> None:
    """Two ranks are killed at once"""
    for pid in [fleet.pid_of(rank) for rank in rng.sample(range(fleet.world_size), 2)]:
        _signal(pid, signal.SIGKILL)


def all_crash(fleet: NightFleet, _rng: Random) -> None:
    """All ranks are killed"""
    for pid in list(map(fleet.pid_of, range(fleet.world_size))):
        _signal(pid, signal.SIGKILL)


def stopped(fleet: NightFleet, rng: Random) -> None:
    """A rank is stopped"""
    _signal(_any_rank(fleet, rng), signal.SIGSTOP)


def hang(fleet: NightFleet, _rng: Random) -> None:
    """The ranks block on a file that never answers"""
    file = fleet.root / JOB / "stop"

    def has_reader() -> bool:
        # A rank must block in `read`. In `open`, the request for its stack would wake it, to find no file.
        with contextlib.suppress(OSError):
            fleet.silent_writers.append(os.open(file, os.O_WRONLY | os.O_NONBLOCK))
            return True
        return False

    os.mkfifo(file)
    fleet.until(has_reader, "a rank to open the file", RECOVERY_S)
    time.sleep(1.5)
    file.unlink()


def lost_node(fleet: NightFleet, rng: Random) -> None:
    """A node's agent and ranks die"""
    fleet.signal_node(fleet.node_of(_any_rank(fleet, rng)), signal.SIGKILL)


def silent_node(fleet: NightFleet, rng: Random) -> None:
    """A node freezes, and closes no connection"""
    fleet.signal_node(fleet.node_of(_any_rank(fleet, rng)), signal.SIGSTOP)


def lost_node_and_crash(fleet: NightFleet, rng: Random) -> None:
    """A node dies, and a rank of another with it"""
    first, second = rng.sample(range(0, fleet.world_size, fleet.ranks_per_node), 2)
    pid = fleet.pid_of(second)
    fleet.signal_node(fleet.node_of(fleet.pid_of(first)), signal.SIGKILL)
    _signal(pid, signal.SIGKILL)


def _next_run(fleet: NightFleet, since_unix_s: float) -> Run:
    def begun() -> list[Run]:
        return [run for run in runs_since(fleet, since_unix_s) if run.steps[0].name != "fence"]

    fleet.until(begun, "a recovery to begin", RECOVERY_S)
    return begun()[0]


def runs_since(fleet: NightFleet, since_unix_s: float) -> list[Run]:
    """Return the job's recoveries and swaps since then, oldest first."""
    runs = (run for run in fleet.client.view("runs", Run, 20) if run.job == JOB)
    recoveries = (run for run in runs if any(s.name in ("cut", "stop", "fence") for s in run.steps))
    return sorted((r for r in recoveries if r.started_unix_s > since_unix_s), key=lambda r: r.started_unix_s)


def crash_in_recovery(fleet: NightFleet, rng: Random) -> None:
    """A rank is killed, and another during its recovery"""
    first, second = map(fleet.pid_of, rng.sample(range(fleet.world_size), 2))
    now_unix_s = time.time()
    _signal(first, signal.SIGKILL)
    _next_run(fleet, now_unix_s)
    time.sleep(rng.random())
    launched = [rank.pid for rank in fleet.job().ranks if rank.state == "training"]
    children = [pid for parent in launched for pid in fleet.children_of(parent)]
    _signal(second if fleet.node_of(second) or not children else rng.choice(children), signal.SIGKILL)


def lost_spare(fleet: NightFleet, rng: Random) -> None:
    """A node dies, and then the spare that was to replace it"""
    now_unix_s = time.time()
    lost_node(fleet, rng)
    if targets := _next_run(fleet, now_unix_s).targets:
        fleet.signal_node(targets[0], signal.SIGKILL)


def controller_down(fleet: NightFleet, rng: Random) -> None:
    """A rank or a node dies while the controller is down"""
    fleet.kill_controller()
    rng.choice((crash, lost_node))(fleet, rng)
    time.sleep(rng.uniform(1, 12))
    fleet.revive_controller()


def controller_dies(fleet: NightFleet, rng: Random) -> None:
    """A rank is killed, and the controller during its recovery"""
    now_unix_s = time.time()
    crash(fleet, rng)
    _next_run(fleet, now_unix_s)
    fleet.kill_controller()
    fleet.revive_controller()


Cause = Callable[[NightFleet, Random], None]
FAULTS: dict[str, Cause] = {
    fault.__name__: fault
    for fault in (
        crash,
        stopped,
        lost_node,
        crash_after_step,
        two_crashes,
        hang,
        crash_in_recovery,
        silent_node,
        controller_down,
        lost_spare,
        controller_dies,
        lost_node_and_crash,
        all_crash,
    )
}
_TAKE_NODES = {
    "lost_node": 1,
    "silent_node": 1,
    "controller_down": 1,
    "lost_node_and_crash": 1,
    "lost_spare": 2,
}


def suffer(fleet: NightFleet, fault: str, rng: Random, kinds: Mapping[str, Cause] = FAULTS) -> Outcome:
    """Cause a fault, wait until the job is past it, and switch dead nodes on again. Raises `DemoError`."""
    if needed := _TAKE_NODES.get(fault, 0) * fleet.ranks_per_node:
        fleet.until(lambda: len(fleet.parked()) >= needed, "the pool to be refilled", RECOVERY_S)
    time.sleep(rng.random() / 5)
    began_unix_s = time.time()
    kinds[fault](fleet, rng)
    time.sleep(0.3)
    ranks = range(fleet.world_size)
    before = max(fleet.last_step(JOB, rank) for rank in ranks)

    def is_past(step: int) -> bool:
        return fleet.step(JOB) > step and bool(runs_since(fleet, began_unix_s))

    fleet.until(lambda: is_past(before), f"the job to get over this: {kinds[fault].__doc__}", RECOVERY_S)
    outcome = Outcome(
        fault, runs_since(fleet, began_unix_s)[0].started_unix_s - began_unix_s, time.time() - began_unix_s
    )
    for node in sorted(fleet.off):
        fleet.switch_on(node)
    steps = fleet.save_steps * 5 // 4  # so that the script writes a checkpoint between two faults
    fleet.until(lambda: is_past(before + steps), "the job to train on", RECOVERY_S)
    return outcome
