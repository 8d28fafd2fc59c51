"""Decide which snapshots and checkpoints a job should take, and which spares it can use. Pure."""

import math
from collections import Counter
from collections.abc import Iterator, Mapping

import msgspec
from msgspec.structs import replace

from gridagent.common.plural import plural
from gridagent.wire import Cadence, LaunchSpec, Schedule, SessionReport
from gridctl.assess.cadence import daly_s
from gridctl.errors import Refused
from gridctl.model.display import units
from gridctl.model.fleet import Job, Node, Spare, spares
from gridctl.model.plans import PROPOSER, Request
from gridctl.model.policy import Policy
from gridctl.model.recovery.protection import (
    ADVISED,
    CHECKPOINTS,
    RUNBOOK_OF,
    SNAPSHOTS,
    Interval,
    Setting,
    Wanted,
    table_for,
)
from gridctl.runbook import budget
from gridctl.runbook.budget import step_s
from gridctl.runbook.lifetimes import resumes_by_itself
from gridctl.runbook.swap import preflight
from gridctl.runbook.swap.spares import choose

#: Without a budget: the share of the training time that advised snapshots may cost, and checkpoints again.
OVERHEAD = 0.02
#: What was not measured: a pause's fixed part, a slow core that hashes and encrypts, a copy to the host.
PAUSE_S, SNAPSHOT_BYTES_PER_S, HOST_COPY_BYTES_PER_S = 0.02, 200e6, 2e9
#: Of a state, the optimizer's moments: they are copied beside the next step.
MOMENTS_SHARE = 2 / 3
#: Snapshots and checkpoints under a budget come no more often. A recovery takes longer anyway.
SNAPSHOT_S_MIN, CHECKPOINT_S_MIN = 2.0, 30.0
#: A forecast knows only faults of the hardware, so a job that shrinks is planned for one fault in this time.
MTTI_MAX_S = 86_400.0
#: Assumed of a node: its disk, and its copy to the buddy, which passes through one process at either end.
NODE_BYTES_PER_S = 1e9
#: The share of the time for which advised checkpoints may keep the disk or the link busy.
BUSY_SHARE = 0.25
#: A job that stands still for longer may count as hung (`hang_min_s`).
PAUSE_MAX_S = 60.0
#: A forecast knows only faults of the hardware, so checkpoints are no rarer than this if they are cheap.
CHECKPOINT_MAX_S = 1800.0
#: Where each kill goes back to a snapshot, checkpoints that come before Daly's interval take only this part
#: of their share. Snapshots get the rest, since a whole job is lost far less often than one rank or node.
_EARLY_CHECKPOINT_SHARE = 1 / 3
#: A derived interval is changed only once it is off by more than this factor; under a budget, by the second.
DRIFT, BUDGET_DRIFT = 2.0, 1.25
#: Multiples of a rank's state that its node holds in memory.
SNAPSHOT_COPIES, STAGING_COPIES, BUDDY_COPIES = 4, 1, 3
#: The same for snapshots that overlap: of these the buddy keeps only one.
OVERLAPPING_COPIES = 3
#: All advised copies together take at most this share of the job's memory limit.
LIMIT_SHARE = 0.25
#: They also take at most this share of what is free at the job's peak. The rest is for the script's own save.
FREE_SHARE = 0.5
#: A job that may start again on other nodes sends every so many to the object store, and the one when it
#: stops.
OBJECT_EACH = 12
#: Such a spare was never meant for the job.
_FOREIGN = ("other-tenant", "other-user", "spare-barred")


class Measures(msgspec.Struct, frozen=True, kw_only=True):
    """What advice is based on, besides the job's own status."""

    state_bytes: int  #: of one rank
    checkpoint_bytes: tuple[int, int] | None = None  #: as in `SessionReport`
    mtti_s: float  #: mean time between the job's interruptions
    limit_bytes: float = math.inf  #: the least memory per rank on any of its nodes: a cgroup's, or the host's
    free_bytes: float = math.inf  #: the same for what is free at the job's peak
    space_bytes: float = math.inf  #: that its checkpoints may take in the job's folder
    wants_checkpoints: bool = False
    has_store: bool = False  #: all its nodes have an object store
    has_only_store: bool = False  #: and nothing on those nodes outlasts the job's start
    has_shared: bool = False  #: all its nodes write checkpoints to a shared folder

    @property
    def frozen_bytes(self) -> int:
        """A rank's share of the frozen weights, which all of the job's checkpoints have in common."""
        return self.checkpoint_bytes[1] if self.checkpoint_bytes else 0

    @property
    def allowed_bytes(self) -> float:
        """The memory per rank that advised snapshots and checkpoints may take together."""
        return min(LIMIT_SHARE * self.limit_bytes, FREE_SHARE * self.free_bytes)


