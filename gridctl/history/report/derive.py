"""Compute a report from its records. Pure; malformed records are skipped and counted."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeVar

import msgspec

from gridagent.common.journal import Record
from gridagent.common.plural import plural
from gridctl.history.report import facts
from gridctl.history.report.follow_ups import follow_ups
from gridctl.history.report.opening import opening
from gridctl.history.report.plots import plots
from gridctl.history.report.source import Source
from gridctl.journal.handling import Recovery
from gridctl.journal.incidents import Incidents
from gridctl.journal.repeats import RepeatRecords
from gridctl.model.display import units
from gridctl.model.display.digest import RECOVERED
from gridctl.model.display.plan_text import is_compared
from gridctl.model.plans import Plan
from gridctl.model.records import Note, PlanRecord, RunRecord, StepRecord, parse
from gridctl.model.runs import Incident, Run
from gridctl.model.security.attestation import ATTESTED, NOT_ATTESTED
from gridctl.runbook.engine import progress
from gridctl.runbook.engine.progress import RunProgress

T = TypeVar("T")

HOUR_S = 3600.0
CLOCK_SKEW_MAX_S = 60.0
#: Exceptions that a malformed record can cause.
_MALFORMED = (LookupError, TypeError, ValueError, AttributeError, msgspec.MsgspecError)


def report(source: Source) -> facts.IncidentReport:
    """Build the report. Equal sources give equal reports."""
    folded = _IncidentState(source)
    incident = folded.incident
    cutovers = list(_cutovers(folded))
    evidence = folded.convert_all("finding", _evidence, "finding")
    choices = folded.convert_all("decision", _choice, "choice")
    decisions = folded.convert_all("decision", _decision, "decision")
    suppressed = folded.convert_all("decision", _suppressed, "suppressed")
    for record in source.around:
        make = {"suppressed": _suppressed, "finding": _minor_finding}.get(str(record.data.get("type")))
        if make and (found := folded.convert_one(record, make)):
            suppressed.append(found)
    times = _times(folded, evidence, cutovers)
    marks = list(_marks(folded, cutovers))
    runs = {run.id: run for run in folded.runs}
    records = [*source.records, *source.around]
    made = facts.IncidentReport(
        incident=msgspec.structs.replace(
            incident, merged=source.merged, part_of=source.part_of, timeline=[], findings=[], evidence=[]
        ),
        node=_node(source.facts),
        summary=[],
        times=times,
        cost=_cost(cutovers, choices, folded.stalls, source.usd_per_gpu_h),
        faults=[recovery.entry().with_repeats(runs.get(recovery.run)) for recovery in folded.faults],
        evidence=evidence,
        archives=[_archive(found) for found in incident.evidence],
        suppressed=sorted(suppressed, key=lambda found: (found.t_unix_s, found.seq)),
        decisions=decisions,
        choices=choices,
        plans=list(_plans(folded)),
        gates=folded.convert_all("gate", _confirmation),
        runs=folded.runs,
        phases=_phases(source.records),
        cuts=cutovers,
        losses=[_loss(row, cutovers) for row in source.boundary if cutovers],
        earlier=[msgspec.convert(row, facts.Earlier) for row in source.earlier],
        follow_ups=list(follow_ups(incident, folded.runs, records, is_of_launch=source.is_of_launch)),
        timeline=[m for m in incident.timeline if m.seq not in folded.phases],
        marks=marks,
        plots=plots(source),
        unread=folded.unread,
        first_seq=source.records[0].seq,
        last_seq=source.records[-1].seq,
        last_hash=source.records[-1].hash,
    )
    plans = {name: plan for name, (_, plan) in folded.plans.items()}
    return msgspec.structs.replace(made, summary=opening(made, plans, source.records))


class _IncidentState:
    """The state that results from applying the records as the controller does."""

    def __init__(self, source: Source) -> None:
        self.records = source.records
        self.unread = source.unread
        self.phases = {record.seq for record in source.records if "phase" in record.data}
        self.plans: dict[str, tuple[Record, Plan]] = {}
        incidents, found = Incidents(), dict[str, tuple[str, RunProgress]]()
        repeats = RepeatRecords()
        for record in source.records:
            try:
                data = parse(record.kind, record.data)
                incidents.take(record, data)
                if isinstance(data, PlanRecord):
                    plan = msgspec.convert(data.plan, Plan)
                    self.plans[plan.id] = (record, plan)
                elif isinstance(data, RunRecord | StepRecord):
                    progress.fold_into(found, data, record.t_unix_s)
                elif isinstance(data, Note):
                    repeats.take_note(data)
            except _MALFORMED:
                self.unread += 1
        handling = incidents.handling
        self.faults = [recovery for recovery in handling.recoveries if not recovery.is_swap]
        self.faults += [fault for fault in handling.node_faults if fault.rung]
        #: The faults in which the job stood still for a known time, rather than paused.
        self.stalls = [recovery for recovery in self.faults if _has_stalled(recovery)]
        known = incidents.get(source.incident)
        self.incident = known or Incident(id=source.incident, kind="", state="", title="", node="")
        self.runs: list[Run] = []
        for run, (plan_id, state) in found.items():
            if plan_id in self.plans:
                _, plan = self.plans[plan_id]
                self.runs.append(repeats.with_verdict(progress.view(run, plan, state, driven=True), plan))

    def convert_all(self, kind: str, make: Callable[[Record], T], of_type: str = "") -> list[T]:
        """Return `make(record)` for each well-formed record of a kind."""
        matching = (
            r for r in self.records if r.kind == kind and (not of_type or r.data.get("type") == of_type)
        )
        return [made for record in matching if (made := self.convert_one(record, make)) is not None]

    def convert_one(self, record: Record, make: Callable[[Record], T]) -> T | None:
        """Return `make(record)`, or None if the record is malformed."""
        try:
            made = make(record)
            msgspec.convert(msgspec.to_builtins(made), type(made))
            return made
        except _MALFORMED:
            self.unread += 1
            return None


def _has_stalled(recovery: Recovery) -> bool:
    has_stood = recovery.by_ladder or recovery.stood_unix_s is not None
    has_resumed = recovery.outcome == RECOVERED or bool(recovery.run)
    return has_stood and has_resumed and recovery.stalled_s is not None


def _event_time(record: Record) -> float:
    timestamp = record.data.get("t_unix_s")
    return float(timestamp) if isinstance(timestamp, int | float) else record.t_unix_s


def _evidence(record: Record) -> facts.Evidence:
    data = record.data
    named = {
        name: str(data.get(name, "")) for name in ("device", "kind", "severity", "action", "layer", "rule")
    }
    return facts.Evidence(
        t_unix_s=_event_time(record),
        seq=record.seq,
        lines=[*map(str, data["why"])],
        raw=_raw(data),
        **named,
    )


def _suppressed(record: Record) -> facts.Suppressed:
    data = record.data
    named = {name: str(data.get(name, "")) for name in ("device", "kind", "rule")}
    lines = [*map(str, data["why"])]
    return facts.Suppressed(
        t_unix_s=_event_time(record), seq=record.seq, lines=lines, raw=_raw(data), **named
    )


def _raw(data: dict[str, Any]) -> list[str]:
    """Return the raw log lines; records of earlier versions have none."""
    raw = data.get("raw")
    return [*map(str, raw)] if isinstance(raw, list) else []


def _minor_finding(record: Record) -> facts.Suppressed:
    """Convert a finding that was too minor to open an incident."""
    found = _suppressed(record)
    return msgspec.structs.replace(found, lines=[*found.lines, "too minor to open an incident"])


def _decision(record: Record) -> facts.Decision:
    data = record.data
    return facts.Decision(
        t_unix_s=_event_time(record),
        seq=record.seq,
        decision=str(data["decision"]),
        kind=str(data["kind"]),
        rules=[*map(str, data.get("rules") or [data.get("rule", "")])],
        why=[*map(str, data["why"])],
    )


def _choice(record: Record) -> facts.Choice:
    data = record.data
    return facts.Choice(
        t_unix_s=_event_time(record),
        seq=record.seq,
        action=str(data["action"]),
        wanted=str(data["wanted"]),
        automatic=bool(data["automatic"]),
        uncertain=bool(data["uncertain"]),
        p_24h=float(data["p_24h"]),
        basis=str(data["basis"]),
        why=[*map(str, data["why"])],
        options=[_option(data, option) for option in data["alternatives"]],
    )


def _option(choice: dict[str, Any], option: dict[str, Any]) -> facts.Option:
    """Convert an alternative. If not taken, it was either refused or another one was chosen."""
    cost, action = option["cost"], option["action"]
    rejected = str(option.get("refused", ""))
    if not rejected and action != choice["action"]:
        least = ", although this is the cheapest possible" if action == choice["cheapest"] else ""
        rejected = f"{choice['action']} was chosen{least}"
    parts = [f"{p['name']} {units.gpu_time(p['gpu_h'])} ({p['how']}; {p['basis']})" for p in cost["parts"]]
    return facts.Option(
        action=action, gpu_h=float(cost["gpu_h"]), usd=cost.get("usd"), rejected=rejected, parts=parts
    )


def _archive(found: dict[str, Any]) -> facts.Archive:
    named = {n: str(found.get(n, "")) for n in ("node", "state", "who", "file", "sha256", "text")}
    return facts.Archive(t_unix_s=found.get("taken_unix_s") or found["t_unix_s"], **named)


def _confirmation(record: Record) -> facts.Gate:
    data = record.data
    how = "--yes" if data.get("yes") else f"typed {data['typed']}"
    named = {name: str(data.get(name, "")) for name in ("who", "reason", "plan", "run")}
    return facts.Gate(t_unix_s=record.t_unix_s, how=how, **named)


def _plans(folded: _IncidentState) -> Iterator[facts.Planned]:
    applied = {run.plan: run.id for run in folded.runs}
    unverified = {run.plan: run.unverified for run in folded.runs}
    for record, plan in folded.plans.values():
        moves = [f"rank {m.rank} from {m.origin or m.source.node} to {m.target.node}" for m in plan.moves]
        yield facts.Planned(
            id=plan.id,
            t_unix_s=record.t_unix_s,
            who=plan.who,
            what=", ".join(moves) or plan.purpose,
            run=applied.get(plan.id, ""),
            pause_s=plan.cost.pause_s,
            comparison=plan.cost.comparison if is_compared(plan) else [],
            accepted=[f"{blocker.code}: {blocker.text}" for blocker in plan.blockers],
            notes=[*(f"unverified: {t}" for t in unverified.get(plan.id) or plan.unverified), *plan.notes],
        )


def _cutovers(folded: _IncidentState) -> Iterator[facts.Cut]:
    for run in folded.runs:
        values = [value for step in run.steps for value in step.values if isinstance(value, dict)]
        watched = next((value for value in values if "step_s_before" in value), {})
        for value in (value for value in values if "cut_ms" in value):
            try:
                yield _cutover(run, value, watched, folded.plans[run.plan][1])
            except _MALFORMED:
                folded.unread += 1


def _cutover(run: Run, value: dict[str, Any], watched: dict[str, Any], plan: Plan) -> facts.Cut:
    ranks = len({member.rank for member in plan.members})
    fields = {
        "run": run.id,
        "outcome": value.get("outcome", ""),
        "boundary_step": value.get("boundary_step", -1),
        "back_to_step": plan.back_to_step if value.get("outcome") == "commit" else None,
        "epoch": value.get("epoch", plan.epoch_to),
        "pause_s": value["cut_ms"] / 1000.0,
        "from_unix_s": value.get("t_boundary_unix_s", 0.0),
        "to_unix_s": value.get("t_resume_unix_s", 0.0),
        "state_bytes": value.get("state_bytes", 0),
        "parts_ms": value.get("parts_ms", {}),
        "digests": value.get("digests", {}),
        "key_ids": value.get("key_ids", {}),
        "attestation": _attestation(run, plan),
        "step_s_before": watched.get("step_s_before"),
        "step_s_after": watched.get("step_s_after"),
        "ranks": ranks,
        "gpus": ranks * max([1, *(len(move.gpus) for move in plan.moves[:1])]),
    }
    return msgspec.convert(fields, facts.Cut)


def _attestation(run: Run, plan: Plan) -> dict[str, str]:
    """Return each target node's attestation; plans of earlier versions have none."""
    attested = {
        move.target.node: plan.relied_on.get(f"attestation of {move.target.node}") for move in plan.moves
    }
    # The plan's verdict was not over this transfer's key. A second quote is never better than its first.
    attested = {node: NOT_ATTESTED if state == ATTESTED else state for node, state in attested.items()}
    values = (value for step in run.steps for value in step.values if isinstance(value, dict))
    attested |= {
        v["verdict"]["node"]: v["verdict"]["state"] for v in values if {"keys", "verdict"} <= v.keys()
    }
    return {node: str(attestation) for node, attestation in attested.items() if attestation is not None}


