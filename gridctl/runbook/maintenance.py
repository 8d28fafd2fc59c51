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

from gridagent.plural import plural
from gridctl.assess.timetable import Stop, rounds
from gridctl.errors import Refused
from gridctl.model.fleet import Node, at_work, several, spares
from gridctl.model.hostlist import compress, expand
from gridctl.model.live import Saved
from gridctl.model.maintenance import ACTIVE, OUT, Maintenance, Terms, Visit, Work
from gridctl.model.policy import Policy
from gridctl.model.runs import Incident
from gridctl.model.slurm import SlurmJob
from gridctl.runbook.maintenance_window import window
from gridctl.runbook.reset import OF_A_GPU, REBOOT
from gridctl.runbook.slurm.allocations import POOL, allocations_in, keeps
from gridctl.runbook.slurm.drains import Seen
from gridctl.runbook.swap.launchers import must_stay_up

#: Work that ends all of a node's processes, so the node leaves its Slurm jobs first.
POWERS_OFF = ("reboot", "repair", "replace")
_COMMANDS = {"command": "renew", "reboot": "reboot"}
_PUT_OFF = ("swap_in_window", "reset_after_job")


@dataclass
class Scene:
    """The fleet at one moment."""

    now_unix_s: float
    nodes: Mapping[str, Node]
    policy: Policy
    saved: Mapping[str, Saved] = field(default_factory=dict)
    incidents: Iterable[Incident] = ()  #: the open ones
    slurm: Seen = field(default_factory=Seen)
    slurm_jobs: Iterable[SlurmJob] = ()
    holds: bool = False  #: spares can be held by jobs of their own

    @cached_property
    def jobs_on(self) -> Mapping[str, list[SlurmJob]]:
        found = defaultdict(list)
        for job in self.slurm_jobs:
            for name in job.nodes if job.live else ():
                found[name].append(job)
        return found

    @cached_property
    def ours(self) -> set[str]:
        return allocations_in(self.nodes.values())


def forbids(scene: Scene, visit: Visit) -> str:
    """Return why this maintenance must skip the node, or ""."""
    if (node := scene.nodes.get(visit.node)) is None:
        return "it is no longer in the fleet"
    if (status := node.status) is None:
        return ""
    if status.cordon_owner not in ("", "gridctl"):
        return f"cordoned by {status.cordon_owner}: {status.cordon_reason}"
    if visit.work == "none":  # whoever drained the node wants it tested
        return ""
    if visit.work != "evict" and (why := must_stay_up(status)):
        return why
    if status.quarantined:
        return f"it is in quarantine: `gridctl quarantine return {node.name}`"
    for command in (_COMMANDS.get(visit.work), "renew" * visit.renews):
        if command and command not in status.resets:
            return f"its agent.toml has no command `{command}`"
    return scene.slurm.taken(node.name)


def delays(scene: Scene, visit: Visit, terms: Terms, at_unix_s: float, end_unix_s: float) -> Iterator[str]:
    """Yield the temporary reasons why the work on a node cannot start at `at_unix_s`."""
    node = scene.nodes[visit.node]
    if not node.reachable:
        yield "it is unreachable: its state is unknown"
    theirs = scene.slurm.reserved(node.name, at_unix_s, at_unix_s + terms.visit_s)
    if theirs and visit.work != "none":
        yield f"it is in someone else's reservation {theirs.name}"
    yield from _kept(scene, visit, end_unix_s - terms.visit_s)
    for name in sorted({rank.job for rank in at_work(node)}) if terms.checkpoint_age_s else ():
        last = scene.saved.get(name)
        usable = last and last.state in ("told", "written", "verified")
        if not (last and usable and scene.now_unix_s - last.t_unix_s <= terms.checkpoint_age_s):
            age_min = terms.checkpoint_age_s / 60
            yield f"{name} has no checkpoint from the last {age_min:g} min (--checkpoint-age)"


def _kept(scene: Scene, visit: Visit, until_unix_s: float) -> list[str]:
    return [
        f"it drains at job end, which may be after the window: job {job.id}, {why}"
        for job, why in staying(scene, visit)
        if (job.end_unix_s or math.inf) > until_unix_s
    ]


def staying(scene: Scene, visit: Visit) -> Iterator[tuple[SlurmJob, str]]:
    """Yield the Slurm jobs that the work must wait for, with the reason."""
    for job in scene.jobs_on[visit.node]:
        if job.name == POOL + visit.node or visit.work == "evict":
            continue
        if str(job.id) not in scene.ours and str(job.id) not in visit.allocations:
            yield job, "which cannot be moved"
        elif visit.work in POWERS_OFF and (why := keeps(job, visit.node)):
            yield job, why


