"""`gridctl prove`: have a spare compute a rank's steps, without moving anything."""

from typing import Annotated

import typer
from msgspec.structs import replace

from gridctl.cli import complete, job_names
from gridctl.cli.commands.recover import Job
from gridctl.cli.commands.standby import PlanOnly
from gridctl.cli.commands.swap import To, propose
from gridctl.cli.confirm import consent, who
from gridctl.cli.context import Console, Reason, Yes, to_gate
from gridctl.cli.exits import Exit
from gridctl.cli.follow import follow
from gridctl.cli.output import Format, print_notice
from gridctl.cli.page import Output
from gridctl.model import fleet
from gridctl.model.plans import Request
from gridctl.model.runbooks import PROVE
from gridctl.model.runs import Run

_SOURCES = {
    "standby": "a standby if you add one",
    "replica": "another rank",
    "snapshot": "a snapshot if they are on",
}
_WINDOW = "A kill between the optimizer's step and end_step needs a snapshot to be bit-identical."


def prove(
    context: typer.Context,
    job: Job,
    node: Annotated[
        str,
        typer.Option(
            help="Test this node's GPUs for silent corruption, one rank after the other, with two spares.",
            autocompletion=complete.nodes,
        ),
    ] = "",
    rank: Annotated[int | None, typer.Option(min=0, help="Take this rank (default: the first).")] = None,
    to: To = "",
    yes: Yes = False,
    reason: Reason = "",
    dry_run: PlanOnly = False,
    output: Output = Format.table,
) -> None:
    """Prove that a job survives a swap and a kill, before it has to.

    Borrows a spare, which takes a rank's state and computes its next steps while the job trains on. Nothing
    moves, and the spare is parked again. Exits with 7 unless both are proved; with --node, unless the steps
    agree.
    """
    console = Console.of(context)
    request = Request(runbook=PROVE, job=job, node=node, to=to, tests_node=bool(node), who=who())
    request = replace(request, rank=-1 if rank is None else rank)
    if dry_run:
        propose(context, request, output, dry_run=True)
        return
    console.require_writable("prove a job")
    request = replace(request, job=job_names.resolve(console, job, yes=yes))
    confirmation = consent(request.job, yes=yes, reason=reason)
    here = _ranks_on(console, request) if node and rank is None else []
    for number in here or [request.rank]:
        plan = console.controller.plan(replace(request, rank=number))
        for note in (*plan.notes, *(blocker.text for blocker in plan.blockers), *plan.unverified):
            print_notice(f"Note: {note}")
        run = follow(console, console.controller.apply(plan.id, to_gate(confirmation, plan.digest)), output)
        text, is_proved = _answer(run, tests_node=bool(node))
        print_notice(text)
        if not is_proved:
            raise typer.Exit(Exit.NOT_VERIFIED)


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
    lines += [f"After a kill, its state can come from {', or '.join(sources)}."] * bool(sources)
    lines += [_WINDOW] * ("replica" in proof.rungs)
    return " ".join(lines + [f"Not proved: {proof.obstacle}"] * bool(proof.obstacle)), bool(sources)
