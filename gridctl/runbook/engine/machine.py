"""The engine of all runbooks: `advance(state, event) -> (state, effects)`, pure.

A run executes step by step: precheck, calls, verification. Before the commit step, any failure rolls it
back: the inverses of the started steps run in reverse order. After the commit, or if undoing fails, the run
is held for an operator. Journal records are effects too, and always precede the effects that they announce,
so `Started` can resume from a fold over any prefix of the journal. Operation ids derive from run and step,
so nothing is done twice.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from gridctl.errors import Refused
from gridctl.model.plans import NOT_TAKEN, Call, Plan, Step
from gridctl.model.records import RecordData, RunRecord, StepRecord
from gridctl.runbook.engine import checks
from gridctl.runbook.engine.calls import fan_out_s
from gridctl.runbook.engine.checks import Context, Problem
from gridctl.runbook.engine.events import (
    Arm,
    Deadline,
    Drop,
    Effect,
    Event,
    Halted,
    Observe,
    Observed,
    OpAdvanced,
    OpEnded,
    Postpone,
    Record,
    RollbackRequested,
    Send,
    Started,
    Stop,
    Watch,
    Watched,
    WatchPending,
)
from gridctl.runbook.engine.progress import RunProgress, fold
from gridctl.runbook.engine.repeats import compare
from gridctl.runbook.engine.watch import judge

#: The newest reply, and those before it.
_Replies = tuple[OpEnded, "_Replies"] | None
#: A run has failed if one of its steps was given up with one of these codes.
MISSED = ("job-lost", "not-back")
RECHECK_S = 0.5
UNDO_DEADLINE_S = 60.0


@dataclass(frozen=True, slots=True)
class Pending:
    """Which operations have not ended, and the replies of the others. False once all have ended."""

    _positions: Mapping[str, int] = field(default_factory=dict)
    _open_bits: int = 0
    _replies: _Replies = field(default=None, repr=False)

    @classmethod
    def of(cls, ops: Iterable[str]) -> "Pending":
        """Start waiting for these distinct operations."""
        positions = {op: position for position, op in enumerate(ops)}
        return cls(positions, (1 << len(positions)) - 1)

    def __bool__(self) -> bool:
        return bool(self._open_bits)

    def __contains__(self, op: str) -> bool:
        return op in self._positions and bool(self._open_bits >> self._positions[op] & 1)

    def after(self, reply: OpEnded) -> "Pending":
        """Return what is left after the reply of a pending operation."""
        open_bits = self._open_bits & ~(1 << self._positions[reply.op])
        return Pending(self._positions, open_bits, (reply, self._replies))

    def replies(self) -> list[OpEnded]:
        """Return the replies in their order of arrival."""
        found, rest = [], self._replies
        while rest:
            reply, rest = rest
            found.append(reply)
        return found[::-1]


class Checks(msgspec.Struct, frozen=True):
    """What the engine calls to judge a step."""

    by_name: Mapping[str, checks.Check]  #: the prechecks and verifications that plans name
    settled: Mapping[str, Callable[..., Problem | None]]  #: by runbook: infers an unreported commit's outcome


class RunState(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a run in a driver: its journaled progress and what is outstanding."""

    run: str
    plan: Plan
    checks: Checks
    progress: RunProgress = RunProgress()
    stage: str = "idle"  #: idle, precheck, calls, verify, settle, undo, stopped
    step: str = ""
    pending: Pending = Pending()
    values: dict[str, Any] = {}
    failures: dict[str, OpEnded] = {}
    idle: frozenset[str] = frozenset()  #: operations that had no effect
    notes: tuple[str, ...] = ()  #: failures that the plan tolerates
    problem: Problem | None = None  #: why the verification does not hold yet
    back: RollbackRequested | None = None
    accepted: str = ""  #: who continues although the commit step's outcome is unknown


Advance = tuple[RunState, list[Effect]]


