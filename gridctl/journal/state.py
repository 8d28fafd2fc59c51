"""The controller's journal: writes its records, and answers questions about its plans and runs."""

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from typing import Any

from msgspec.structs import replace

from gridagent.common.clock import SYSTEM_CLOCK
from gridagent.common.journal import (
    Journal,
    JournalDamaged,
    JournalError,
    JournalFull,
    JournalLocked,
    Record,
    Tail,
    Writer,
    read,
    verify,
)
from gridagent.job.ports import Clock
from gridctl.errors import GridctlError, Refused
from gridctl.home import Home
from gridctl.journal.folded import POLICY as POLICY
from gridctl.journal.folded import FoldedState
from gridctl.journal.handling import Recovery
from gridctl.journal.incidents import incident_record
from gridctl.journal.run_tables import RunOutline
from gridctl.journal.state_cache import fold_journal
from gridctl.model.display.digest import FaultRecord
from gridctl.model.plans import Plan
from gridctl.model.records import (
    FreezeAudit,
    IncidentRecord,
    RecordData,
    RelayAudit,
)
from gridctl.model.runs import Incident, Run
from gridctl.runbook.engine import progress
from gridctl.runbook.engine.claims import Claims

PREVIEWS_MAX = 32
_ERRORS_OF_ALTERED_RECORDS = (LookupError, TypeError, ValueError, AttributeError)
#: Whom the current task works for: the actor of its records. Empty: the controller itself.
ACTOR: ContextVar[str] = ContextVar("actor", default="")


