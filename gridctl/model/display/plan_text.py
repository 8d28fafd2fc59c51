"""Describe a plan as (label, text) lines for both CLI and console: its verdict, then the evidence."""

from collections.abc import Iterator

from gridagent.common.plural import plural
from gridctl.model.cluster.hostlist import compress
from gridctl.model.display.units import duration, elapsed, gpu_time, priced, share, size
from gridctl.model.plans import Plan
from gridctl.model.recovery.divergence import SKIPS_STEPS

Fact = tuple[str, str]

#: Room in the verdict, so that it fits a terminal of 80x24. The evidence has all moves and blockers.
_ROUTES_MAX, _BLOCKER_CHARS_MAX = 2, 420


def verdict(plan: Plan, now_unix_s: float, why_not: str = "") -> list[Fact]:
    """Return what a person needs in order to say yes or no. `why_not`: why the plan is only a preview."""
    return [("verdict", _standing(plan, now_unix_s, why_not)), *consequences(plan)]


def first_of(texts: list[str]) -> str:
    """Return the first text, and how many more there are; "" for none."""
    return "".join(texts[:1]) + (f" (and {len(texts) - 1} more)" if len(texts) > 1 else "")


def consequences(plan: Plan) -> list[Fact]:
    """Return what the plan does, what it costs, and what confirming it accepts."""
    routes, stalled_s = routes_of(plan), plan.cost.stalled_s
    facts = [
        ("effect", f"{plan.purpose} ({routes})" if routes else plan.purpose),
        ("stalled", f"for {elapsed(stalled_s)} when this was planned" if stalled_s >= 1 else ""),
        ("cost", _cost(plan)),
        ("bit-identical", _identity(plan)),
        ("undo", f"not possible: {plan.traits.irreversible}" if plan.traits.irreversible else ""),
        *_blockers(plan),
    ]
    if plan.assume_dead and plan.moves_job:
        text = f"{plan.node} is off or disconnected: a process that lives there may still write checkpoints"
        facts.append(("make sure", text))
    if not plan.moves_job:  # its planner says first what it does to the job or the node
        facts += [("note", note) for note in plan.notes[:1]]
    return [fact for fact in facts if fact[1]]


def evidence(plan: Plan) -> list[Fact]:
    """Return the details behind the verdict, apart from the plan's lists of moves, spares and steps."""
    facts = [
        ("plan", f"{plan.id} ({plan.runbook})"),
        ("incident", plan.incident),
        ("devices", " ".join(plan.devices)),
        *(_cutover(plan) if plan.has_cutover else ()),
        *(plan.cost.transfer.facts() if plan.cost.transfer else ()),
        *(_now_or_later(plan) if is_compared(plan) else ()),
        *(("unverified", text) for text in plan.unverified),
        *(("note", note) for note in plan.notes[0 if plan.moves_job else 1 :]),
    ]
    return [fact for fact in facts if fact[1]]


def routes_of(plan: Plan) -> str:
    """Return which ranks go where: "ranks 2 3: n2 -> n4"; "" if none moves."""
    routes: dict[tuple[str, str], list[str]] = {}
    for move in plan.moves:
        origin = move.origin or move.source.node or "?"
        routes.setdefault((origin, move.target.node), []).append(str(move.rank))
    if len(routes) > _ROUTES_MAX:
        origins, targets = (compress(sorted(set(nodes))) for nodes in zip(*routes, strict=True))
        return f"{plural(len(plan.moves), 'rank')}: {origins} -> {targets}"
    return "; ".join(
        f"rank{'s' if len(ranks) > 1 else ''} {' '.join(ranks)}: {origin} -> {target}"
        for (origin, target), ranks in routes.items()
    )


def is_compared(plan: Plan) -> bool:
    """Return whether the plan's comparison of acting now with waiting means anything."""
    if not plan.has_cutover or plan.traits.grows or plan.traits.quorum:
        return False
    # Earlier versions priced a stalled job's waiting as if it were training.
    return plan.cost.p_fault == 1 if plan.standing else bool(plan.moves)


def _standing(plan: Plan, now_unix_s: float, why_not: str) -> str:
    left_s = plan.expires_unix_s - now_unix_s
    if why_not:
        return f"Only a preview ({why_not})"
    if left_s <= 0:
        return f"EXPIRED: plan again with `{plan.command}`"
    condition = f" if you accept {plural(len(plan.blockers), 'risk')}" if plan.blockers else ""
    return f"READY to apply{condition}; expires in {elapsed(left_s)}"


def _cost(plan: Plan) -> str:
    cost, traits = plan.cost, plan.traits
    lost = f"{plural(cost.steps_lost, 'step')} lost"
    if traits.restarts:
        return f"{cost.basis}; the job stands still until its script has started again"
    if traits.pause:
        lost += f", {traits.pause}"
    elif not traits.cutover:
        return "unknown"
    elif plan.standing:
        lost += f"; the stalled job resumes in about {duration(cost.preparation_s + cost.pause_s)}"
    else:
        if cost.steps_lost:
            lost += " plus those until the cutover"
        lost += f", a pause of about {duration(cost.pause_s)}"
    return lost + (f", steps slowed by {duration(cost.slowed_s)} in all" if cost.slowed_s >= 1 else "")


def _identity(plan: Plan) -> str:
    if plan.traits.identity:
        return plan.traits.identity
    if not (plan.moves_job or plan.traits.adds_standby):
        return "unknown"
    about = "after a takeover: " if plan.traits.adds_standby else ""
    is_restart_in_doubt = plan.traits.restarts and all(one.code != SKIPS_STEPS for one in plan.blockers)
    if plan.unverified and (plan.identity == "unverified" or is_restart_in_doubt):
        return f"{about}UNVERIFIED: {first_of(plan.unverified)}"
    return about + plan.expectation


def _blockers(plan: Plan) -> Iterator[Fact]:
    """Yield blockers whole, since their texts end in what to do; the first one even if it is long."""
    chars = 0
    for at, blocker in enumerate(plan.blockers):
        chars += max(len(blocker.text), _BLOCKER_CHARS_MAX // 4)
        if at and chars > _BLOCKER_CHARS_MAX:
            yield "you accept", f"{len(plan.blockers) - at} more, listed in the full plan"
            return
        yield "you accept", blocker.text


def _cutover(plan: Plan) -> list[Fact]:
    cost = plan.cost
    generations = "quorum steps" if plan.traits.quorum else f"generation {plan.epoch_from} -> {plan.epoch_to}"
    meanwhile = "the job is stalled" if plan.standing else "training continues"
    return [
        ("job", f"{plan.job}, {generations}"),
        ("lead time", f"{duration(cost.preparation_s)} of preparation, while {meanwhile}"),
        ("state", size(cost.state_bytes)),
        (
            "price",
            f"{priced(cost.pause_gpu_h, cost.usd)} for the pause" if cost.usd or cost.pause_gpu_h else "",
        ),
        ("basis", cost.basis),
    ]


def _now_or_later(plan: Plan) -> list[Fact]:
    cost = plan.cost
    later = f"{gpu_time(cost.deferred_gpu_h)} if deferred by {cost.defer_h:g} h"
    if plan.standing:
        later = f"at least {gpu_time(cost.deferred_gpu_h)} if nobody acts"
    forecast = f"P(fault in {cost.defer_h:g} h) {share(cost.p_fault)}: {cost.p_fault_basis}"
    return [
        ("now or later", f"{gpu_time(cost.now_gpu_h)} now, {later}"),
        ("forecast", "" if plan.standing else forecast),
        *(("", line) for line in cost.comparison),
    ]
