"""`gridctl run`: inspect and control runs."""

from typing import Annotated

import typer

from gridctl.actions import runs as run_actions
from gridctl.actions.verb import Verb
from gridctl.cli import complete
from gridctl.cli.context import Console, DryRun
from gridctl.cli.follow import TOOK, calls_page, follow, follow_rollback, run_page
from gridctl.cli.output import Column, Format, attribute_columns
from gridctl.cli.page import Output, Watch, age, fetch_and_present, listing, where_option
from gridctl.cli.runner import Change, changes
from gridctl.model.runs import Run

app = typer.Typer(no_args_is_help=True, help="List, follow, abort, roll back or resume runs.")

RUNS = (
    *attribute_columns("id", "state", "node", "job"),
    Column("step", lambda r: next((s.name for s in reversed(r.steps) if s.started_unix_s), "")),
    Column("started_unix_s", lambda r: r.started_unix_s, lambda t: f"{age(t)} ago"),
    TOOK,
    Column("who", lambda r: r.who),
    Column("why", lambda r: r.text),
)

RunId = Annotated[str, typer.Argument(help="Specify the run's ID.", autocompletion=complete.runs)]


@app.command("list")
def list_(
    context: typer.Context,
    where: Annotated[str, where_option(RUNS)] = "",
    output: Output = Format.table,
    watch: Watch = False,
) -> None:
    """List all runs, oldest first."""
    console = Console.of(context)
    fetch_and_present(
        lambda: console.controller.view("runs", Run),
        lambda runs: listing(runs, RUNS, "no runs yet", where),
        output,
        watch,
    )


@app.command()
def show(context: typer.Context, run: RunId, output: Output = Format.table, watch: Watch = False) -> None:
    """Show a run and its steps."""
    console = Console.of(context)
    fetch_and_present(lambda: console.controller.get("run", run, Run), run_page, output, watch)


@app.command()
def attach(context: typer.Context, run: RunId, output: Output = Format.table) -> None:
    """Follow a run to its end; it continues after Ctrl-C."""
    console = Console.of(context)
    follow(console, console.controller.get("run", run, Run), output)


@app.command()
@changes("abort a run", dry_run=DryRun)
def abort(change: Change, run: RunId) -> None:
    """Abort a run before it commits; the old ranks keep training."""
    _act(change, run_actions.ABORT, run)


@app.command()
@changes("rollback a run", dry_run=DryRun)
def rollback(change: Change, run: RunId) -> None:
    """Undo a run's steps, newest first.

    Exits with 0 once nothing is left to undo, and with 6 otherwise.
    """
    _act(change, run_actions.ROLLBACK, run)


@app.command()
@changes("resume a run", dry_run=DryRun)
def resume(change: Change, run: RunId) -> None:
    """Resume a held or interrupted run at its current step."""
    _act(change, run_actions.RESUME, run)


def _act(change: Change, verb: Verb[Run], run: str) -> None:
    change.check_writable()
    found = change.client.get("run", run, Run)
    if change.dry_run:
        change.show(calls_page(change.client.dry_run_action(found.id, verb.name)))
        return
    begun = change.run(verb, found.id, change.confirm(found.node))
    if verb is run_actions.ROLLBACK:
        follow_rollback(change.console, begun, change.output)
    else:
        change.follow(begun)