def _phases(records: Iterable[Record]) -> list[facts.Phase]:
    """Return the handover phases, in the order of their first report."""
    times: dict[tuple[str, str], list[float]] = {}
    for record in records:
        if record.kind == "note" and "phase" in record.data:
            key = (str(record.data.get("run", "")), str(record.data["phase"]))
            times.setdefault(key, []).append(_event_time(record))
    found = [
        facts.Phase(run=run, phase=phase, first_unix_s=min(at), last_unix_s=max(at), told=len(at))
        for (run, phase), at in times.items()
    ]
    return sorted(found, key=lambda phase: (phase.first_unix_s, phase.last_unix_s, phase.phase))


def _times(folded: _IncidentState, evidence: list[facts.Evidence], cutovers: list[facts.Cut]) -> facts.Times:
    begin = min((found.t_unix_s for found in evidence), default=None)
    pause_s = sum(cutover.pause_s for cutover in cutovers) if cutovers else None
    stood_s = sum(recovery.entry().stalled_s or 0.0 for recovery in folded.stalls) if folded.stalls else None
    if begin is None:
        return facts.Times(pause_s=pause_s, stood_s=stood_s)
    # A lost node leaves no log line, so the stall is its first symptom.
    begin = min([begin, *(recovery.entry().t_unix_s for recovery in folded.stalls)])
    seen = next(r.t_unix_s for r in folded.records if r.data.get("type") == "finding")
    decided = next((r.t_unix_s for r in folded.records if r.kind == "decision" and _is_decision(r)), None)
    started = min((run.started_unix_s for run in folded.runs if run.started_unix_s), default=None)
    done = [run.ended_unix_s for run in folded.runs if run.state == "done"]
    return facts.Times(
        detect_s=_duration_s(begin, seen),
        decide_s=_duration_s(seen, decided),
        act_s=_duration_s(decided, started),
        resolve_s=_duration_s(begin, max(done, default=None)),
        pause_s=pause_s,
        stood_s=stood_s,
    )


