"""Two made-up weeks of journal for the history. Their swaps have no digests, so they prove nothing."""

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from gridagent.journal import Journal
from gridagent.wire import Member
from gridctl.demo.simulation import world
from gridctl.model.plans import Move, Plan
from gridctl.model.titles import title_of

_DAY_S = 86_400
_Entry = tuple[float, str, dict[str, Any]]
_MEMORY = ("ecc_uncorrectable_dram", "Xid 48: an uncorrectable memory error")
_HEAT = ("thermal_throttle", "slowed down at 91 C")
#: Days ago, node, fault.
_INCIDENTS = (
    (12.4, "r3n4", _MEMORY),
    (10.1, "r2n2", _HEAT),
    (8.7, "r1n3", _MEMORY),
    (6.2, "r3n6", _HEAT),
    (4.8, "r1n6", _MEMORY),
    (3.3, "r2n5", _HEAT),
    (1.6, "r3n1", _MEMORY),
)


def write(folder: Path, now_unix_s: float) -> None:
    """Write the journal of the time before `now_unix_s`."""
    entries: list[_Entry] = [(now_unix_s - 15 * _DAY_S, "facts", _facts(node)) for node in world.NODES]
    for days, node, fault in _INCIDENTS:
        entries += _incident(now_unix_s - days * _DAY_S, node, *fault)
    times = (entry[0] for entry in entries)
    with Journal(folder, lambda: next(times)) as journal:
        for _, kind, data in entries:
            journal.append(kind, "simulation", data)


def _facts(node: str) -> dict[str, Any]:
    job = world.JOB_OF.get(node)
    return {
        "node": node,
        "rack": node[:2],
        "node_class": f"{world.MODEL} x {world.GPUS}",
        "driver": world.DRIVER,
        "gpu_model": world.MODEL,
        "gpus": world.GPUS,
        "serial": f"SIM-{node}",
        "boot_id": "boot",
        "spare": node in world.SPARES,
        "jobs": {job.name: [job.nodes.index(node)]} if job else {},
        "devices": {},
    }


def _incident(t_s: float, node: str, kind: str, why: str) -> Iterator[_Entry]:
    chance = random.Random(node)
    key, device = chance.randbytes(4).hex(), f"gpu:{chance.randrange(world.GPUS)}"
    plan = _plan(t_s + 5, node, key)
    about: dict[str, Any] = {"incident": plan.incident, "node": node, "job": plan.job}
    incident = about | {"kind": kind, "title": f"{title_of(kind, node, device)} (simulated)"}
    found = about | {"kind": kind, "device": device, "action": "evacuate_and_reset_gpu", "why": [why]}
    run = about | {"run": f"r-{key}", "plan": plan.id, "who": "ann"}
    step = {"incident": plan.incident, "run": run["run"], "step": "cut", "index": 0}
    cut = {"cut_ms": round(chance.uniform(300, 980)), "outcome": "commit", "handover": plan.handover}
    yield t_s, "incident", incident | {"state": "open"}
    yield t_s, "finding", found | {"type": "finding", "severity": "critical"}
    yield t_s, "decision", found | {"type": "decision", "decision": "swap_now"}
    yield t_s + 5, "plan", {"incident": plan.incident, "plan": msgspec.to_builtins(plan)}
    t_s += chance.uniform(60, 500)
    yield t_s, "run", run | {"state": "running"}
    yield t_s + 40, "step", step | {"state": "started"}
    yield t_s + 55, "step", step | {"state": "done", "values": [cut | {"t_resume_unix_s": t_s + 55}]}
    yield t_s + 90, "run", run | {"state": "done"}
    yield (
        t_s + 90,
        "incident",
        incident | {"state": "closed", "verdict": "true_fault", "who": "ann", "reason": "swapped"},
    )
    repaired = {"what": "uncordon", "node": node, "who": "ann", "reason": "repaired"}
    t_s += chance.uniform(0.1, 0.9) * _DAY_S
    yield t_s, "audit", repaired
    yield t_s, "facts", _facts(node)  # its rank is back


def _plan(t_s: float, node: str, key: str) -> Plan:
    job = world.JOB_OF[node]
    rank = job.nodes.index(node)

    def member(name: str, number: int, role: str) -> Member:
        return Member(node=name, url="", session=f"s-{name}", rank=number, role=role)

    members = [member(name, n, "source" if name == node else "survivor") for n, name in enumerate(job.nodes)]
    target = member(f"{node[:2]}n8", rank, "target")
    return Plan(
        id=f"p-{key}",
        runbook="hot-swap",
        incident=f"i-{key}",
        handover=f"h-{key}",
        who="ann",
        node=node,
        job=job.name,
        devices=[],
        created_unix_s=t_s,
        expires_unix_s=t_s + 600,
        steps=[],
        relied_on={},
        moves=[Move(rank=rank, source=members[rank], target=target, origin=node, gpus=[*range(world.GPUS)])],
        members=[*members, target],
        unverified=["everything: this swap is simulated"],
    )
