"""Gather what is known about the nodes that are or were being drained."""

from collections.abc import Collection

from gridagent.wire.rehearsal import is_rehearsal
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.fleet.state import FleetState
from gridctl.model.cluster.scheduler import KUBERNETES, SLURM
from gridctl.model.fleet import Job, JobIndex, jobs, jobs_on
from gridctl.runbook.drains.course import Situation, concerns, draining, has_reported, holds_rank
from gridctl.runbook.lifetimes import allocation_of, live


def situations(fleet: FleetState, guarded: Collection[str]) -> dict[str, Situation]:
    """`guarded` are the nodes with a guarded pod: only that tells of ranks on one that never answered."""
    view, state = fleet.scheduling, fleet.state
    drained = {
        entry.name for entry in view.entries if entry.draining and entry.only_jobs != []
    } & fleet.nodes.keys()
    names = sorted(drained | state.waiting_drains.by_node.keys())
    configured = {SLURM: fleet.config.slurm, KUBERNETES: fleet.config.kubernetes}
    unread = {name for name, access in configured.items() if access} - {e.scheduler for e in view.entries}
    runs = {run: state.plans[state.runs[run][0]] for run in state.unfinished_runs()} if names else {}
    leaving, found = jobs_by_node(fleet, names), {}
    for name in names:
        here = {
            run
            for run, plan in runs.items()
            if not is_rehearsal(plan.job) and any(name in (m.origin, m.target.node) for m in plan.moves)
        }
        entry = draining(view.of(name))
        hosted = batch_jobs(fleet, name) if entry and entry.scheduler == SLURM else []
        occupied: bool | None = bool(here or leaving.get(name) or hosted)
        node = fleet.nodes.get(name)
        # A silent node whose last known ranks have all ended or moved is empty.
        if not occupied and node and not has_reported(node) and (node.reachable or not jobs_on(node)):
            occupied = name in guarded or None
        found[name] = Situation(
            entry=entry,
            hosted=hosted,
            stale=unread | view.unknown.keys(),
            occupied=occupied,
            moving=not here.isdisjoint(state.driven),
        )
    return found


def batch_jobs(fleet: FleetState, name: str) -> list[Job]:
    """Return the running jobs whose batch script runs on the node."""
    homes = {
        one.id for one in fleet.allocations.values() if one.batch_host == name and one.state == "running"
    }
    found = jobs(fleet.nodes.values()) if homes else []
    hosted = ((job, allocation_of(job, fleet.allocations)) for job in found if live(job))
    return [job for job, home in hosted if home and home.id in homes]


def jobs_by_node(fleet: KnownFleet, names: Collection[str]) -> dict[str, list[Job]]:
    """Return the jobs that must take a rank off each of these nodes. A node without any may be left out."""
    nodes = [node for name in names if (node := fleet.nodes.get(name)) and jobs_on(node)]
    index = JobIndex(fleet.nodes.values() if nodes else ())
    return {
        node.name: [
            job
            for job in index.on(node)
            if holds_rank(node, job) and not is_rehearsal(job.name)
            if concerns(fleet.scheduling.of(node.name), job.name)
        ]
        for node in nodes
    }


def is_vacated(fleet: FleetState, name: str) -> bool:
    """Return whether somebody has drained the node, and no job has a rank there or lacks one that was."""
    if not any(entry.draining and not entry.ours for entry in fleet.scheduling.of(name)):
        return False
    node = fleet.nodes.get(name)
    on_it = JobIndex(fleet.nodes.values()).on(node) if node else []
    return not any(live(job) and any(rank.node == name for rank in job.ranks) for job in on_it)
