"""The simulated fleet's two weeks before its start: when each step ended, and where each rank was. Pure.

Each job had one earlier launch, in which the swaps took place, and was then launched again on its own nodes.
The journal, the steps and the logs are all derived from this, so they cannot disagree.
Times are seconds since the simulation's start, and so negative.
"""

import math
import random
from dataclasses import dataclass
from typing import NamedTuple

from gridctl.demo.simulation import world

DAY_S = 86_400
BEGIN_S = -15 * DAY_S
STARTUP_S = 40.0
#: From the end of a job's earlier launch to the start of its present one.
_RELAUNCH_S = 20.0
#: From a fault to its cutover: the spare warms up meanwhile.
_PREPARATION_S = 55.0
MEMORY_ERROR = "ecc_uncorrectable_dram"
_MEMORY = (MEMORY_ERROR, "Xid 48: an uncorrectable memory error")
_HEAT = ("thermal_throttle", "slowed down at 91 C")
#: Days ago, node, fault. The last is recent enough for the digest of the night.
_FAULTS = (
    (12.4, "r3n4", _MEMORY),
    (10.1, "r2n2", _HEAT),
    (8.7, "r1n3", _MEMORY),
    (6.2, "r4n1", _HEAT),
    (4.8, "r1n6", _MEMORY),
    (3.3, "r2n5", _HEAT),
    (0.3, "r3n1", _MEMORY),
)


@dataclass(frozen=True, kw_only=True)
class Swap:
    """A node's fault, the move of its rank to the spare of its rack, and its repair."""

    node: str
    target: str
    rank: int
    kind: str
    why: str
    fault_s: float
    step: int  #: the first that the target computed
    boundary_s: float
    sent_s: float  #: how long the state travelled
    pause_s: float
    repaired_s: float  #: from then on, the node is its rack's spare

    @property
    def resume_s(self) -> float:
        return self.boundary_s + self.pause_s


@dataclass(frozen=True)
class Launch:
    """A job from the start of its processes."""

    job: world.Job
    started_s: float
    swaps: tuple[Swap, ...] = ()
    last_step: int | None = None  #: None: it still trains

    def step_end_s(self, step: int) -> float:
        paused_s = sum(swap.pause_s for swap in self.swaps if swap.step <= step)
        return self.started_s + STARTUP_S + step * self.job.step_s + paused_s

    def epoch(self, step: int) -> int:
        """Return the job's generation in a step."""
        return sum(swap.step <= step for swap in self.swaps)

    def node(self, rank: int, step: int) -> str:
        """Return the node that computed a rank's step."""
        moved_to = [swap.target for swap in self.swaps if swap.rank == rank and swap.step <= step]
        return moved_to[-1] if moved_to else self.job.nodes[rank]


class Process(NamedTuple):
    """One process of a rank."""

    launch: Launch
    node: str
    started_s: float
    first_step: int
    last_step: int | None  #: None: it still trains


def present(job: world.Job) -> Launch:
    """Return the launch that trains while the simulation runs."""
    return Launch(job, -job.first_step * job.step_s - STARTUP_S)


def earlier(job: world.Job) -> Launch:
    """Return the launch before the present one."""
    spares = {name[:2]: name for name in world.SPARES}
    launch = Launch(job, BEGIN_S)
    for days, node, (kind, why) in _FAULTS:
        if node not in job.nodes:
            continue
        chance = random.Random(node)
        fault_s = -days * DAY_S
        step = _step_after(launch, fault_s + _PREPARATION_S) + 1
        sent_s = round(sum(world.STATE_BYTES.values()) / chance.uniform(1.0e9, 1.2e9), 3)
        swap = Swap(
            node=node,
            target=spares[node[:2]],
            rank=job.nodes.index(node),
            kind=kind,
            why=why,
            fault_s=fault_s,
            step=step,
            boundary_s=launch.step_end_s(step - 1),
            sent_s=sent_s,
            pause_s=round(sent_s + chance.uniform(0.3, 0.6), 3),
            repaired_s=fault_s + chance.uniform(0.1, 0.9) * min(1, days / 2) * DAY_S,
        )
        spares[node[:2]] = node
        launch = Launch(job, BEGIN_S, (*launch.swaps, swap))
    last_step = _step_after(launch, present(job).started_s - _RELAUNCH_S) - 1
    return Launch(job, BEGIN_S, launch.swaps, last_step)


def _step_after(launch: Launch, t_s: float) -> int:
    """Return the first step that ends after a time, which is later than all of the launch's swaps."""
    step = launch.swaps[-1].step if launch.swaps else 0
    return step + math.floor((t_s - launch.step_end_s(step)) / launch.job.step_s) + 1


def processes(job: world.Job, rank: int) -> list[Process]:
    """Return the processes that a rank has had, oldest first."""
    before, now = earlier(job), present(job)
    found = [Process(before, job.nodes[rank], before.started_s, 0, before.last_step)]
    for swap in before.swaps:
        if swap.rank == rank:
            found[-1] = found[-1]._replace(last_step=swap.step - 1)
            found.append(Process(before, swap.target, swap.resume_s, swap.step, before.last_step))
    return [*found, Process(now, job.nodes[rank], now.started_s, 0, None)]