def is_protectable(job: Job) -> bool:
    """Return whether the job's ranks can take snapshots and checkpoints at all."""
    return not any(rank.protection.quorum or rank.protection.sessionless for rank in job.ranks)


def by_policy(policy: Policy, job: str, what: str, *, armed: bool) -> Wanted | None:
    """Return the policy's default for a job. `armed`: the rollout lets `auto` act on it."""
    table, is_unattended = table_for(policy.protect, job), policy.unattended and armed
    share = table.budget(armed=is_unattended)
    if (interval := table.interval(what)) is not None:
        return Wanted(interval, "[[protect]] in policy.toml", share)
    return Wanted(ADVISED, 'auto = "unattended"', share) if is_unattended else None


def interval_of(value: Setting | Interval) -> Interval:
    """Return how often a setting saves."""
    if isinstance(value, Schedule):
        return Interval(0, value.every_s) if value.every_s else Interval(value.every_steps)
    return Interval(value.memory_steps) if isinstance(value, Cadence) else value


def is_on(wanted: Wanted | None) -> bool:
    """Return whether anything is to be saved."""
    return wanted is not None and (wanted.value == ADVISED or interval_of(wanted.value) != Interval())


def describe(wanted: Wanted) -> str:
    """Say how often, and who wants it."""
    how = "as advised"
    if wanted.value != ADVISED:
        every = interval_of(wanted.value)
        how = f"every {f'{every.time_s:g} s' if every.time_s else plural(every.steps, 'step')}"
    return f"{how if is_on(wanted) else 'off'}, set by {wanted.by}"


def in_force(job: Job, what: str) -> set[Setting | None]:
    """Return the different settings of the job's ranks; None for those that save nothing."""
    found: set[Setting | None] = set()
    for protection in (rank.protection for rank in job.ranks):
        if what == SNAPSHOTS:
            cadence = protection.replication.cadence if protection.replication else Cadence()
            found.add(cadence if cadence.memory_steps else None)
        else:
            schedule = protection.saving.order.schedule if protection.saving else Schedule()
            found.add(schedule if schedule.every_steps else None)
    return found


def trouble(job: Job, what: str) -> str:
    """Return why a rank's last snapshot or checkpoint was not stored as configured, or ""."""
    for rank in job.ranks:
        saving = rank.protection.saving
        if why := rank.protection.trouble if what == SNAPSHOTS else saving and saving.trouble:
            return f"rank {rank.rank} on {rank.node}: {why}"
    return ""


def period_s(job: Job, what: str) -> float:
    """Return the time between two of the job's snapshots or checkpoints."""
    intervals = (interval_of(setting) for setting in in_force(job, what) if setting)
    return max((every.time_s or every.steps * step_s(job) for every in intervals), default=0.0)


def change(job: Job, what: str, wanted: Wanted, measures: Measures | None) -> Request | None:
    """Return the request that gives a training job what is wanted; None if it has that.

    `measures` are needed for `ADVISED` only. Raises `Refused` if the advice does not fit into memory or time.
    """
    settings = in_force(job, what)
    if not is_on(wanted):
        off: Setting = Cadence() if what == SNAPSHOTS else Schedule()
        return None if settings == {None} else _request(job, off)
    if not budget.can_follow(job):
        wanted = replace(wanted, budget=0.0)
    setting: Setting
    if isinstance(wanted.value, Cadence | Schedule):
        setting = wanted.value
    elif what == SNAPSHOTS:
        setting = _cadence(job, wanted, measures)
    else:
        setting = _schedule(job, wanted, measures)
    now = next(iter(settings)) if len(settings) == 1 else None
    return None if now and _is_good_enough(now, setting, wanted) else _request(job, setting)


