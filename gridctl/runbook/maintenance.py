"""Plan a maintenance, and determine what forbids or delays the work on a node. Pure.

The plan is a forecast within confirmed limits. The same rules are checked again when each node is due.
"""

import hashlib
import math
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property

import msgspec
from msgspec.structs import replace

from gridagent.common.plural import plural
from gridctl.assess.timetable import DueNode, rounds
from gridctl.errors import Refused
from gridctl.model.cluster.hostlist import compress, expand
from gridctl.model.cluster.scheduler import KUBERNETES, SLURM, Workload
from gridctl.model.display import units
from gridctl.model.display.live import Saved
from gridctl.model.fleet import Node, active_ranks, join_names, spares
from gridctl.model.maintenance import ACTIVE, OUT, Maintenance, MaintenanceEntry, Terms, Work
from gridctl.model.policy import Policy
from gridctl.model.runs import Incident
from gridctl.runbook.kubernetes_nodes import pods_of
from gridctl.runbook.maintenance_window import window
from gridctl.runbook.reset import GPU_RESET_ACTIONS, REBOOT
from gridctl.runbook.scheduling import SchedulerView
from gridctl.runbook.slurm.allocations import allocations_in
from gridctl.runbook.swap.launchers import must_stay_up

#: Work that ends all of a node's processes, so the node leaves its Slurm jobs first.
POWERS_OFF = ("reboot", "repair", "replace")
_COMMANDS = {"command": "renew", "reboot": "reboot"}
_DEFERRED_ACTIONS = ("swap_in_window", "reset_after_job")


@dataclass
class FleetView:
    """The fleet at one moment."""

    now_unix_s: float
    nodes: Mapping[str, Node]
    policy: Policy
    saved: Mapping[str, Saved] = field(default_factory=dict)
    incidents: Iterable[Incident] = ()  #: the open ones
    scheduling: SchedulerView = field(default_factory=SchedulerView)
    workloads: Iterable[Workload] = ()
    holds: bool = False  #: spares can be held by jobs of their own

    @cached_property
    def jobs_on(self) -> Mapping[str, list[Workload]]:
        found = defaultdict(list)
        for job in self.workloads:
            for name in job.nodes:
                found[name].append(job)
        return found

    @cached_property
    def ours(self) -> set[str]:
        pods = (pods_of(node.status) for node in self.nodes.values() if node.status)
        return allocations_in(self.nodes.values()).union(*pods)


def skip_reason(fleet: FleetView, entry: MaintenanceEntry) -> str:
    """Return why this maintenance must skip the node, or ""."""
    if (node := fleet.nodes.get(entry.node)) is None:
        return "it is no longer in the fleet"
    if (status := node.status) is None:
        return ""
    if status.cordon_owner not in ("", "gridctl"):
        return f"cordoned by {status.cordon_owner}: {status.cordon_reason}"
    if entry.work == "none":  # whoever drained the node wants it tested
        return ""
    if entry.work != "evict" and (why := must_stay_up(status)):
        return why
    if status.quarantined:
        return f"it is in quarantine: `gridctl quarantine return {node.name}`"
    for command in (_COMMANDS.get(entry.work), "renew" if entry.renews else ""):
        if command and command not in status.resets:
            return f"its agent.toml has no command `{command}`"
    return fleet.scheduling.taken(node.name)


def delays(
    fleet: FleetView, entry: MaintenanceEntry, terms: Terms, at_unix_s: float, end_unix_s: float
) -> Iterator[str]:
    """Yield the temporary reasons why the work on a node cannot start at `at_unix_s`."""
    node = fleet.nodes[entry.node]
    if not node.reachable:
        yield "it is unreachable: its state is unknown"
    theirs = fleet.scheduling.reserved(node.name, at_unix_s, at_unix_s + terms.per_node_s)
    if theirs and entry.work != "none":
        yield f"it is in someone else's reservation {theirs.name}"
    yield from _late_job_reasons(fleet, entry, end_unix_s - terms.per_node_s)
    # The restart that moves any other job waits for its next checkpoint anyway.
    moved_live = {rank.job for rank in active_ranks(node) if rank.protection.is_live}
    for name in sorted(moved_live) if terms.checkpoint_age_s else ():
        last = fleet.saved.get(name)
        usable = last and last.state in ("told", "written", "verified")
        if not (last and usable and fleet.now_unix_s - last.t_unix_s <= terms.checkpoint_age_s):
            age_min = terms.checkpoint_age_s / 60
            yield f"{name} has no checkpoint from the last {age_min:g} min (--checkpoint-age)"


