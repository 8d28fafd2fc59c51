"""Prechecks and verifications of steps, by the names that plans carry. Pure."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import msgspec

from gridagent.wire import CutReport, SessionReport
from gridagent.wire.proof import DIFFERS
from gridctl.model.fleet import Node, Rank, Sample, ranks_of, spares
from gridctl.model.plans import Plan, Step
from gridctl.model.recovery.proofs import STEPS_DIFFER
from gridctl.model.runs import Incident
from gridctl.runbook.engine import identity
from gridctl.runbook.engine.events import OpEnded
from gridctl.runbook.engine.preconditions import REPLACED_TENSOR, changes, report_facts
from gridctl.runbook.engine.proofs import rank_proofs


@dataclass(frozen=True)
class Problem:
    """Why a check fails. If `final`, retrying will not help."""

    code: str
    text: str
    final: bool = True


@dataclass(frozen=True)
class Context:
    """The inputs of a check."""

    plan: Plan
    step: Step
    values: Sequence[Any]  #: results of the step's calls, in order
    nodes: Mapping[str, Node]  #: the plan's nodes, polled after the calls
    samples: Mapping[str, Sample] = field(default_factory=dict)  #: newest samples of the node's devices
    incident: Incident | None = None  #: of the plan
    done: Mapping[str, Sequence[Any]] = field(default_factory=dict)  #: earlier step -> its results
    failure: OpEnded | None = None  #: a call that returned no report

    @cached_property
    def ranks(self) -> dict[str, Rank]:
        """The nodes' rank processes, by session."""
        found = [rank for node in self.nodes.values() for rank in ranks_of(node)]
        return {rank.session: rank for rank in reversed(found)}


Check = Callable[[Context], Problem | None]


def _no_check(context: Context) -> Problem | None:
    return None


def _reports_unchanged(context: Context) -> Problem | None:
    """Check that the sessions still report what they did when the plan was made."""
    for move, value in zip(context.plan.moves, context.values, strict=True):
        try:
            report = msgspec.convert(value, SessionReport)
        except msgspec.ValidationError as error:
            return Problem("version-skew", f"cannot parse a session's report: {error}")
        if report.role != "rank":
            continue
        report = msgspec.structs.replace(report, rank=move.rank)  # a donor reports for another rank
        if fatal := [blocker for blocker in report.blockers if blocker.fatal]:
            return Problem("not-possible", f"rank {report.rank}: {fatal[0].text}")
        if new := _unconfirmed(context.plan, report):
            return Problem(
                "stale-plan", f"new since the plan was made: {new}. Plan again (`{context.plan.command}`)"
            )
        now = report_facts(report)
        if changed := changes({key: context.plan.relied_on.get(key, "") for key in now}, now):
            return Problem("stale-plan", f"changed since the plan was made: {'; '.join(changed)}")
    return None


def _unconfirmed(plan: Plan, report: SessionReport) -> str:
    """Return what makes a live swap less certain by now than its plan says, or ""."""
    if plan.standing or plan.accepts_differences or plan.traits.borrows:
        return ""
    unverified = report.unverified if plan.bit_identical else []
    return "; ".join([*(blocker.text for blocker in report.blockers), *unverified])


def _cordoned(context: Context) -> Problem | None:
    status = _status(context, context.plan.node)
    if status is None:
        return _unreachable(context, context.plan.node)
    if status.cordoned:
        return None
    return Problem("step-failed", f"{context.plan.node} accepted but does not report the cordon", final=False)


def _warm(context: Context) -> Problem | None:
    """Check that every spare has warmed up as its intended rank."""
    moves = {move.target.session: move for move in context.plan.moves}
    for call, value in zip(context.step.calls, context.values, strict=True):
        move = moves[call.args["session"]]
        report = msgspec.convert(value, SessionReport)
        if report.rank != move.rank or report.job != context.plan.job:
            return Problem(
                "step-failed",
                f"the spare on {move.target.node} warmed up as rank {report.rank} of {report.job or 'no job'}"
                f" instead of rank {move.rank} of {context.plan.job}",
            )
        if fatal := [blocker for blocker in report.blockers if blocker.fatal]:
            return Problem("not-possible", f"the spare on {move.target.node}: {fatal[0].text}")
        if differ := _script(context.plan, report, move.target.node):
            return Problem("not-possible", differ)
        if differ := _numerics(context.plan, report) or _loader_blockers(report):
            return Problem(
                "not-possible",
                f"the spare on {move.target.node} would not continue bit-identically as planned: {differ}",
            )
        wanted = context.plan.relied_on.get(f"rank {move.rank} inventory", "")
        if wanted and report.inventory and report.inventory != wanted:
            return Problem(
                "not-possible",
                f"the spare on {move.target.node} built state tensors that differ from rank {move.rank}'s:"
                f" {_why_other_tensors(context.plan)}",
            )
    return None


