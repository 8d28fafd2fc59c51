"""Change Slurm jobs: submit one-node jobs that hold spares, and remove nodes from running jobs."""

import asyncio
import os
from collections import Counter
from functools import partial

from gridagent.wire import uid_in
from gridctl.control.fleet.state import FleetState
from gridctl.control.runs.placement import Candidates
from gridctl.control.scheduler.interface import Change
from gridctl.errors import ConfigError, Refused
from gridctl.model.cluster.hostlist import compress
from gridctl.model.cluster.slurm import SlurmJob, SlurmNode, SlurmRequest
from gridctl.model.fleet import active_ranks, jobs, join_names, spares, state_of
from gridctl.model.records import Audit
from gridctl.ports.slurm import Slurm
from gridctl.runbook.engine.calls import to_node
from gridctl.runbook.scheduling import reason_of
from gridctl.runbook.slurm import drains
from gridctl.runbook.slurm.allocations import POOL, allocations_in, in_use, why_down_kills, why_node_needed
from gridctl.runbook.swap.selection import status_of

#: How long `spares hold` waits for the first spare of each job.
_PARK_S, _POLL_S = 40.0, 1.0


async def hold(
    fleet: FleetState,
    slurm: Slurm,
    request: SlurmRequest,
    targets: list[SlurmNode],
    *,
    candidates: Candidates,
) -> Change:
    """Fill the spare pool, healthiest idle nodes first. A job whose spare became a rank does not count."""
    if not (script := slurm.access.spare_job):
        raise ConfigError(
            "[slurm] in fleet.toml has no spare_job, the script for sbatch (docs/deploy/slurm.md)"
        )
    nodes, pool = await fleet.poll.survey(set()), await pool_of(slurm)
    group = {n.name: nodes[n.name].rack if request.per_rack else "" for n in targets if n.name in nodes}
    free = {name for name in group if state_of(nodes[name]) == "ready" and not active_ranks(nodes[name])}
    held = Counter(group[name] for name in free & pool.keys())
    idle = {n.name for n in targets if n.state.available and not (n.state.running or n.comment)}
    known, chosen = candidates((free & idle) - pool.keys()), []
    for name in sorted(known, key=lambda name: (known[name].faults_30d, known[name].p_24h, name)):
        usable = known[name].verdict in ("healthy", "blind") and not known[name].place.barred
        if usable and held[group[name]] < request.count:
            chosen.append(name)
            held[group[name]] += 1
    short = join_names(
        f"{rack or 'the pool'} has {held[rack]}" for rack in {*group.values()} if held[rack] < request.count
    )
    shortfall = f"no other node is idle and usable: {short} of {request.count}" if short else ""
    if shortfall and not chosen:
        raise Refused("no-spare", shortfall)

    async def make() -> None:
        for name in chosen:
            await slurm.submit(POOL + name, name, script)

    text = (
        f"{compress(chosen)}: one job per node to park spares" if chosen else "the pool is already that large"
    )
    return "; ".join(filter(None, (text, shortfall))), make


async def await_spares(fleet: FleetState, slurm: Slurm, older: set[int]) -> str:
    """Wait until each new job of the pool has parked a spare, and return a note on those that are late.

    Raises `Refused` if one of them has ended.
    """
    until_s = fleet.clock.monotonic_s() + _PARK_S
    while True:
        ours = (job for job in await slurm.jobs() if job.id not in older and job.user_id == slurm.user_id)
        new = {job.name.removeprefix(POOL): job for job in ours if job.name.startswith(POOL)}
        if ended := sorted(name for name, job in new.items() if not job.live):
            job = new[ended[0]]
            log = os.path.join(os.path.dirname(slurm.access.spare_job), f"slurm-{job.id}.out")
            text = f"{compress(ended)}: no spare is held, since job {job.id} has ended as {job.state}"
            fleet.state.write(Audit(what="slurm-hold", state="failed", text=text))
            raise Refused("no-spare", f"{text}; see {log}")
        nodes = await fleet.poll.poll_now(set(new))
        parked = {(spare.node, spare.seat.allocation) for spare in spares(nodes.values())}
        late = [name for name, job in new.items() if (name, str(job.id)) not in parked]
        if not late or fleet.clock.monotonic_s() > until_s:
            return f"{compress(late)}: no spare is parked yet, see `gridctl spares`" if late else ""
        await asyncio.sleep(_POLL_S)


async def release(fleet: FleetState, slurm: Slurm, request: SlurmRequest, targets: list[SlurmNode]) -> Change:
    """Cancel pool jobs. The agents end the spares first, since they know whether one was just taken."""
    names = {n.name for n in targets}
    pool = {name: job for name, job in (await pool_of(slurm)).items() if name in names}
    nodes = await fleet.poll.poll_now(set(pool))
    used = {name: why for name, job in pool.items() if job.nodes and (why := in_use(nodes.get(name), job))}
    stay = join_names(f"{name} stays: {why}" for name, why in used.items())
    if used and used.keys() == pool.keys():
        raise Refused("not-idle", stay)

    async def make() -> None:
        for name in sorted(pool.keys() - used):
            if pool[name].nodes:
                await _vacate(fleet, name, pool[name], request)
            await slurm.cancel(pool[name].id)

    text = f"{compress(pool.keys() - used)}: released to Slurm" if pool else "no job holds spares there"
    return "; ".join(filter(None, (text, stay))), make


