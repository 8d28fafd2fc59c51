"""The controller's journal and what is folded from it: plans, runs, incidents, freezes."""

import asyncio
from collections.abc import AsyncIterator, Iterable, Iterator
from contextvars import ContextVar
from itertools import islice
from typing import Any

import msgspec
from msgspec.structs import replace

from gridagent.journal import (
    Journal,
    JournalError,
    JournalFull,
    JournalLocked,
    Record,
    Tail,
    Writer,
    read,
    verify,
)
from gridagent.wire.rehearsal import is_rehearsal
from gridctl.assess.checkpoints import Marks
from gridctl.assess.fault_history import FleetRecord
from gridctl.assess.rates import tables
from gridctl.detect.job.dead_ranks import Death
from gridctl.errors import GridctlError, Refused
from gridctl.home import Home
from gridctl.journal.divergences import Divergences
from gridctl.journal.drains import MirroredDrains, WaitingDrains
from gridctl.journal.incidents import Incidents, incident_record
from gridctl.journal.maintenance import MaintenanceRecords
from gridctl.journal.proofs import ProofRecords
from gridctl.journal.recoveries import JobEnds, Recoveries
from gridctl.journal.repeats import RepeatRecords
from gridctl.journal.rollout import RolloutRecords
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
    IncidentRecord,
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
from gridctl.model.runs import ENDS, Incident, Run
from gridctl.notify.schedule import NoticeHistory
from gridctl.runbook.engine import progress
from gridctl.runbook.engine.claims import Claims
from gridctl.runbook.engine.outcome import outcome_of
from gridctl.runbook.engine.progress import Progress
from gridctl.runbook.engine.proofs import PROVE_STEP

#: The `who` of actions that gridctl confirms and drives itself because the site has armed them.
POLICY = "policy"
PREVIEWS_MAX = 32
#: Whom the current task works for: the actor of its records. Empty: the controller itself.
ACTOR: ContextVar[str] = ContextVar("actor", default="")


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