def _why_other_tensors(plan: Plan) -> str:
    if replaced := plan.relied_on.get(REPLACED_TENSOR):
        return (
            f"the script has replaced {replaced} during training; `gridctl recover restart {plan.job}` works"
        )
    return "the script does not build the same model from the same command line"


def _hot(context: Context) -> Problem | None:
    """Check that every planned hot standby is still following its rank."""
    hot = {
        spare.session
        for spare in spares(context.nodes.values())
        if spare.following and spare.following.state == "hot"
    }
    for move in context.plan.moves:
        if move.source.state_from == "shadow" and move.target.session not in hot:
            return Problem(
                "step-failed", f"the spare on {move.target.node} no longer follows rank {move.rank}"
            )
    return None


def _script(plan: Plan, report: SessionReport, node: str) -> str:
    """Return an error text if the spare ran a different script than the source, else ""."""
    here, there = plan.relied_on.get(f"rank {report.rank} fact script", ""), report.facts.get("script", "")
    if not here or not there or here == there:
        return ""
    return (
        f"the script on {node}, or a module it imports, differs from what rank {report.rank} runs"
        f" (digests {there} and {here}): was it edited after the job started? Copy the job's files there"
    )


def _numerics(plan: Plan, report: SessionReport) -> str:
    """Return the facts affecting numerics that differ from the source's and that the plan did not list."""
    declared = {blocker.code for blocker in plan.blockers}
    here = report_facts(report)
    there = {key: value for key, value in plan.relied_on.items() if " fact " in key and key in here}
    return "; ".join(
        line
        for key, value in there.items()
        if f"{key.rpartition(' ')[2]}-differs" not in declared
        for line in changes({key: value}, here)
    )


def _loader_blockers(report: SessionReport) -> str:
    """Return the blockers that only a warm spare can find: reopened data loaders that do not resume alike."""
    return "; ".join(blocker.text for blocker in report.blockers if blocker.code == "loader-reopened")


def _joined(context: Context) -> Problem | None:
    """Roll the run back if source and spare differ, unless the plan was confirmed as not bit-identical."""
    differs = identity.merged(context.values).differs
    if not differs or context.plan.accepts_differences:
        return None
    return Problem(
        "not-possible",
        f"later losses would not be bit-identical: {'; '.join(differs)}. Nothing has moved. A new plan"
        f" (`{context.plan.command}`) lists this as not bit-identical and can then be applied",
    )


def _proved(context: Context) -> Problem | None:
    """Roll the run back if shadow steps differ, unless the plan was confirmed as not bit-identical."""
    proofs = rank_proofs(context.plan, context.values)
    lines = ["; ".join([proof.line, *proof.unverified]) for proof in proofs if proof.verdict == DIFFERS]
    if not lines or context.plan.accepts_differences:
        return None
    return Problem(
        STEPS_DIFFER,
        f"{'; '.join(lines)}. Nothing has moved. `gridctl prove {context.plan.job} --node"
        f" {context.plan.node}`"
        f" tests the GPU; a new plan (`{context.plan.command}`) lists this as not bit-identical and can be"
        " applied",
    )


def _all_training(context: Context) -> Problem | None:
    """Check right before the pause that all old members are training or, for a recovery, blocked."""
    wanted = "standing" if context.plan.standing else "training"
    for member in context.plan.members:
        if member.role == "target":
            continue
        if _status(context, member.node) is None:
            return _unreachable(context, member.node)
        rank = context.ranks.get(member.session)
        if rank is None or rank.state != wanted:
            state = rank.state if rank else "gone"
            return Problem(
                "rank-silent", f"rank {member.rank} on {member.node} is {state}; nothing was paused"
            )
        if rank.epoch != context.plan.epoch_from:
            return Problem(
                "boundary-past",
                f"rank {member.rank} is in generation {rank.epoch}, not {context.plan.epoch_from}: another"
                " handover took place; make a new plan",
            )
    return None


def _committed(context: Context) -> Problem | None:
    report = msgspec.convert(context.values[0], CutReport)
    if report.outcome == "commit":
        return None
    found = "; ".join(report.found)
    text = report.reason + (f" ({found})" if found else "")
    if report.outcome == "returned":
        return Problem(
            "target-lost", f"{text}; {_after_return(context.plan.standing)} in generation {report.epoch}"
        )
    if report.outcome == "abort":
        outcome_text = "the other ranks are still stalled" if context.plan.standing else "training continued"
        return Problem("cut-aborted", f"{text}; {outcome_text} in generation {report.epoch}")
    return Problem("job-lost", f"{text}; the job lost a rank it cannot train without and must be requeued")