def advance(state: RunState, event: Event) -> Advance:
    """Return the next state and its effects, ignoring late or repeated events that do not fit the stage."""
    match event:
        case Started():
            return _started(state, event)
        case Halted():
            return _replace(state, stage="stopped", problem=Problem(event.code, event.text)), [Stop()]
        case RollbackRequested():
            return _rollback_requested(state, event)
        case OpEnded() if event.op in state.pending:
            return _op_ended(state, event)
        case OpAdvanced() if event.op in state.pending and state.stage == "calls":
            margin_s = _step(state.plan, state.step).deadline_s - _call(state, event.op).deadline_s
            return state, [Postpone(_token(state), event.left_s + margin_s)]
        case Observed() if state.stage in ("precheck", "verify", "settle"):
            return _observed(state, event)
        case Watched() if state.stage == "calls":
            return _watched(state, event)
        case WatchPending() if state.stage == "calls":
            return _watch_pending(state, event)
        case Deadline() if event.token == _token(state):
            return _deadline(state)
    return state, []


def committed(state: RunState) -> bool:
    """Return whether the run is past its point of no return."""
    return any(step.commits and step.name in state.progress.done for step in state.plan.steps)


def in_commit_step(state: RunState) -> bool:
    """Return whether the commit step has started and its outcome is not journaled yet."""
    return (
        any(
            step.commits and step.name in state.progress.started and step.name not in state.progress.done
            for step in state.plan.steps
        )
        and not state.progress.undoing
    )


def operations(state: RunState, name: str) -> dict[str, Call]:
    """Return a step's calls in the run's current direction, by operation id."""
    step = _step(state.plan, name)
    if state.progress.undoing:
        prefix, calls = f"{state.run}.{name}.undo{state.progress.attempt}", step.inverse
    else:
        prefix, calls = f"{state.run}.{name}", step.calls
        if (fails := state.progress.fails.get(name)) and committed(state):
            prefix = f"{prefix}.again{fails}"  # resumed by an operator: the old id would replay the failure
    needless = state.progress.needless
    return {f"{prefix}.{index}": call for index, call in enumerate(calls) if not needless(call)}


# --------------------------------------------------------------------------------------------------
# Events


def _started(state: RunState, event: Started) -> Advance:
    progress = state.progress
    if progress.ended:
        return _replace(state, stage="stopped"), [Stop()]
    held = progress.state == "held"
    if held and event.accept and progress.code == "outcome-unknown":
        state = _replace(state, accepted=event.who)
    state, effects = _record_run(state, "running", who=event.who)
    if progress.undoing:
        if held:
            return _then(effects, _start_rollback(state, progress.code, progress.why_undoing, progress.end))
        return _then(effects, _undo_next(state))
    step = _next_step(state)
    if held and event.accept and step and step.watch_steps and progress.failed == step.name:
        text = f"accepted by {event.who}: {progress.text}"
        return _then(effects, _complete(_replace(state, step=step.name), [], text))
    return _then(effects, _enter(state))


def _rollback_requested(state: RunState, event: RollbackRequested) -> Advance:
    progress = state.progress
    if progress.ended or committed(state) or in_commit_step(state):
        return state, []
    if state.stage in ("idle", "stopped"):
        state, effects = _record_run(state, "running", who=event.who)
        if progress.undoing:
            return _then(effects, _start_rollback(state, progress.code, progress.why_undoing, progress.end))
        return _then(effects, _start_rollback(state, "aborted", _request_text(event), event.end))
    if progress.undoing:
        return state, []
    if state.stage == "precheck" or _step(state.plan, state.step).hasty:
        return _then([Drop()], _start_rollback(state, "aborted", _request_text(event), event.end))
    return _replace(state, back=event), []  # let the running step end, by its deadline; then roll back


def _op_ended(state: RunState, event: OpEnded) -> Advance:
    state = _replace(state, pending=state.pending.after(event))
    if state.stage == "calls" and _is_failure(state, event) and _step(state.plan, state.step).hasty:
        return _then([Drop()], _all_ended(_collect(state)))
    return (state, []) if state.pending else _all_ended(_collect(state))