class JournalState:
    """The only writer of the home's journal. Raises `GridctlError` if another writer is running."""

    def __init__(self, home: Home, actor: str, shared: Writer | None = None) -> None:
        self._is_shared = shared is not None
        self._folder = home.journal
        self._actor = actor
        self.plans: dict[str, Plan] = {}
        self.previews: dict[str, Plan] = {}  #: the newest plans of dry runs, which are not journaled
        self.runs: dict[str, tuple[str, Progress]] = {}  #: run -> (plan id, progress)
        self.advancing: dict[str, tuple[str, str]] = {}  #: run -> a step, and how far it is; not journaled
        self.driven: set[str] = set()  #: runs that this process is driving
        self.continuity = Continuity()
        self.notice_seqs: dict[tuple[str, ...], int] = {}  #: (route, thread, receiver) -> its last "sent"
        self.incidents = Incidents()
        self.rollout = RolloutRecords(self.plans, POLICY)
        self.protection = ProtectionRecords()
        self.tenants = TenantRecords(self.plans)
        self.record = FleetRecord(tables())  #: faults, repairs and signals of each node
        self.notifications = NoticeHistory()  #: notifications sent, and silences
        self.freezes: dict[str, FreezeAudit] = {}  #: scope -> the newest freeze or thaw of it
        self.unwritten: list[FreezeAudit | RelayAudit] = []  #: in force, but could not be written yet
        self.missed: dict[str, set[str]] = {}  #: scope -> nodes that its freeze or thaw has not reached
        self.deaths: dict[str, Death] = {}  #: job -> the last death of one of its ranks
        self.job_ends = JobEnds()
        self.recoveries = Recoveries()
        self.divergences = Divergences()
        self.sizes = SizeRecords()
        self.saved: dict[str, Saved] = {}  #: job -> its newest checkpoint
        self.proofs = ProofRecords(self.saved)
        self.repeats = RepeatRecords()
        self.reasons: dict[str, str] = {}  #: run -> why it was confirmed, and by whom
        self.drains = MirroredDrains()
        self.approvals: dict[str, dict[str, Any]] = {}  #: id -> a request for a second person, as it stands
        self.marks = Marks()
        self.attestations = AttestationRecords()
        self.waiting_drains = WaitingDrains()
        self.rehearsals: dict[str, Rehearsal] = {}  #: by id, oldest first
        self.maintenance = MaintenanceRecords()
        self.operator_runs: set[str] = set()  #: runs that an operator has resumed, aborted or rolled back
        self.facts: dict[str, FactsRecord] = {}  #: node -> its last journaled inventory
        self.exposures = OpenExposures(self.facts)
        self.journaled_keys: set[tuple[Any, ...]] = set()  #: keys of journaled records, for deduplication
        self._appended = asyncio.Event()
        try:
            self._journal = shared or Journal(home.journal)
        except JournalLocked as error:
            raise GridctlError(str(error)) from error
        found = verify(home.journal)
        self.damage = ""  #: why the journal cannot be trusted, else empty
        if not found.ok:
            self.damage = (
                f"record {found.first_bad} of {home.journal}: {found.what}. No new action will start: find"
                " out who changed it, restore an intact copy or move it away, then restart the controller"
            )
        self._take_all()

    def _take_all(self) -> None:
        """Fold in the whole journal; if it is damaged, the records that are still readable."""
        for record in read(self._folder, damaged=bool(self.damage)):
            try:
                self._take(record)
            except (LookupError, TypeError, ValueError, AttributeError):  # the record was altered
                if not self.damage:
                    raise
        self.runs = {
            run: entry for run, entry in self.runs.items() if entry[0] in self.plans or not self.damage
        }

    @property
    def seq(self) -> int:
        return self._journal.last_seq

    @property
    def head(self) -> str:
        """Hash of the last record."""
        return self._journal.head

    def write(self, record: RecordData) -> Record:
        """Write one record to disk. Raises `Refused` (`disk-full` or `journal`); the caller must stop."""
        self.flush_unwritten()
        return self._write(record.KIND, self.tenants.labelled(record.KIND, record.stored()))

    def write_once(self, record: RecordData) -> None:
        """Like `write`, unless a record with the same `key` is in the journal."""
        if tuple(record.key or ()) not in self.journaled_keys:
            self.write(record)

    def write_or_defer(self, audit: FreezeAudit | RelayAudit) -> None:
        """Journal a freeze or its relay. If the write fails, apply it anyway and add it to `unwritten`."""
        try:
            self.write(audit)
        except Refused:
            if self._is_shared:  # written late, it could follow another leader's thaw
                raise
            self.unwritten.append(audit)
            self._take_audit(audit)

    def flush_unwritten(self) -> None:
        """Write the `unwritten` records, which must precede any other. Raises `Refused`."""
        while self.unwritten:
            self._write("audit", self.unwritten[0].stored())
            del self.unwritten[0]

    def _write(self, kind: str, data: dict[str, Any]) -> Record:
        try:
            record = self._journal.append(kind, ACTOR.get() or self._actor, data)
        except JournalFull as error:
            raise Refused("disk-full", f"nothing was done: {error}") from error
        except JournalError as error:
            raise Refused("journal", f"nothing was done: {error}") from error
        self.follow([record])
        return record

    def follow(self, records: Iterable[Record]) -> None:
        """Fold in records that have reached the journal's folder."""
        for record in records:
            self._take(record)
        self._appended.set()
        self._appended = asyncio.Event()

    def close(self) -> None:
        self._journal.close()

    def run(self, run: str) -> Run:
        """Raises `Refused` for an unknown id."""
        if run not in self.runs:
            raise Refused("unknown-run", f"unknown run {run}: see `gridctl run list`")
        plan, state = self.runs[run]
        driven = run in self.driven or self.continuity.goes_on(run)
        found = progress.view(run, self.plans[plan], state, driven=driven, advancing=self.advancing.get(run))
        found = self.attestations.with_sequel(found)
        found = self.proofs.with_conclusion(found)
        found = self.repeats.with_verdict(found, self.plans[plan])
        return replace(found, gives_way=True) if self.gives_way(run) else found

    def plan(self, plan: str) -> Plan:
        """Raises `Refused` for an unknown id."""
        if (found := self.plans.get(plan) or self.previews.get(plan)) is None:
            raise Refused("unknown-plan", f"unknown plan {plan}: create one with `gridctl swap plan NODE`")
        return found

    def keep_preview(self, plan: Plan) -> None:
        """Let `plan` find a preview, so that its calls can be shown."""
        self.previews = dict([*self.previews.items(), (plan.id, plan)][-PREVIEWS_MAX:])

    def incident(self, incident: str) -> Incident:
        """Raises `Refused` for an unknown id."""
        found = self.incidents.get(incident)
        if found is None:
            raise Refused("unknown-incident", f"unknown incident {incident}: see `gridctl incidents`")
        return found

    def all_runs(self) -> list[Run]:
        return [self.run(run) for run in self.runs]

    def open_plan(self, incident: str, now_unix_s: float) -> Plan | None:
        """Return the incident's newest handover plan that is not applied, withdrawn or expired."""
        used = {plan for plan, _ in self.runs.values()} | self.waiting_drains.withdrawn.keys()
        for plan in reversed(self.plans.values()):
            fits = plan.incident == incident and plan.moves_job
            if fits and plan.id not in used and plan.expires_unix_s > now_unix_s:
                return plan
        return None

    def claims(self, now_unix_s: float) -> Claims:
        """Return the claims of unfinished runs and open plans on spares."""
        used = {plan for plan, _ in self.runs.values()} | self.waiting_drains.withdrawn.keys()
        return Claims(
            {run: self.plans[self.runs[run][0]] for run in self.unfinished_runs() if not self.gives_way(run)},
            [p for p in self.plans.values() if p.id not in used and p.expires_unix_s > now_unix_s],
        )

    def transfer_outcomes(self) -> list[TransferOutcome]:
        """Return what the newest 50 runs that moved state have measured, oldest first."""
        runs = ((self.plans.get(plan), state) for plan, state in reversed(self.runs.values()))
        # The fixed costs of a rehearsal's small state would pass for a slow link.
        found = (outcome_of(plan, state.done) for plan, state in runs if plan and not is_rehearsal(plan.job))
        return list(islice(filter(None, found), 50))[::-1]

    async def events(self, after: int) -> AsyncIterator[Record]:
        """Yield the records after seq `after`, then follow new ones forever."""
        tail = Tail(self._folder, after, damaged=bool(self.damage))
        while True:
            appended = self._appended
            for record in tail.new():
                yield record
            await appended.wait()

    def _take(self, record: Record) -> None:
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
        if data.key:
            self.journaled_keys.add(tuple(data.key))
        self.job_ends.take(data, t_unix_s)
        self.incidents.take(record, data)
        if data.rehearsal:
            self.rehearsals[data.rehearsal["id"]] = msgspec.convert(data.rehearsal, Rehearsal)
        elif not is_rehearsal(data.job):  # its records stay out of the nodes' fault history
            self.record.take(record.kind, record.data, t_unix_s)

    def _take_by_kind(self, data: RecordData, record: Record) -> None:
        match data:
            case GateRecord(run=run) if data.who is not None and data.reason is not None:
                self.reasons.setdefault(run, f"{data.reason} ({data.who})")
            case PlanRecord():
                plan = msgspec.convert(data.plan, Plan)
                self.plans[plan.id] = plan
            case RunRecord() | StepRecord():
                self._take_progress(data, record.t_unix_s)
            case Audit(what=_):
                self._take_audit(data)
                self.attestations.take(data)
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
        if isinstance(record, StepRecord) and (record.step, record.state) == (PROVE_STEP, "started"):
            self.proofs.take_begun(record.run, plan.job)
        if isinstance(record, RunRecord) and state.ended:
            self.proofs.take_ended(record.run, plan, state, t_unix_s)
            if state.state == "done":
                self.protection.take_done(plan, self.tenants.plans.get(plan_id, ""), state.who)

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

    def run_holding(self, job: str) -> str:
        """Return the job's unfinished run that gives way to no other, or ""."""
        runs = (run for run in self.unfinished_runs() if not self.gives_way(run))
        return next((run for run in runs if self.plans[self.runs[run][0]].job == job), "")

    def gives_way(self, run: str) -> bool:
        """Return whether the run only protects or proves a job. That can be done again later."""
        plan, state = self.plans[self.runs[run][0]], self.runs[run][1]
        return plan.traits.borrows or (state.who == POLICY and plan.traits.protects)

    def unfinished_runs(self) -> Iterator[str]:
        """Return the ids of unfinished runs."""
        return (run for run, (_, state) in self.runs.items() if state.state not in ENDS)


def open_incident(journal_state: JournalState, name: str, kind: str, node: str, job: str, title: str) -> None:
    """Open an incident, or give an open one this kind and title. Raises like `JournalState.write`."""
    journal_state.write(
        IncidentRecord(incident=name, state="open", kind=kind, node=node, job=job, title=title)
    )


def close_incident(journal_state: JournalState, incident: str, why: str, topic: str | None = None) -> None:
    """Close an incident if it is open. Raises `Refused` if the journal cannot be written."""
    found = journal_state.incidents.get(incident)
    if found and found.state == "open":
        journal_state.write(replace(incident_record(found, "closed"), job=None, title=why, topic=topic))
