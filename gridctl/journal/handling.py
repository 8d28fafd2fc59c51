"""Fold the journal into what gridctl did about faults: recoveries, automatic swaps and refusals. Pure.

A fault's record is derived here and nowhere else. The digest and the postmortem read it from this fold.
SQL reads the copy that `control/ladder/accounts.py` journals.
"""

import itertools
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import msgspec

from gridctl.model import topics
from gridctl.model.display.digest import (
    BEGAN_AGAIN,
    ENDED,
    FAILED_AGAIN,
    GAVE_UP,
    RECOVERED,
    RUNNING,
    FaultRecord,
)
from gridctl.model.health.actions import RECOVER
from gridctl.model.records import (
    Audit,
    DecisionRecord,
    Detection,
    DrainWaitAudit,
    GateRecord,
    Note,
    PlanRecord,
    RecordData,
    StepRecord,
    given,
)
from gridctl.model.recovery.ladder import RESUMES, Fault, LadderEvent
from gridctl.model.runbooks import RESTART, traits_of
from gridctl.model.runs import ENDS, Incident

_POLICY = "policy"
_TOGETHER_S = 1.0
#: Decisions about a node that follow each other within this time are one fault, as in the view `faults`.
_ONE_FAULT_S = 3600.0


class Recovery(FaultRecord, kw_only=True):
    """An entry of the digest, with what paging needs to know. Its times are the controller's."""

    tenant: str = ""
    is_swap: bool = False  #: the job was training
    by_ladder: bool = False
    nodes: set[str] = set()  #: `node`, and those that its plans take ranks from
    is_loss: bool = False  #: of a node
    unwritten: dict[str | None, Note] = {}  #: by topic: notes on its way back that the journal has refused
    fault: Fault | None = None
    stood_unix_s: float | None = None  #: since when its job has not trained; None: it was only paused
    resumed_unix_s: float = 0.0  #: when `run` committed its cutover, or had started the processes
    startup_s: float = 0.0  #: of a restart: from then until the job's first step
    awaits_progress: bool = False  #: a run has committed, and the ladder has yet to say whether it has helped
    has_failed_again: bool = False
    is_cut_short: bool = False  #: the next fault came before any progress, and none has come since
    is_ended_by_next: bool = False  #: it was cut short, and the job has made progress after the next fault
    has_begun_again: bool = False
    reached_step: int = 0  #: the most steps that the job had ever done; 0: unknown
    fault_step: int = 0  #: the steps that it had when this fault came; 0: unknown
    kept_step: int | None = None  #: the steps with which a restart has gone on
    regained_unix_s: float = 0.0  #: when it was back at `reached_step`, or its next fault came
    tried_unix_s: float = 0.0  #: when its last attempt began
    headway_unix_s: float = 0.0  #: when it last got further, or ended
    reached: set[tuple[str, ...]] = set()  #: reaching the same again is no headway

    def advance(self, t_unix_s: float, *point: str) -> None:
        if point not in self.reached:
            self.reached.add(point)
            self.headway_unix_s = t_unix_s

    def end_stall(self, stalled_s: float) -> None:
        """Take the ladder's figure, without what the fault before has counted. 0: unknown."""
        counted_s = (self.stood_unix_s or 0.0) - self.t_unix_s if self.fault else 0.0
        self.stalled_s = max(0.0, stalled_s - counted_s) if stalled_s else None

    def add_lost_nodes(self, nodes: Iterable[str]) -> None:
        self.lost_nodes = sorted({*self.lost_nodes, *nodes} - {""})

    def entry(self) -> FaultRecord:
        """Return the record that every screen shows."""
        found = FaultRecord(**{name: getattr(self, name) for name in FaultRecord.__struct_fields__})
        if self.has_failed_again or self.is_cut_short:
            found.outcome = FAILED_AGAIN
        elif self.has_begun_again and self.outcome == RECOVERED:
            found.outcome = BEGAN_AGAIN
        if self.kept_step is not None:
            found.steps_lost = max(0, self.fault_step - self.kept_step)
        if found.stalled_s is None:
            return found
        found.stalled_s += self.startup_s
        if self.regained_unix_s and self.stood_unix_s is not None:
            found.lost_s = round(max(found.stalled_s, self.regained_unix_s - self.stood_unix_s), 2)
        elif found.steps_lost == 0 and not found.lacks_startup:
            found.lost_s = found.stalled_s
        return found


