"""Fold the journal into the rollout's state: how automatic swaps went, and whether `auto` is disarmed. Pure.

Records are read one by one, since a run's last state does not show a failure that an operator has accepted.
"""

from collections.abc import Collection, Mapping
from itertools import islice
from typing import Any

from msgspec.structs import replace

from gridctl.assess.rollout import criteria, scope, why_not_covered, why_tripped
from gridctl.model.plans import Plan
from gridctl.model.policy import Policy
from gridctl.model.records import (
    Audit,
    FindingRecord,
    GateRecord,
    Note,
    RecordData,
    RolloutAudit,
    RunRecord,
    StepRecord,
    given,
)
from gridctl.model.recovery.rollout import RolloutStatus, Swap

#: A loss spike that is found this soon after a cutover counts against the swap.
SPIKE_WITHIN_S = 1800.0


def by_standbys(plan: Plan) -> bool:
    """Return whether hot standbys take over all ranks. Adding them is what arms that, not `auto`."""
    return bool(plan.moves) and all(move.dead and move.source.state_from == "shadow" for move in plan.moves)


def needs_auto(plan: Plan) -> bool:
    """Return whether it is `auto` that lets gridctl apply the plan, and not a standby or quorum steps."""
    return not by_standbys(plan) and not plan.traits.quorum


class RolloutRecords:
    """The rollout as journaled. `plans` has the journal's plans; `policy_who` confirms automatic runs."""

    def __init__(self, plans: Mapping[str, Plan], policy_who: str) -> None:
        self._plans, self._policy_who = plans, policy_who
        self.settings = ""  #: as last journaled; "" without a rollout
        self.incident = ""  #: of the disarming that is in force, if any
        self._why = ""
        self._runs: dict[str, str] = {}  #: every run that `auto` started during a rollout -> its plan
        self._swaps: dict[str, Swap] = {}  #: since the last re-arming, in the order of their latest result
        self._seen: set[tuple[str, str]] = set()  #: (run, field of `Swap`): each counts only once
        self._cutovers: dict[str, tuple[str, float]] = {}  #: job -> run and time of its last cutover
        self._waiting: set[str] = set()  #: plans that an operator was asked to confirm
        self._judged: tuple[Policy, RolloutStatus] | None = None  #: risk asks once for each node

    def status(self, policy: Policy) -> RolloutStatus:
        """Return the status. A criterion disarms at once, even while that cannot be journaled."""
        if self._judged is None or self._judged[0] is not policy:
            self._judged = policy, self._judge(policy)
        return self._judged[1]

    def why_not_armed(self, policy: Policy, job: str, nodes: Collection[str]) -> str:
        """Return why `auto` may not act on these nodes of a job, or "" if it may."""
        status = self.status(policy)
        if status.state == "disarmed":
            return f"`auto` is disarmed until `gridctl policy rearm`: {status.why}"
        return status.why or (why_not_covered(policy.rollout, job, nodes) if policy.rollout else "")

    def why_plan_waits(self, policy: Policy, plan: Plan) -> str:
        """Like `why_not_armed`, for the nodes that ranks leave. A plan left to an operator stays theirs."""
        nodes = {plan.node, *(move.origin for move in plan.moves)} - {""}
        waiting = f"`auto` was not armed when plan {plan.id} was made" if plan.id in self._waiting else ""
        return self.why_not_armed(policy, plan.job, nodes) or waiting

    def _judge(self, policy: Policy) -> RolloutStatus:
        rollout = policy.rollout
        swaps = list(islice(reversed(self._swaps.values()), rollout.window_swaps if rollout else 0))[::-1]
        counted = criteria(rollout, swaps) if rollout else []
        tripped = self._why or why_tripped(counted)
        return RolloutStatus(
            state="disarmed" if tripped else "armed" if policy.auto else "off",
            stage=rollout.stage if rollout else "",
            scope=scope(rollout),
            unattended=policy.unattended,
            why=tripped or ("" if policy.auto else "policy.toml does not set auto = true"),
            incident=self.incident,
            criteria=counted,
            swaps=swaps,
        )

    def take(self, record: RecordData, t_unix_s: float) -> None:
        """Fold in one record."""
        self._judged = None
        match record:
            case RolloutAudit():
                self.settings = given(record.text) if record.stage else ""
            case Audit(what="disarm"):
                self.incident, self._why = given(record.incident), given(record.text)
            case Audit(what="rearm"):
                self.incident, self._why, self._swaps = "", "", {}
            case Note(unarmed_plan=str(waiting)):
                self._waiting.add(waiting)
            case GateRecord(who=self._policy_who) if self.settings:
                plan = self._plans[record.plan]
                if plan.moves_job and needs_auto(plan):
                    self._runs[record.run] = plan.id
            case RunRecord() | StepRecord() if record.run in self._runs:
                self._take_progress(record, t_unix_s)
            case FindingRecord(kind="loss_spike", job=str(job)) if job in self._cutovers:
                run, cutover_unix_s = self._cutovers[job]
                if record.happened_unix_s(t_unix_s) - cutover_unix_s <= SPIKE_WITHIN_S:
                    self._count(run, "bad_loss", "; ".join(record.why))

    def _take_progress(self, record: RunRecord | StepRecord, t_unix_s: float) -> None:
        run, state, code = record.run, record.state, record.code
        plan = self._plans[self._runs[run]]
        if state in ("failed", "held") and code != "frozen":  # a freeze is a person's decision
            self._count(run, "bad_loss" if code == "out-of-band" else "failure", record.text or code or state)
        if isinstance(record, RunRecord) or not any(s.commits and s.name == record.step for s in plan.steps):
            return
        if plan.repeats_steps:  # a spike that comes again is not the rollback's fault
            return
        if state == "started":  # a quick job's next steps can be journaled before the commit is
            self._cutovers[plan.job] = run, t_unix_s
        elif state == "failed":
            self._cutovers.pop(plan.job, None)
        elif state == "done":
            self._count(run, "pause_s", None if plan.standing else record.pause_s)

    def _count(self, run: str, field: str, value: Any) -> None:
        if (run, field) not in self._seen:
            self._seen.add((run, field))
            plan = self._plans[self._runs[run]]
            # It becomes the newest, so that a late result is not outside the window already.
            swap = self._swaps.pop(run, None) or Swap(run=run, job=plan.job, node=plan.node)
            self._swaps[run] = replace(swap, **{field: value})
