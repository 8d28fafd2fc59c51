"""`gridctl fix`: plan the recommended action, show it, ask, and follow it to the end."""

import time
from shlex import quote
from typing import Annotated

import typer

from gridctl.actions.fixing import find_fixes, open_rung, the_one
from gridctl.cli import complete, job_names
from gridctl.cli.commands import swap
from gridctl.cli.confirm import check_can_confirm, who
from gridctl.cli.context import Console, Reason, Yes
from gridctl.cli.exits import Exit
from gridctl.cli.follow import Detach, confirm_and_apply, follow
from gridctl.cli.output import STALLED, Column, Format, print_notice
from gridctl.cli.page import Output, Page, present, print_preview, to_full_builtins
from gridctl.client.stalls import stalls_of
from gridctl.errors import Refused
from gridctl.model.fixes import FOLLOW, PARK, PERSON, WAIT, Fix
from gridctl.model.fleet import Job
from gridctl.model.plans import NOT_PROVEN
from gridctl.model.runbooks import FENCE

#: By then the cause of a stall is known, and the ranks have noticed a fence.
_SETTLE_S, _POLL_S = 30.0, 0.5
_EXITS = {PERSON: Exit.REFUSED, WAIT: Exit.UNKNOWN}
_COLUMNS = (
    Column("action", lambda fix: fix.action),
    Column("text", lambda fix: fix.text, label="what to do"),
    Column("command", lambda fix: fix.command),
    Column("incident", lambda fix: fix.incident),
)


def _names(incomplete: str, ctx: typer.Context) -> list[str]:
    return [*complete.jobs(incomplete, ctx), *complete.nodes_or_incidents(incomplete, ctx)]


def fix(
    context: typer.Context,
    name: Annotated[
        str,
        typer.Argument(
            metavar="INCIDENT|JOB|NODE",
            help="Fix this. Write job/NAME or node/NAME if both exist.",
            autocompletion=_names,
        ),
    ],
    yes: Yes = False,
    reason: Reason = "",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show the plan.")] = False,
    detach: Detach = False,
    output: Output = Format.table,
) -> None:
    """Plan the recommended action, show it, ask, and follow it to the end.

    It replaces a dead rank, leaves a lost or faulty node, ends a hang, restarts a job or resets an idle GPU.
    A run that is already under way is followed. If only a person can act, it says what to do and exits with
    3. With --yes, a plan with known differences is refused.
    """
    console = Console.of(context)
    found = _settled(console, job_names.resolve(console, name, yes=yes))
    while found.plans:
        found, why = open_rung(console.controller, found, who())
        if why:
            print_notice(f"No live recovery: {why}")
        print_notice(f"Recommended: {found.text}.")
        if dry_run:
            swap.propose(context, found.request(), output, dry_run=True)
            return
        console.require_writable(f"fix {name}")
        check_can_confirm(yes=yes, reason=reason)
        plan = console.controller.plan(found.request(who()))
        if yes:  # nobody has read this plan
            print_preview(swap.plan_page(plan))
            if differences := [blocker.text for blocker in plan.blockers if blocker.code != NOT_PROVEN]:
                raise Refused("not-confirmed", f"{differences[0]}; to accept that: {plan.apply_command}")
        goes_on = found.action == FENCE and not detach  # a fence only turns a hang into a stall
        form = None if goes_on else output
        confirm_and_apply(
            console,
            plan.id,
            plan.runbook,
            swap.plan_page,
            reason,
            form,
            yes=yes,
            dry_run=False,
            detach=detach,
        )
        if not goes_on:
            if found.job and not detach:
                print_notice(_job_now(console, found.job))
            return
        found = _settled(console, f"job/{found.job}", after_fence=True)
    if found.action == FOLLOW and not dry_run:
        print_notice(f"Run {found.run} is already under way.")
        follow(console, console.controller.driven_run(found.run), output, detach=detach)
        return
    shown = [column for column in _COLUMNS if column.value(found)]
    stalls = [stall for stall in stalls_of(console.controller) if stall.fix == found]
    facts: list[tuple[str, object]] = [(STALLED, stall.headline(time.time())) for stall in stalls]
    present(Page(to_full_builtins(found), _COLUMNS, [found], vertical=True, shown=shown, facts=facts), output)
    if stalls and found.action == PERSON and found.command == PARK:
        print_notice(f"Once `gridctl spares` lists it, run `gridctl fix {quote(stalls[0].job)}` again.")
    if found.action in _EXITS:
        raise typer.Exit(_EXITS[found.action])


def _job_now(console: Console, name: str) -> str:
    """Say what the job does after the run, which alone does not prove that it trains."""
    job = next((job for job in console.controller.view("jobs", Job) if job.name == name), None)
    if job and job.state == "training" and all(stall.job != name for stall in stalls_of(console.controller)):
        return f"{name} is training."
    return f"{name} is not seen training yet: gridctl jobs {quote(name)}"


def _settled(console: Console, name: str, *, after_fence: bool = False) -> Fix:
    """Return the fix once the cause is known, and name the subject's other fixes."""
    until_s = time.monotonic() + _SETTLE_S
    while True:
        fixes = find_fixes(console.controller, name)
        found = the_one(name, fixes)
        if after_fence and found.action == FENCE:
            found = Fix(
                action=WAIT, text="the other ranks have not noticed the fence yet", command=found.command
            )
        if found.action != WAIT or time.monotonic() > until_s:
            break
        time.sleep(_POLL_S)
    for other in fixes[1:]:
        print_notice(f"Also open, {other.incident}: {other.line}")
    return found
