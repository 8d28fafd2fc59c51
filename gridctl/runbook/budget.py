"""Divide a job's budget among the work in each step, its snapshots and its checkpoints. Pure."""

import math

from gridagent.wire import Costs
from gridagent.wire.protection import RecoveryMode, mode_of
from gridctl.model.display import units
from gridctl.model.fleet import ACTIVE_STATES, Job
from gridctl.model.recovery.budget import RESTART_FROM_SLOTS, KillLoss, Overhead

#: The rest is for what a rank cannot measure: its agent, and the caches that our code has displaced.
_MEASURED_SHARE = 0.9
#: Snapshots and checkpoints get at least this share of the budget, however much the steps take.
_SAVING_SHARE_MIN = 0.4
#: The same where each kill goes back to a snapshot. With less, a kill may cost more than under torchrun with
#: the script's own saves at the whole budget.
_SAVING_SHARE_MIN_GOING_BACK = 0.6
#: The share of snapshots in a job whose slots serve a kill and a lost node as well as they do.
_SNAPSHOT_SHARE_BESIDE_SLOTS = 0.1
#: Slots may take what the steps leave of this share of the budget, and at least half of it.
_SLOT_SHARE = 0.6
#: A rank reports its steps this often.
_REPORT_S = 0.25
#: Ranks differ only while a report is on its way, or a new rank has not begun a step. The first here counts.
_PRECEDENCE = (
    RecoveryMode.QUORUM,
    RecoveryMode.SNAPSHOT,
    RecoveryMode.RESTART,
)


def step_s(job: Job) -> float:
    """Return the job's step time; 0 before its first step."""
    return max(rank.step_s_median for rank in job.ranks)


def job_mode(job: Job) -> RecoveryMode:
    """Return the mode that the job's ranks report."""
    return min((mode_of(rank.protection) for rank in job.ranks), key=_PRECEDENCE.index)


def can_follow(job: Job) -> bool:
    """Return whether all ranks report their costs, as they do once they follow a budget."""
    return all(rank.protection.costs for rank in job.ranks)


def is_measured(job: Job) -> bool:
    """Return whether the ranks have reported the cost of a snapshot, and so that of their steps."""
    return any(costs.snapshot_s for costs in _costs(job))


def is_sharded(job: Job) -> bool:
    """Return whether some rank's state has no replica."""
    return any(rank.protection.sharded for rank in job.ranks)


def snapshot_costs_s(job: Job) -> tuple[float, float]:
    """Return what a snapshot costs training, and how long it takes until the buddy has it; 0: unknown."""
    costs = _costs(job)
    return (
        max((one.snapshot_s for one in costs), default=0.0),
        max((one.copy_s for one in costs), default=0.0),
    )


def can_take_slots(job: Job) -> bool:
    """Return whether no rank is known to do without slots."""
    return not why_no_slots(job) and all(rank.protection.slot_steps is not None for rank in job.ranks)


def slot_share(job: Job, budget: float) -> float:
    """Return the share of the training time that slots may take."""
    return 0.0 if any(rank.protection.slot_steps is None for rank in job.ranks) else _SLOT_SHARE * budget


def slot_steps(job: Job) -> int:
    """Return the steps between the job's slots; 0 unless all its ranks take them."""
    found = [rank.protection.slot_steps or 0 for rank in job.ranks if rank.state in ACTIVE_STATES]
    return max(found) if found and all(found) else 0


def _slots_take(job: Job) -> float:
    if not (steps := slot_steps(job)):
        return 0.0
    return max((costs.slot_s for costs in _costs(job)), default=0.0) / (steps * step_s(job))


def saving_share(job: Job, budget: float, *, goes_back: bool) -> float:
    """Return the share of the training time that snapshots may take, and checkpoints again."""
    left = _MEASURED_SHARE * budget - _guards_s(job) / step_s(job) - _slots_take(job)
    least = _SAVING_SHARE_MIN_GOING_BACK if goes_back else _SAVING_SHARE_MIN
    return max(left, least * budget) / 2


