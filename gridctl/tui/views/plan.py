"""Format a plan (steps, cost, how each step is undone) and the progress of its run."""

from collections.abc import Iterator
from typing import Any

from gridagent.plural import plural
from gridagent.wire import EXTENSIBLE
from gridctl.model.hostlist import compress
from gridctl.model.plans import Plan, Step, format_amount
from gridctl.model.runs import ENDS, Run, StepRun
from gridctl.tui.widgets.text import hanging, table
from gridctl.visible import visible

#: The mark of each step state, shown beside the state's name.
_MARKS = {"planned": " ", "started": ">", "done": "+", "failed": "!", "undoing": "<", "undone": "-"}
_KIB = 1024
#: The phases of the pause, in order.
_PARTS = ("capture", "transport", "verify", "switch")
_UNVERIFIED = {"unverified": "UNVERIFIED: nothing is known to differ, but not everything could be checked"}


def plan_lines(plan: Plan, now_unix_s: float, width: int) -> list[str]:
    """Return everything to review before confirming a plan, in lines of `width` cells."""
    left_s = plan.expires_unix_s - now_unix_s
    lasts = f"expires in {left_s:.0f} s" if left_s > 0 else "EXPIRED: press R to plan again"
    facts = [("plan", f"{plan.id}, {lasts}"), ("purpose", plan.purpose), ("incident", plan.incident)]
    if plan.has_cutover:
        facts += _swap_facts(plan)
    if plan.traits.restarts:
        facts += [
            *_moves(plan),
            ("costs", plan.cost.basis),
            ("identical", f"UNVERIFIED: {plan.unverified[0]}"),
        ]
    if plan.cost.transfer:
        facts += plan.cost.transfer.facts()
    for source in plan.sources:
        cost = "" if source.steps_lost is None else f", {plural(source.steps_lost, 'step')} lost"
        facts.append(("FROM" if source.chosen else "not from", f"{source.name}{cost}: {source.text}"))
    if plan.ranking[1:]:
        facts += [
            ("not to", f"{ranked.node}: {ranked.behind}")
            if ranked.behind
            else ("TO", f"{ranked.node}: {', '.join(ranked.reasons)}")
            for ranked in plan.ranking
        ]
    facts += [("note", note) for note in plan.notes]
    facts += [("accept", f"{blocker.code}: {blocker.text}") for blocker in plan.blockers]
    return [*_table(facts, width), "", "Steps, and how each is undone:", *_steps(plan, width)]


def plan_summary(plan: Plan) -> list[str]:
    """Return a title and a few lines: what moves where, at what cost, and what must be accepted."""
    routes: dict[str, list[str]] = {}
    for move in plan.moves:
        routes.setdefault(f"{move.origin or move.source.node} -> {move.target.node}", []).append(
            str(move.rank)
        )
    targets = compress(sorted({move.target.node for move in plan.moves}))
    lines = [f"{plan.id}: {plan.purpose}" + f" for {targets}" * bool(targets)]
    lines += [f"rank{'s' * (len(ranks) > 1)} {' '.join(ranks)}: {route}" for route, ranks in routes.items()]
    if plan.has_cutover:
        lost, identity = plural(plan.cost.steps_lost, "step"), plan.expectation.partition(";")[0]
        lines.append(f"{lost} lost, {_pause(plan)}; bit-identical: {identity}")
    lines += [plan.cost.basis] * plan.traits.restarts
    lines += ["cannot be undone"] * bool(plan.traits.irreversible and not plan.has_cutover)
    return lines + [f"you accept: {blocker.text}" for blocker in plan.blockers]


def _pause(plan: Plan) -> str:
    return "no cutover" if plan.traits.quorum else f"a pause of about {_span(plan.cost.pause_s)}"


def _moves(plan: Plan) -> list[tuple[str, str]]:
    return [
        ("moves", f"rank {m.rank}: {m.origin or m.source.node or '?'} -> {m.target.node}{_gpus(m.gpus)}")
        for m in plan.moves
    ]