def _late_job_reasons(fleet: FleetView, entry: MaintenanceEntry, until_unix_s: float) -> list[str]:
    return [
        f"it drains at job end, which may be after the window: {job.title}, {why}"
        for job, why in blocking_jobs(fleet, entry)
        if (job.end_unix_s or math.inf) > until_unix_s
    ]


def blocking_jobs(fleet: FleetView, entry: MaintenanceEntry) -> Iterator[tuple[Workload, str]]:
    """Yield the jobs and pods that the work must wait for, with the reason."""
    for job in fleet.jobs_on[entry.node]:
        if job.pool or job.ending or entry.work == "evict":
            continue
        is_pod = job.scheduler == KUBERNETES  # it leaves the node for any work
        if job.id not in fleet.ours and job.id not in (*entry.allocations, *entry.pods):
            yield job, "which gridctl does not evict: move it yourself" if is_pod else "which cannot be moved"
        elif (is_pod or entry.work in POWERS_OFF) and (why := job.needs.get(entry.node)):
            yield job, why


def rejoins_pool(fleet: FleetView, entry: MaintenanceEntry) -> bool:
    """Return whether a reopened node joins the spare pool: it was in it, or left a job that still runs."""
    if not (entry.allocations and fleet.holds) or fleet.jobs_on[entry.node]:
        return False
    training = {rank.job for node in fleet.nodes.values() for rank in active_ranks(node)}
    live = {job.id for job in fleet.workloads}
    return entry.pooled or bool(training.intersection(entry.jobs) or live.intersection(entry.allocations))


def deferred(fleet: FleetView, terms: Terms) -> dict[str, tuple[float, MaintenanceEntry]]:
    """Return the watchdog's deferred work: node -> (GPU-hours spent per GPU-hour saved, `MaintenanceEntry`).

    Faults that a reset fixes get a reboot. All others need manual repair, so the node is quarantined.
    """
    found = {}
    for incident in fleet.incidents if terms.deferred else ():
        node = fleet.nodes.get(incident.node)
        if incident.choice.get("action") not in _DEFERRED_ACTIONS or node is None or node.status is None:
            continue
        gpu_h = {option["action"]: option["cost"]["gpu_h"] for option in incident.choice["alternatives"]}
        saved_gpu_h = max(0.0, gpu_h.get("watch", 0.0) - gpu_h.get("swap_now", 0.0))
        cost_gpu_h = max(1, node.status.gpus) * terms.per_node_s / 3600
        actions = {finding.get("action") for finding in incident.findings} - {"none", "observe", "", None}
        reboot_fixes = actions and actions <= {*GPU_RESET_ACTIONS, REBOOT} and "reboot" in node.status.resets
        work: Work = "reboot" if reboot_fixes else "evict"
        trade = f"{units.gpu_time(cost_gpu_h)} to save {units.gpu_time(saved_gpu_h)}"
        why = f"deferred ({incident.title}): {trade}"
        entry = replace(_entry(node, work), incident=incident.id, why=why)
        found[node.name] = (cost_gpu_h / saved_gpu_h if saved_gpu_h else math.inf, entry)
    return found


def plan(
    name: str, terms: Terms, fleet: FleetView, others: list[Maintenance], replaces: str = ""
) -> Maintenance:
    """Return the digested plan. `others` excludes the maintenance that it `replaces`. Raises `Refused`."""
    start_unix_s, end_unix_s = window(terms.window, fleet.now_unix_s, terms.per_node_s)
    if max(start_unix_s, fleet.now_unix_s) + terms.per_node_s > end_unix_s:
        raise Refused(
            "bad-request",
            f"too little time left in the window: a node takes {terms.per_node_s / 60:g} min"
            " (--takes, --soak)",
        )
    sooner = pending(m for m in others if m.start_unix_s < end_unix_s)
    wanted = {node: entry for node, entry in deferred(fleet, terms).items() if node not in sooner}
    for node in _named(terms.nodes, fleet):
        cost, entry = wanted.get(node, (math.inf, _entry(fleet.nodes[node], terms.work)))
        if terms.work in ("repair", "replace"):  # only manual work also covers the deferred work
            entry = replace(entry, work=terms.work)
        wanted[node] = (cost, replace(entry, renews=(entry.work, terms.work) == ("reboot", "command")))
    if not wanted:
        raise Refused("nothing-to-move", "no nodes given (--nodes), and the watchdog has no deferred work")
    entries = list(_schedule(wanted, terms, fleet, max(start_unix_s, fleet.now_unix_s), end_unix_s))
    entries.sort(key=lambda v: v.at_unix_s or math.inf)
    maintenance = Maintenance(
        id=name,
        terms=terms,
        start_unix_s=start_unix_s,
        end_unix_s=end_unix_s,
        entries=entries,
        replaces=replaces,
    )
    maintenance = replace(maintenance, notes=[*_notes(maintenance, fleet), *overlaps(maintenance, others)])
    return replace(maintenance, digest=hashlib.sha256(msgspec.json.encode(maintenance)).hexdigest())