def _is_failure(state: RunState, reply: OpEnded) -> bool:
    return not reply.ok and reply.code not in _call(state, reply.op).tolerate


def _collect(state: RunState) -> RunState:
    """Stop waiting, and sort the step's replies by their outcome."""
    replies, undoing = state.pending.replies(), state.progress.undoing
    failures = {reply.op: reply for reply in replies if _is_failure(state, reply)}
    idle = (reply.op for reply in replies if reply.code == NOT_TAKEN or not (reply.began or undoing))
    return _replace(
        state,
        pending=Pending(),
        values={reply.op: reply.value for reply in replies if reply.ok},
        failures=failures,
        idle=frozenset(idle),
        notes=tuple(reply.text for reply in replies if not reply.ok and reply.op not in failures),
    )


def _all_ended(state: RunState) -> Advance:
    if state.stage == "undo":
        return _undone(state)
    step = _step(state.plan, state.step)
    if not state.failures:
        return _verify(state, step)
    if step.commits and any(failure.began for failure in state.failures.values()):
        return _settle(state, step)
    failure = next(iter(state.failures.values()))
    return _fail(state, Problem(failure.code or "step-failed", failure.text))


def _observed(state: RunState, event: Observed) -> Advance:
    step = _step(state.plan, state.step)
    context = Context(
        plan=state.plan,
        step=step,
        values=_values(state, step),
        nodes=event.nodes,
        samples=event.samples,
        incident=event.incident,
        done=state.progress.done,
        failure=next(iter(state.failures.values()), None),
    )
    if state.stage == "settle":
        return _settled(
            state, state.checks.settled[state.plan.runbook](context, final=state.problem is not None)
        )
    problem = state.checks.by_name[step.precheck if state.stage == "precheck" else step.verify](context)
    if problem is None:
        return _begin(state, step) if state.stage == "precheck" else _complete(state, context.values)
    if problem.final or state.stage == "precheck":
        return _fail(state, problem)
    return _replace(state, problem=problem), [Observe(RECHECK_S)]


def _watched(state: RunState, event: Watched) -> Advance:
    if event.lost:
        ranks = ", ".join(map(str, event.lost))
        text = (
            f"rank {ranks} exited during the watch after the swap. If the other ranks are stalled,"
            f" `gridctl fix {state.plan.job}` replaces it; otherwise the job must be requeued"
        )
        return _fail(state, Problem("job-lost", text))
    verdict = judge(event.before, event.after)
    if verdict.problem:
        return _fail(state, Problem("out-of-band", verdict.problem))
    plan = state.plan
    may_vary = event.is_noisy or plan.is_noisy or not plan.bit_identical
    repeats = None if plan.may_differ else compare(event.earlier, event.after, may_vary=may_vary)
    return _complete(state, [msgspec.to_builtins(value) for value in (verdict, repeats) if value])


def _watch_pending(state: RunState, event: WatchPending) -> Advance:
    deadline_s = _step(state.plan, state.step).deadline_s
    text = f"step {state.step}: timed out after {deadline_s:g} s: {event.text}"
    effects: list[Effect] = [Postpone(_token(state), deadline_s)] if event.is_pause else []
    return _replace(state, problem=Problem("rank-silent", text)), effects


def _deadline(state: RunState) -> Advance:
    step = _step(state.plan, state.step)
    if state.stage == "settle":  # everything in flight has ended by now: poll one final time
        return _replace(state, problem=Problem("outcome-unknown", _unknown_outcome_text(state))), [Observe()]
    if state.stage in ("calls", "undo") and state.pending:
        silent = {
            op: OpEnded(op, False, code="rank-silent", text=_timeout_text(call, step, state))
            for op, call in operations(state, state.step).items()
            if op in state.pending
        }
        state = _collect(state)
        return _all_ended(_replace(state, failures={**state.failures, **silent}))
    text = f"step {step.name}: not verified within {step.deadline_s:g} s"
    return _fail(state, state.problem or Problem("rank-silent", text))


