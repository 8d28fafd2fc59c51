"""Jobs of the sizes that people train, on nodes of 8 GPUs, and the plans for moving one of their nodes."""

from dataclasses import dataclass

from msgspec.structs import replace

from gridagent.node.api import BODY_BYTES_MAX
from gridagent.wire import Gpu, Protection, Seat
from gridctl.model.cluster.fabric import FabricPath
from gridctl.model.plans import Request
from gridctl.model.policy import Policy
from gridctl.runbook.swap.plan import build
from gridctl.runbook.swap.selection import select
from support.samples.large_jobs import RANKS_PER_NODE, large_fleet
from support.samples.runbook_world import NOW, launch, report, slots_of

GB = 10**9
HOST_BYTES, LINKS_GBIT = 2000 * GB, (25, 100, 400)
#: Encrypted TCP on one core, from docs/internals/benchmarks.md.
CORE_BYTES_PER_S = 1.4e9


@dataclass(frozen=True)
class Shape:
    """Parameters are in float32, with Adam. `ways`: the ranks that share one copy of the model."""

    name: str
    billions: int
    gpus: int
    ways: int
    step_s: float
    startup_s: float
    collective_gb: int  #: a rank's results in one step

    @property
    def state_bytes(self):
        size_bytes = 4 * self.billions * GB // self.ways
        return {"parameters": size_bytes, "optimizer": 2 * size_bytes}


SHAPES = [
    Shape("1 B, DDP", 1, 16, 1, 0.5, 60, 4),
    Shape("3 B, DDP", 3, 64, 1, 1.5, 120, 12),
    Shape("8 B, FSDP2", 8, 16, 16, 2, 180, 34),
    Shape("70 B, FSDP2", 70, 32, 32, 8, 600, 290),
    Shape("70 B, FSDP2", 70, 1024, 1024, 4, 600, 280),
    Shape("405 B, tensor and pipeline parallel", 405, 128, 128, 40, 1200, 200),
    Shape("405 B, tensor and pipeline parallel", 405, 16_384, 128, 15, 1200, 200),
]


def bytes_per_s(link_gbit):
    return min(0.9 * link_gbit * GB / 8, RANKS_PER_NODE * CORE_BYTES_PER_S)


def on_gpus(processes, name):
    seats = (Seat(gpu=Gpu(index=at, uuid=f"{name}-{at}")) for at in range(RANKS_PER_NODE))
    return [replace(process, seat=seat) for process, seat in zip(processes, seats, strict=False)]


def fleet_of(shape, dead=-1, **protected):
    protection = Protection(attempts=True, structure="s", **protected)
    nodes = large_fleet(shape.gpus, dead, protection=protection, step_s_median=shape.step_s)
    for name, node in nodes.items():
        ranks, spares = on_gpus(node.status.ranks, name), on_gpus(node.status.spares, name)
        sizes = {"memory_bytes": HOST_BYTES, "request_bytes_max": BODY_BYTES_MAX, "reads_some_shards": True}
        nodes[name] = replace(node, status=replace(node.status, ranks=ranks, spares=spares, **sizes))
    return nodes


def plan_of(shape, nodes, link_gbit=0, policy=None, reported=None, **request):
    """Without `link_gbit`, nothing was measured or probed."""
    policy = policy or Policy()
    chosen = select(Request(node="n1", **request), nodes, policy, snapshots=slots_of(nodes))
    chosen = replace(chosen, proves=not chosen.standing)
    about = {
        "state_bytes": shape.state_bytes,
        "step_s_median": shape.step_s,
        "startup_s": shape.startup_s,
        "collective_bytes": shape.collective_gb * GB,
        "backend": "nccl",
    }
    reports = [report(member.rank, **about | (reported or {})) for member in chosen.reporters]
    ends = {"node": "n1", "peer": "n0", "number": 1, "local": "a", "remote": "b", "slo_us": 100.0}
    paths = [FabricPath(**ends, state="up", bytes_per_s=bytes_per_s(link_gbit))] if link_gbit else []
    launches = [launch(move.rank) for move in chosen.moves]
    return build(chosen, reports, launches, nodes, policy, ids=("p", "h", "i"), now_unix_s=NOW, paths=paths)