def snapshot_share(job: Job, budget: float, *, goes_back: bool) -> float:
    """Return the share that snapshots may take: their own, and what checkpoints are known to leave."""
    has_one_node = len({rank.node for rank in job.ranks}) == 1
    are_slots_sent = all(rank.protection.sent_slot_steps for rank in job.ranks)
    if goes_back and slot_steps(job) and (has_one_node or are_slots_sent):
        return _SNAPSHOT_SHARE_BESIDE_SLOTS * budget
    own = saving_share(job, budget, goes_back=goes_back)
    used = _checkpoint_share(job)
    return own + max(0.0, own - used) if used else own


def _checkpoint_share(job: Job) -> float:
    if not (job.checkpointing and (schedule := job.checkpointing.schedule).every_steps):
        return 0.0
    stall_s = max(saving.stall_s for rank in job.ranks if (saving := rank.protection.saving))
    return stall_s / (schedule.every_s or schedule.every_steps * step_s(job))


def overhead(job: Job, budget: float) -> Overhead | None:
    """Return what the job's protection costs now; None until its ranks have measured that."""
    costs, each_s = _costs(job), step_s(job)
    in_step_s = _least([one.step_s for one in costs]) + _guards_s(job)
    if not each_s or not (in_step_s or is_measured(job)):
        return None
    snapshots = 0.0
    if job.replication:
        snapshots = snapshot_costs_s(job)[0] / (job.replication.cadence.memory_steps * each_s)
    return Overhead(
        steps=in_step_s / each_s,
        slots=_slots_take(job),
        snapshots=snapshots,
        checkpoints=_checkpoint_share(job),
        budget=budget,
        obstacle=f"its steps take only {units.duration(each_s)}",
    )


def kill_loss(job: Job) -> KillLoss | None:
    """Return what the death of a rank without a standby would lose; None if it needs a checkpoint."""
    mode = job_mode(job)
    if mode is RecoveryMode.RESTART and (slots := slot_steps(job)):
        return KillLoss(source=RESTART_FROM_SLOTS, steps=slots, time_s=slots * step_s(job))
    if mode in (RecoveryMode.RESTART, RecoveryMode.QUORUM):
        return None
    if not (each_s := step_s(job)):
        return None
    steps = _snapshot_steps(job)
    if slots := slot_steps(job):
        report_steps = math.ceil(_REPORT_S / each_s)  # a recovery repeats at least one step that was reported
        slots += report_steps
        node_steps = _node_steps(job, steps, report_steps)
        node_steps = node_steps and max(node_steps, slots)
        return KillLoss(
            source="snapshot", steps=slots, time_s=slots * each_s, has_slots=True, node_steps=node_steps
        )
    if not steps:
        return None
    return KillLoss(source="snapshot", steps=steps, time_s=steps * each_s, why_no_slots=why_no_slots(job))


def why_no_slots(job: Job) -> str:
    """Return why the job's ranks take no slots any more, or ""."""
    return next(filter(None, (rank.protection.why_no_slots for rank in job.ranks)), "")


def _snapshot_steps(job: Job) -> int:
    """Return the most steps since a whole snapshot; 0 if the job takes none."""
    if job.replication is None:
        return 0
    steps = job.replication.cadence.memory_steps
    if job.replication.cadence.overlaps:  # the newest may still be on its way
        steps += math.ceil(snapshot_costs_s(job)[1] / step_s(job))
    return steps


def _node_steps(job: Job, snapshot_steps: int, report_steps: int) -> int:
    """Return the most steps that a job with slots loses with a node; 0: those since a checkpoint."""
    active = [rank.protection for rank in job.ranks if rank.state in ACTIVE_STATES]
    if not all(one.replication and one.replication.buddy for one in active):
        return 0
    if not all(one.sent_slot_steps for one in active):
        return snapshot_steps
    lag_steps = max(report_steps, *(one.sent_slot_lag_steps for one in active))
    sent_steps = max(one.sent_slot_steps for one in active) + lag_steps
    return min(snapshot_steps or sent_steps, sent_steps)


def _costs(job: Job) -> list[Costs]:
    return [costs for rank in job.ranks if rank.state in ACTIVE_STATES and (costs := rank.protection.costs)]


def _guards_s(job: Job) -> float:
    return _least([costs.guards_s for costs in _costs(job)])


def _least(times_s: list[float]) -> float:
    """The other ranks' times include waiting for a slower one, which they would do anyway. 0: unknown."""
    return min(filter(None, times_s), default=0.0)