def _swap_facts(plan: Plan) -> list[tuple[str, str]]:
    generations = f"generation {plan.epoch_from} -> {plan.epoch_to}"
    cost = plan.cost
    facts = [
        *_moves(plan),
        ("job", f"{plan.job}, {'quorum steps' if plan.traits.quorum else generations}"),
        ("costs", f"{plural(cost.steps_lost, 'step')} lost, {_pause(plan)}"),
        (
            "lead time",
            f"{_span(cost.preparation_s)} of preparation, while"
            f" {'the job is stalled' if plan.standing else 'training continues'}",
        ),
        ("slowed", f"steps take {_span(cost.slowed_s)} longer in all" * (cost.slowed_s >= 1)),
        ("state", _size(cost.state_bytes)),
        ("price", "" if cost.usd is None else f"{cost.usd:.2f} USD for the pause"),
        ("basis", cost.basis),
    ]
    deferral = [
        ("now", f"{format_amount(cost.now_gpu_h, 2)} GPU-h"),
        ("later", f"{format_amount(cost.deferred_gpu_h, 2)} GPU-h, if deferred by {cost.defer_h:g} h"),
        ("forecast", f"P(fault in {cost.defer_h:g} h) {cost.p_fault:.2g}: {cost.p_fault_basis}"),
        *(("", line) for line in cost.comparison),
    ]
    facts += deferral if not (plan.traits.grows or plan.traits.quorum) else []
    facts.append(("identical", _UNVERIFIED.get(plan.identity, plan.expectation)))
    return [*facts, *(("unchecked", text) for text in plan.unverified)]


def _gpus(gpus: list[int]) -> str:
    return f" (gpu {' '.join(map(str, gpus))})" if gpus else ""


def _steps(plan: Plan, width: int) -> Iterator[str]:
    for number, step in enumerate(plan.steps, 1):
        yield from hanging(f" {number:>2}  {visible(step.name):<11} ", visible(step.text), width)
        longer = ", or longer while it advances" * any(call.kind in EXTENSIBLE for call in step.calls)
        yield from hanging(" " * 17, f"{_inverse(step)}; at most {_span(step.deadline_s)}{longer}", width)
        if step.commits:
            text = "POINT OF NO RETURN: the run can be aborted only before this step"
            yield from hanging(" " * 17, text, width)


def _inverse(step: Step) -> str:
    kinds = ", ".join(sorted({call.kind for call in step.inverse}))
    if not kinds:
        return "nothing to undo" if not step.calls or step.verify or not step.commits else "cannot be undone"
    until = f", until {step.stays_after} has begun" if step.stays_after else ""
    return visible(f"undone by {kinds}{until}")


def run_lines(run: Run, now_unix_s: float, width: int) -> list[str]:
    """Return the state of a run and of each of its steps, in lines of `width` cells."""
    took_s = (run.ended_unix_s or now_unix_s) - run.started_unix_s
    at = next((step.name for step in reversed(run.steps) if step.state != "planned"), "")
    state = run.state.upper() + (f" after {_span(took_s)}" if run.state in ENDS else f" for {_span(took_s)}")
    why = run.text if run.text.startswith(run.code) else f"{run.code}: {run.text}"
    facts = [
        ("run", run.id),
        ("state", state if run.state in ENDS else f"{state}, at {at}"),
        ("why", why.strip(": ")),
        ("node", run.node),
        ("job", run.job),
        ("incident", run.incident),
        ("who", run.who),
        *(run.transfer.facts() if run.transfer else ()),
        ("identical", _UNVERIFIED.get(run.identity, run.assurance)),
        *run.proof_facts(),
        *(("verified", text) for text in run.verified),
        *(("unchecked", text) for text in run.unverified),
        *(("differs", text) for text in run.differs),
    ]
    steps = [
        line
        for number, step in enumerate(run.steps, 1)
        for line in _step_lines(number, step, now_unix_s, width)
    ]
    return [
        *_table(facts, width),
        "",
        *steps,
        *_handover_lines(run, width),
        "",
        *hanging("", _next_step_hint(run), width),
    ]


