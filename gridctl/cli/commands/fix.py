"""`gridctl fix`: plan the recommended action, show it, ask, and follow it to the end."""

import time
from dataclasses import replace
from functools import partial
from shlex import quote
from typing import Annotated

import typer

from gridagent.wire.quorum import QUORUM_STEPS
from gridctl.actions.fixing import find_fixes, open_rung, the_one
from gridctl.cli import complete, job_names
from gridctl.cli.commands.swap import ShowPlan
from gridctl.cli.confirm import who
from gridctl.cli.context import Console
from gridctl.cli.exits import Exit
from gridctl.cli.follow import follow, plan_page
from gridctl.cli.output import STALLED, Column, Format, attribute_columns, print_notice
from gridctl.cli.page import Page, to_full_builtins
from gridctl.cli.runner import Change, changes
from gridctl.client.queries import stalls_of
from gridctl.model.display.plan_text import Fact
from gridctl.model.fleet import Job
from gridctl.model.plans import Plan
from gridctl.model.recovery.fixes import FOLLOW, NOTHING, PARK, PERSON, WAIT, Fix
from gridctl.model.runbooks import FENCE, RECOVER_RANK

#: By then the cause of a stall is known, and the ranks have noticed a fence.
_SETTLE_S, _POLL_S = 30.0, 0.5
_EXITS = {PERSON: Exit.REFUSED, WAIT: Exit.UNKNOWN}
_VERDICTS = {
    NOTHING: "NOTHING to do",
    PERSON: "NEEDS YOU: gridctl cannot do this itself",
    WAIT: "UNKNOWN so far",
    FOLLOW: "UNDER WAY",
}
_DRY_RUN = "this was a dry run; nothing has been done"
_OTHERS_MAX = 2
_COLUMNS = (
    Column("action", lambda fix: fix.action),
    Column("text", lambda fix: fix.text, label="what to do"),
    *attribute_columns("command", "incident"),
)


def _names(incomplete: str, ctx: typer.Context) -> list[str]:
    return [*complete.jobs(incomplete, ctx), *complete.nodes_or_incidents(incomplete, ctx)]


@changes("fix {}", dry_run=ShowPlan, detach=True)
def fix(
    change: Change,
    name: Annotated[
        str,
        typer.Argument(
            metavar="INCIDENT|JOB|NODE",
            help="Fix this. Write job/NAME or node/NAME if both exist.",
            autocompletion=_names,
        ),
    ],
) -> None:
    """Plan the recommended action, show it, ask, and follow it to the end.

    It replaces a dead rank, leaves a lost or faulty node, ends a hang, restarts a job or resets an idle GPU.
    A run that is already under way is followed. If only a person can act, it says what to do and exits with
    3. With --yes, a plan with known differences is refused. `-o wide` shows the whole plan and every step.
    """
    console, output = change.console, change.output
    brief = output is not Format.wide
    found, others = _settled(console, job_names.resolve(console, name, yes=change.yes))
    while found.plans:
        rung, why = open_rung(change.client, found, who())
        more = [("recommended", rung.text), ("not live", why), ("or", found.hint), *_also_open(others)]
        page = partial(_plan_page, name=name, more=more, output=output)
        if change.dry_run:
            plan = change.client.preview(rung.request(who()))
            change.show(page(plan, _DRY_RUN) if output.is_table else plan_page(plan, _DRY_RUN))
            return
        change.begin(name)
        plan = change.client.plan(rung.request(who()))
        run = change.apply(plan, page(plan), partial(_known_difference, rung))
        if rung.action != FENCE or change.detach:
            change.follow(run, brief=brief)
            if rung.job and not change.detach:
                print_notice(_job_now(console, rung.job))
            return
        follow(console, run, None, brief=brief)  # a fence only turns a hang into a stall
        found, others = _settled(console, f"job/{rung.job}", after_fence=True)
    if found.action == FOLLOW and not change.dry_run:
        print_notice(f"Run {found.run} is already under way.")
        change.follow(change.client.driven_run(found.run), brief=brief)
        return
    change.show(_advice_page(console, found, others, output))
    if found.action in _EXITS:
        raise typer.Exit(_EXITS[found.action])


def _known_difference(found: Fix, plan: Plan) -> str:
    # A quorum job is not bit-identical whether or not its replica comes back.
    harmless = (QUORUM_STEPS,) if found.action == RECOVER_RANK else ()
    return next((blocker.text for blocker in plan.blockers if blocker.code not in harmless), "")


def _plan_page(plan: Plan, why_not: str = "", *, name: str, more: list[Fact], output: Format) -> Page:
    """Return the plan's verdict with `more`; its evidence only for `-o wide`."""
    whole = plan_page(plan, why_not)
    verdict = [whole.verdict[0], *more, *whole.verdict[1:]]
    if output is Format.wide:
        return replace(whole, verdict=verdict)
    details = ("whole plan", f"gridctl fix {quote(name)} --dry-run -o wide")
    return Page(data=None, columns=(), items=(), verdict=[*verdict, details])


def _advice_page(console: Console, found: Fix, others: list[Fix], output: Format) -> Page:
    """Return the page of a fix that has no plan."""
    if not output.is_table:
        return Page(to_full_builtins(found), _COLUMNS, [found])
    stalls = [stall for stall in stalls_of(console.controller) if stall.fix == found]
    parks = stalls and found.command == PARK
    facts = [
        ("verdict", _VERDICTS.get(found.action, found.action)),
        *((STALLED, stall.headline(time.time())) for stall in stalls),
        ("what to do", found.text),
        ("command", found.command),
        ("then", f"once `gridctl spares` lists it: gridctl fix {quote(stalls[0].job)}" if parks else ""),
        ("or", found.hint),
        ("incident", found.incident),
        *_also_open(others),
    ]
    return Page(data=None, columns=(), items=(), verdict=facts)


def _also_open(others: list[Fix]) -> list[Fact]:
    if len(others) > _OTHERS_MAX:
        return [("also open", f"{len(others)} more: gridctl incidents")]
    return [("also open", f"{other.incident}: {other.line}") for other in others]


def _job_now(console: Console, name: str) -> str:
    """Say what the job does after the run, which alone does not prove that it trains."""
    job = next((job for job in console.controller.view("jobs", Job) if job.name == name), None)
    if job and job.state == "training" and all(stall.job != name for stall in stalls_of(console.controller)):
        return f"{name} is training."
    return f"{name} is not seen training yet: gridctl jobs {quote(name)}"


def _settled(console: Console, name: str, *, after_fence: bool = False) -> tuple[Fix, list[Fix]]:
    """Return the fix once the cause is known, and the subject's other fixes."""
    until_s = time.monotonic() + _SETTLE_S
    while True:
        fixes = find_fixes(console.controller, name)
        found = the_one(name, fixes)
        if after_fence and found.action == FENCE:
            found = Fix(
                action=WAIT, text="the other ranks have not noticed the fence yet", command=found.command
            )
        if found.action != WAIT or time.monotonic() > until_s:
            return found, fixes[1:]
        time.sleep(_POLL_S)
