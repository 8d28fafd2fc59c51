"""Write the simulated past as a controller would have: its journal, and the steps that its jobs reported.

The swaps have no digests, so they prove nothing.
"""

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from gridagent.common.journal import Journal
from gridagent.wire import CutReport, Member, StreamRecord, Transferred
from gridctl.demo.simulation import timeline, world
from gridctl.demo.simulation.timeline import Launch, Swap
from gridctl.history.storage.spool import Spool
from gridctl.history.storage.tables import BOUNDARY_STEPS
from gridctl.journal.state import POLICY
from gridctl.model.plans import Cost, Move, Plan, Step
from gridctl.model.recovery.transfers import Transfer, TransferOutcome
from gridctl.model.titles import title_of
from gridctl.runbook.engine.outcome import outcome_of
from gridctl.runbook.swap.prediction import Predictor

_Entry = tuple[float, str, dict[str, Any]]  #: a record's time, kind and data
_STATE_BYTES = sum(world.STATE_BYTES.values())
_XID_48 = "An uncorrectable double bit error (DBE) has been detected on GPU in the framebuffer"
_PLANNING_S = 5.0
_WATCHED_STEPS = 5
#: One step of each such span is kept, as in the store's oldest tier.
_EARLIER_SPAN_S = 3600
_PRESENT_SPAN_S = 60


def write(folder: Path, now_unix_s: float) -> None:
    """Write the journal of the time before `now_unix_s`."""
    begin_unix_s = now_unix_s + timeline.BEGIN_S
    entries: list[_Entry] = [(begin_unix_s, "facts", _first_facts(node)) for node in world.NODES]
    launches = [timeline.earlier(job) for job in world.JOBS]
    swaps = [(launch, swap) for launch in launches for swap in launch.swaps]
    outcomes: list[TransferOutcome] = []
    for launch, swap in sorted(swaps, key=lambda pair: pair[1].fault_s):
        plan = _plan(launch, swap, outcomes, now_unix_s)
        cut = msgspec.to_builtins(_cut(swap, plan, now_unix_s))
        entries += _incident(swap, plan, now_unix_s)
        entries += _run(launch, swap, plan, cut, now_unix_s)
        if outcome := outcome_of(plan, {"cut": [cut]}):
            outcomes.append(outcome)
    for launch in launches:
        relaunch_unix_s = now_unix_s + timeline.present(launch.job).started_s
        changed = {node for swap in launch.swaps for node in (swap.node, swap.target)}
        entries += [(relaunch_unix_s, "facts", _first_facts(node)) for node in sorted(changed)]
    entries.sort(key=lambda entry: entry[0])
    times = (entry[0] for entry in entries)
    with Journal(folder, lambda: next(times)) as journal:
        for _, kind, data in entries:
            journal.append(kind, "simulation", data)


def write_steps(folder: Path, now_unix_s: float) -> None:
    """Write the jobs' steps before `now_unix_s` to the spool. The costs are worked out from them."""
    launches = [launch for job in world.JOBS for launch in (timeline.earlier(job), timeline.present(job))]
    spool = Spool(folder)
    records = (record for launch in launches for record in _steps(launch, now_unix_s))
    spool.write(records, now_unix_s + timeline.BEGIN_S)
    spool.close()


def _steps(launch: Launch, now_unix_s: float) -> Iterator[StreamRecord]:
    job = launch.job
    if launch.last_step is None:
        last_step, span_s = job.step(-1), _PRESENT_SPAN_S
    else:
        last_step, span_s = launch.last_step, _EARLIER_SPAN_S
    kept = {*range(0, last_step, round(span_s / job.step_s)), *range(BOUNDARY_STEPS), last_step}
    for swap in launch.swaps:
        kept.update(range(swap.step - BOUNDARY_STEPS, swap.step + BOUNDARY_STEPS))
    for step in sorted(kept):
        t_unix_s = now_unix_s + launch.step_end_s(step)
        report = {"job": job.name, "epoch": launch.epoch(step), "step": step, "world_size": len(job.nodes)}
        report |= job.progress(step)
        if step == 0:
            report["startup_s"] = timeline.STARTUP_S
        for rank in range(len(job.nodes)):
            node = launch.node(rank, step)
            yield StreamRecord(
                seq=0, boot="boot", t_unix_s=t_unix_s, node=node, kind="progress", v=report | {"rank": rank}
            )


