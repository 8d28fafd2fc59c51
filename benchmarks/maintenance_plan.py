"""Measure planning a maintenance of a whole fleet, and choosing the spares for one swap.

Nodes of 8 GPUs, 16 a rack; one in 16 has spares, the others train in jobs of 60 nodes, all known to Slurm.
The floor is decoding the agents' responses. Querying the agents and Slurm is not included.

usage: python benchmarks/maintenance_plan.py [NODES=4096]
"""

import statistics
import sys
import timeit
from functools import partial
from pathlib import Path

import msgspec

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from gridagent.wire import NodeStatus, Seat
from gridctl.model.cluster.slurm import SlurmJob, SlurmNode
from gridctl.model.cluster.slurm_states import State
from gridctl.model.fleet import Node
from gridctl.model.maintenance import Maintenance, Terms
from gridctl.model.plans import Request
from gridctl.model.policy import Policy
from gridctl.runbook.maintenance import FleetView, plan
from gridctl.runbook.slurm.allocations import workload
from gridctl.runbook.slurm.drains import SlurmView
from gridctl.runbook.swap.selection import select
from support.samples.runbook_world import NOW, node, rank, spare, status

GPUS, RACK, JOB_NODES = 8, 16, 60


def fleet(count: int) -> tuple[dict[str, Node], list[SlurmJob]]:
    training = [number for number in range(count) if number % RACK]
    status_fields = {
        number: {"spares": [spare(f"s{number}-{gpu}", gpus=[gpu]) for gpu in range(GPUS)]}
        for number in range(0, count, RACK)
    }
    jobs = []
    for first in range(0, len(training), JOB_NODES):
        item = training[first : first + JOB_NODES]
        alike = {"job": f"j{first}", "world_size": len(item) * GPUS, "seat": Seat(str(first), f"j{first}")}
        for at, number in enumerate(item):
            ranks = [rank(at * GPUS + g, session=f"r{number}-{g}", gpus=[g], **alike) for g in range(GPUS)]
            status_fields[number] = {"ranks": ranks}
        about = {"name": "job", "user": "ann", "state": "RUNNING", "end_unix_s": None}
        jobs.append(SlurmJob(id=first, nodes=[f"n{n}" for n in item], priority=first % 7, **about))
    nodes = (
        status(f"n{n}", rack=f"r{n // RACK}", gpus=GPUS, resets=["renew"], **status_fields[n])
        for n in status_fields
    )
    return {item.node: node(item) for item in nodes}, jobs


def main(count: int) -> None:
    nodes, jobs = fleet(count)
    seen = SlurmView(SlurmNode(name=name, state=State("ALLOCATED")) for name in nodes)
    answers = [msgspec.json.encode(item.status) for item in nodes.values()]

    def planned(parallel: int) -> Maintenance:
        terms = Terms(nodes=f"n[0-{count - 1}]", window="now+99d", max_parallel=parallel)
        made = plan(
            "m", terms, FleetView(NOW, nodes, Policy(), scheduling=seen, workloads=[*map(workload, jobs)]), []
        )
        assert sum(bool(entry.at_unix_s) for entry in made.entries) == count
        return made

    cases = {
        "decoding the agents' responses": lambda: [
            msgspec.json.decode(item, type=NodeStatus) for item in answers
        ],
        "a maintenance of all, one at a time": partial(planned, 1),
        "the same, 64 at a time": partial(planned, 64),
        "the spares for one node": lambda: select(Request(node="n1"), nodes, Policy()),
    }
    took_s = {
        name: statistics.median(timeit.repeat(item, number=1, repeat=5)) for name, item in cases.items()
    }
    print(f"| {count} nodes | median of 5, ms | times the floor |\n|---|---|---|")
    for name, seconds in took_s.items():
        print(f"| {name} | {seconds * 1e3:.0f} | {seconds / next(iter(took_s.values())):.1f} |")


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else 4096)