# --------------------------------------------------------------------------------------------------
# Forward


def _enter(state: RunState) -> Advance:
    if state.back:
        return _start_rollback(state, "aborted", _request_text(state.back), state.back.end)
    step = _next_step(state)
    if step is None:
        code = next(
            (step_run.code for step_run in state.progress.steps.values() if step_run.code in MISSED), ""
        )
        state, effects = _record_run(
            state, "failed" if code else "done", code=code, text=_failed_steps_text(state)
        )
        return _replace(state, stage="stopped"), [*effects, Stop()]
    state = _fresh(state, step.name)
    if step.precheck and step.name not in state.progress.started:
        state = _replace(state, stage="precheck")
        return state, [Arm(_token(state), step.deadline_s), Observe()]
    return _begin(state, step)


def _begin(state: RunState, step: Step) -> Advance:
    effects: list[Effect] = []
    if step.name not in state.progress.started:
        state, effects = _record_step(state, "started")
    state = _replace(state, stage="calls", pending=Pending.of(operations(state, step.name)))
    arm = Arm(_token(state), step.deadline_s)
    if step.calls:
        sends = [Send(op, call) for op, call in operations(state, step.name).items()]
        return state, [*effects, arm, *sends]
    if step.watch_steps:
        return state, [*effects, arm, Watch(step.watch_steps)]
    return _then(effects, _verify(state, step))


def _verify(state: RunState, step: Step) -> Advance:
    if not step.verify:
        return _complete(state, _values(state, step))
    state = _replace(state, stage="verify")
    if step.verify in checks.RESULT_ONLY:
        return _observed(state, Observed({}))
    return state, [Arm(_token(state), step.deadline_s), Observe()]


def _complete(state: RunState, values: Sequence[Any], text: str = "", code: str = "") -> Advance:
    text = text or "; ".join(state.notes)
    state, effects = _record_step(state, "done", values=list(values), code=code, text=text)
    return _then(effects, _enter(state))


def _settle(state: RunState, step: Step) -> Advance:
    """Start inferring the outcome from the ranks' states, since the commit call returned no report."""
    state = _replace(state, stage="settle")
    return state, [Arm(_token(state), step.deadline_s), Observe()]


def _settled(state: RunState, verdict: Problem | None) -> Advance:
    if verdict is None:
        return _hold(state, state.problem) if state.problem else (state, [Observe(2 * RECHECK_S)])
    if verdict.code == "committed":
        return _complete(state, [None], verdict.text)
    if verdict.code == "outcome-unknown" and state.accepted:  # the later steps' checks decide
        return _complete(state, [None], f"accepted by {state.accepted}: {verdict.text}")
    if verdict.code in ("outcome-unknown", "node-unreachable"):
        return _hold(state, verdict)
    return _fail(state, verdict)


def _fail(state: RunState, problem: Problem) -> Advance:
    values = [value for value in _values(state, _step(state.plan, state.step)) if value is not None]
    failed = {"code": problem.code, "text": problem.text, "values": values, "idle": _idle(state)}
    state, effects = _record_step(state, "failed", **failed)
    if committed(state) and problem.code == "job-lost":
        return _then(effects, _skip_remaining(state, problem))
    if committed(state) and state.progress.fails[state.step] > 1:  # failed again: skip the step
        return _then(effects, _complete(state, [], f"left as is: {problem.text}", problem.code))
    if committed(state):
        return _then(effects, _hold(state, problem))
    if state.back:  # the step records its own failure; the run ends because an operator asked
        return _then(effects, _start_rollback(state, "aborted", _request_text(state.back), state.back.end))
    return _then(effects, _start_rollback(state, problem.code, problem.text, "aborted"))


