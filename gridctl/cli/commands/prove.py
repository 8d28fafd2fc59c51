"""`gridctl prove`: have a spare compute a rank's steps, without moving anything."""

from typing import Annotated

import typer
from msgspec.structs import replace

from gridctl.actions.nodes import TEST
from gridctl.actions.planning import PROOF
from gridctl.actions.runs import APPLY
from gridctl.cli import complete
from gridctl.cli.commands.swap import To
from gridctl.cli.context import Console
from gridctl.cli.exits import Exit
from gridctl.cli.output import Column, attribute_columns, print_notice
from gridctl.cli.page import listing
from gridctl.cli.runner import Change, PlanOnly, changes
from gridctl.errors import UsageError
from gridctl.model import fleet
from gridctl.model.health.node_tests import FAILED, PASSED, SLOW
from gridctl.model.plans import Request
from gridctl.model.runs import Run

_SOURCES = {
    "standby": "a standby if you add one",
    "snapshot": "a slot or a snapshot",
}
_RESULTS = (*attribute_columns("node", "verdict"), Column("why", lambda result: result.why, wraps=True))


@changes("prove a job", dry_run=PlanOnly)
def prove(
    change: Change,
    job: Annotated[
        str, typer.Argument(help="Specify the job. Omit it to test idle nodes.", autocompletion=complete.jobs)
    ] = "",
    node: Annotated[
        str,
        typer.Option(
            help="Test this node's GPUs for silent corruption, one rank after the other, with two spares."
            " Without a job: these idle nodes, as a hostlist.",
            autocompletion=complete.nodes,
        ),
    ] = "",
    rank: Annotated[int | None, typer.Option(min=0, help="Take this rank (default: the first).")] = None,
    to: To = "",
) -> None:
    """Prove that a job survives a swap and a kill, before it has to.

    Borrows a spare, which takes a rank's state and computes its next steps while the job trains on. Nothing
    moves, and the spare is parked again. Exits with 7 unless both are proved; with --node, unless the steps
    agree.

    Without a job, it tests idle nodes: a matrix product, collectives in pairs, and the site's check. A node
    that fails is quarantined. Exits with 7 if one fails or is slow, and with 5 if a result is unknown.
    """
    if not job:
        if not node or to or rank is not None or change.dry_run:
            raise UsageError(
                "name a job; or, to test idle nodes, give --node without --rank, --to or --dry-run"
            )
        _test_nodes(change, node)
        return
    values = {"node": node, "to": to, "rank": -1 if rank is None else rank}
    if change.dry_run:
        change.propose(PROOF, job, **values)
        return
    change.check_writable()
    request = change.request(PROOF, job, **values)
    gate = change.confirm(request.job)
    here = _ranks_on(change.console, request) if node and rank is None else []
    for number in here or [request.rank]:
        plan = change.client.plan(replace(request, rank=number))
        for note in (*plan.notes, *(blocker.text for blocker in plan.blockers), *plan.unverified):
            print_notice(f"Note: {note}")
        run = change.follow(change.run(APPLY, plan.id, replace(gate, digest=plan.digest)))
        text, is_proved = _answer(run, tests_node=bool(node))
        print_notice(text)
        if not is_proved:
            raise typer.Exit(Exit.NOT_VERIFIED)


def _test_nodes(change: Change, nodes: str) -> None:
    results = change.run(TEST, nodes)
    change.show(listing(results, _RESULTS, ""))
    verdicts = {result.verdict for result in results}
    if verdicts != {PASSED}:
        raise typer.Exit(Exit.NOT_VERIFIED if verdicts & {FAILED, SLOW} else Exit.UNKNOWN)


def _ranks_on(console: Console, request: Request) -> list[int]:
    found = (job for job in console.controller.view("jobs", fleet.Job) if job.name == request.job)
    return [rank.rank for job in found for rank in job.ranks if rank.node == request.node]


def _answer(run: Run, *, tests_node: bool) -> tuple[str, bool]:
    (proof,) = run.proofs
    if not proof.holds:
        return (
            f"{run.job} is NOT proved: {run.conclusion or '; '.join([proof.line, *proof.unverified])}",
            False,
        )
    if tests_node:
        return f"{run.node} and {proof.spare} compute alike: {proof.line}", True
    sources = [_SOURCES[rung] for rung in proof.rungs if rung in _SOURCES]
    lines = [f"{run.job} survives a swap, as far as shadow steps show: {proof.line}."]
    if sources:
        lines.append(f"After a kill, its state can come from {', or '.join(sources)}.")
    return " ".join(lines + ([f"Not proved: {proof.obstacle}"] if proof.obstacle else [])), bool(sources)
