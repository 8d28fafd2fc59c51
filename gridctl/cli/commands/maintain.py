"""`gridctl maintain`: service nodes one after another within a window, while their jobs keep training."""

import time
from collections import Counter
from enum import StrEnum
from typing import Annotated

import typer
from msgspec.structs import replace

from gridctl.cli.confirm import consent, refuse_unaskable, who
from gridctl.cli.context import Console, Reason, Yes, gate, time_option
from gridctl.cli.exits import Exit
from gridctl.cli.output import Column, Format, say
from gridctl.cli.page import Output, Page, Watch, duration, full, listing, local, present, read, tell
from gridctl.model.maintenance import OUT, SECONDS_MAX, Maintenance, Terms, UpkeepWish
from gridctl.model.plans import Gate

app = typer.Typer(
    no_args_is_help=True,
    help="Service nodes within a time window while jobs keep training.\n\nRun `plan`, then `apply`.",
)

_POLL_S = 0.5

VISITS = (
    Column("node", lambda v: v.node),
    Column("rack", lambda v: v.rack),
    Column("jobs", lambda v: v.jobs),
    Column("work", lambda v: v.work),
    Column("state", lambda v: v.phase),
    Column("at_unix_s", lambda v: v.at_unix_s, local),
    Column("why", lambda v: v.why, wraps=True),
)
MAINTENANCES = (
    Column("id", lambda m: m.id),
    Column("state", lambda m: m.state),
    Column("start_unix_s", lambda m: m.start_unix_s, local),
    Column("nodes", lambda m: _counted(m)),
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
        help="Set the time window. Examples: 'Sat 02:00-06:00 Europe/Berlin' (or a date in place of the"
        " day), now+4h."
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
Detach = Annotated[bool, typer.Option(help="Return without waiting for completion.")]


def page(its: Maintenance) -> Page:
    """Return a page with a maintenance's terms and nodes."""
    terms, lasts = its.terms, duration(its.end_unix_s - its.start_unix_s)
    facts = [
        ("maintenance", its.id),
        ("state", its.state),
        ("why", its.why),
        ("replaces", its.replaces),
        ("window", f"{terms.window}: {local(its.start_unix_s)} to {local(its.end_unix_s)}, {lasts}"),
        ("limits", f"{terms.max_parallel} at a time, {terms.per_rack} per rack"),
        ("per node", f"about {duration(terms.work_s)}, then {duration(terms.soak_s)} under load"),
        ("nodes", _counted(its)),
        *(("note", note) for note in its.notes if its.state in ("planned", "scheduled")),
    ]
    return Page(data=full(its), columns=VISITS, items=its.visits, facts=facts)


def follow(console: Console, its: Maintenance, form: Format, *, detach: bool) -> None:
    """Follow a maintenance until it ends or pauses, unless its window is not open. Raises `typer.Exit`."""
    if detach or its.start_unix_s > time.time():
        present(page(its), form)
        say(
            "A controller (`gridctl watch`) must be running during the window. To follow progress:"
            f" gridctl maintain show {its.id} --watch"
        )
        return
    say(f"The maintenance continues after Ctrl-C. To manage it: gridctl maintain show|pause|cancel {its.id}")
    reported = {(visit.node, visit.phase, visit.why) for visit in its.visits}
    while its.state in ("scheduled", "running", "ending"):
        time.sleep(_POLL_S)
        its = _ask(console, "show", UpkeepWish(id=its.id))
        for update in sorted({(visit.node, visit.phase, visit.why) for visit in its.visits} - reported):
            reported.add(update)
            say(": ".join(update))
    present(page(its), form)
    if its.state != "done":
        if any(visit.phase in ("waiting", "left", *OUT) for visit in its.visits):
            verb = "resume" if its.state == "paused" else "replan"
            say(f"For the remaining nodes: gridctl maintain {verb} {its.id}")
        raise typer.Exit(Exit.RUN_ABORTED)


@app.command()
def plan(
    context: typer.Context,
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
    output: Output = Format.table,
) -> None:
    """Plan a maintenance; changes nothing.

    Shows when each node is serviced, and what blocks it.
    """
    terms = Terms(nodes=nodes, window=window, work=work.value, deferred=deferred)
    _propose(context, "", _with(terms, max_parallel, per_rack, takes, soak, checkpoint_age), output)


@app.command()
def replan(
    context: typer.Context,
    name: Id,
    window: Window = "",
    max_parallel: Parallel = None,
    per_rack: PerRack = None,
    takes: Takes = None,
    soak: Soak = None,
    checkpoint_age: Age = None,
    output: Output = Format.table,
) -> None:
    """Plan the remaining nodes again, on the same or new terms.

    Applying the new plan ends the old maintenance.
    """
    terms = _ask(Console.of(context), "show", UpkeepWish(id=name)).terms
    terms = replace(terms, window=window or terms.window)
    _propose(context, name, _with(terms, max_parallel, per_rack, takes, soak, checkpoint_age), output)


@app.command()
def apply(
    context: typer.Context,
    name: Id,
    yes: Yes = False,
    reason: Reason = "",
    detach: Detach = False,
    output: Output = Format.table,
) -> None:
    """Confirm and start a maintenance.

    One confirmation covers all its nodes. It pauses at the first node that fails, and stops when its window
    closes.
    """
    console = Console.of(context)
    console.may_act("apply a maintenance")
    refuse_unaskable(yes=yes, reason=reason)
    maintenance = _ask(console, "show", UpkeepWish(id=name))
    if not yes:
        tell(page(maintenance))
    agreed = gate(consent(name, yes=yes, reason=reason), maintenance.digest)
    follow(console, _ask(console, "apply", UpkeepWish(id=name, gate=agreed)), output, detach=detach)


@app.command("list")
def list_(context: typer.Context, output: Output = Format.table) -> None:
    """List all maintenances, oldest first."""
    found = Console.of(context).controller.upkeep("maintain/list", UpkeepWish(), list[Maintenance])
    present(listing(found, MAINTENANCES, "no maintenances: `gridctl maintain plan` creates one"), output)


@app.command()
def show(context: typer.Context, name: Id, output: Output = Format.table, watch: Watch = False) -> None:
    """Show each node's progress and what it is waiting for."""
    read(lambda: _ask(Console.of(context), "show", UpkeepWish(id=name)), page, output, watch)


@app.command()
def done(
    context: typer.Context,
    name: Id,
    node: Annotated[str, typer.Argument(help="Specify the node that you have worked on.")],
    yes: Yes = False,
    reason: Reason = "",
) -> None:
    """Mark manual work on a node as done and start its test.

    After a replacement, the serial numbers must have changed.
    """
    _steer(context, "done", UpkeepWish(id=name, node=node), reason, yes=yes)


def _steers(verb: str, text: str) -> None:
    @app.command(verb, help=text)
    def command(context: typer.Context, name: Id, yes: Yes = False, reason: Reason = "") -> None:
        _steer(context, verb, UpkeepWish(id=name), reason, yes=yes)


_steers("pause", "Pause a maintenance. Swaps and work in progress finish.")
_steers("resume", "Resume a paused maintenance.")
_steers("cancel", "Cancel a maintenance. Nodes whose work has not started return to service.")


def _steer(context: typer.Context, verb: str, wish: UpkeepWish, reason: str, *, yes: bool) -> None:
    console = Console.of(context)
    console.may_act("change a maintenance")
    maintenance = _ask(
        console, verb, replace(wish, gate=gate(consent(wish.node or wish.id, yes=yes, reason=reason)))
    )
    say(f"{maintenance.id} is {maintenance.state}: {_counted(maintenance)}")


def _propose(context: typer.Context, old: str, terms: Terms, form: Format) -> None:
    request = UpkeepWish(id=old, terms=terms, gate=Gate(who=who()))
    made = _ask(Console.of(context), "replan" if old else "plan", request)
    present(page(made), form)
    say(f"Nothing has been done yet. To do it: gridctl maintain apply {made.id}")


def _with(terms: Terms, *given: float | None) -> Terms:
    names = ("max_parallel", "per_rack", "work_s", "soak_s", "checkpoint_age_s")
    if max(value or 0 for value in given[2:]) > SECONDS_MAX:
        raise typer.BadParameter("--takes, --soak and --checkpoint-age must not exceed one year")
    return replace(
        terms, **{name: value for name, value in zip(names, given, strict=True) if value is not None}
    )


def _ask(console: Console, verb: str, wish: UpkeepWish) -> Maintenance:
    return console.controller.upkeep(f"maintain/{verb}", wish, Maintenance)


def _counted(its: Maintenance) -> str:
    return ", ".join(f"{count} {phase}" for phase, count in Counter(v.phase for v in its.visits).items())