def _skip_remaining(state: RunState, problem: Problem) -> Advance:
    """Skip all but the last step. The moved ranks are dead, and a recovery may need the old processes."""
    effects: list[Effect] = []
    for step in state.plan.steps[:-1]:
        if step.name not in state.progress.done:
            fresh, text = _fresh(state, step.name), f"left as is: {problem.text}"
            state, more = _record_step(fresh, "done", code=problem.code, text=text)
            effects += more
    return _then(effects, _enter(state))


def _hold(state: RunState, problem: Problem) -> Advance:
    state, effects = _record_run(state, "held", code=problem.code, text=problem.text)
    return _replace(state, stage="stopped"), [*effects, Stop()]


# --------------------------------------------------------------------------------------------------
# Back


def _start_rollback(state: RunState, code: str, text: str, end: str) -> Advance:
    attempt = state.progress.attempt + 1
    state, effects = _record_run(state, "turning-back", code=code, text=text, end=end, attempt=attempt)
    return _then(effects, _undo_next(_replace(state, back=None)))


def _undo_next(state: RunState) -> Advance:
    progress = state.progress
    for name in reversed(progress.started):
        step = _step(state.plan, name)
        inverse = step.inverse
        if name in progress.undone or name in progress.leftover or not inverse:
            continue
        if progress.stays(step, state.plan):
            continue
        if any(call.undoes and call.undoes[0] in progress.leftover for call in inverse):
            continue  # not known yet whether there is anything to undo
        state = _replace(_fresh(state, name), stage="undo")
        state, effects = _record_step(state, "undoing", attempt=progress.attempt)
        sends = [Send(op, call) for op, call in operations(state, name).items()]
        state = _replace(state, pending=Pending.of(send.op for send in sends))
        if not sends:
            return _then(effects, _undone(state))
        return state, [*effects, Arm(_token(state), _undo_deadline_s(state)), *sends]
    return _undoing_ended(state)


def _undone(state: RunState) -> Advance:
    idle = _idle(state)
    if state.failures:
        failure = next(iter(state.failures.values()))
        state, effects = _record_step(state, "undo-failed", code=failure.code, text=failure.text, idle=idle)
    else:
        state, effects = _record_step(state, "undone", text="; ".join(state.notes), idle=idle)
    return _then(effects, _undo_next(state))


def _undoing_ended(state: RunState) -> Advance:
    progress = state.progress
    code, text = progress.code, progress.why_undoing
    if not progress.leftover:
        state, effects = _record_run(state, progress.end, code=code, text=text)
        return _replace(state, stage="stopped"), [*effects, Stop()]
    left = "; ".join(f"{step}: {why}" for step, why in progress.leftover.items())
    if progress.attempt == 1:
        text = f"{text}. Could not be undone: {left}. Retry with `gridctl run rollback {state.run}`"
        return _hold(state, Problem(code, text))
    state, effects = _record_run(state, "failed", code=code, text=f"{text}. Left as is: {left}")
    return _replace(state, stage="stopped"), [*effects, Stop()]


# --------------------------------------------------------------------------------------------------


def _record_run(state: RunState, what: str, **more: Any) -> tuple[RunState, list[Effect]]:
    plan = state.plan
    record = RunRecord(
        incident=plan.incident, run=state.run, plan=plan.id, node=plan.node, job=plan.job, state=what, **more
    )
    return _record(state, record)


def _record_step(state: RunState, what: str, **more: Any) -> tuple[RunState, list[Effect]]:
    incident, index = state.plan.incident, [step.name for step in state.plan.steps].index(state.step)
    return _record(
        state, StepRecord(incident=incident, run=state.run, step=state.step, index=index, state=what, **more)
    )


def _record(state: RunState, record: RecordData) -> tuple[RunState, list[Effect]]:
    # No clock here: a run's times are those of its journal records (`progress.view`).
    progress = fold(state.progress, record, 0.0)
    return _replace(state, progress=progress), [Record(record)]