def holds_again(scene: Scene, visit: Visit) -> bool:
    """Return whether a reopened node joins the spare pool: it was in it, or left a job that still runs."""
    if not (visit.allocations and scene.holds) or scene.jobs_on[visit.node]:
        return False
    training = {rank.job for node in scene.nodes.values() for rank in at_work(node)}
    live = {str(job.id) for job in scene.slurm_jobs if job.live}
    return visit.pooled or bool(training.intersection(visit.jobs) or live.intersection(visit.allocations))


def deferred(scene: Scene, terms: Terms) -> dict[str, tuple[float, Visit]]:
    """Return the watchdog's deferred work: node -> (GPU-hours spent per GPU-hour saved, `Visit`).

    Faults that a reset fixes get a reboot. All others need manual repair, so the node is quarantined.
    """
    found = {}
    for incident in scene.incidents if terms.deferred else ():
        node = scene.nodes.get(incident.node)
        if incident.choice.get("action") not in _PUT_OFF or node is None or node.status is None:
            continue
        gpu_h = {option["action"]: option["cost"]["gpu_h"] for option in incident.choice["alternatives"]}
        saved_gpu_h = max(0.0, gpu_h.get("watch", 0.0) - gpu_h.get("swap_now", 0.0))
        cost_gpu_h = max(1, node.status.gpus) * terms.visit_s / 3600
        actions = {finding.get("action") for finding in incident.findings} - {"none", "observe", "", None}
        reboot_fixes = actions and actions <= {*OF_A_GPU, REBOOT} and "reboot" in node.status.resets
        work: Work = "reboot" if reboot_fixes else "evict"
        why = f"deferred ({incident.title}): {cost_gpu_h:.2g} GPU-h to save {saved_gpu_h:.2g}"
        visit = Visit(node=node.name, rack=node.rack, work=work, incident=incident.id, why=why)
        found[node.name] = (cost_gpu_h / saved_gpu_h if saved_gpu_h else math.inf, visit)
    return found


def plan(name: str, terms: Terms, scene: Scene, others: list[Maintenance], replaces: str = "") -> Maintenance:
    """Return the digested plan. `others` excludes the maintenance that it `replaces`. Raises `Refused`."""
    start_unix_s, end_unix_s = window(terms.window, scene.now_unix_s)
    if max(start_unix_s, scene.now_unix_s) + terms.visit_s > end_unix_s:
        raise Refused(
            "bad-request",
            f"too little time left in the window: a node takes {terms.visit_s / 60:g} min (--takes, --soak)",
        )
    sooner = pending(m for m in others if m.start_unix_s < end_unix_s)
    wanted = {node: entry for node, entry in deferred(scene, terms).items() if node not in sooner}
    for node in _named(terms.nodes, scene):
        named = Visit(node=node, rack=scene.nodes[node].rack, work=terms.work)
        cost, visit = wanted.get(node, (math.inf, named))
        if terms.work in ("repair", "replace"):  # only manual work also covers the deferred work
            visit = replace(visit, work=terms.work)
        wanted[node] = (cost, replace(visit, renews=(visit.work, terms.work) == ("reboot", "command")))
    if not wanted:
        raise Refused("nothing-to-move", "no nodes given (--nodes), and the watchdog has no deferred work")
    visits = list(_timed(wanted, terms, scene, max(start_unix_s, scene.now_unix_s), end_unix_s))
    visits.sort(key=lambda v: v.at_unix_s or math.inf)
    made = Maintenance(
        id=name,
        terms=terms,
        start_unix_s=start_unix_s,
        end_unix_s=end_unix_s,
        visits=visits,
        replaces=replaces,
    )
    made = replace(made, notes=[*_notes(made, scene), *overlaps(made, others)])
    return replace(made, digest=hashlib.sha256(msgspec.json.encode(made)).hexdigest())


def pending(maintenances: Iterable[Maintenance]) -> set[str]:
    """Return the nodes that these maintenances have taken out or will take out."""
    active = (m for m in maintenances if m.state in ACTIVE)
    return {visit.node for m in active for visit in m.visits if visit.phase in ("waiting", *OUT)}


def overlaps(made: Maintenance, others: Iterable[Maintenance]) -> list[str]:
    """Return a note for each maintenance that overlaps in time. Raises `Refused` if one shares a node."""
    notes = []
    for other in others:
        if (
            other.state in ACTIVE
            and other.start_unix_s < made.end_unix_s
            and made.start_unix_s < other.end_unix_s
        ):
            if both := pending([other]).intersection(visit.node for visit in made.visits):
                raise Refused("busy", f"{other.id} covers {compress(both)} at that time: replan or cancel it")
            notes.append(
                f"{other.id} runs at the same time: the nodes of both count against the limits of each"
            )
    return notes


