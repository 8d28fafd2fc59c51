"""The `checkpoint` runbook: configure the ranks' checkpoints and who stores copies and fragments. Pure."""

import itertools
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from gridagent.common.plural import plural
from gridagent.wire import OPERATION_S_MAX, Checkpointing, Holder, Member, Schedule, SessionReport, plain
from gridagent.wire.preemption import Preempt
from gridctl.errors import Refused
from gridctl.model.display import units
from gridctl.model.fleet import Job, Node, join_names, shared_store
from gridctl.model.plans import Call, Step
from gridctl.runbook import protection, tenant_domain
from gridctl.runbook.engine.calls import GONE, to_node, to_session
from gridctl.runbook.job_command import JobCommand
from gridctl.runbook.replication import buddies
from gridctl.runbook.swap.selection import members_of, status_of

#: With an interval in seconds: clock checks per interval (roughly), and the most steps between two checks.
_CLOCK_CHECKS, _CLOCK_CHECK_STEPS_MAX = 16, 20
#: liberasurecode's limit.
_FRAGMENTS_MAX = 32
#: `checkpoint now` waits so long for a step boundary, and as long again for the writing, plus a second for so
#: many bytes of a rank.
_NOW_S, _NOW_BYTES_PER_S = 600.0, 50e6


def node_settings(
    names: Iterable[str], nodes: Mapping[str, Node], wanted: Checkpointing, tenant: str = ""
) -> dict[str, Checkpointing]:
    """Return each node's checkpoint settings. A stripe alternates racks and reaches the node itself last.

    `tenant` is the job's, if that has changed since its key was chosen.
    """
    names = set(names)
    barred = tenant_domain.barred(tenant or wanted.tenant, names, nodes)
    buddy, racks = buddies(names, nodes, barred), defaultdict(list)
    for name in sorted(names - barred.keys()):
        racks[nodes[name].rack].append(Holder(name, nodes[name].url))
    ring = [holder for row in itertools.zip_longest(*racks.values()) for holder in row if holder]
    schedule = wanted.schedule
    width = schedule.data + schedule.parity
    if not schedule.erasure_each or width > len(ring):
        width = 0
    return {
        name: replace(
            wanted,
            buddy=[Holder(other, nodes[other].url)] if (other := buddy[name]) else [],
            stripe=[ring[(at + 1 + further) % len(ring)] for further in range(width)],
        )
        for at, name in enumerate([*(holder.node for holder in ring), *sorted(barred)])
    }


def expect_calls(
    job: str, settings: Mapping[str, Checkpointing], nodes: Mapping[str, Node], tried: Schedule
) -> list[Call]:
    """Return the calls that give each node its senders and have it test the tiers of `tried`."""
    senders = defaultdict(set)
    for name, order in settings.items():
        for holder in (*order.buddy, *order.stripe):
            senders[holder.node].add(name)
    about = {"job": job, "schedule": plain(tried)}
    return [
        to_node(
            nodes[n],
            "checkpoint.expect",
            job,
            {**about, "series": order.series, "senders": sorted(senders[n])},
        )
        for n, order in sorted(settings.items())
    ]


def steps(
    job: str,
    members: Sequence[Member],
    nodes: Mapping[str, Node],
    wanted: Checkpointing,
    *,
    strict: bool,
    tenant: str = "",
) -> list[Step]:
    """Return the steps, which are idempotent. Unless `strict`, a full disk fails checkpoints, not the run."""
    by_node = node_settings((member.node for member in members), nodes, wanted, tenant)
    expect = expect_calls(job, by_node, nodes, wanted.schedule if strict else Schedule())
    calls = [to_session(m, "job.checkpoint", job, plain(by_node[m.node]), tolerate=GONE) for m in members]
    described = describe_schedule(wanted.schedule, _first_places(by_node, nodes))
    return [
        Step(
            name="vaults",
            text="prepare each node to store its own and other nodes' checkpoints",
            calls=expect if strict else [replace(call, tolerate=["op-failed"]) for call in expect],
        ),
        Step(name="checkpoint", text=f"checkpoints: {described}", calls=calls),
    ]


def all_share(names: Iterable[str], nodes: Mapping[str, Node]) -> bool:
    """Return whether all these nodes write their checkpoints to a shared folder, where they outlive them."""
    return all(shared_store(nodes[name]) for name in names)


def _first_places(names: Iterable[str], nodes: Mapping[str, Node]) -> str:
    places = {"the shared folder" if shared_store(nodes[name]) else "disk" for name in names}
    return " or ".join(sorted(places))


def describe_schedule(schedule: Schedule, first: str = "") -> str:
    """Describe a schedule, for a plan and for `gridctl jobs JOB`. `first`: where each is written."""
    if not schedule.every_steps:
        return "turned off"
    tiers = {
        "a buddy's memory": schedule.memory_each,
        f"{schedule.data}+{schedule.parity} fragments": schedule.erasure_each,
        "the object store": schedule.object_each,
    }
    every = f"{schedule.every_s:g} s" if schedule.every_s else plural(schedule.every_steps, "step")
    further = "".join(f", {'each' if n == 1 else f'1 in {n}'} to {tier}" for tier, n in tiers.items() if n)
    where = f" to {first}" if first else ""
    return f"every {every}{where}{further}; keep {schedule.keep}"


