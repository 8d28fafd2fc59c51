"""`gridctl maintain`: service nodes one after another within a window, while their jobs keep training."""

import time
from enum import StrEnum
from typing import Annotated

import typer
from msgspec.structs import replace

from gridctl.actions.maintenance import (
    APPLY,
    CANCEL,
    DONE,
    PAUSE,
    RESUME,
    maintain,
    maintenances,
    phase_counts,
    propose,
    swap_doubt,
)
from gridctl.cli.confirm import who
from gridctl.cli.context import Console, node_names, time_option
from gridctl.cli.exits import Exit
from gridctl.cli.output import Column, Format, attribute_columns, print_notice
from gridctl.cli.page import (
    Output,
    Page,
    Watch,
    fetch_and_present,
    listing,
    local_time,
    present,
    to_full_builtins,
)
from gridctl.cli.runner import Change, changes, command_for, proposes
from gridctl.errors import UsageError
from gridctl.model.display.units import duration
from gridctl.model.maintenance import OUT, SECONDS_MAX, Maintenance, Terms

app = typer.Typer(
    no_args_is_help=True,
    help="Service nodes within a time window while jobs keep training.\n\nRun `plan`, then `apply`.",
)

_POLL_S = 0.5

NODES = (
    *attribute_columns("node", "rack", "jobs", "work"),
    Column("state", lambda v: v.phase),
    Column("at_unix_s", lambda v: v.at_unix_s, local_time),
    Column("why", lambda v: v.why, wraps=True),
)
MAINTENANCES = (
    *attribute_columns("id", "state"),
    Column("start_unix_s", lambda m: m.start_unix_s, local_time),
    Column("nodes", phase_counts),
    Column("why", lambda m: m.why, wraps=True),
)


class Work(StrEnum):
    """See `gridctl.model.maintenance.Work`."""

    command = "command"
    reboot = "reboot"
    repair = "repair"
    replace_ = "replace"
    none = "none"


Id = Annotated[str, typer.Argument(metavar="ID", help="Specify an ID from `gridctl maintain list`.")]
Window = Annotated[
    str,
    typer.Option(
        help="Set the time window. Examples: 'Sat 02:00-06:00 Europe/Berlin' (or Sat,Sun, Mon-Fri or a"
        " date in place of the day), now+1h30m."
    ),
]
Parallel = Annotated[
    int | None, typer.Option(min=1, help="Limit the nodes out of service at a time. [default: 1]")
]
PerRack = Annotated[
    int | None, typer.Option(min=1, help="Limit the nodes out of service per rack. [default: 1]")
]
Takes = Annotated[float | None, time_option("Expected time per node, without the soak. [default: 15m]")]
Soak = Annotated[float | None, time_option("Time under load before a node returns. [default: 10m]")]
Age = Annotated[float | None, time_option("Wait for a checkpoint this recent; 0s: no wait. [default: 1h]")]


def page(maintenance: Maintenance) -> Page:
    """Return a page with a maintenance's terms and nodes."""
    terms, length = maintenance.terms, duration(maintenance.end_unix_s - maintenance.start_unix_s)
    facts = [
        ("maintenance", maintenance.id),
        ("state", maintenance.state),
        ("why", maintenance.why),
        ("replaces", maintenance.replaces),
        (
            "window",
            f"{terms.window}: {local_time(maintenance.start_unix_s)}"
            f" to {local_time(maintenance.end_unix_s)}, {length}",
        ),
        ("limits", f"{terms.max_parallel} at a time, {terms.per_rack} per rack"),
        ("per node", f"about {duration(terms.work_s)}, then {duration(terms.soak_s)} under load"),
        ("nodes", phase_counts(maintenance)),
        *(("note", note) for note in maintenance.notes if maintenance.state in ("planned", "scheduled")),
    ]
    return Page(data=to_full_builtins(maintenance), columns=NODES, items=maintenance.entries, facts=facts)


def follow(change: Change, maintenance: Maintenance) -> None:
    """Follow a maintenance until it ends or pauses, unless its window is not open. Raises `typer.Exit`."""
    if change.detach or maintenance.start_unix_s > time.time():
        change.show(page(maintenance))
        print_notice(
            "A controller (`gridctl watch`) must be running during the window. To follow progress:"
            f" gridctl maintain show {maintenance.id} --watch"
        )
        return
    print_notice(
        "The maintenance continues after Ctrl-C."
        f" To manage it: gridctl maintain show|pause|cancel {maintenance.id}"
    )
    reported = {(entry.node, entry.phase, entry.why) for entry in maintenance.entries}
    while maintenance.state in ("scheduled", "running", "ending"):
        time.sleep(_POLL_S)
        maintenance = maintain(change.client, "show", id=maintenance.id)
        for update in sorted(
            {(entry.node, entry.phase, entry.why) for entry in maintenance.entries} - reported
        ):
            reported.add(update)
            print_notice(": ".join(update))
    change.show(page(maintenance))
    if maintenance.state != "done":
        if any(entry.phase in ("waiting", "left", *OUT) for entry in maintenance.entries):
            verb = "resume" if maintenance.state == "paused" else "replan"
            print_notice(f"For the remaining nodes: gridctl maintain {verb} {maintenance.id}")
        raise typer.Exit(Exit.RUN_ABORTED)