def _named(hostlist: str, scene: Scene) -> list[str]:
    try:
        names = expand(hostlist)
    except ValueError as error:
        raise Refused("bad-request", str(error)) from None
    if unknown := set(names) - scene.nodes.keys():
        raise Refused("unknown-node", f"the fleet has no node {several(unknown)}; `gridctl nodes` lists them")
    return names


def _timed(
    wanted: Mapping[str, tuple[float, Visit]],
    terms: Terms,
    scene: Scene,
    start_unix_s: float,
    end_unix_s: float,
) -> Iterator[Visit]:
    parked = [s for s in spares(scene.nodes.values()) if s.state == "parked"]
    parked = [s for s in parked if not scene.slurm.bar(s.node, start_unix_s)]
    on, racks, stops = Counter(s.node for s in parked), {s.rack for s in parked}, []
    for cost, visit in wanted.values():
        if why := forbids(scene, visit) or "; ".join(_kept(scene, visit, end_unix_s - terms.visit_s)):
            yield replace(visit, why=why)
        else:
            stops.append(_stop(scene, visit, cost, on[visit.node]))
    pool = Counter(_kind(scene, s.node) for s in parked)
    for stop, number in rounds(stops, pool, terms.max_parallel, terms.per_rack):
        visit, at_unix_s = wanted[stop.node][1], start_unix_s + (number or 0) * terms.visit_s
        notes = [
            visit.why,
            *(f"as of now: {why}" for why in delays(scene, visit, terms, at_unix_s, end_unix_s)),
        ]
        if number is None:
            at_unix_s, notes = (
                0.0,
                [*notes, f"too few spares{' in its rack' * scene.policy.require_same_rack}"],
            )
        elif at_unix_s + terms.visit_s > end_unix_s:
            at_unix_s, notes = 0.0, [*notes, "no time left in the window"]
        elif stop.ranks and stop.rack not in racks:
            notes.append("no spare in its rack now: its ranks may move to another rack")
        if at_unix_s and stop.ranks + stop.spares and not stop.parks:
            notes.append("no spare is parked on it afterwards: jobs have fewer spares")
        names = sorted({rank.job for rank in at_work(scene.nodes[stop.node])})
        yield replace(visit, jobs=names, at_unix_s=at_unix_s, why="; ".join(filter(None, notes)))


def _stop(scene: Scene, visit: Visit, cost: float, parked: int) -> Stop:
    status, jobs = scene.nodes[visit.node].status, scene.jobs_on[visit.node]
    ranks = at_work(scene.nodes[visit.node])
    seats = [p.seat for p in ranks] + [p.seat for p in (status.spares if status else [])]
    freed = visit.work in POWERS_OFF or all(job.name.startswith(POOL) for job in jobs)
    parks = (
        not seat.managed or (seat.slot_of and visit.work not in POWERS_OFF) or (freed and scene.holds)
        for seat in seats
    )
    return Stop(
        node=visit.node,
        rack=visit.rack,
        kind=_kind(scene, visit.node),
        ranks=len(ranks),
        spares=parked,
        priority=max((job.priority or 0 for job in jobs), default=0),
        cost_per_gpu_h_saved=cost,
        parks=visit.work != "evict" and all(parks),
    )


def _kind(scene: Scene, name: str) -> Hashable:
    status, policy = scene.nodes[name].status, scene.policy
    return status and (
        status.gpu_model,
        policy.require_same_driver and status.driver,
        policy.require_same_rack and status.rack,
    )


def _notes(made: Maintenance, scene: Scene) -> Iterator[str]:
    if late := [v.node for v in made.visits if not v.at_unix_s]:
        yield f"{len(late)} of {plural(len(made.visits), 'node')} unlikely to be serviced: {several(late)}"
    if any(v.jobs for v in made.visits):
        yield "only bit-identical swaps are made; the spares they use are unavailable for faults meanwhile"
    if any(v.work in POWERS_OFF and scene.jobs_on[v.node] for v in made.visits):
        yield "once its ranks have moved, a node is permanently removed from their Slurm job"
        if scene.holds:
            yield "if that job is still training, it then joins the spare pool until `gridctl spares release`"
    if made.terms.deferred:
        yield "nodes that the watchdog defers before the window opens are included: rebooted or quarantined"
    if not made.terms.soak_s:
        yield "nodes return to service without a load test"