def build(
    job: Job, new: Checkpointing, nodes: Mapping[str, Node], report: SessionReport, escrow: str
) -> JobCommand:
    """Build the job command. `report` is any rank's; `escrow` is the key's path. Raises `Refused`."""
    members, schedule = members_of(job, nodes), new.schedule
    names = {member.node for member in members}
    if schedule.every_s:
        stride = int(schedule.every_s / _CLOCK_CHECKS / (report.step_s_median or schedule.every_s))
        schedule = replace(schedule, every_steps=min(max(1, stride), _CLOCK_CHECK_STEPS_MAX))
    holders = names - tenant_domain.barred(new.tenant, names, nodes).keys()
    domain = list(tenant_domain.holder_notes("checkpoints", new.tenant, names, nodes))
    if len(holders) <= 1:
        schedule = replace(schedule, memory_each=0)
    wanted = replace(new, schedule=schedule)
    if not schedule.every_steps:
        if job.checkpointing is None or not job.checkpointing.schedule.every_steps:
            raise Refused("not-now", f"checkpointing is not enabled for {job.name}")
        wanted = replace(wanted, schedule=replace(job.checkpointing.schedule, every_steps=0, every_s=0.0))
        stop = steps(job.name, members, nodes, wanted, strict=False)[1:]
        return JobCommand(members=members, steps=stop, notes=["existing checkpoints are kept"])
    if schedule.erasure_each and (width := schedule.data + schedule.parity) > min(
        len(holders), _FRAGMENTS_MAX
    ):
        text = (
            f"{width} fragments need one node each (at most {_FRAGMENTS_MAX}); {job.name} has {len(holders)}"
        )
        raise Refused("bad-request", "; ".join([f"{text}: choose another --code", *domain]))
    if schedule.object_each and (
        unconfigured := [name for name in names if not status_of(nodes[name]).object_store]
    ):
        raise Refused(
            "bad-request", f"checkpoint_object is not set in agent.toml of {join_names(unconfigured)}"
        )
    protection.check_host_memory(job, nodes, sum(report.state_bytes.values()), "a restore")
    notes = [
        *domain,
        *(f"a restore is NOT bit-identical: {blocker.text}" for blocker in report.blockers),
        *(f"unverified for a restore: {text}" for text in report.unverified),
        f"each rank uses up to {units.size(sum(report.state_bytes.values()))} of shared memory; replicas"
        " split the writing",
        f"encrypted for tenant {new.tenant} under {escrow}: no checkpoint can be read without this home,"
        " so BACK IT UP with `gridctl backup create`",
        "old checkpoints are removed only while a controller of this home is running",
    ]
    if not (schedule.erasure_each or schedule.object_each or all_share(names, nodes)):
        lost = "one lost disk plus a reboot of its buddy" if schedule.memory_each else "one lost disk"
        notes.append(f"{lost} destroys all checkpoints: see --erasure-each and --object-each")
    return JobCommand(
        members=members, steps=steps(job.name, members, nodes, wanted, strict=True), notes=notes
    )


def build_now(
    job: Job, new: Checkpointing, nodes: Mapping[str, Node], name: str, state_bytes: int = 0
) -> JobCommand:
    """Build the command for one checkpoint. `new` is for a job that has no settings. Raises `Refused`."""
    members = members_of(job, nodes)
    if unable := [rank for rank in job.ranks if not rank.protection.stops]:
        raise Refused(
            "not-possible", f"rank {unable[0].rank} of {job.name} has no session that could save now"
        )
    first, schedule = [], job.checkpointing.schedule if job.checkpointing else new.schedule
    names = {member.node for member in members}
    if not all(rank.protection.saving for rank in job.ranks):
        if len(names) <= 1:
            schedule = replace(schedule, memory_each=0)
        if job.checkpointing is None and all_share(names, nodes):
            schedule = replace(schedule, memory_each=0)
        if job.checkpointing is None and all(status_of(nodes[name]).object_store for name in names):
            schedule = replace(schedule, object_each=1)
        first = steps(job.name, members, nodes, replace(new, schedule=schedule), strict=True)
        first[-1] = replace(first[-1], text="give the ranks a key and the places of their copies")
    order = plain(Preempt("save", name=name, wait_s=_NOW_S))
    places = {"a buddy's memory": "memory", "fragments": "erasure", "the object store": "object"}
    further = [text for text, tier in places.items() if getattr(schedule, f"{tier}_each")]
    tiers = [_first_places(names, nodes), *further]
    deadline_s = min(2 * _NOW_S + state_bytes // _NOW_BYTES_PER_S, OPERATION_S_MAX)
    save = Step(
        name="save",
        text=f"at the next step boundary, write a checkpoint to {', '.join(tiers)}; training continues",
        calls=[to_session(member, "job.preempt", job.name, order, deadline_s) for member in members],
        deadline_s=deadline_s + 15.0,
    )
    return JobCommand(members=members, steps=[*first, save], notes=[])
