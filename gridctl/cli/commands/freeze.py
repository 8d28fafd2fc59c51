"""`gridctl freeze` and `gridctl thaw`: a stop of all actions, enforced by the agents."""

from typing import Annotated

import typer

from gridctl.actions import safety
from gridctl.actions.verb import FLEET
from gridctl.cli import complete, job_names
from gridctl.cli.context import DryRun
from gridctl.cli.exits import Exit
from gridctl.cli.output import Column, print_notice
from gridctl.cli.page import listing
from gridctl.cli.runner import Change, changes
from gridctl.errors import GridctlError, Refused
from gridctl.model.fleet import Node, join_names
from gridctl.model.plans import Gate

Scope = Annotated[
    str,
    typer.Argument(help="Act on this job only; omit it for the whole fleet.", autocompletion=complete.jobs),
]

REPLIES = (Column("node", lambda r: r["node"]), Column("answer", lambda r: r["answer"]))


@changes("freeze", dry_run=DryRun)
def freeze(change: Change, scope: Scope = FLEET) -> None:
    """Stop all actions on the fleet or on a job.

    The agents enforce the freeze. Training continues, and a handover in progress can still be aborted.
    Exits with 5 if a node was not reached, and with 3 if all nodes refuse your certificate. Also works
    without a controller and with a full disk, but is then not recorded in the journal.
    """
    _set_frozen(change, scope, frozen=True)


@changes("thaw", dry_run=DryRun)
def thaw(change: Change, scope: Scope = FLEET) -> None:
    """End a freeze.

    In a team, a thaw of the whole fleet needs another operator's `gridctl approve`.
    Exits with 5 if a node was not reached, and with 3 if all nodes refuse.
    """
    _set_frozen(change, scope, frozen=False)


def _set_frozen(change: Change, scope: str, *, frozen: bool) -> None:
    if change.dry_run:
        nodes = change.client.view("nodes", Node)
        calls = [{"node": node.name, "answer": f"would POST {node.url}/v1/freeze"} for node in nodes]
        change.show(listing(calls, REPLIES, "the fleet has no nodes"))
        return
    gate = change.confirm(scope)
    retry_hint = "it is sent again when they respond"
    if frozen:
        answers, retry_hint, missed = _send_freeze(change, scope, gate, retry_hint)
    else:
        missed = [] if scope == FLEET else job_names.started_as(scope, job_names.known_jobs(change.console))
        answers = change.run(safety.THAW, scope, gate)
    change.show(listing(answers, REPLIES, "the fleet has no nodes"))
    state = "frozen" if frozen else "thawed"
    code = _report_outcome(f"{scope}: {state}", answers, retry_hint)
    for job in sorted(missed):
        print_notice(f"but the job {job} is NOT {state} by this: give its full name")
    if missed and frozen:
        code = code or Exit.NOT_FOUND
    if code:
        raise typer.Exit(code)


def _report_outcome(done: str, answers: list[dict[str, str]], retry_hint: str) -> Exit:
    """Print the outcome and return the exit code."""
    denied = [answer["node"] for answer in answers if "refused" in answer]
    unreached = [answer["node"] for answer in answers if answer["answer"] != "ok" and "refused" not in answer]
    if denied and len(denied) == len(answers):
        print_notice(f"{done} on NO node: all nodes refused this certificate; no retry")
        return Exit.REFUSED
    if denied:
        print_notice(f"{done}, but NOT on {join_names(denied)}: this certificate was refused; no retry")
    if unreached:
        print_notice(f"{done}, but NOT on {join_names(unreached)}, or not persistently: {retry_hint}")
    if unreached or denied:
        return Exit.UNKNOWN
    print_notice(done)
    return Exit.OK


def _send_freeze(
    change: Change, scope: str, gate: Gate, retry_hint: str
) -> tuple[list[dict[str, str]], str, list[str]]:
    """Freeze through the controller, or directly if it is unavailable (e.g. its disk is full).

    Returns:
        The agents' replies; what happens to agents that missed it (`retry_hint` if there is a controller);
        and the guests' jobs that were probably meant.
    """
    try:
        answers = change.run(safety.FREEZE, scope, gate)
        if change.client.health()["journal_owed"]:
            print_notice(
                "cannot write the journal now; the controller will record the freeze as soon as it can"
            )
        known = {FLEET} if scope == FLEET else job_names.known_jobs(change.console)
        if scope not in known:
            print_notice(
                f"no job named {scope} is known; the freeze will apply to a job started under that name"
            )
        return answers, retry_hint, job_names.started_as(scope, known)
    except (GridctlError, OSError) as error:
        if isinstance(error, Refused) and error.code not in ("no-database", "not-leader"):
            raise
        if change.console.home.context:
            error.add_note("On a controller's machine, `gridctl freeze` works without the controller.")
            raise
        noted = [line for note in getattr(error, "__notes__", ()) for line in note.splitlines()]
        lines = [str(error) or repr(error), *noted]
        why = " ".join(dict.fromkeys((lines[0], lines[-1])))  # the controller's last line is why it exited
        print_notice(f"cannot freeze through the controller: {why}")
        print_notice("sending the freeze directly to the agents; it is not recorded in the journal")

    from gridagent.wire import FreezeRequest
    from gridctl.control.fleet.freezes import freeze_directly

    request = FreezeRequest(scope=scope, frozen=True, who=gate.who, reason=gate.reason)
    return freeze_directly(change.console.home, request), "freeze again when they respond", []
