"""Further faults of `endurance.py night`, in which no process dies by itself. They take minutes each."""

import os
import time
from random import Random

from gridctl.client import routes
from gridctl.demo import trouble
from gridctl.demo.night.faults import RECOVERY_S, Cause, runs_since
from gridctl.demo.night.fleet import JOB, NightFleet
from gridctl.model.fleet import Node
from gridctl.model.plans import Gate
from gridctl.model.runs import Run

OUTAGE_S = float(os.environ.get("OUTAGE_S", "300"))
#: Rank 0 is compared with its own first steps, and a move is judged by those that follow it.
CALM_STEPS = 60


def _train_calmly(fleet: NightFleet) -> None:
    step = fleet.step(JOB) + CALM_STEPS
    fleet.until(lambda: fleet.step(JOB) > step, "calm steps", RECOVERY_S)


def _cordoned(fleet: NightFleet) -> list[str]:
    return [node.name for node in fleet.client.view("nodes", Node) if node.status and node.status.cordoned]


def slow_node(fleet: NightFleet, rng: Random) -> None:
    """A rank takes twice as long, until it leaves its node"""
    fleet.until(lambda: len(fleet.parked()) >= fleet.ranks_per_node, "the pool to be refilled", RECOVERY_S)
    _train_calmly(fleet)
    rank = rng.randrange(fleet.world_size)
    pid, before = fleet.pid_of(rank), _cordoned(fleet)
    trouble.order(fleet.root, trouble.SLOW, pid).touch()
    fleet.until(lambda: fleet.pid_of(rank) != pid, "the slow rank to move", RECOVERY_S)
    _train_calmly(fleet)
    # A node that was slow waits for its repair, as a dead one waits for its power.
    for node in set(_cordoned(fleet)) - set(before):
        fleet.client.request(routes.UNCORDON, Gate(who="endurance", reason="repaired", yes=True), node)


def outage(fleet: NightFleet, _rng: Random) -> None:
    """The job's files are stale on all nodes"""
    order = trouble.order(fleet.root, trouble.OUTAGE)
    order.touch()
    time.sleep(OUTAGE_S)
    order.unlink()


def nan_loss(fleet: NightFleet, rng: Random) -> None:
    """A rank's loss is NaN, once"""
    _train_calmly(fleet)
    rank = rng.randrange(fleet.world_size)
    began_unix_s = time.time()
    trouble.order(fleet.root, trouble.NAN, fleet.pid_of(rank)).touch()

    def rollbacks() -> list[Run]:
        return [run for run in runs_since(fleet, began_unix_s) if run.state == "done"]

    fleet.until(rollbacks, "the rollback", RECOVERY_S)
    fleet.spoilt_unix_s.append((began_unix_s, rollbacks()[0].ended_unix_s))
    _train_calmly(fleet)


def troubles_of(script: str) -> dict[str, Cause]:
    """Return the troubles that need no person. Without a `Session`, gridctl knows no loss."""
    found = [slow_node, outage] if script == "plain" else [slow_node, outage, nan_loss]
    return {cause.__name__: cause for cause in found}