def _released(context: Context) -> Problem | None:
    """Check that the old processes are gone. On an unreachable node they are fenced by their generation."""
    for move in context.plan.moves:
        rank = context.ranks.get(move.holder) if move.holder else None
        if rank and rank.state in ("training", "frozen"):
            text = f"rank {move.rank}'s old process on {move.origin} is still {rank.state}"
            return Problem("step-failed", text, final=False)
    return None


CHECKS: dict[str, Check] = {
    "": _no_check,
    "reports-hold": _reports_unchanged,
    "cordoned": _cordoned,
    "warm": _warm,
    "hot": _hot,
    "proved": _proved,
    "joined": _joined,
    "all-training": _all_training,
    "committed": _committed,
    "released": _released,
}
#: These checks use only the results of the step's calls and need no poll.
RESULT_ONLY = frozenset({"proved", "joined", "committed", "started"})


def settled(context: Context, *, final: bool) -> Problem | None:
    """Infer from the ranks' states how a cutover ended whose report was lost.

    Old members training in the old generation prove nothing until every deadline of the cutover has passed
    (`final`). Conclusive at once: the targets train, the generation of a return is reached, or all old
    members are dead.

    Returns:
        A problem with code "committed", "target-lost", "cut-aborted" or "job-lost"; None while unknown.
    """
    plan = context.plan
    survivors = [context.ranks.get(m.session) for m in plan.members if m.role == "survivor"]
    sources = [context.ranks.get(move.source.session) for move in plan.moves] or survivors
    targets = [context.ranks.get(move.target.session) for move in plan.moves] or survivors
    if all(_is_training(rank, plan.epoch_to) for rank in targets):
        return Problem("committed", "the new process is training: the cutover was committed")
    old = sources + survivors
    if all(
        _has_rejoined(rank, plan.epoch_to + 1, plan.standing) for rank in (old if plan.standing else sources)
    ):
        text = "the new process was lost before its first step"
        return Problem(
            "target-lost", f"{text}; {_after_return(plan.standing)} in generation {plan.epoch_to + 1}"
        )
    if {member.session for member in plan.members if member.role != "target"} <= _lost(context):
        return Problem("job-lost", "all training processes have exited: the job must be requeued")
    return _after_deadlines(context, sources, survivors) if final else None


def _after_deadlines(
    context: Context, sources: list[Rank | None], survivors: list[Rank | None]
) -> Problem | None:
    """Infer the end of a cutover from ranks whose state no longer changes."""
    plan = context.plan
    if any(_is_training(rank, plan.epoch_to) for rank in survivors):
        return Problem("committed", "the survivors are training in the new generation: cutover committed")
    if all(_is_training(rank, plan.epoch_from) for rank in sources):
        text = "the old members are still training in the old generation: cutover aborted"
        return Problem("cut-aborted", text)
    if plan.standing and all(rank and rank.state == "standing" for rank in survivors):
        return Problem("cut-aborted", "the other ranks are still stalled: cutover aborted")
    if all(_status(context, m.node) for m in plan.members) and not any(
        rank.job == plan.job and rank.state in ("training", "standing", "frozen", "unknown")
        for node in context.nodes.values()
        for rank in ranks_of(node)
    ):
        return Problem("job-lost", "the job has no live process: it must be requeued")
    return None


def _lost(context: Context) -> set[str]:
    """Return the sessions whose agents have just confirmed that their processes exited."""
    nodes = [node.status for node in context.nodes.values() if node.reachable and node.status]
    return {rank.session for status in nodes for rank in status.ranks if rank.state == "lost"}


def _is_training(rank: Rank | None, epoch: int) -> bool:
    return rank is not None and rank.epoch == epoch and rank.state in ("training", "finished")


def _has_rejoined(rank: Rank | None, epoch: int, standing: bool) -> bool:
    """Return whether the rank has rejoined the job. With dead ranks it retries the step and blocks again."""
    return _is_training(rank, epoch) or (
        standing and rank is not None and rank.epoch == epoch and rank.state == "standing"
    )


def _after_return(standing: bool) -> str:
    return "the other ranks are still stalled, now" if standing else "the old members continue training"


def _status(context: Context, name: str) -> Any:
    node = context.nodes.get(name)
    return node.status if node and node.reachable else None


def _unreachable(context: Context, name: str) -> Problem:
    node = context.nodes.get(name)
    why = node.error if node else "not polled"
    return Problem("node-unreachable", f"{name} is unreachable ({why}): its state is unknown", final=False)