class Escalation(NamedTuple):
    """A record that leaves an incident to a person."""

    t_unix_s: float
    why: str
    lines: Sequence[str] = ()  #: of the finding with which the ladder gave up


class _Plan(NamedTuple):
    runbook: str
    job: str
    node: str
    tenant: str
    standing: bool
    steps_lost: int | None
    origins: set[str]
    assume_dead: bool
    repeats_steps: bool
    restarts: bool
    gpus: int | None
    lost_nodes: set[str]


class Handling:
    """Tracks each incident's faults and recovery attempts. Feed it journal records in order."""

    def __init__(self) -> None:
        self.recoveries: list[Recovery] = []  #: oldest first, as are the next three
        self.by_incident: dict[str, list[Recovery]] = defaultdict(list)
        self.by_job: dict[str, list[Recovery]] = defaultdict(list)
        self.by_node: dict[str, list[Recovery]] = defaultdict(list)
        #: The watchdog's faults of nodes, oldest first. One has a `rung` once a job is moved off for it.
        self.node_faults: list[Recovery] = []
        self.slowdowns: list[Recovery] = []  #: those that are over
        self.last_fault_of: dict[str, Recovery] = {}  #: by node
        self.starting: dict[str, list[Recovery]] = {}  #: by job: it was restarted, and no step is seen yet
        self.regaining: dict[str, Recovery] = {}  #: by job: it is not yet back at its `reached_step`
        #: Faults that have changed, by incident, job and time. The reader empties it.
        self.unjournaled: dict[tuple[str, str, float], Recovery] = {}
        # These five are by incident.
        self.found_unix_s: dict[str, float] = {}  #: when it was first journaled; it may be dated earlier
        self.symptom_unix_s: dict[str, float] = {}  #: when it opened, or its last symptom was journaled
        self.gave_up: dict[str, Escalation] = {}  #: by the ladder
        self.asked: dict[str, Escalation] = {}  #: an operator is needed
        self.refused: dict[str, Escalation] = {}  #: a plan was refused, or its run has stopped
        self._recovering: dict[str, Recovery] = {}  #: by job
        self._plans: dict[str, _Plan] = {}  #: not yet applied
        self._runs: dict[str, tuple[Recovery, _Plan]] = {}  #: not yet ended
        self._evacuations: dict[str, tuple[Recovery, _Plan]] = {}  #: likewise, with the node's fault
        self._decided_unix_s: dict[str, float] = {}  #: by node: when the watchdog last gave it up

    def recovering(self) -> set[str]:
        """Return the incidents whose recovery has not ended."""
        return {recovery.incident for recovery in self._recovering.values()}

    def take(self, record: RecordData, t_unix_s: float, incident: Incident) -> None:
        """Fold in one record of `incident`."""
        name = incident.id
        text = str(record.text or "")
        self.found_unix_s.setdefault(name, t_unix_s)
        self.symptom_unix_s.setdefault(name, t_unix_s)
        self._take_account(record, t_unix_s, incident)
        if isinstance(record, Detection):
            if record.type in ("finding", "decision") and record.severity != "info":
                self.symptom_unix_s[name] = t_unix_s
            # The ladder's finding comes just before its note, or just after.
            left = self.gave_up.get(name)
            if left and record.type == "finding" and t_unix_s - left.t_unix_s < _TOGETHER_S:
                self.gave_up[name] = left._replace(lines=getattr(record, "why", ()))
        elif isinstance(record, PlanRecord):
            self._take_plan(record)
        elif isinstance(record, GateRecord):
            self._take_gate(record, t_unix_s, incident)
        elif isinstance(record, Note) and record.ladder is not None:
            self._take_ladder(record, t_unix_s, incident)
        elif isinstance(record, Note) and (record.divergence or {}).get("event") == "found":
            for recovery in self.by_incident.get(name, [])[-1:]:
                recovery.has_failed_again = recovery.outcome == RECOVERED
                self._changed(recovery)
        elif topics.topic_of(record) == topics.OPERATOR_NEEDED or (
            isinstance(record, DrainWaitAudit) and record.state == "expired"
        ):
            self.asked[name] = Escalation(t_unix_s, text)
        elif record.run is not None and record.run in self._runs:
            self._take_progress(record, record.run, t_unix_s)
        elif isinstance(record, Note) and record.code is not None:
            self.refused[name] = Escalation(t_unix_s, text)

    def _take_account(self, record: RecordData, t_unix_s: float, incident: Incident) -> None:
        """Fold in what only the fault's record needs. Paging depends on none of it."""
        if isinstance(record, Note) and record.slowed_lost_s is not None:
            self.slowdowns.append(_slowdown(record, incident))
        if isinstance(record, DecisionRecord):
            if record.type == "decision" and record.node and record.action != RECOVER:
                self._take_node_fault(record.node, record.happened_unix_s(t_unix_s), incident)
        elif record.topic == topics.FIRST_STEP:
            self._take_first_step(record, record.happened_unix_s(t_unix_s))
        elif record.topic == topics.REGAINED:
            self._stop_regaining(given(record.job), record.happened_unix_s(t_unix_s))
        elif record.topic == topics.BEGAN_AGAIN:
            for recovery in self.by_incident.get(incident.id, [])[-1:]:
                recovery.has_begun_again = True
                self._changed(recovery)
        elif isinstance(record, Note) and record.repeats:
            faults = (*self.by_incident.get(incident.id, ()), self.last_fault_of.get(incident.node))
            for fault in faults:
                if fault and fault.run == record.run:
                    self._changed(fault)
        elif record.run is not None and record.run in self._evacuations:
            self._take_evacuation(record, record.run, t_unix_s)

    def _take_first_step(self, record: RecordData, stepped_unix_s: float) -> None:
        for recovery in self.starting.pop(given(record.job), ()):
            recovery.startup_s = max(0.0, stepped_unix_s - recovery.resumed_unix_s)
            recovery.has_first_step = True
            if isinstance(record, Note) and recovery.fault_step:
                recovery.kept_step = record.resumed_step
            self._changed(recovery)

    def _begin_regaining(self, recovery: Recovery, fault: Fault) -> None:
        """A fault that comes while the job repeats steps takes over the rest, so that none counts twice."""
        recovery.reached_step = recovery.fault_step = fault.steps_done
        before = self.regaining.get(recovery.job)
        if before and before.fault and before.fault.launch == fault.launch:
            recovery.reached_step = max(recovery.reached_step, before.reached_step)
            if before.rung == RESTART and not before.has_first_step:  # no step of that attempt was kept
                recovery.fault_step = before.fault_step
                before.kept_step = before.fault_step
            if fault.steps_done <= before.reached_step:  # else it was back at a time that nobody has noted
                self._stop_regaining(recovery.job, fault.since_unix_s)
        self.regaining.pop(recovery.job, None)
        if recovery.reached_step:
            self.regaining[recovery.job] = recovery

    def _stop_regaining(self, job: str, t_unix_s: float) -> None:
        if recovery := self.regaining.pop(job, None):
            recovery.regained_unix_s = t_unix_s
            self._changed(recovery)

    def _take_node_fault(self, node: str, t_unix_s: float, incident: Incident) -> None:
        last_unix_s = self._decided_unix_s.get(node)
        self._decided_unix_s[node] = t_unix_s
        if last_unix_s is not None and t_unix_s - last_unix_s < _ONE_FAULT_S:
            fault = self.last_fault_of[node]
            if fault.incident != incident.id:  # the same fault again, whose repair is now this incident's
                self.last_fault_of[node] = _node_fault(node, t_unix_s, incident)
            return
        self.last_fault_of[node] = _node_fault(node, t_unix_s, incident)
        self.node_faults.append(self.last_fault_of[node])

    def _begin_evacuation(self, run: str, plan: _Plan, person: str, incident: Incident) -> None:
        """Follow the run if it moves a training job off a faulty node. The first such job tells the fault."""
        fault = self.last_fault_of.get(incident.node)
        if fault is None or fault.incident != incident.id or fault.outcome == RECOVERED:
            return
        fault.job = plan.job
        fault.tenant = plan.tenant
        fault.what = _what(incident, plan.tenant)
        fault.rung = plan.runbook
        fault.person = person
        fault.outcome = RUNNING
        self._evacuations[run] = fault, plan

    def _take_evacuation(self, record: RecordData, run: str, t_unix_s: float) -> None:
        fault, plan = self._evacuations[run]
        if isinstance(record, StepRecord):
            self._measure(fault, plan, record, t_unix_s)
        elif record.KIND == "run" and record.state in ENDS:
            del self._evacuations[run]
            if record.state == "done":
                fault.steps_lost = plan.steps_lost
            self._end(fault, RECOVERED if record.state == "done" else GAVE_UP, t_unix_s)
        elif record.KIND == "run":
            fault.outcome = GAVE_UP if record.state == "held" else RUNNING

    def _measure(self, recovery: Recovery, plan: _Plan, step: StepRecord, t_unix_s: float) -> None:
        """Take a stall's end from the step after which the job goes on: the run's checks take longer."""
        if plan.restarts and (step.step, step.state) == ("stop", "started") and recovery.stood_unix_s is None:
            recovery.stood_unix_s = t_unix_s
        if recovery.stood_unix_s is None and step.pause_s is not None:
            recovery.stalled_s = step.pause_s
        if step.step != ("start" if plan.restarts else "cut") or step.state != "done" or step.code:
            return
        recovery.run = step.run
        recovery.gpus = plan.gpus
        recovery.resumed_unix_s = t_unix_s
        if recovery.stood_unix_s is not None:
            recovery.stalled_s = max(0.0, t_unix_s - recovery.stood_unix_s)
        if plan.restarts:
            # An evacuation and its swap are two records of one restart.
            same_run = [other for other in self.starting.get(recovery.job, ()) if other.run == step.run]
            self.starting[recovery.job] = [*same_run, recovery]

    def _changed(self, recovery: Recovery) -> None:
        if recovery.outcome == RECOVERED and not recovery.is_swap:
            self.unjournaled[recovery.incident, recovery.job, recovery.t_unix_s] = recovery

    def _take_plan(self, record: PlanRecord) -> None:
        plan = record.plan
        runbook = plan.get("runbook", "")
        lost = plan.get("cost", {}).get("steps_lost")
        if (traits := traits_of(runbook)).restarts or traits.cutover:
            self._plans[plan["id"]] = _Plan(
                runbook,
                plan["job"],
                plan["node"],
                record.tenant or "",
                plan.get("standing", False),
                (lost or None) if traits.restarts else lost,  # a restart's plan has 0 for unknown
                {move.get("origin", "") for move in plan.get("moves", ())},
                plan.get("assume_dead", False),
                (plan.get("request") or {}).get("before_step", -1) >= 0,
                traits.restarts,
                _gpus_of(plan),
                _lost_nodes_of(plan),
            )

    def _take_gate(self, record: GateRecord, t_unix_s: float, incident: Incident) -> None:
        if (plan := self._plans.pop(record.plan, None)) is None:
            return
        person = "" if record.who == _POLICY else given(record.who)
        recovery = self._recovering.get(plan.job) or self._given_up(incident.id, plan.job)
        is_fault = plan.standing or plan.repeats_steps
        # A job that has all its ranks again may be moved for another reason, before its progress is seen.
        if recovery is None or (recovery.awaits_progress and not is_fault):
            if not is_fault:
                self._begin_evacuation(record.run, plan, person, incident)
            if person and not is_fault:
                return
            recovery = self._begin(incident, plan.job, plan.node, plan.tenant, t_unix_s)
            recovery.is_swap = not is_fault
            recovery.t_unix_s = incident.opened_unix_s if plan.standing else t_unix_s
            recovery.stood_unix_s = incident.opened_unix_s if plan.standing else None
        if not recovery.by_ladder or person:
            recovery.rung = plan.runbook
        if not recovery.is_swap:
            self._recovering[plan.job] = recovery
            recovery.add_lost_nodes(plan.lost_nodes)
        recovery.outcome = RUNNING
        recovery.person = person or recovery.person
        recovery.tried_unix_s = t_unix_s
        recovery.advance(t_unix_s, plan.runbook)
        recovery.is_loss |= plan.assume_dead
        self._add_nodes(recovery, plan.origins)
        self._runs[record.run] = recovery, plan

    def _given_up(self, incident: str, job: str) -> Recovery | None:
        """Return the incident's fault if it is still to be recovered from."""
        last = next((c for c in reversed(self.by_incident.get(incident, ())) if c.job == job), None)
        return last if last and last.outcome == GAVE_UP and not last.is_swap else None

    def _take_progress(self, record: RecordData, run: str, t_unix_s: float) -> None:
        kind = record.KIND
        state = record.state
        text = str(record.text or "")
        recovery, plan = self._runs[run]
        if isinstance(record, Audit) and record.who is not None and record.who != _POLICY:
            recovery.person = record.who
        elif isinstance(record, StepRecord) and recovery.outcome == RUNNING:
            recovery.advance(t_unix_s, plan.runbook, record.step, record.state)
            self._measure(recovery, plan, record, t_unix_s)
        elif kind == "run" and state in ENDS:
            del self._runs[run]
            if state == "done":
                recovery.steps_lost = plan.steps_lost
                self._changed(recovery)
        if recovery.by_ladder and (recovery.awaits_progress or not recovery.person):
            return  # the ladder goes on to the next rung, and reports the end itself
        if kind == "run" and state == "done":
            if not recovery.is_swap and recovery.stalled_s is None:  # no step has told when the job went on
                recovery.stalled_s = max(0.0, t_unix_s - recovery.t_unix_s)
            self._end(recovery, RECOVERED, t_unix_s)
        elif kind == "run" and state in (*ENDS, "held"):
            self.refused[recovery.incident] = Escalation(
                t_unix_s, f"run {run} is {state}: {text}".removesuffix(": ")
            )
            self._end(recovery, GAVE_UP, t_unix_s)
        elif kind == "run" and state == "running":
            recovery.outcome = RUNNING
            recovery.tried_unix_s = t_unix_s
        elif topics.topic_of(record) == topics.RUN_INTERRUPTED:
            self.asked[recovery.incident] = Escalation(t_unix_s, text)

    def _take_ladder(self, record: Note, t_unix_s: float, incident: Incident) -> None:
        event = msgspec.convert(record.ladder, LadderEvent)
        job = incident.job if record.job is None else record.job
        recovery = self._recovering.get(job)
        if event.event != "trouble":
            recovery = recovery or next(reversed(self.by_incident.get(incident.id, ())), None)
        elif recovery and recovery.incident != incident.id:
            self._end(recovery, ENDED, t_unix_s)
            recovery = None
        if recovery is None:
            tenant = incident.tenant if incident.job == job else ""
            recovery = self._begin(incident, job, record.node or "", tenant, t_unix_s)
        if event.trouble and not recovery.by_ladder:
            recovery.t_unix_s = event.trouble.since_unix_s
            recovery.what = event.trouble.text
            recovery.fault = event.trouble
            recovery.stood_unix_s = max(event.trouble.since_unix_s, self._counted_until_unix_s(job))
            self.starting.pop(job, None)  # its next step follows this stall, and not the last
            self._judge_last_restart(job, event.trouble)
            self._begin_regaining(recovery, event.trouble)
        recovery.by_ladder = True
        if event.trouble and event.trouble.kind == "lost":
            recovery.is_loss = True
            recovery.add_lost_nodes([event.trouble.node, *event.trouble.also_lost])
        self._add_nodes(recovery, {record.node or ""})
        if event.rung and event.event in ("tried", RESUMES, RECOVERED):
            recovery.rung = event.rung
        recovery.awaits_progress = event.event == RESUMES
        if event.event == FAILED_AGAIN:
            recovery.is_cut_short = True
            self._end(recovery, RECOVERED, t_unix_s)
        elif event.event in (RECOVERED, GAVE_UP, ENDED):
            recovery.end_stall(event.stalled_s)
            if event.event == RECOVERED:
                recovery.run = event.run or recovery.run
                self._count_progress(job)
            self._end(recovery, event.event, t_unix_s)
            if event.event == GAVE_UP:
                lines = incident.findings[-1].get("why", ()) if incident.findings else ()
                self.gave_up[incident.id] = Escalation(t_unix_s, str(record.text or ""), lines)
        elif event.event not in ("refused", "doubts", "stuck"):
            recovery.outcome = RUNNING
            recovery.tried_unix_s = t_unix_s
            self._recovering[job] = recovery
            recovery.advance(t_unix_s, event.event, event.rung)

    def _counted_until_unix_s(self, job: str) -> float:
        """Return the end of the last fault's cost. A new controller may date a node's loss before that."""
        earlier = (one for one in self.by_job[job][-2:-1] if one.outcome == RECOVERED and not one.is_swap)
        return max((max(one.resumed_unix_s, one.regained_unix_s) for one in earlier), default=0.0)

    def _count_progress(self, job: str) -> None:
        """A job that makes progress has also got over the faults whose recoveries were cut short."""
        earlier = (one for one in reversed(self.by_job[job][:-1]) if not one.is_swap)
        for recovery in itertools.takewhile(lambda one: one.is_cut_short, earlier):
            recovery.is_cut_short = False
            recovery.is_ended_by_next = True
            self._changed(recovery)

    def _judge_last_restart(self, job: str, fault: Fault) -> None:
        for last in self.by_job[job][-2:-1]:
            if (last.outcome, last.rung) == (RECOVERED, RESTART) and last.fault and fault.is_own_end:
                is_same_run = last.fault.launch == fault.launch
                last.has_failed_again |= is_same_run and not fault.has_progressed(last.fault)
                self._changed(last)
                if last.has_failed_again:
                    self._take_progress_back(job)

    def _take_progress_back(self, job: str) -> None:
        """Undo `_count_progress`: what had looked like progress has led to the same failure."""
        earlier = (one for one in reversed(self.by_job[job][:-2]) if not one.is_swap)
        for recovery in itertools.takewhile(lambda one: one.is_ended_by_next, earlier):
            recovery.has_failed_again = True
            self._changed(recovery)

    def _begin(self, incident: Incident, job: str, node: str, tenant: str, t_unix_s: float) -> Recovery:
        recovery = Recovery(
            t_unix_s=t_unix_s,
            incident=incident.id,
            job=job,
            node=node,
            what=_what(incident, tenant),
            tenant=tenant,
            headway_unix_s=t_unix_s,
        )
        for recoveries in (self.recoveries, self.by_incident[incident.id], self.by_job[job]):
            recoveries.append(recovery)
        self._add_nodes(recovery, {node})
        return recovery

    def _add_nodes(self, recovery: Recovery, nodes: set[str]) -> None:
        for node in nodes - recovery.nodes - {""}:
            recovery.nodes.add(node)
            self.by_node[node].append(recovery)

    def _end(self, recovery: Recovery, outcome: str, t_unix_s: float) -> None:
        recovery.outcome = outcome
        recovery.headway_unix_s = t_unix_s
        recovery.reached = set()
        if outcome == ENDED and self.regaining.get(recovery.job) is recovery:  # nothing is repeated
            del self.regaining[recovery.job]
        if self._recovering.get(recovery.job) is recovery:
            del self._recovering[recovery.job]
        self._changed(recovery)