def _first_facts(node: str) -> dict[str, Any]:
    job = world.JOB_OF.get(node)
    return _facts(node, {job.name: [job.nodes.index(node)]} if job else {}, is_spare=node in world.SPARES)


def _facts(node: str, jobs: dict[str, list[int]], *, is_spare: bool = False) -> dict[str, Any]:
    return {
        "node": node,
        "rack": node[:2],
        "node_class": f"{world.MODEL} x {world.GPUS}",
        "driver": world.DRIVER,
        "gpu_model": world.MODEL,
        "gpus": world.GPUS,
        "serial": f"SIM-{node}",
        "boot_id": "boot",
        "spare": is_spare,
        "jobs": jobs,
        "devices": {},
    }


def _incident(swap: Swap, plan: Plan, now_unix_s: float) -> Iterator[_Entry]:
    """Yield the records of the fault and the plan, and of the node's repair."""
    gpu = random.Random(swap.node).randrange(world.GPUS)
    device = f"gpu:{gpu}"
    about: dict[str, Any] = {"incident": plan.incident, "node": swap.node, "job": plan.job, "kind": swap.kind}
    incident = about | {"title": f"{title_of(swap.kind, swap.node, device)} (simulated)"}
    found = about | {"device": device, "action": "evacuate_and_reset_gpu", "why": [swap.why]}
    finding = found | {"type": "finding", "severity": "critical"}
    if swap.kind == timeline.MEMORY_ERROR:  # a replay finds the fault again by this line
        finding |= {"xid": 48, "pci": f"{world.pci(gpu)}.0", "raw": [world.xid_line(gpu, 48, _XID_48)]}
    fault_unix_s = now_unix_s + swap.fault_s
    yield fault_unix_s, "incident", incident | {"state": "open"}
    yield fault_unix_s, "finding", finding
    yield fault_unix_s, "decision", found | {"type": "decision", "decision": "swap_now"}
    yield plan.created_unix_s, "plan", {"incident": plan.incident, "plan": msgspec.to_builtins(plan)}
    closed = {"state": "closed", "verdict": "true_fault", "who": "ann", "reason": "swapped"}
    yield now_unix_s + swap.resume_s + 60, "incident", incident | closed
    repaired_unix_s = now_unix_s + swap.repaired_s
    yield (
        repaired_unix_s,
        "audit",
        {"what": "uncordon", "node": swap.node, "who": "ann", "reason": "repaired"},
    )
    yield repaired_unix_s, "facts", _facts(swap.node, {}, is_spare=True)


def _run(launch: Launch, swap: Swap, plan: Plan, cut: dict[str, Any], now_unix_s: float) -> Iterator[_Entry]:
    """Yield the records from the plan's confirmation to the end of its run."""
    about = {"incident": plan.incident, "run": plan.id.replace("p-", "r-")}
    run = about | {"plan": plan.id, "node": swap.node, "job": plan.job, "who": POLICY}
    gate = about | {"plan": plan.id, "who": POLICY, "reason": swap.why, "yes": True}
    started_unix_s = plan.created_unix_s
    resume_unix_s = now_unix_s + swap.resume_s
    ended_unix_s = now_unix_s + launch.step_end_s(swap.step + _WATCHED_STEPS - 1)
    step_s = launch.job.step_s
    watched = {"steps": _WATCHED_STEPS, "step_s_before": step_s, "step_s_after": step_s}
    yield started_unix_s, "gate", gate
    yield started_unix_s, "run", run | {"state": "running"}
    # For each step of the plan: its start, its end, and the replies to it.
    recoveries: list[tuple[float, float, list[dict[str, Any]]]] = [
        (started_unix_s, started_unix_s + 0.1, []),
        (started_unix_s + 0.1, resume_unix_s, [cut]),
        (resume_unix_s, ended_unix_s, [watched]),
    ]
    for index, (begin_unix_s, end_unix_s, values) in enumerate(recoveries):
        step = about | {"step": plan.steps[index].name, "index": index}
        yield begin_unix_s, "step", step | {"state": "started"}
        yield end_unix_s, "step", step | {"state": "done", "values": values}
    yield resume_unix_s, "facts", _facts(swap.node, {})
    yield resume_unix_s, "facts", _facts(swap.target, {plan.job: [swap.rank]})
    yield ended_unix_s, "run", run | {"state": "done"}