def _duration_s(begin_unix_s: float | None, end_unix_s: float | None) -> float | None:
    """Return the duration, or None if unknown. Going back by more than normal skew means a clock was set."""
    if begin_unix_s is None or end_unix_s is None or end_unix_s < begin_unix_s - CLOCK_SKEW_MAX_S:
        return None
    return max(0.0, end_unix_s - begin_unix_s)


def _is_decision(record: Record) -> bool:
    return record.data.get("type") == "decision"


def _cost(
    cutovers: list[facts.Cut], choices: list[facts.Choice], stalls: list[Recovery], price: float | None
) -> facts.Cost | None:
    waited = [(stall.gpus, stall.entry().least_lost_s or 0.0) for stall in stalls if stall.gpus]
    if len(waited) < len(stalls):
        return None
    # A cutover that ends a stall is part of it.
    waited = waited or [(cutover.gpus, cutover.pause_s) for cutover in cutovers]
    if not waited:
        return None
    gpu_h = sum(gpus * seconds for gpus, seconds in waited) / HOUR_S
    priced = [(o.usd, o.gpu_h) for c in choices for o in c.options if o.usd and o.gpu_h]
    price = price or (priced[-1][0] / priced[-1][1] if priced else None)
    return facts.Cost(
        gpu_h=gpu_h,
        how=" + ".join(f"{plural(gpus, 'GPU')} x {units.duration(seconds)}" for gpus, seconds in waited),
        usd=None if price is None else gpu_h * price,
        usd_per_gpu_h=price,
    )


def _loss(row: dict[str, Any], cutovers: list[facts.Cut]) -> facts.Loss:
    """Place a step before or after the nearest cutover."""
    near = min(cutovers, key=lambda cutover: abs(cutover.boundary_step - row["step"]))
    side = "before" if row["step"] < near.boundary_step else "after"
    return facts.Loss(step=row["step"], side=side, loss=row["loss"], step_s=row["step_s"])


def _node(node_facts: dict[str, Any]) -> facts.Facts:
    names = set(facts.Facts.__struct_fields__) - {"devices"}
    named = {name: str(node_facts[name]) for name in names if node_facts.get(name)}
    try:
        devices = msgspec.convert(node_facts.get("devices") or {}, dict[str, dict[str, str]])
    except msgspec.ValidationError:
        devices = {}
    return facts.Facts(devices=devices, **named)


def _marks(folded: _IncidentState, cutovers: list[facts.Cut]) -> Iterator[tuple[float, str]]:
    yield folded.incident.opened_unix_s, "opened"
    for cutover in cutovers:
        if cutover.to_unix_s:
            yield cutover.to_unix_s, "handover"
    if folded.incident.closed_unix_s:
        yield folded.incident.closed_unix_s, "closed"
