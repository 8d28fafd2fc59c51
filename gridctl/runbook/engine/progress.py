"""Fold a run's `run` and `step` journal records into its progress."""

from collections.abc import MutableMapping
from typing import Any

import msgspec

from gridctl.model.plans import Call, Plan, Step
from gridctl.model.records import RecordData, RunRecord, StepRecord, given
from gridctl.model.recovery.proofs import RankProof, worst
from gridctl.model.runs import ENDS, Run, StepRun
from gridctl.runbook.engine import identity
from gridctl.runbook.engine.outcome import outcome_of, understood
from gridctl.runbook.engine.proofs import run_proofs
from gridctl.runbook.engine.repeats import Repeats


class RunProgress(msgspec.Struct, frozen=True, kw_only=True):
    """The durable part of a run's state. Folding the journal restores it after any crash."""

    state: str = "running"  #: running, held, or one of ENDS
    undoing: bool = False
    end: str = ""  #: the end that undoing leads to: aborted or rolled-back
    attempt: int = 0  #: of undoing; every attempt has operation ids of its own
    code: str = ""
    text: str = ""
    why_undoing: str = ""  #: `text` without what an attempt could not undo, which the next one may undo
    started: tuple[str, ...] = ()
    done: dict[str, list[Any]] = {}  #: step -> the values of its calls
    undone: frozenset[str] = frozenset()
    #: step -> indices of its calls that had no effect: the agent refused them, or their undo
    idle: dict[str, frozenset[int]] = {}
    leftover: dict[str, str] = {}  #: step -> why this attempt could not undo it
    failed: str = ""  #: the step at which the run was stopped
    fails: dict[str, int] = {}  #: step -> how often it has failed
    steps: dict[str, StepRun] = {}
    who: str = ""
    started_unix_s: float = 0.0
    ended_unix_s: float = 0.0

    @property
    def ended(self) -> bool:
        return self.state in ENDS

    def needless(self, call: Call) -> bool:
        """Return whether the call that this one would undo had no effect."""
        return bool(call.undoes) and call.undoes[1] in self.idle.get(call.undoes[0], ())

    def stays(self, step: Step, plan: Plan) -> bool:
        """Return whether a step must not be undone because its `stays_after` step may have had an effect."""
        later = next((other for other in plan.steps if other.name == step.stays_after), None)
        if later is None or later.name not in self.started:
            return False
        return len(self.idle.get(later.name, ())) < len(later.calls)


def fold(progress: RunProgress, record: RecordData, t_unix_s: float) -> RunProgress:
    """Return the progress after one more journal record of this run."""
    if isinstance(record, RunRecord):
        return _run(progress, record, t_unix_s)
    if isinstance(record, StepRecord):
        return _step(progress, record, t_unix_s)
    return progress


def fold_into(
    runs: MutableMapping[str, tuple[str, RunProgress]], record: RunRecord | StepRecord, t_unix_s: float
) -> None:
    """Update the record's entry in `runs`, which has each run's plan and progress."""
    first = (record.plan or "") if isinstance(record, RunRecord) else ""
    plan, progress = runs.get(record.run, (first, RunProgress()))
    runs[record.run] = plan, fold(progress, record, t_unix_s)


def _run(progress: RunProgress, record: RunRecord, t_unix_s: float) -> RunProgress:
    state, code, text = record.state, record.code or "", record.text or ""
    if state == "turning-back":
        return msgspec.structs.replace(
            progress,
            state="running",
            undoing=True,
            end=given(record.end),
            attempt=given(record.attempt),
            leftover={},
            code=code,
            text=text,
            why_undoing=text,
        )
    if state == "running":
        begun = progress.started_unix_s or t_unix_s
        who = progress.who or record.who or ""
        return msgspec.structs.replace(progress, state="running", started_unix_s=begun, who=who)
    changes: dict[str, Any] = {"state": state, "code": code, "text": text}
    if state in ENDS:
        changes["ended_unix_s"] = t_unix_s
    return msgspec.structs.replace(progress, **changes)