def reassessed(maintenance: Maintenance, fleet: FleetView) -> dict[str, MaintenanceEntry]:
    """Return the waiting nodes that were blocked when they were planned, as a plan would have them now."""
    waiting = [entry for entry in maintenance.entries if entry.phase == "waiting"]
    whys = {node: entry.why for node, (_, entry) in deferred(fleet, maintenance.terms).items()}
    wanted = {
        entry.node: (float(place), replace(entry, why=whys.get(entry.node, ""), at_unix_s=0.0))
        for place, entry in enumerate(waiting)
    }
    start_unix_s = max(maintenance.start_unix_s, fleet.now_unix_s)
    entries = _schedule(wanted, maintenance.terms, fleet, start_unix_s, maintenance.end_unix_s)
    return {entry.node: entry for entry in entries if wanted[entry.node][1].blocked}


def with_entries(maintenance: Maintenance, entries: list[MaintenanceEntry]) -> Maintenance:
    """Replace the entries, and the note on those that have no place in the window."""
    before = list(_unlikely(maintenance.entries))
    if before == list(_unlikely(entries)):
        return replace(maintenance, entries=entries)
    others = [note for note in maintenance.notes if note not in before]
    return replace(maintenance, entries=entries, notes=[*_unlikely(entries), *others])


def pending(maintenances: Iterable[Maintenance]) -> set[str]:
    """Return the nodes that these maintenances have taken out or will take out."""
    active = (m for m in maintenances if m.state in ACTIVE)
    return {entry.node for m in active for entry in m.entries if entry.phase in ("waiting", *OUT)}


def overlaps(maintenance: Maintenance, others: Iterable[Maintenance]) -> list[str]:
    """Return a note for each maintenance that overlaps in time. Raises `Refused` if one shares a node."""
    notes = []
    for other in others:
        if (
            other.state in ACTIVE
            and other.start_unix_s < maintenance.end_unix_s
            and maintenance.start_unix_s < other.end_unix_s
        ):
            if both := pending([other]).intersection(entry.node for entry in maintenance.entries):
                raise Refused("busy", f"{other.id} covers {compress(both)} at that time: replan or cancel it")
            notes.append(
                f"{other.id} runs at the same time: the nodes of both count against the limits of each"
            )
    return notes


def _entry(node: Node, work: Work) -> MaintenanceEntry:
    ranks = active_ranks(node)
    jobs = sorted({rank.job for rank in ranks})
    return MaintenanceEntry(node=node.name, rack=node.rack, work=work, jobs=jobs, ranks=len(ranks))


def _named(hostlist: str, fleet: FleetView) -> list[str]:
    try:
        names = expand(hostlist)
    except ValueError as error:
        raise Refused("bad-request", str(error)) from None
    if unknown := set(names) - fleet.nodes.keys():
        raise Refused(
            "unknown-node", f"the fleet has no node {join_names(unknown)}; `gridctl nodes` lists them"
        )
    return names


def _schedule(
    wanted: Mapping[str, tuple[float, MaintenanceEntry]],
    terms: Terms,
    fleet: FleetView,
    start_unix_s: float,
    end_unix_s: float,
) -> Iterator[MaintenanceEntry]:
    parked = [s for s in spares(fleet.nodes.values()) if s.state == "parked"]
    parked = [s for s in parked if not fleet.scheduling.why_barred(s.node, start_unix_s)]
    on, racks, stops = Counter(s.node for s in parked), {s.rack for s in parked}, []
    pool = Counter(_kind(fleet, s.node) for s in parked)
    for cost, entry in wanted.values():
        if why := skip_reason(fleet, entry) or "; ".join(
            _late_job_reasons(fleet, entry, end_unix_s - terms.per_node_s)
        ):
            yield replace(entry, why=why, blocked=True)
        else:
            stops.append(_due_node(fleet, entry, cost, on[entry.node], pool))
    for stop, number in rounds(stops, pool, terms.max_parallel, terms.per_rack):
        entry, at_unix_s = wanted[stop.node][1], start_unix_s + (number or 0) * terms.per_node_s
        delayed = [f"as of now: {why}" for why in delays(fleet, entry, terms, at_unix_s, end_unix_s)]
        notes = [entry.why, *delayed]
        if number is None:
            at_unix_s, notes = (
                0.0,
                [*notes, f"too few spares{' in its rack' if fleet.policy.require_same_rack else ''}"],
            )
        elif at_unix_s + terms.per_node_s > end_unix_s:
            at_unix_s, notes = 0.0, [*notes, "no time left in the window"]
        elif stop.shrinks:
            notes.append("too few spares: its jobs restart on fewer nodes, which is not bit-identical")
        elif stop.ranks and stop.rack not in racks:
            notes.append("no spare in its rack now: its ranks may move to another rack")
        if at_unix_s and stop.ranks + stop.spares and not (stop.parks or stop.shrinks):
            notes.append("no spare is parked on it afterwards: jobs have fewer spares")
        why = "; ".join(filter(None, notes))
        is_blocked = bool(delayed) or not at_unix_s
        yield replace(entry, at_unix_s=at_unix_s, why=why, blocked=is_blocked, shrinks=stop.shrinks)