class JournalState(FoldedState):
    """The only writer of the home's journal. Raises `GridctlError` if another writer is running."""

    def __init__(
        self,
        home: Home,
        actor: str,
        shared: Writer | None = None,
        *,
        clock: Clock = SYSTEM_CLOCK,
        token_hex: Callable[[int], str] = secrets.token_hex,
    ) -> None:
        super().__init__()
        self.clock = clock  #: of its records, and so of all that is compared with them
        self._token_hex = token_hex
        self._is_shared = shared is not None
        self._folder = home.journal
        self._actor = actor
        self.previews: dict[str, Plan] = {}  #: the newest plans of dry runs, which are not journaled
        self.advancing: dict[str, tuple[str, str]] = {}  #: run -> a step, and how far it is; not journaled
        self.driven: set[str] = set()  #: runs that this process is driving
        self.restoring: set[str] = set()  #: jobs into which this process is restoring a checkpoint
        self.unwritten: list[FreezeAudit | RelayAudit] = []  #: in force, but could not be written yet
        self._appended = asyncio.Event()
        try:
            self._journal = shared or Journal(home.journal, clock.unix_s)
        except JournalLocked as error:
            raise GridctlError(str(error)) from error
        self.damage = ""  #: why the journal cannot be trusted, else empty
        try:
            vars(self).update(vars(fold_journal(home)))
        except (JournalDamaged, *_ERRORS_OF_ALTERED_RECORDS):
            found = verify(home.journal)
            if found.ok:
                raise
            self.damage = (
                f"record {found.first_bad} of {home.journal}: {found.what}. No new action will start: find"
                " out who changed it, restore an intact copy or move it away, then restart the controller"
            )
            self._take_readable_records()

    def _take_readable_records(self) -> None:
        """Fold in what is left of a damaged journal."""
        for record in read(self._folder, damaged=True):
            with suppress(*_ERRORS_OF_ALTERED_RECORDS):
                self.take(record)
        for run in self.runs.keys() - self.run_outlines.keys():  # its plan is lost
            del self.runs[run]

    @property
    def seq(self) -> int:
        return self._journal.last_seq

    @property
    def head(self) -> str:
        """Hash of the last record."""
        return self._journal.head

    def new_id(self, prefix: str = "", size_bytes: int = 4) -> str:
        """Return a random name for an incident, a plan, a run or an order, such as "i-0badcafe"."""
        token = self._token_hex(size_bytes)
        return f"{prefix}-{token}" if prefix else token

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
            self.take(record)
        self._appended.set()
        self._appended = asyncio.Event()

    def close(self) -> None:
        self._journal.close()

    def run(self, run: str) -> Run:
        """Raises `Refused` for an unknown id."""
        if run not in self.runs:
            raise Refused("unknown-run", f"unknown run {run}: see `gridctl run list`")
        plan_id, state = self.runs[run]
        plan = self.plans[plan_id]
        driven = run in self.driven or self.continuity.goes_on(run)
        found = progress.view(run, plan, state, driven=driven, advancing=self.advancing.get(run))
        found = self.attestations.with_sequel(found)
        found = self.proofs.with_conclusion(found)
        found = self.repeats.with_verdict(found, plan)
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
        """Return every run, which takes seconds after a year."""
        return [self.run(run) for run in self.runs]

    def open_runs(self) -> list[Run]:
        """Return the runs that have not ended."""
        return [self.run(run) for run in self.unfinished_runs()]

    def runs_of(self, job: str) -> list[RunOutline]:
        """Return the outlines of a job's runs, oldest first."""
        return [run for run in self.run_outlines.values() if run.plan.job == job]

    def borrowers(self) -> dict[str, RunOutline]:
        """Return the spares whose last run has only borrowed them: session -> that run."""
        last = {session: run for run in self.run_outlines.values() for session in run.plan.target_sessions}
        return {session: run for session, run in last.items() if run.plan.traits.borrows}

    def unapplied_plans(self, now_unix_s: float) -> list[Plan]:
        """Return the plans that are neither applied nor expired, oldest first."""
        return [
            self.plans[plan.id]
            for plan in self.plan_outlines.values()
            if plan.expires_unix_s > now_unix_s and plan.id not in self.run_of_plan
        ]

    def _open_plans(self, now_unix_s: float) -> list[Plan]:
        withdrawn = self.waiting_drains.withdrawn
        return [plan for plan in self.unapplied_plans(now_unix_s) if plan.id not in withdrawn]

    def open_plan(self, incident: str, now_unix_s: float) -> Plan | None:
        """Return the incident's newest handover plan that is not applied, withdrawn or expired."""
        for plan in reversed(self._open_plans(now_unix_s)):
            if plan.incident == incident and plan.moves_job:
                return plan
        return None

    def claims(self, now_unix_s: float) -> Claims:
        """Return the claims of unfinished runs and open plans on spares."""
        return Claims(
            {run: self.plans[self.runs[run][0]] for run in self.unfinished_runs() if not self.gives_way(run)},
            self._open_plans(now_unix_s),
        )

    async def events(self, after: int) -> AsyncIterator[Record]:
        """Yield the records after seq `after`, then follow new ones forever."""
        tail = Tail(self._folder, after, damaged=bool(self.damage))
        while True:
            appended = self._appended
            for record in tail.new():
                yield record
            await appended.wait()

    def fault_record(self, recovery: Recovery) -> FaultRecord:
        """Return the record that every screen shows of a fault."""
        run = self.run(recovery.run) if recovery.run in self.runs else None
        return recovery.entry().with_repeats(run)

    def run_holding(self, job: str) -> str:
        """Return the job's unfinished run that gives way to no other, or ""."""
        runs = (run for run in self.unfinished_runs() if not self.gives_way(run))
        return next((run for run in runs if self.plans[self.runs[run][0]].job == job), "")

    def gives_way(self, run: str) -> bool:
        """Return whether the run only protects or proves a job. That can be done again later."""
        traits = self.run_outlines[run].plan.traits
        return traits.borrows or (traits.protects and self.runs[run][1].who == POLICY)

    def has_ended(self, run: str) -> bool:
        """Return whether this is a known run that has ended."""
        return run in self.runs and self.runs[run][1].ended

    def unfinished_runs(self) -> Iterator[str]:
        """Return the ids of unfinished runs."""
        return iter([run for run in self.runs.unpacked if not self.runs[run][1].ended])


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