def _cadence(job: Job, wanted: Wanted, measures: Measures | None) -> Cadence:
    goes_back = bool(wanted.budget) and job.attempts
    slot_share = budget.slot_share(job, wanted.budget) if goes_back else 0.0
    if isinstance(every := wanted.value, Interval):
        steps = every.steps or math.ceil(every.time_s / step_s(job))
        return Cadence(steps, slot_share=slot_share)
    assert measures is not None
    is_new = in_force(job, SNAPSHOTS) == {None}
    if wanted.budget:
        every_s = _budgeted_snapshots_s(job, measures, wanted.budget, goes_back)
    elif is_new and (why := why_pause_harms(job, measures.state_bytes)):
        raise Refused("not-possible", f"{why}, and checkpoints cost far less")
    else:
        measured_s, _ = budget.snapshot_costs_s(job)
        every_s = max(measured_s, snapshot_pause_s(job, measures.state_bytes)) / OVERHEAD
    cadence = Cadence(
        math.ceil(every_s / step_s(job)),
        overlaps=bool(wanted.budget),
        slot_share=slot_share,
    )
    if is_new:
        left_bytes = max(0.0, measures.allowed_bytes - _checkpoints_bytes(job, measures))
        _check_fits(snapshot_copies(job, cadence) * measures.state_bytes, left_bytes)
    return cadence


def _budgeted_snapshots_s(job: Job, measures: Measures, share: float, goes_back: bool) -> float:
    """Return the shortest interval that the budget pays for."""
    cost_s, copy_s = budget.snapshot_costs_s(job)
    if not cost_s:
        stored_bytes = measures.state_bytes / _sharers(job)
        cost_s = host_copy_pause_s(job, stored_bytes)
        copy_s = stored_bytes / SNAPSHOT_BYTES_PER_S + ranks_per_node(job) * stored_bytes / NODE_BYTES_PER_S
    return max(
        SNAPSHOT_S_MIN, cost_s / budget.snapshot_share(job, share, goes_back=goes_back), copy_s / BUSY_SHARE
    )


def _schedule(job: Job, wanted: Wanted, measures: Measures | None) -> Schedule:
    # What the policy does not speak of, such as further tiers, stays as it is.
    found = [setting for setting in in_force(job, CHECKPOINTS) if isinstance(setting, Schedule)]
    schedule = replace(found[0] if found else Schedule(), slot_share=budget.slot_share(job, wanted.budget))
    if isinstance(every := wanted.value, Interval):
        return replace(schedule, every_steps=every.steps, every_s=every.time_s)
    assert measures is not None
    if not found:
        schedule = _within_space(schedule, job, measures)
        schedule = _with_advised_tiers(_within_memory(schedule, job, measures), job, measures)
    share = OVERHEAD
    if wanted.budget:
        share = budget.saving_share(job, wanted.budget, goes_back=_goes_back(job))
    return replace(
        schedule, every_steps=0, every_s=_advised_checkpoints_s(job, measures, share, wanted.budget)
    )


def _advised_checkpoints_s(job: Job, measures: Measures, share: float, spends: float) -> float:
    """Return Daly's interval, or the shortest at which checkpoints take that share of the time.

    They come sooner if their writing then takes at most the share `spends`, which is the job's budget.
    """
    saved = [saving for rank in job.ranks if (saving := rank.protection.saving) and saving.step >= 0]
    guess_bytes = measures.checkpoint_bytes[0] if measures.checkpoint_bytes else measures.state_bytes
    guess_s = host_copy_pause_s(job, guess_bytes)
    stall_s = max((PAUSE_S + saving.stall_s for saving in saved), default=guess_s)
    part_bytes = max((saving.size_bytes for saving in saved), default=guess_bytes)
    busy_s = max([ranks_per_node(job) * part_bytes / NODE_BYTES_PER_S, *(saving.write_s for saving in saved)])
    # A job that shrinks goes back to its checkpoint, so that takes the place of the snapshot.
    mtti_s = min(measures.mtti_s, MTTI_MAX_S) if job.sizes else measures.mtti_s
    best_s = min(daly_s(mtti_s, stall_s), CHECKPOINT_MAX_S)
    if spends:
        early_share = share * (_EARLY_CHECKPOINT_SHARE if _goes_back(job) and not job.sizes else 1.0)
        best_s = min(best_s, max(CHECKPOINT_S_MIN, busy_s / spends, stall_s / early_share))
    return float(math.ceil(max(best_s, stall_s / share, busy_s / BUSY_SHARE)))


def _goes_back(job: Job) -> bool:
    """Return whether a kill takes the job back to its slots or snapshots, and not to a checkpoint."""
    return job.attempts and job.replication is not None


def host_copy_pause_s(job: Job, size_bytes: float) -> float:
    """Predict how long training waits for a copy to host memory."""
    copy_s = size_bytes / HOST_COPY_BYTES_PER_S
    return PAUSE_S + copy_s - min(step_s(job), MOMENTS_SHARE * copy_s)


