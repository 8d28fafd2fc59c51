"""Everything that the controller folds from its journal: plans, runs, incidents, freezes. Pure."""

from typing import Any

import msgspec
from msgspec.structs import replace

from gridagent.common.journal import (
    Record,
)
from gridagent.wire.rehearsal import is_rehearsal
from gridctl.assess.checkpoints import Marks
from gridctl.assess.fault_history import FleetRecord
from gridctl.assess.rates import tables
from gridctl.detect.job.dead_ranks import Death
from gridctl.journal.divergences import Divergences
from gridctl.journal.drains import MirroredDrains, WaitingDrains
from gridctl.journal.incidents import Incidents
from gridctl.journal.keys import RecordKeys
from gridctl.journal.lineages import Lineages
from gridctl.journal.maintenance import MaintenanceRecords
from gridctl.journal.proofs import ProofRecords
from gridctl.journal.recoveries import JobEnds, Recoveries
from gridctl.journal.remarks import RemarkRecords
from gridctl.journal.repeats import RepeatRecords
from gridctl.journal.rollout import RolloutRecords
from gridctl.journal.run_tables import PlanOutline, PlanTable, RunOutline, RunTable
from gridctl.journal.sizes import SizeRecords
from gridctl.journal.tenants import TenantRecords
from gridctl.journal.trust import AttestationRecords, OpenExposures
from gridctl.model import topics
from gridctl.model.display.live import Saved
from gridctl.model.plans import Plan
from gridctl.model.records import (
    Audit,
    CheckpointRecord,
    FactsRecord,
    FreezeAudit,
    GateRecord,
    MirrorAudit,
    Note,
    NoticeRecord,
    PlanRecord,
    RecordData,
    RelayAudit,
    RunRecord,
    StepRecord,
    given,
    parse,
)
from gridctl.model.recovery.protection import CHECKPOINTS, SNAPSHOTS, Wanted
from gridctl.model.recovery.rehearsals import Rehearsal
from gridctl.model.recovery.transfers import TransferOutcome
from gridctl.model.runs import ENDS
from gridctl.notify.schedule import NoticeHistory
from gridctl.runbook.engine import progress
from gridctl.runbook.engine.outcome import outcome_of
from gridctl.runbook.engine.proofs import PROVE_STEP

#: The `who` of actions that gridctl confirms and drives itself because the site has armed them.
POLICY = "policy"
#: So many ended runs stay uncompressed whatever their age, because the console lists them.
RECENT_RUNS = 20
_TRANSFERS_MAX = 50
_PACK_AFTER_S = 86400.0
_PACK_EVERY_S = 3600.0


class ProtectionRecords:
    """The snapshots and checkpoints last set for a job, by tenant: a name may later be another tenant's."""

    def __init__(self) -> None:
        self._by_operators: dict[tuple[str, str, str], Wanted] = {}
        self._by_policy: set[tuple[str, str, str]] = set()

    def take_done(self, plan: Plan, tenant: str, who: str) -> None:
        """Fold in a run that is done. `who` confirmed it."""
        if not plan.traits.protects or plan.request is None:
            return
        what = SNAPSHOTS if plan.traits.sets_snapshots else CHECKPOINTS
        if who == POLICY:
            self._by_policy.add((tenant, plan.job, what))
        else:
            setting = plan.request.cadence if what == SNAPSHOTS else plan.request.schedule
            self._by_operators[tenant, plan.job, what] = Wanted(setting, who or "an operator")

    def remembered(self, tenant: str, job: str, what: str) -> Wanted | None:
        """Return what an operator last set. What was set before there were tenants holds for each."""
        return self._by_operators.get((tenant, job, what)) or self._by_operators.get(("", job, what))

    def set_by_policy(self, tenant: str, job: str, what: str) -> bool:
        """Return whether this home's controller has ever set it by itself."""
        return not self._by_policy.isdisjoint({(tenant, job, what), ("", job, what)})


class Continuity:
    """What a new leader must know of the unfinished runs that it inherits."""

    def __init__(self) -> None:
        self.expected = False  #: whether a leader drives every run that is not `waiting`, or soon will
        self.waiting: set[str] = set()  #: runs that a controller has reported as interrupted
        self.undo_requests: dict[str, Audit] = {}  #: run -> an abort or rollback not yet begun
        self.active_unix_s: dict[str, float] = {}  #: run -> when it last made progress

    def take(self, record: RecordData, t_unix_s: float) -> None:
        match record:
            case RunRecord(run=run) | StepRecord(run=run):
                self.waiting.discard(run)
                self.active_unix_s[run] = t_unix_s
                if isinstance(record, RunRecord) and record.state != "running":
                    self.undo_requests.pop(run, None)
                    if record.state in ENDS:
                        del self.active_unix_s[run]
            case Note(run=str(run)) if topics.topic_of(record) == topics.RUN_INTERRUPTED:
                self.waiting.add(run)
            case Audit(what="aborted" | "rolled-back" | "rollback", run=str(run)):
                self.undo_requests[run] = record
            case Audit(what="resume", run=str(run)):
                self.undo_requests.pop(run, None)

    def goes_on(self, run: str) -> bool:
        """Return whether a run continues although this process does not drive it."""
        return self.expected and run not in self.waiting