def _handover_lines(run: Run, width: int) -> list[str]:
    """Return the handover's timings and compared digests, as the job reported them."""
    reports = [value for step in run.steps for value in step.values if isinstance(value, dict)]
    cutover = next((value for value in reports if value.get("outcome")), None)
    if cutover is None:
        return []
    known = _dict(cutover.get("parts_ms"))
    parts = ", ".join(f"{name} {_ms(known[name])}" for name in _PARTS if name in known)
    compared = [
        f"rank {rank}: " + ", ".join(f"{name} {str(digest)[:12]}" for name, digest in _dict(digests).items())
        for rank, digests in _dict(cutover.get("digests")).items()
    ]
    facts = [
        ("handover", str(cutover["outcome"])),
        ("cutover", f"{_ms(cutover.get('cut_ms'))} ({parts})"),
        ("moved", _size(int(cutover["state_bytes"])) if isinstance(cutover.get("state_bytes"), int) else ""),
        *(("found", str(text)) for text in cutover.get("found") or ()),
        *(("digests", line) for line in compared),
    ]
    return ["", *_table(facts, width)]


def _dict(value: Any) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _ms(value: Any) -> str:
    return f"{value:.0f} ms" if isinstance(value, int | float) else "unknown"


def _step_lines(number: int, step: StepRun, now_unix_s: float, width: int) -> Iterator[str]:
    took = ""
    if step.started_unix_s:
        took = _span((step.ended_unix_s or now_unix_s) - step.started_unix_s)
    mark = _MARKS.get(step.state, "!")
    head = f" {mark} {number:>2}  {visible(step.name):<11} {visible(step.state):<11} {took:>8}"
    yield from hanging(f"{head}  ", visible(step.text), width)
    if step.error:
        yield from hanging(" " * 18, f"{visible(step.code)}: {visible(step.error)}", width)


def _next_step_hint(run: Run) -> str:
    """Return a hint at what the operator can do now."""
    if run.state == "running":
        return (
            "The run continues in the controller even if this terminal closes. a: abort (before the commit)."
        )
    if run.state in ("held", "interrupted"):
        return f"The run is {run.state} and needs an operator. a: resume or roll back."
    stays = any(step.name == "cordon" and step.state == "done" for step in run.steps)
    cordoned = (
        f" {visible(run.node)} stays cordoned: select it and press a, then r to reset or u to uncordon."
    )
    done = "Done and verified: see the steps above." if run.steps else "Done; it has no steps on record."
    if run.proofs and not run.identity:
        done = "Done; nothing has moved. See the shadow steps above."
    elif run.identity in ("unverified", "no"):
        done = "Done, but not verified as bit-identical: see above."
    return {
        "done": f"{done}{cordoned * stays}",
        "aborted": "Aborted: the original ranks keep training.",
        "rolled-back": "Rolled back: the original ranks keep training.",
    }.get(run.state, "Failed: nothing continues automatically. a: show actions.")


def _table(facts: list[tuple[str, str]], width: int) -> list[str]:
    return table([(name, visible(text)) for name, text in facts], width)


def _span(seconds: float) -> str:
    seconds = max(0.0, seconds)
    if seconds < 10:
        return f"{1e3 * seconds:.0f} ms" if seconds < 1 else f"{seconds:.1f} s"
    return f"{seconds:.0f} s" if seconds < 120 else f"{seconds / 60:.0f} min"


def _size(count: int) -> str:
    size, units = float(count), iter(("B", "KiB", "MiB", "GiB", "TiB"))
    unit = next(units)
    while size >= _KIB and unit != "TiB":
        size, unit = size / _KIB, next(units)
    return f"{size:.3g} {unit}"