def snapshot_copies(job: Job, cadence: Cadence) -> float:
    """Return the multiple of a rank's state that its snapshots and another rank's take on its node."""
    if not cadence.overlaps:
        return SNAPSHOT_COPIES
    return OVERLAPPING_COPIES if budget.is_sharded(job) else SNAPSHOT_COPIES / _sharers(job)


def _sharers(job: Job) -> int:
    """Return how many ranks split a state at least: a rank knows only whether it has a replica."""
    return 2 if job.attempts and not (budget.is_sharded(job) or job.absent) else 1


def ranks_per_node(job: Job) -> int:
    """Return the most ranks that the job has on one node."""
    return max(Counter(rank.node for rank in job.ranks).values())


def snapshot_pause_s(job: Job, state_bytes: int) -> float:
    """Predict the cost of a snapshot that does not overlap: what one step cannot hide of write and copy."""
    copy_s = ranks_per_node(job) * state_bytes / NODE_BYTES_PER_S
    return PAUSE_S + state_bytes / SNAPSHOT_BYTES_PER_S + max(0.0, copy_s - step_s(job))


def why_pause_harms(job: Job, state_bytes: int) -> str:
    """Return why a snapshot's pause is too long; "" if it is not."""
    if (pause_s := snapshot_pause_s(job, state_bytes)) <= PAUSE_MAX_S:
        return ""
    return f"each snapshot may pause the job for {units.duration(pause_s)}, which can be taken for a hang"


def check_host_memory(job: Job, nodes: Mapping[str, Node], rank_bytes: int, what: str) -> None:
    """Raise `Refused` if so much for each rank exceeds a node's memory. Agents check what is free."""
    for name, count in Counter(rank.node for rank in job.ranks).items():
        if (status := nodes[name].status) and 0 < status.memory_bytes < count * rank_bytes:
            raise Refused(
                "not-possible",
                f"{what} would take {units.size(count * rank_bytes)} of memory on {name}, which has"
                f" {units.size(status.memory_bytes)}: shard the state further, or save it in the script",
            )


def _check_fits(need_bytes: float, most_bytes: float) -> None:
    if need_bytes > most_bytes:
        need = f"they need {units.size(need_bytes)} of memory per rank"
        raise Refused("not-possible", f"{need}, and may take {units.size(most_bytes)}")


def staged_bytes(job: Job, state_bytes: int) -> float:
    """Return the size of a rank's part of a checkpoint. Replicas divide their state among them."""
    if known := [saving.size_bytes for rank in job.ranks if (saving := rank.protection.saving)]:
        return max(known) or state_bytes
    return state_bytes / len(job.ranks) if _sharers(job) > 1 else state_bytes


def _part_bytes(job: Job, measures: Measures) -> float:
    """Return what a rank stages and writes for each checkpoint. Only an older rank's is guessed."""
    if measures.checkpoint_bytes is None:
        return staged_bytes(job, measures.state_bytes)
    known = (saving.size_bytes for rank in job.ranks if (saving := rank.protection.saving))
    return max(known, default=0) or measures.checkpoint_bytes[0]


def _checkpoints_bytes(job: Job, measures: Measures) -> float:
    """Return the memory per rank that checkpoints take, or are about to. They come before snapshots."""
    part_bytes = _part_bytes(job, measures)
    if schedules := [setting for setting in in_force(job, CHECKPOINTS) if isinstance(setting, Schedule)]:
        has_buddy = any(schedule.memory_each for schedule in schedules)
        return STAGING_COPIES * part_bytes + (_buddy_bytes(job, measures) if has_buddy else 0)
    will_fit = STAGING_COPIES * part_bytes <= measures.allowed_bytes
    return STAGING_COPIES * part_bytes if measures.wants_checkpoints and will_fit else 0.0


def _buddy_bytes(job: Job, measures: Measures) -> float:
    return BUDDY_COPIES * _part_bytes(job, measures) + measures.frozen_bytes


def _within_memory(schedule: Schedule, job: Job, measures: Measures) -> Schedule:
    staging_bytes = STAGING_COPIES * _part_bytes(job, measures)
    _check_fits(staging_bytes, measures.allowed_bytes)
    copies = snapshot_copies(job, job.replication.cadence) if job.replication else 0
    if staging_bytes + _buddy_bytes(job, measures) + copies * measures.state_bytes > measures.allowed_bytes:
        return replace(schedule, memory_each=0)
    return schedule