def _what(incident: Incident, tenant: str) -> str:
    """Return what has failed. A job that is a guest on another tenant's node learns only the kind."""
    return incident.title if incident.tenant in ("", tenant) else incident.kind


def _node_fault(node: str, t_unix_s: float, incident: Incident) -> Recovery:
    return Recovery(
        t_unix_s=t_unix_s,
        incident=incident.id,
        job=incident.job,
        node=node,
        what=incident.title,
        tenant=incident.tenant,
        is_node_fault=True,
    )


def _lost_nodes_of(plan: dict[str, Any]) -> set[str]:
    """Return the nodes of a plan's dead ranks. A restart marks none as dead, but leaves out silent nodes."""
    answering = {member.get("node") for member in plan.get("members", ())}
    return {
        move.get("origin", "")
        for move in plan.get("moves", ())
        if move.get("dead") or move.get("origin") not in answering
    }


def _gpus_of(plan: dict[str, Any]) -> int | None:
    """Return the GPUs of a plan's job as the view `plans` counts them; None if it names no rank."""
    # A restart gives a dead runner's rank to an idle one, and only its move names that rank.
    ranks = {one.get("rank", -1) for one in (*plan.get("members", ()), *plan.get("moves", ()))} - {-1}
    gpus_per_rank = max([1, *(len(move.get("gpus", ())) for move in plan.get("moves", [])[:1])])
    return len(ranks) * gpus_per_rank or None


def _slowdown(note: Note, incident: Incident) -> Recovery:
    return Recovery(
        t_unix_s=incident.opened_unix_s,
        incident=incident.id,
        job=note.job or incident.job,
        node=incident.node,
        what=note.text or incident.title,
        outcome=ENDED,
        lost_s=note.slowed_lost_s,
        tenant=incident.tenant,
    )