async def shrink(fleet: FleetState, slurm: Slurm, request: SlurmRequest, targets: list[SlurmNode]) -> Change:
    """Remove a node from the allocations whose ranks have left it. This cannot be undone."""
    name = (node := _single_node(targets)).name
    nodes, node_jobs = await fleet.poll.survey({name}), await jobs_on(slurm, name)
    if not node_jobs:
        raise Refused("not-now", f"no Slurm job is allocated {name}")
    for job in node_jobs:
        if why := why_node_needed(job, name) or in_use(nodes.get(name), job) or _why_needed(fleet, job, name):
            raise Refused("not-idle", f"{name} drains at job end: {_describe_job(job)} keeps it, {why}")

    async def make() -> None:
        for job in node_jobs:
            await _vacate(fleet, name, job, request)
            try:
                await slurm.shrink(job.id, [n for n in job.nodes if n != name])
            except Refused as refused:  # without slurmdbd, Slurm 22.05 resizes a job only once
                down_risks = [why for j in node_jobs if (why := await _down_risk(slurm, j))]
                if why := "".join(down_risks[:1]) or (
                    "gridctl did not drain it" if not drains.is_ours(node) else ""
                ):
                    text = f"{name} drains at job end ({refused}), and is not set DOWN: {why}"
                    raise Refused("not-possible", text) from refused
                await slurm.down(name, node.reason)
                return

    listed = ", ".join(map(_describe_job, node_jobs))
    text = f"{name} permanently leaves {listed}, whose other tasks on it are killed"
    return f"{text}. If Slurm refuses to resize, the node is set DOWN, provided that ends no job", make


async def down(fleet: FleetState, slurm: Slurm, request: SlurmRequest, targets: list[SlurmNode]) -> Change:
    """Set a node DOWN if every job that this would end was named; otherwise drain it."""
    name = _single_node(targets).name
    if why := drains.objection("down", targets[0]):
        raise Refused("not-now", f"{why}; nothing was changed")
    node, ended = (await fleet.poll.survey({name})).get(name), {}
    for job in await jobs_on(slurm, name):
        usage = in_use(node, job) if node and node.reachable else ""
        if (
            why := why_node_needed(job, name)
            or usage
            or await _down_risk(slurm, job)
            or _why_needed(fleet, job, name)
        ):
            ended[job.id] = f"{_describe_job(job)}: {why}"
    reason = reason_of(request.gate.who, request.gate.reason, request.incident) if request.gate else ""
    which = "; ".join(ended.values())
    if ended.keys() <= set(request.ends):
        return f"{name}: DOWN, which ends {which or 'no job'}", partial(slurm.down, name, reason)
    anyway = " ".join(f"--end-job {number}" for number in ended)
    text = f"{name} drains at job end, and is not set DOWN without {anyway}. That would end {which}"
    return text, partial(slurm.drain, [name], reason)


async def pool_of(slurm: Slurm) -> dict[str, SlurmJob]:
    """Return our running or pending spare jobs, by node."""
    ours = (job for job in await slurm.jobs() if job.live and job.user_id == slurm.user_id)
    return {job.name.removeprefix(POOL): job for job in ours if job.name.startswith(POOL)}


async def jobs_on(slurm: Slurm, name: str) -> list[SlurmJob]:
    """Return the jobs that are allocated the node now."""
    return [job for job in await slurm.jobs() if job.live and name in job.nodes]


async def _down_risk(slurm: Slurm, job: SlurmJob) -> str:
    try:
        return why_down_kills(await slurm.script(job.id))
    except Refused:
        return "it has no batch script (as with salloc)"


async def _vacate(fleet: FleetState, name: str, job: SlurmJob, request: SlurmRequest) -> None:
    node = (await fleet.poll.poll_now({name}))[name]
    if why := in_use(node, job):
        raise Refused("not-idle", f"{name}: {why}")
    for spare in status_of(node).spares:
        if request.gate and spare.connected and spare.seat.allocation == str(job.id):
            await fleet.ops.run_leased(
                to_node(node, "spare.end", "", {"session": spare.session}), request.gate.who
            )
    for task in status_of(node).supervisors:  # if Slurm killed them, srun would see a failure
        launcher = task.seat.launcher
        if request.gate and task.seat.allocation == str(job.id) and launcher and launcher.name == "srun":
            await fleet.ops.run_leased(
                to_node(node, "supervisor.end", "", {"pid": task.pid}), request.gate.who
            )


def _why_needed(fleet: FleetState, job: SlurmJob, name: str) -> str:
    """Return why the job may still need the node, even a silent one; "" if its ranks are elsewhere."""
    plans = (plan for plan in fleet.state.plan_outlines.values() if uid_in(plan.job) in (None, job.user_id))
    moved = {allocation for plan in plans for allocation in plan.allocations}
    if str(job.id) not in moved | allocations_in(fleet.nodes.values(), job.user_id):
        return "it is unknown what its tasks there are doing"
    for training in jobs(fleet.nodes.values()):
        if not any(rank.seat.allocation == str(job.id) for rank in training.ranks):
            continue
        unknown = any((rank.node, rank.state) == (name, "unknown") for rank in training.ranks)
        if unknown or len(training.ranks) + len(training.absent) < training.world_size:
            return f"a rank of {training.name} may still be training there"
    return ""


def _single_node(targets: list[SlurmNode]) -> SlurmNode:
    if len(targets) != 1:
        raise Refused("bad-request", "this command takes exactly one node")
    return targets[0]


def _describe_job(job: SlurmJob) -> str:
    return f"job {job.id} ({job.name}, user {job.user})"