def _within_space(schedule: Schedule, job: Job, measures: Measures) -> Schedule:
    """Keep fewer checkpoints if they would not fit beside the one that is being written."""
    parts = len(job.ranks)
    if measures.has_store and measures.has_only_store:  # a node's disk has its own parts, and its buddy's
        parts = min(parts, 2 * max(Counter(rank.node for rank in job.ranks).values()))
    each_bytes = max(1.0, parts * _part_bytes(job, measures))
    frozen_bytes = parts * measures.frozen_bytes
    fitting = (measures.space_bytes - frozen_bytes) / each_bytes
    if fitting < 2:
        raise Refused(
            "not-possible",
            f"two of them take {units.size(2 * each_bytes + frozen_bytes)}, but gridctl takes only"
            f" {units.size(measures.space_bytes)} of the job's folder unasked. Set checkpoint_space_gb in"
            " policy.toml, or launch with another --folder",
        )
    return replace(schedule, keep=int(min(schedule.keep, fitting - 1)))


def _with_advised_tiers(schedule: Schedule, job: Job, measures: Measures) -> Schedule:
    if measures.has_shared:  # it outlives a node without a buddy
        schedule = replace(schedule, memory_each=0)
    if measures.has_store and resumes_by_itself(job):
        schedule = replace(schedule, object_each=1 if measures.has_only_store else OBJECT_EACH)
    return schedule


def _is_good_enough(now: Setting, best: Setting, wanted: Wanted) -> bool:
    """An interval that follows from measurements may be somewhat off."""
    is_in_steps = isinstance(wanted.value, Interval) and isinstance(best, Cadence) and not wanted.value.steps
    if wanted.value != ADVISED and not is_in_steps:
        return _comparable(now) == _comparable(best)
    if _manner(now) != _manner(best):
        return False
    ours, theirs = interval_of(now), interval_of(best)
    ratio = ours.time_s / theirs.time_s if theirs.time_s else ours.steps / theirs.steps
    drift = BUDGET_DRIFT if wanted.budget and wanted.value == ADVISED else DRIFT
    return 1 / drift <= ratio <= drift


def _manner(setting: Setting) -> tuple[float, ...]:
    if isinstance(setting, Cadence):
        return setting.slot_share, setting.overlaps
    return (setting.slot_share,)


def _comparable(setting: Setting) -> Setting:
    """Leave out what a plan adapts to the job: the steps between looks at the clock, and the buddy."""
    if isinstance(setting, Cadence):
        return setting
    return replace(setting, every_steps=interval_of(setting).steps, memory_each=0)


def _request(job: Job, setting: Setting) -> Request:
    if isinstance(setting, Cadence):
        return Request(runbook=RUNBOOK_OF[SNAPSHOTS], job=job.name, cadence=setting, who=PROPOSER)
    return Request(runbook="checkpoint", job=job.name, schedule=setting, who=PROPOSER)


def judge_spares(
    job: Job, report: SessionReport, launch: LaunchSpec, nodes: Mapping[str, Node], policy: Policy
) -> Iterator[tuple[Spare, str]]:
    """Yield each spare that waits for the job, and why a recovery could not simply use it; "" if it could.

    `report` and `launch` are of any rank. `nodes` needs only the job's nodes and those with spares.
    """
    report = replace(report, blockers=[])  # no spare is to blame for these
    on_nodes = {rank.node: rank for rank in job.ranks}.values()
    for spare in spares(nodes.values()):
        node = nodes[spare.node]
        if spare.state == "standby" and spare.following and spare.following.job == job.name:
            yield spare, ""
        if spare.state != "parked" or node.status is None:
            continue
        rank = min(on_nodes, key=lambda r: (r.node == node.name, nodes[r.node].rack != node.rack))
        alone = replace(node.status, spares=[s for s in node.status.spares if s.session == spare.session])
        only = {node.name: replace(node, status=alone)}
        chosen = choose([rank], nodes[rank.node], only, policy, allow_same_node=True, tenant=job.tenant)
        blockers = [*chosen.blockers]
        if not spare.seat.pool:  # whose process is started with the job's own Python and variables
            blockers += preflight.report_blockers(report, spare.facts, spare.node)
            blockers += preflight.environment_blockers(report, launch, spare)
        if not any(blocker.code in _FOREIGN for blocker in blockers):
            yield spare, blockers[0].text if blockers else ""