def _fresh(state: RunState, step: str) -> RunState:
    return _replace(
        state,
        step=step,
        pending=Pending(),
        values={},
        failures={},
        idle=frozenset(),
        notes=(),
        problem=None,
    )


def _replace(state: RunState, **changes: Any) -> RunState:
    return msgspec.structs.replace(state, **changes)


def _then(effects: list[Effect], rest: Advance) -> Advance:
    return rest[0], [*effects, *rest[1]]


def _step(plan: Plan, name: str) -> Step:
    return next(step for step in plan.steps if step.name == name)


def _next_step(state: RunState) -> Step | None:
    return next((step for step in state.plan.steps if step.name not in state.progress.done), None)


def _values(state: RunState, step: Step) -> list[Any]:
    return [state.values.get(op) for op in operations(state, step.name)]


def _idle(state: RunState) -> list[int]:
    """Return the indices of the current step's calls that are known to have had no effect."""
    return sorted(int(op.rpartition(".")[2]) for op in state.idle)


def _call(state: RunState, op: str) -> Call:
    """Return the call behind an operation of the current step."""
    step = _step(state.plan, state.step)
    return (step.inverse if state.progress.undoing else step.calls)[int(op.rpartition(".")[2])]


def _undo_deadline_s(state: RunState) -> float:
    return UNDO_DEADLINE_S + fan_out_s(len(state.plan.members))


def _token(state: RunState) -> str:
    return f"{state.step}:{state.stage}:{state.progress.attempt}"


def _request_text(event: RollbackRequested) -> str:
    what = f"{event.end.replace('-', ' ')} by {event.who}"  # aborted, or rolled back
    return f"{what}: {event.reason}" if event.reason else what


def _failed_steps_text(state: RunState) -> str:
    """Describe the steps that failed in a run that still reached its end."""
    steps = state.progress.steps.values()
    return "; ".join(f"{step.name}: {step.error}" for step in steps if state.progress.fails.get(step.name))


def _unknown_outcome_text(state: RunState) -> str:
    cutover_text = (
        f"the cutover outcome of handover {state.plan.handover} could not be determined from its ranks"
    )
    what = (
        cutover_text if state.plan.handover else f"the outcome could not be determined ({state.plan.purpose})"
    )
    return f"{what}; `gridctl run resume {state.run}` checks again"


def _timeout_text(call: Call, step: Step, state: RunState) -> str:
    limit_s = _undo_deadline_s(state) if state.progress.undoing else step.deadline_s
    return f"{call.kind} on {call.node} did not respond within {limit_s:g} s"


def check_can_roll_back(state: RunState) -> None:
    """Raise `Refused` if a run has gone too far to be undone."""
    run, resume = state.run, f"`gridctl run resume {state.run}`"
    moved = state.plan.has_cutover
    if committed(state):
        text = "the ranks have moved" if moved else "the destructive step has run"
        back = ", and only a new handover can reverse it" if moved else "; it cannot be undone"
        raise Refused("boundary-past", f"run {run} is past its commit: {text}; {resume} finishes it{back}")
    if in_commit_step(state) and moved:
        raise Refused(
            "boundary-past",
            f"run {run} is in its cutover, which commits or aborts automatically; if the run is held,"
            f" {resume} determines the outcome",
        )
    if in_commit_step(state):
        text = "may already have run its destructive step; if it is held"
        raise Refused("boundary-past", f"run {run} {text}, {resume} continues from the observed state")


def done(run: str, plan: Plan) -> Refused:
    """Return the refusal for undoing or resuming a run that is done."""
    if why := plan.traits.irreversible:
        return Refused("boundary-past", f"run {run} is done, and {why}")
    if not (plan.has_cutover and plan.moves):
        return Refused("boundary-past", f"run {run} is done ({plan.purpose}): make a new plan to change it")
    return Refused(
        "boundary-past",
        f"run {run} was committed and is done; to reverse it, start a new handover: `gridctl swap plan` for"
        f" the node that has the ranks now, with --to {plan.node}",
    )
