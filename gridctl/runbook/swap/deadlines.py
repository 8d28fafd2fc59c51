"""The deadlines of a handover, from its job's measurements and with slack for load. Pure."""

import math
from collections.abc import Sequence

from gridagent.wire import OPERATION_S_MAX, HandoverCut, SessionReport
from gridagent.wire.proof import TRIES_MAX
from gridctl.model.plans import Cost
from gridctl.model.policy import Policy
from gridctl.runbook.swap.cost import LEAD_STEPS, WARMUP_STEPS
from gridctl.runbook.swap.selection import Selection

#: The slowest transfer that is expected of an unknown link, and how much slower than measured a known one is.
_BYTES_PER_S, _SLOWER = 50e6, 5
#: How much longer than the ranks a spare may take to start: its caches are cold.
_COLDER = 2.5
#: Connecting the job's backend may fail this slowly before both ends fall back to TCP.
_FALLBACK_S = 30.0
#: Added per rank: to the join, in which all ranks connect to each other, and to each phase of the cutover.
_JOIN_S_PER_RANK, _PHASE_S_PER_RANK = 0.25, 0.01
#: The order to stop must reach all ranks before the boundary: this long for each batch of this many.
_ARM_BATCH_S, _ARM_BATCH_RANKS = 0.064, 64


class Deadlines:
    """They grow with the step's time, the start-up, the state and the ranks."""

    def __init__(
        self, selection: Selection, reports: Sequence[SessionReport], policy: Policy, cost: Cost
    ) -> None:
        ranks, transfer = selection.job.ranks, cost.transfer
        step_s = max([rank.step_s_median for rank in ranks] + [report.step_s_median for report in reports])
        slowed_step_s = step_s + (transfer.standby_step_s if transfer else 0.0)
        self.move_s = _move_s(sum(sum(report.state_bytes.values()) for report in reports), cost)
        self.describe_s = 30.0 + 2 * step_s

        startup_s = _COLDER * max((report.startup_s for report in reports), default=0.0)
        warm_s = 120.0 + 30.0 * (WARMUP_STEPS + 1) * step_s
        self.warm_s = min(OPERATION_S_MAX, policy.startup_s or max(warm_s, startup_s + 10 * step_s))
        self.standby_s = min(OPERATION_S_MAX, warm_s + max(16 * self.move_s, 3 * cost.slowed_s))
        self.proof_s = min(OPERATION_S_MAX, self.standby_s + 10.0 * TRIES_MAX * policy.proofs.steps * step_s)

        join_s = 60.0 + 4.0 * slowed_step_s + _JOIN_S_PER_RANK * len(ranks)
        join_s += self.move_s if selection.way.back else 0
        fallback_s = _FALLBACK_S if transfer and transfer.transport == "backend" else 0.0
        self.join_s = min(OPERATION_S_MAX, join_s + fallback_s)

        phase_s = _PHASE_S_PER_RANK * len(ranks)
        arming_s = _ARM_BATCH_S * (len(ranks) // _ARM_BATCH_RANKS)
        self._lead_steps = LEAD_STEPS + (int(arming_s / step_s) if step_s else 0)
        self._resume_s = 10.0 + phase_s
        self._arm_s = min(OPERATION_S_MAX / 2, 20.0 + phase_s + arming_s + 8.0 * slowed_step_s)
        # A frozen target holds a running job until the deadline, which need not cover a state in place.
        is_in_place = not selection.standing and {m.source.state_from for m in selection.moves} == {"shadow"}
        rest_s = self._arm_s + 2 * self._resume_s + 5.0
        cut_s = 10.0 + phase_s + (min(self.move_s, 60) if is_in_place else self.move_s)
        self._cut_s = min(cut_s, math.floor(OPERATION_S_MAX - rest_s))
        self.cutover_s = self._cut_s + rest_s
        self.watch_s = 60.0 + 10.0 * policy.watch_steps * step_s

    def cutover(self, handover: str) -> HandoverCut:
        """Return the coordinator's order."""
        return HandoverCut(
            handover=handover,
            lead_steps=self._lead_steps,
            arm_deadline_s=self._arm_s,
            cut_deadline_s=self._cut_s,
            resume_deadline_s=self._resume_s,
        )


def _move_s(state_bytes: int, cost: Cost) -> float:
    unknown_s, transfer = state_bytes / _BYTES_PER_S, cost.transfer
    if transfer is None or not (transfer.measured_runs or transfer.probed):
        return min(OPERATION_S_MAX, math.ceil(unknown_s))
    expected_s = state_bytes / transfer.bytes_per_s
    return min(OPERATION_S_MAX, math.ceil(max(2 * expected_s, min(unknown_s, 60.0 + _SLOWER * expected_s))))
