"""`gridctl freeze` and `gridctl thaw`: a stop of all actions, enforced by the agents."""

from typing import Annotated

import typer

from gridctl.cli import complete
from gridctl.cli.confirm import Consent, consent
from gridctl.cli.context import Console, DryRun, Reason, Yes, gate
from gridctl.cli.exits import Exit
from gridctl.cli.output import Column, Format, say
from gridctl.cli.page import Output, listing, present
from gridctl.errors import GridctlError, Refused
from gridctl.model.fleet import Job, Node, several

FLEET = "fleet"

Scope = Annotated[
    str,
    typer.Argument(help="Act on this job only; omit it for the whole fleet.", autocompletion=complete.jobs),
]

REACHED = (Column("node", lambda r: r["node"]), Column("answer", lambda r: r["answer"]))


def freeze(
    context: typer.Context,
    scope: Scope = FLEET,
    yes: Yes = False,
    reason: Reason = "",
    dry_run: DryRun = False,
    output: Output = Format.table,
) -> None:
    """Stop all actions on the fleet or on a job.

    The agents enforce the freeze. Training continues, and a handover in progress can still be aborted.
    Exits with 5 if a node was not reached, and with 3 if all nodes refuse your certificate. Also works
    without a controller and with a full disk, but is then not recorded in the journal.
    """
    _set(context, scope, True, yes, reason, dry_run, output)


def thaw(
    context: typer.Context,
    scope: Scope = FLEET,
    yes: Yes = False,
    reason: Reason = "",
    dry_run: DryRun = False,
    output: Output = Format.table,
) -> None:
    """End a freeze.

    Exits with 5 if a node was not reached, and with 3 if all nodes refuse.
    """
    _set(context, scope, False, yes, reason, dry_run, output)


def _set(
    context: typer.Context, scope: str, frozen: bool, yes: bool, reason: str, dry_run: bool, form: Format
) -> None:
    console = Console.of(context)
    verb = "freeze" if frozen else "thaw"
    if dry_run:
        nodes = console.controller.view("nodes", Node)
        calls = [{"node": node.name, "answer": f"would POST {node.url}/v1/freeze"} for node in nodes]
        present(listing(calls, REACHED, "the fleet has no nodes"), form)
        return
    console.may_act(verb)
    agreed = consent(scope, yes=yes, reason=reason)
    later = "it is sent again when they respond"
    if frozen:
        answers, later = _stop(console, scope, agreed, later)
    else:
        answers = console.controller.thaw(scope, gate(agreed))
    present(listing(answers, REACHED, "the fleet has no nodes"), form)
    if code := _told(f"{scope}: {'frozen' if frozen else 'thawed'}", answers, later):
        raise typer.Exit(code)


def _told(done: str, answers: list[dict[str, str]], later: str) -> Exit:
    """Print the outcome and return the exit code."""
    denied = [answer["node"] for answer in answers if "refused" in answer]
    lacking = [answer["node"] for answer in answers if answer["answer"] != "ok" and "refused" not in answer]
    if denied and len(denied) == len(answers):
        say(f"{done} on NO node: all nodes refused this certificate; no retry")
        return Exit.REFUSED
    if denied:
        say(f"{done}, but NOT on {several(denied)}: this certificate was refused; no retry")
    if lacking:
        say(f"{done}, but NOT on {several(lacking)}, or not persistently: {later}")
    if lacking or denied:
        return Exit.UNKNOWN
    say(done)
    return Exit.OK


def _stop(console: Console, scope: str, agreed: Consent, later: str) -> tuple[list[dict[str, str]], str]:
    """Freeze through the controller, or directly if it is unavailable (e.g. its disk is full).

    Returns:
        The agents' replies, and what happens to agents that missed it: `later` if there is a controller.
    """
    try:
        answers = console.controller.freeze(scope, gate(agreed))
        if console.controller.health()["journal_owed"]:
            say("cannot write the journal now; the controller will record the freeze as soon as it can")
        if scope != FLEET and scope not in {job.name for job in console.controller.view("jobs", Job)}:
            say(f"no job named {scope} is known; the freeze applies to any job that starts with that name")
        return answers, later
    except Refused:
        raise
    except (GridctlError, OSError) as error:
        noted = [line for note in getattr(error, "__notes__", ()) for line in note.splitlines()]
        lines = [str(error) or repr(error), *noted]
        why = " ".join(dict.fromkeys((lines[0], lines[-1])))  # the controller's last line is why it exited
        say(f"cannot freeze through the controller: {why}")
        say("sending the freeze directly to the agents; it is not recorded in the journal")

    from gridagent.wire import FreezeRequest
    from gridctl.control.fleet.freezes import freeze_directly

    request = FreezeRequest(scope=scope, frozen=True, who=agreed.who, reason=agreed.reason)
    return freeze_directly(console.home, request), "freeze again when they respond"