@app.command()
@proposes
def plan(
    change: Change,
    window: Window,
    nodes: Annotated[str, typer.Option(help="Select nodes with a Slurm hostlist: gpu[001-032].")] = "",
    work: Annotated[
        Work,
        typer.Option(
            help="Select the work on each node. command runs `renew` from agent.toml; repair and"
            " replace are manual; none runs only the test."
        ),
    ] = Work.command,
    max_parallel: Parallel = None,
    per_rack: PerRack = None,
    takes: Takes = None,
    soak: Soak = None,
    checkpoint_age: Age = None,
    deferred: Annotated[bool, typer.Option(help="Include the work that the watchdog has deferred.")] = True,
) -> None:
    """Plan a maintenance; changes nothing.

    Shows when each node is serviced, and what blocks it.
    """
    node_names(nodes)
    _check_window(window)
    terms = Terms(nodes=nodes, window=window, work=work.value, deferred=deferred)
    _propose(change, "", _override_terms(terms, max_parallel, per_rack, takes, soak, checkpoint_age))


@app.command()
@proposes
def replan(
    change: Change,
    name: Id,
    window: Window = "",
    max_parallel: Parallel = None,
    per_rack: PerRack = None,
    takes: Takes = None,
    soak: Soak = None,
    checkpoint_age: Age = None,
) -> None:
    """Plan the remaining nodes again, on the same or new terms.

    Applying the new plan ends the old maintenance.
    """
    if window:
        _check_window(window)
    terms = maintain(change.client, "show", id=name).terms
    terms = replace(terms, window=window or terms.window)
    _propose(change, name, _override_terms(terms, max_parallel, per_rack, takes, soak, checkpoint_age))


@app.command()
@changes("apply a maintenance", detach=True)
def apply(change: Change, name: Id) -> None:
    """Confirm and start a maintenance.

    One confirmation covers all its nodes. It pauses at the first node that fails, and stops when its window
    closes.
    """
    change.begin()
    maintenance = maintain(change.client, "show", id=name)
    follow(change, change.run(APPLY, name, change.confirm(name, page(maintenance), maintenance.digest)))


@app.command("list")
def list_(context: typer.Context, output: Output = Format.table) -> None:
    """List all maintenances, oldest first."""
    found = maintenances(Console.of(context).controller)
    present(listing(found, MAINTENANCES, "no maintenances: `gridctl maintain plan` creates one"), output)


@app.command()
def show(context: typer.Context, name: Id, output: Output = Format.table, watch: Watch = False) -> None:
    """Show each node's progress and what it is waiting for."""
    fetch_and_present(lambda: maintain(Console.of(context).controller, "show", id=name), page, output, watch)


@app.command()
@changes("change a maintenance", output=False)
def done(
    change: Change,
    name: Id,
    node: Annotated[str, typer.Argument(help="Specify the node that you have worked on.")],
) -> None:
    """Mark manual work on a node as done and start its test.

    After a replacement, the serial numbers must have changed.
    """
    change.report(DONE, node, maintenance=name)


for _verb, _text in (
    (PAUSE, "Pause a maintenance. Swaps and work in progress finish."),
    (RESUME, "Resume a paused maintenance."),
    (CANCEL, "Cancel a maintenance. Nodes whose work has not started return to service."),
):
    app.command(_verb.name)(command_for(_verb, _text, "change a maintenance", name=Id))


def _check_window(text: str) -> None:
    from gridctl.runbook.maintenance_window import InvalidWindow, window

    try:
        window(text, time.time())
    except InvalidWindow as error:
        raise UsageError(error.text) from None


def _propose(change: Change, old: str, terms: Terms) -> None:
    why = change.console.read_only_reason()
    made = propose(change.client, terms, old, who(), preview=bool(why))
    change.show(page(made))
    if doubt := swap_doubt(change.client, made):
        print_notice(doubt)
    if why:
        print_notice(f"Nothing has been done, and this plan cannot be applied: {why}.")
    else:
        print_notice(f"Nothing has been done yet. To do it: gridctl maintain apply {made.id}")


def _override_terms(terms: Terms, *given: float | None) -> Terms:
    names = ("max_parallel", "per_rack", "work_s", "soak_s", "checkpoint_age_s")
    if max(value or 0 for value in given[2:]) > SECONDS_MAX:
        raise typer.BadParameter("--takes, --soak and --checkpoint-age must not exceed one year")
    return replace(
        terms, **{name: value for name, value in zip(names, given, strict=True) if value is not None}
    )
