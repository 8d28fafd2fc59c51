"""Format a plan (steps, cost, how each step is undone) and the progress of its run."""

from collections.abc import Iterator
from typing import Any

from gridagent.common.plural import plural
from gridagent.wire import EXTENSIBLE
from gridctl.common.visible import visible
from gridctl.errors import GridctlError, Refused
from gridctl.model.cluster.hostlist import compress
from gridctl.model.display.plan_text import consequences, evidence, verdict
from gridctl.model.display.units import duration, size
from gridctl.model.plans import Plan, Step
from gridctl.model.runs import ENDS, Run, StepRun
from gridctl.tui.widgets.text import hanging, table

#: The mark of each step state, shown beside the state's name.
_MARKS = {"planned": " ", "started": ">", "done": "+", "failed": "!", "undoing": "<", "undone": "-"}
_LABEL_CELLS = 15
#: The phases of the pause, in order.
_PARTS = ("capture", "transport", "verify", "switch")
_UNVERIFIED = {"unverified": "UNVERIFIED: nothing is known to differ, but not everything could be checked"}


def plan_lines(plan: Plan, now_unix_s: float, width: int, *, why_not: str = "", keys: str = "") -> list[str]:
    """Return a plan's verdict and then the evidence, in lines of `width` cells.

    `why_not`: why it is only a preview. `keys`: how to apply it.
    """
    is_expired = plan.expires_unix_s <= now_unix_s
    hint = ("next", "press R to plan again") if is_expired else ("To apply", keys)
    lead = [*verdict(plan, now_unix_s, why_not), *([] if why_not else [hint])]
    facts = [*evidence(plan), *_moves(plan)]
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
    facts += [("accept", f"{blocker.code}: {blocker.text}") for blocker in plan.blockers]
    return [
        *_table(lead, width, _LABEL_CELLS),
        "",
        *_table(facts, width, _LABEL_CELLS),
        "",
        "Steps, and how each is undone:",
        *_steps(plan, width),
    ]


def refusal_lines(error: GridctlError, width: int) -> list[str]:
    """Return why there is no plan or run, and what to do."""
    blockers = error.blockers if isinstance(error, Refused) else []
    facts = [
        ("verdict", f"NOT POSSIBLE: {error}"),
        *(("blocker", f"{blocker.code}: {blocker.text}") for blocker in blockers),
    ]
    return [*_table(facts, width), "", "Nothing was done. R: try again. O: options. Esc: back."]


def plan_summary(plan: Plan) -> list[str]:
    """Return a title and a few lines: what moves where, at what cost, and what must be accepted."""
    targets = compress(sorted({move.target.node for move in plan.moves}))
    title = f"{plan.id}: {plan.purpose}" + (f" for {targets}" if targets else "")
    return [title, *(f"{label}: {text}" for label, text in consequences(plan))]


def _moves(plan: Plan) -> list[tuple[str, str]]:
    return [
        ("moves", f"rank {m.rank}: {m.origin or m.source.node or '?'} -> {m.target.node}{_gpus(m.gpus)}")
        for m in plan.moves
    ]


def _gpus(gpus: list[int]) -> str:
    return f" (gpu {' '.join(map(str, gpus))})" if gpus else ""


def _steps(plan: Plan, width: int) -> Iterator[str]:
    for number, step in enumerate(plan.steps, 1):
        yield from hanging(f" {number:>2}  {visible(step.name):<11} ", visible(step.text), width)
        longer = (
            ", or longer while it advances" if any(call.kind in EXTENSIBLE for call in step.calls) else ""
        )
        yield from hanging(" " * 17, f"{_inverse(step)}; at most {duration(step.deadline_s)}{longer}", width)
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
    state = run.state.upper() + (
        f" after {duration(took_s)}" if run.state in ENDS else f" for {duration(took_s)}"
    )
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
        ("identical", run.assurance if run.noise else _UNVERIFIED.get(run.identity, run.assurance)),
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
        ("moved", size(int(cutover["state_bytes"])) if isinstance(cutover.get("state_bytes"), int) else ""),
        *(("found", str(text)) for text in cutover.get("found") or ()),
        *(("digests", line) for line in compared),
    ]
    return ["", *_table(facts, width)]


def _dict(value: Any) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _ms(value: Any) -> str:
    return duration(value / 1e3) if isinstance(value, int | float) else "unknown"


def _step_lines(number: int, step: StepRun, now_unix_s: float, width: int) -> Iterator[str]:
    took = ""
    if step.started_unix_s:
        took = duration((step.ended_unix_s or now_unix_s) - step.started_unix_s)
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
    elif run.identity == "unverified" and run.noise:
        done = f"Done: {run.assurance}."
    elif run.identity in ("unverified", "no"):
        done = "Done, but not verified as bit-identical: see above."
    return {
        "done": f"{done}{cordoned}" if stays else done,
        "aborted": "Aborted: the original ranks keep training.",
        "rolled-back": "Rolled back: the original ranks keep training.",
    }.get(run.state, "Failed: nothing continues automatically. a: show actions.")


def _table(facts: list[tuple[str, str]], width: int, label_cells: int = 11) -> list[str]:
    return table([(name, visible(text)) for name, text in facts], width, label_cells)