def _step(progress: RunProgress, record: StepRecord, t_unix_s: float) -> RunProgress:
    name, state = record.step, record.state
    changes: dict[str, Any] = {"steps": _view(progress.steps, record, t_unix_s)}
    if idle := record.idle:
        changes["idle"] = {**progress.idle, name: progress.idle.get(name, frozenset()).union(idle)}
    if state == "started":
        if name not in progress.started:
            changes["started"] = (*progress.started, name)
    elif state == "done":
        changes["done"] = {**progress.done, name: record.values or []}
        changes["failed"] = ""
    elif state == "failed":
        changes["failed"] = name
        changes["fails"] = {**progress.fails, name: progress.fails.get(name, 0) + 1}
    elif state == "undone":
        changes["undone"] = progress.undone | {name}
    elif state == "undo-failed":
        changes["leftover"] = {**progress.leftover, name: record.text or ""}
    return msgspec.structs.replace(progress, **changes)


def _view(steps: dict[str, StepRun], record: StepRecord, t_unix_s: float) -> dict[str, StepRun]:
    name, state = record.step, record.state
    begins = state in ("started", "undoing")
    before = steps.get(name)
    view = StepRun(
        name=name,
        text="",
        state=state,
        code=record.code or "",
        error=record.text or "",
        started_unix_s=t_unix_s if begins or before is None else before.started_unix_s,
        ended_unix_s=0.0 if begins else t_unix_s,
        values=record.values or (before.values if before else []),
    )
    return {**steps, name: view}


def ended_record(run: Run, state: str, code: str, text: str) -> RunRecord:
    """Return the record that ends a run which no driver will end."""
    record = RunRecord(run=run.id, plan=run.plan, state=state, code=code, text=text)
    return msgspec.structs.replace(record, incident=run.incident, node=run.node, job=run.job)


def view(
    run: str, plan: Plan, progress: RunProgress, *, driven: bool, advancing: tuple[str, str] | None = None
) -> Run:
    """Return the run as clients show it. `advancing`: a step, and how far it has come."""
    interrupted = progress.state == "running" and not driven
    steps, proofs = [], run_proofs(plan, progress.steps)
    for step in plan.steps:
        seen = progress.steps.get(step.name) or StepRun(name=step.name, text="", state="planned")
        news = advancing[1] if advancing and (advancing[0], seen.state) == (step.name, "started") else ""
        steps.append(msgspec.structs.replace(seen, text=step.text, progress=news))
    return Run(
        id=run,
        plan=plan.id,
        incident=plan.incident,
        node=plan.node,
        job=plan.job,
        who=progress.who,
        state="interrupted" if interrupted else progress.state,
        code=progress.code,
        text=progress.text,
        started_unix_s=progress.started_unix_s,
        ended_unix_s=progress.ended_unix_s,
        steps=steps,
        targets=sorted({move.target.node for move in plan.moves}),
        grows=plan.traits.grows,
        transfer=outcome_of(plan, progress.done),
        proof=worst(proofs),
        proofs=proofs,
        **_identity(plan, progress, proofs),
    )


def _identity(plan: Plan, progress: RunProgress, proofs: list[RankProof]) -> dict[str, Any]:
    """Return the fields of a `Run` about bit identity; none before a handover's commit."""
    if not plan.has_cutover or not any(step.commits and step.name in progress.done for step in plan.steps):
        return {}
    found = identity.run_identity(plan, progress.done, proofs)
    repeats = next(understood(progress.done.get("watch", ()), Repeats), None)
    found = identity.with_repeats(found, repeats)
    noise, noise_lines = identity.noise_of(plan, proofs, repeats)
    fields: dict[str, Any] = {"noise": "" if found.unverified else noise}
    found = msgspec.structs.replace(found, unverified=[*noise_lines, *found.unverified])
    verdict = "no" if found.differs or plan.identity == "no" else "unverified" if found.unverified else "yes"
    if repeats:
        fields |= {
            "repeats": repeats.verdict,
            "repeats_text": repeats.text,
            "repeats_step": repeats.first_step,
            "is_comparing": repeats.is_open,
        }
    return {"identity": verdict, **msgspec.structs.asdict(found), **fields}