def _cut(swap: Swap, plan: Plan, now_unix_s: float) -> CutReport:
    return CutReport(
        handover=plan.handover,
        outcome="commit",
        epoch=plan.epoch_to,
        boundary_step=swap.step,
        parts_ms={"transport": swap.sent_s * 1e3, "switch": (swap.pause_s - swap.sent_s) * 1e3},
        cut_ms=round(swap.pause_s * 1e3),
        state_bytes=_STATE_BYTES,
        transfers={str(swap.rank): Transferred(transport="tcp", sent_bytes=_STATE_BYTES, sent_s=swap.sent_s)},
        t_boundary_unix_s=now_unix_s + swap.boundary_s,
        t_resume_unix_s=now_unix_s + swap.resume_s,
    )


def _cost(job: world.Job, swap: Swap, outcomes: list[TransferOutcome]) -> Cost:
    """Return what the planner would have predicted from the swaps before this one."""
    predictor = Predictor(outcomes=outcomes, job=job.name, state_bytes=_STATE_BYTES)
    pause_s, basis = predictor.pause("tcp")
    bytes_per_s, runs = predictor.bandwidth("tcp")
    return Cost(
        steps_lost=0,
        pause_s=pause_s,
        preparation_s=swap.boundary_s - swap.fault_s - _PLANNING_S,
        state_bytes=_STATE_BYTES,
        basis=basis,
        transfer=Transfer(transport="tcp", why="the default", bytes_per_s=bytes_per_s, measured_runs=runs),
        pause_gpu_h=pause_s / 3600 * len(job.nodes) * world.GPUS,
    )


def _plan(launch: Launch, swap: Swap, outcomes: list[TransferOutcome], now_unix_s: float) -> Plan:
    job = launch.job
    key = random.Random(swap.node).randbytes(4).hex()
    created_unix_s = now_unix_s + swap.fault_s + _PLANNING_S

    def member(name: str, rank: int, role: str) -> Member:
        return Member(node=name, url="", session=f"s-{name}", rank=rank, role=role)

    members = [
        member(launch.node(rank, swap.step - 1), rank, "source" if rank == swap.rank else "survivor")
        for rank in range(len(job.nodes))
    ]
    target = member(swap.target, swap.rank, "target")
    move = Move(
        rank=swap.rank, source=members[swap.rank], target=target, origin=swap.node, gpus=[*range(world.GPUS)]
    )
    return Plan(
        id=f"p-{key}",
        runbook="hot-swap",
        incident=f"i-{key}",
        handover=f"h-{key}",
        epoch_from=launch.epoch(swap.step - 1),
        epoch_to=launch.epoch(swap.step),
        who=POLICY,
        node=swap.node,
        job=job.name,
        devices=[],
        created_unix_s=created_unix_s,
        expires_unix_s=created_unix_s + 600,
        steps=[
            Step(name="cordon", text=f"cordon {swap.node}"),
            Step(name="cut", text=f"warm up {swap.target}, and move the state at one boundary", commits=True),
            Step(name="watch", text=f"compare the next {_WATCHED_STEPS} steps with earlier ones"),
        ],
        relied_on={},
        moves=[move],
        members=[*members, target],
        cost=_cost(job, swap, outcomes),
        unverified=["everything: this swap is simulated"],
    )
