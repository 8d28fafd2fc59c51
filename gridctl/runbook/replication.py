"""The `replicate` runbook: ranks take snapshots, and each node has a buddy that keeps a copy. Pure."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence

from msgspec.structs import replace

from gridagent.common.plural import plural
from gridagent.wire import TIERS, Cadence, Member, Replication, SessionReport, plain
from gridctl.errors import Refused
from gridctl.model.display import units
from gridctl.model.fleet import Job, Node
from gridctl.model.plans import Call, Step
from gridctl.runbook import budget, protection, tenant_domain
from gridctl.runbook.engine.calls import GONE, to_node, to_session
from gridctl.runbook.job_command import JobCommand
from gridctl.runbook.swap.selection import members_of

#: So many nodes are asked for a rank's snapshots in the remote store, in case some cannot read it.
_REMOTE_READERS = 8


def remote_readers(job: Job, names: Sequence[str]) -> list[list[int]]:
    """Return the ranks for which each node lists the remote store: all for all would be quadratic."""
    places, found = {name: at for at, name in enumerate(names)}, [list[int]() for _ in names]
    homes = {rank.rank: places.get(rank.node, rank.rank) for rank in job.ranks}
    for rank in range(job.world_size):
        for further in range(min(_REMOTE_READERS, len(names))):
            found[(homes.get(rank, rank) + further) % len(names)].append(rank)
    return found


def buddies(names: Iterable[str], nodes: Mapping[str, Node], barred: Collection[str] = ()) -> dict[str, str]:
    """Map each node to its buddy among the same nodes; "" for a single node.

    The ring of nodes, sorted by rack, is rotated by the size of the largest rack. Each node stores the copies
    of one other, which is in another rack unless one rack has more than half of the nodes.
    A `barred` node stores none; its own go to the least loaded of the others, in another rack if possible.
    """
    names = set(names)
    found = _ring(names.difference(barred), nodes)
    load = Counter(found.keys())
    for name in sorted(names.intersection(barred)):
        choices = ((nodes[other].rack == nodes[name].rack, count, other) for other, count in load.items())
        found[name] = min(choices)[2] if load else ""
        load.update(filter(None, [found[name]]))
    return found


def _ring(names: set[str], nodes: Mapping[str, Node]) -> dict[str, str]:
    ring = sorted(names, key=lambda name: (nodes[name].rack, name))
    if len(ring) <= 1:
        return dict.fromkeys(ring, "")
    shift = max(Counter(nodes[name].rack for name in ring).values()) % len(ring) or 1
    return {name: ring[(at + shift) % len(ring)] for at, name in enumerate(ring)}


def steps(
    job: Job,
    members: Sequence[Member],
    nodes: Mapping[str, Node],
    wanted: Replication,
    unattested: Collection[str] = (),
) -> list[Step]:
    """Return the idempotent steps that give nodes their senders, then ranks their buddies."""
    series, cadence = wanted.series, wanted.cadence
    names = {member.node for member in members}
    foreign = tenant_domain.barred(job.tenant, names, nodes, encrypted=bool(wanted.escrow))
    buddy = buddies(names, nodes, {*foreign, *unattested})
    senders: dict[str, list[str]] = {}
    for name, other in sorted(buddy.items()):
        senders.setdefault(other, []).append(name)
    tiers = [tier for tier in TIERS if getattr(cadence, f"{tier}_steps")]
    args = {"series": series, "tiers": tiers, "keeps_one": cadence.overlaps and budget.is_sharded(job)}
    no_slots = tenant_domain.barred(job.tenant, names, nodes, encrypted=False)

    def prepare(name: str) -> Call:
        slots_buddy = "" if buddy[name] in no_slots else buddy[name]
        own = {"senders": senders.get(name, [name]), "slots_buddy": slots_buddy}
        return to_node(nodes[name], "snapshot.expect", job.name, args | own)

    def order(member: Member) -> Call:
        buddy_node = buddy[member.node]
        settings = replace(wanted, buddy=buddy_node, buddy_url=nodes[buddy_node].url if buddy_node else "")
        return to_session(member, "job.replicate", job.name, plain(settings), tolerate=GONE)

    expect = list(map(prepare, sorted(buddy)))
    every = f"every rank takes a snapshot every {plural(cadence.memory_steps, 'step')}"
    if not cadence.memory_steps:
        every = "every rank keeps its slots, and takes no snapshot"
    return [
        Step(name="buddies", text="prepare each node to store another node's copies", calls=expect),
        Step(name="replicate", text=every, calls=list(map(order, members))),
    ]


def lacks_buddies(job: Job) -> bool:
    """Return whether a job on several nodes has a rank whose slots stay on its node, for lack of a buddy."""
    orders = [rank.protection.replication for rank in job.ranks]
    if len({rank.node for rank in job.ranks}) < 2 or not job.attempts or job.replication:
        return False
    return all(orders) and not all(order and order.buddy for order in orders)


def _check_possible(job: Job, cadence: Cadence) -> None:
    """Raise `Refused` unless the job can take snapshots at this cadence."""
    every = cadence.memory_steps
    if job.why_not_live:
        raise Refused(
            "not-possible",
            f"{job.name} cannot take snapshots: {job.why_not_live}. Use `gridctl checkpoint start`",
        )
    if cadence.disk_steps % every or cadence.remote_steps % every:
        raise Refused(
            "bad-request", f"disk and remote snapshots are copied from memory: use multiples of {every} steps"
        )


def build(
    job: Job,
    cadence: Cadence,
    nodes: Mapping[str, Node],
    report: SessionReport,
    series: str,
    escrow: str,
    unattested: Collection[str] = (),
) -> JobCommand:
    """Build the job command. `report` is any rank's; `series` is for a job without one.

    `escrow` is the public key of the job's tenant. Raises `Refused`.
    """
    members = members_of(job, nodes)
    every = cadence.memory_steps
    if not every and (cadence.disk_steps or cadence.remote_steps):
        raise Refused("bad-request", "disk and remote snapshots are copied from memory: --every cannot be 0")
    if not every:
        return _stop(job, members, nodes, series, unattested)
    _check_possible(job, cadence)
    size_bytes = sum(report.state_bytes.values())
    kept_bytes = int(protection.snapshot_copies(job, cadence) * size_bytes)
    protection.check_host_memory(job, nodes, kept_bytes, "snapshots")
    names = {member.node for member in members}
    before = job.slot_order or Replication(series, Cadence())
    wanted = _with_key(replace(before, cadence=cadence), job.tenant, escrow, series)
    is_new = job.replication is None or wanted.series == series
    if is_new and wanted.escrow:  # an older series may have snapshots without a signature
        is_signed = all(one.status.signs_snapshots for one in nodes.values() if one.status)
        wanted = replace(wanted, is_signed=is_signed)
    buddy = buddies(names, nodes, tenant_domain.barred(job.tenant, names, nodes))
    near = sum(not other or nodes[other].rack == nodes[name].rack for name, other in buddy.items())
    notes = [
        _what_a_death_costs(cadence),
        f"every {plural(every, 'step')} each rank copies up to {units.size(size_bytes)} to host memory, and"
        f" sends as much; a node keeps up to {units.size(kept_bytes)} per rank in memory, of its own"
        " snapshots and another node's",
        f"snapshots are encrypted under the escrow key of tenant {job.tenant}: a recovery from them needs"
        " this home, or its backup",
    ]
    notes += tenant_domain.holder_notes("snapshots", job.tenant, names, nodes)
    if not cadence.overlaps and (why := protection.why_pause_harms(job, size_bytes)):
        notes.append(f"{why}: prefer `gridctl checkpoint start`")
    if near:
        notes.append(
            f"no buddy in another rack for {near} of {plural(len(buddy), 'node')}: losing a rack loses both"
            " copies"
        )
    if not job.attempts:
        notes[0] = "the job does not use session.attempt(): it can be rolled back, but exits when a rank dies"
    if is_new and not cadence.is_budgeted:  # else the first is taken at once
        first = (job.step // every + 1) * every
        notes.insert(1, f"the first snapshot is at a multiple of {every}: step {first} or later")
    for tier in TIERS:
        if getattr(before.cadence, f"{tier}_steps") and not getattr(cadence, f"{tier}_steps"):
            notes.append(f"snapshots no longer go to {tier}: pass --{tier}-every to keep that tier")
    return JobCommand(members=members, steps=steps(job, members, nodes, wanted), notes=notes)


def _what_a_death_costs(cadence: Cadence) -> str:
    steps = plural(cadence.memory_steps, "step")
    most = f"{steps}, and those during the last snapshot's copy" if cadence.overlaps else steps
    return f"a rank that dies without a usable slot costs at most {most}"


def _with_key(settings: Replication, tenant: str, escrow: str, new_series: str) -> Replication:
    """Return the settings under this escrow key. A series has the keys of one tenant only."""
    if settings.escrow and settings.tenant != tenant:
        settings = Replication(new_series, settings.cadence)
    former = [key for key in (*settings.former_escrows, settings.escrow) if key not in ("", escrow)]
    return replace(settings, tenant=tenant, escrow=escrow, former_escrows=former)


def _stop(
    job: Job, members: list[Member], nodes: Mapping[str, Node], new_series: str, unattested: Collection[str]
) -> JobCommand:
    if job.replication is None:
        raise Refused("not-now", f"snapshots are not enabled for {job.name}")
    series = job.replication.series
    names = sorted({member.node for member in members})
    free = [to_node(nodes[name], "snapshot.free", job.name, {"series": series}) for name in names]
    return JobCommand(
        members=members,
        steps=[
            *steps(job, members, nodes, Replication(new_series, Cadence()), unattested),
            Step(name="free", text="free the snapshot memory on the nodes", calls=free),
        ],
        notes=[
            f"no plan can roll back to series {series} afterwards; remove its folder from any remote store"
            " manually"
        ],
    )