class FoldedState:
    """The result of the journal's records. Feed them to `take` in order.

    All attributes must be plain data, since `state_cache` saves them. Search `run_outlines` and
    `plan_outlines`, and then fetch by id: a loop over `runs` or `plans` unpacks every old entry.
    """

    def __init__(self) -> None:
        self.plans = PlanTable()
        self.plan_outlines: dict[str, PlanOutline] = {}  #: by id, oldest first
        self.runs = RunTable()
        self.run_outlines: dict[str, RunOutline] = {}  #: by id, oldest first
        self.run_of_plan: dict[str, str] = {}  #: of the plans that were applied
        self.continuity = Continuity()
        self.notice_seqs: dict[tuple[str, ...], int] = {}  #: (route, thread, receiver) -> its last "sent"
        self.incidents = Incidents()
        self.rollout = RolloutRecords(self.plans, POLICY)
        self.protection = ProtectionRecords()
        self.tenants = TenantRecords(self.plans)
        self.record = FleetRecord(tables())  #: faults, repairs and signals of each node
        self.notifications = NoticeHistory()  #: notifications sent, and silences
        self.freezes: dict[str, FreezeAudit] = {}  #: scope -> the newest freeze or thaw of it
        self.missed: dict[str, set[str]] = {}  #: scope -> nodes that its freeze or thaw has not reached
        self.deaths: dict[str, Death] = {}  #: job -> the last death of one of its ranks
        self.job_ends = JobEnds()
        self.recoveries = Recoveries()
        self.divergences = Divergences()
        self.sizes = SizeRecords()
        self.saved: dict[str, Saved] = {}  #: job -> its newest checkpoint
        self.proofs = ProofRecords(self.saved)
        self.repeats = RepeatRecords()
        self.remarks = RemarkRecords()
        self.reasons: dict[str, str] = {}  #: run -> why it was confirmed, and by whom
        self.drains = MirroredDrains()
        self.approvals: dict[str, dict[str, Any]] = {}  #: id -> a request for a second person, as it stands
        self.marks = Marks()
        self.lineages = Lineages()
        self.attestations = AttestationRecords()
        self.waiting_drains = WaitingDrains()
        self.rehearsals: dict[str, Rehearsal] = {}  #: by id, oldest first
        self.maintenance = MaintenanceRecords()
        self.operator_runs: set[str] = set()  #: runs that an operator has resumed, aborted or rolled back
        self.facts: dict[str, FactsRecord] = {}  #: node -> its last journaled inventory
        self.exposures = OpenExposures(self.facts)
        self.journaled_keys = RecordKeys()
        self._transfers: dict[str, TransferOutcome] = {}  #: by run, oldest first
        self._packed_unix_s = 0.0

    def transfer_outcomes(self) -> list[TransferOutcome]:
        """Return what the newest runs that moved state have measured, oldest first."""
        return list(self._transfers.values())

    def take(self, record: Record) -> None:
        """Fold in the next record."""
        data, t_unix_s = parse(record.kind, record.data), record.t_unix_s
        if record.kind != "decision":  # suppressed ones are most of a journal, and only slow these folds down
            self._take_by_kind(data, record)
            self.notifications.take(data, t_unix_s)
            self.rollout.take(data, t_unix_s)
            self.continuity.take(data, t_unix_s)
            self.waiting_drains.take(data, t_unix_s)
            self.tenants.take(data)
            self.exposures.take(data)
            self.marks.take(data)
            self.remarks.take(data, t_unix_s)
        if data.key:
            self.journaled_keys.add(tuple(data.key))
        self.job_ends.take(data, t_unix_s)
        self.incidents.take(record, data)
        if data.rehearsal:
            self.rehearsals[data.rehearsal["id"]] = msgspec.convert(data.rehearsal, Rehearsal)
        elif not is_rehearsal(data.job):  # its records stay out of the nodes' fault history
            self.record.take(record.kind, record.data, t_unix_s)
        if abs(t_unix_s - self._packed_unix_s) > _PACK_EVERY_S:
            self._pack(t_unix_s)

    def _take_by_kind(self, data: RecordData, record: Record) -> None:
        match data:
            case GateRecord(run=run) if data.who is not None and data.reason is not None:
                self.reasons.setdefault(run, f"{data.reason} ({data.who})")
            case PlanRecord():
                plan = msgspec.convert(data.plan, Plan)
                self.plans[plan.id] = plan
                self.plan_outlines[plan.id] = PlanOutline.of(plan)
            case RunRecord() | StepRecord():
                self._take_progress(data, record.t_unix_s)
            case Audit(what=_):
                self._take_audit(data)
                self.attestations.take(data)
                self.lineages.take_audit(data)
                self.maintenance.take(data, record.t_unix_s)
            case Note():
                self.proofs.take_note(data)
                self.repeats.take_note(data)
                self.recoveries.take(data, record.t_unix_s)
                self.divergences.take(data, record.t_unix_s)
                self.sizes.take(data, record.t_unix_s)
            case FactsRecord():
                self.facts[data.node] = data
            case CheckpointRecord():
                self._take_checkpoint(data)
            case NoticeRecord(state="sent"):
                self.notice_seqs[data.route, data.thread, data.receiver] = record.seq
            case _ if data.death:
                self.deaths[given(data.job)] = msgspec.convert(data.death, Death)

    def _take_progress(self, record: RunRecord | StepRecord, t_unix_s: float) -> None:
        progress.fold_into(self.runs, record, t_unix_s)
        plan_id, state = self.runs[record.run]
        if (plan := self.plans.get(plan_id)) is None:
            return
        self.run_of_plan.setdefault(plan_id, record.run)
        self.run_outlines[record.run] = RunOutline(
            record.run, self.plan_outlines[plan_id], state.state, state.started_unix_s, state.ended_unix_s
        )
        if isinstance(record, StepRecord):
            self.lineages.take_step(plan, record)
        if isinstance(record, StepRecord) and record.state == "done" and record.values:
            self._take_transfer(record.run, plan, state)
        if isinstance(record, StepRecord) and (record.step, record.state) == (PROVE_STEP, "started"):
            self.proofs.take_begun(record.run, plan.job)
        if isinstance(record, RunRecord) and state.ended:
            self.proofs.take_ended(record.run, plan, state, t_unix_s)
            if state.state == "done":
                self.protection.take_done(plan, self.tenants.plans.get(plan_id, ""), state.who)

    def _take_transfer(self, run: str, plan: Plan, state: progress.RunProgress) -> None:
        # The fixed costs of a rehearsal's small state would pass for a slow link.
        if not is_rehearsal(plan.job) and (outcome := outcome_of(plan, state.done)):
            self._transfers[run] = outcome
            if len(self._transfers) > _TRANSFERS_MAX:
                del self._transfers[next(iter(self._transfers))]

    def _take_checkpoint(self, record: CheckpointRecord) -> None:
        last, state = self.saved.get(given(record.job)), record.state or "told"
        if state == "told" or (state == "written" and not (last and last.t_unix_s > given(record.t_unix_s))):
            saved = msgspec.convert(record.stored(), Saved)
            self.saved[saved.job] = saved
        elif last and last.path == record.path:
            self.saved[last.job] = replace(last, state=state)

    def _take_audit(self, audit: Audit) -> None:
        if audit.approval:
            self.approvals[audit.approval["id"]] = audit.approval
        match audit:
            case FreezeAudit():
                self.freezes[audit.scope] = audit
            case MirrorAudit():
                self.drains.feed(audit)
            case RelayAudit():
                self.missed[audit.scope] = set(audit.missed)
            case Audit(what="resume" | "rollback" | "aborted" | "rolled-back") if given(audit.who) != POLICY:
                self.operator_runs.add(given(audit.run))

    def _pack(self, now_unix_s: float) -> None:
        """Compress the runs that ended a day ago, and the plans that no other run has or can have."""
        self._packed_unix_s = now_unix_s
        old_unix_s = now_unix_s - _PACK_AFTER_S
        ended = [run for run in self.runs.unpacked if self.runs[run][1].ended]
        for run in ended[:-RECENT_RUNS]:
            if self.runs[run][1].ended_unix_s < old_unix_s:
                self.runs.pack(run)
        in_use = {self.runs[run][0] for run in self.runs.unpacked}
        for plan in self.plans.unpacked.keys() - in_use:
            if self.plans[plan].expires_unix_s < old_unix_s:
                self.plans.pack(plan)