def _can_shrink(node: Node) -> bool:
    """Return whether all jobs on the node have more than one possible size."""
    restarts = [rank.protection.restarts for rank in active_ranks(node)]
    return all(one and one.sizes and len(one.sizes.world_sizes()) > 1 for one in restarts)


def _due_node(
    fleet: FleetView, entry: MaintenanceEntry, cost: float, parked: int, pool: Counter[Hashable]
) -> DueNode:
    status, jobs = fleet.nodes[entry.node].status, fleet.jobs_on[entry.node]
    ranks = active_ranks(fleet.nodes[entry.node])
    seats = [p.seat for p in ranks] + [p.seat for p in (status.spares if status else [])]
    freed = entry.work in POWERS_OFF or all(job.pool for job in jobs)
    parks = (
        not seat.managed
        or seat.pod
        or (seat.slot_of and entry.work not in POWERS_OFF)
        or (freed and fleet.holds)
        for seat in seats
    )
    kind = _kind(fleet, entry.node)
    return DueNode(
        node=entry.node,
        rack=entry.rack,
        kind=kind,
        ranks=len(ranks),
        spares=parked,
        priority=max((job.priority for job in jobs), default=0),
        cost_per_gpu_h_saved=cost,
        parks=entry.work != "evict" and all(parks),
        shrinks=len(ranks) + parked > pool[kind] and _can_shrink(fleet.nodes[entry.node]),
    )


def _kind(fleet: FleetView, name: str) -> Hashable:
    status, policy = fleet.nodes[name].status, fleet.policy
    return status and (
        status.gpu_model,
        policy.require_same_driver and status.driver,
        policy.require_same_rack and status.rack,
    )


def _unlikely(entries: list[MaintenanceEntry]) -> Iterator[str]:
    if late := [v.node for v in entries if not v.at_unix_s]:
        yield f"{len(late)} of {plural(len(entries), 'node')} unlikely to be serviced: {join_names(late)}"


def _notes_on_moves(maintenance: Maintenance, fleet: FleetView) -> Iterator[str]:
    if shrinking := {job for v in maintenance.entries if v.at_unix_s and v.shrinks for job in v.jobs}:
        yield f"too few spares: {join_names(shrinking)} restarts on fewer nodes, which is not bit-identical"
    if any(v.jobs and v.at_unix_s and not v.shrinks for v in maintenance.entries):
        yield "only bit-identical swaps are made; the spares they use are unavailable for faults meanwhile"
        ranks = (
            r for v in maintenance.entries if v.node in fleet.nodes for r in active_ranks(fleet.nodes[v.node])
        )
        if not all(rank.protection.is_live for rank in ranks):
            yield "a job that cannot move live is restarted without the node, after its next checkpoint"


def _notes(maintenance: Maintenance, fleet: FleetView) -> Iterator[str]:
    yield from _unlikely(maintenance.entries)
    yield from _notes_on_moves(maintenance, fleet)
    powered_off = (v.node for v in maintenance.entries if v.work in POWERS_OFF)
    if any(job.scheduler == SLURM for name in powered_off for job in fleet.jobs_on[name]):
        yield "once its ranks have moved, a node is permanently removed from their Slurm job"
        if fleet.holds:
            yield "if that job is still training, the node is then a spare until `gridctl spares release`"
    emptied = (v.node for v in maintenance.entries if v.at_unix_s and v.work != "evict")
    if any(job.scheduler == KUBERNETES for name in emptied for job in fleet.jobs_on[name]):
        yield "training pods are evicted once their ranks have moved; their successors park as spares"
    if maintenance.terms.deferred:
        yield "nodes that the watchdog defers before the window opens are included: rebooted or quarantined"
    if not maintenance.terms.soak_s:
        yield "nodes return to service without a load test"
