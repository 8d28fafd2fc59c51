"""`gridctl ha`: run several controllers on PostgreSQL."""

import os
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from gridagent.common.plural import plural
from gridctl.cli.commands.trust import local_who
from gridctl.cli.confirm import who
from gridctl.cli.context import Console
from gridctl.cli.exits import Exit
from gridctl.cli.output import Column, Format, attribute_columns, print_notice
from gridctl.cli.page import Output, listing, present
from gridctl.cli.runner import Change, changes
from gridctl.errors import GridctlError, NoResponse, Refused, UsageError
from gridctl.home import Home

if TYPE_CHECKING:
    from gridctl.config.ha_settings import Settings

app = typer.Typer(no_args_is_help=True, help="Run several controllers on PostgreSQL.")

STOP_S = 60.0
MEMBERS = (
    *attribute_columns("url", "role"),
    Column("seen_ago_s", lambda m: None if m.seen_ago_s is None else round(m.seen_ago_s)),
    Column("journal_seq", lambda m: m.journal_seq),
    Column("problem", lambda m: m.problem, wraps=True),
)
_START = "Start its controller with `gridctl watch`"

Listen = Annotated[
    str, typer.Option(help="Serve nodes and people at this address of this machine.", metavar="HOST:PORT")
]


@app.command()
@changes("move this home", output=False)
def enable(
    change: Change,
    database: Annotated[
        str, typer.Option(help="Use this empty database; - reads the URL from stdin.", metavar="URL")
    ],
    listen: Listen,
    history: Annotated[
        str,
        typer.Option(
            help="Keep the history at this object storage URL or shared folder, not at policy.toml's.",
            metavar="STORE",
        ),
    ] = "",
) -> None:
    """Move this home's journal and files to PostgreSQL.

    Stops the home's controller; training goes on. Give a URL that holds a password on stdin: other users can
    see a command's arguments.
    """
    home = _home(change)
    change.begin()
    from gridctl.ha import move
    from gridctl.ha.database import Database
    from gridctl.ha.shared import audit_key

    wanted = move.prepare(home, _read_url() if database == "-" else database, listen, history)
    _warn_of_new_address(home, listen)
    with closing(Database(wanted.database)) as server:
        for hazard in server.hazards():
            print_notice(f"warning: {hazard}")
    audit = _confirm(change)
    with _stopped(home):
        records = move.enable(home, wanted, audit)
    with suppress(GridctlError):  # `doctor` reports an unsigned journal
        audit_key(home, make=False)
    print_notice(
        f"This home and its {plural(records, 'record')} are in PostgreSQL. {_START},"
        " and add another with `gridctl ha invite FILE`."
    )


@app.command()
@changes("invite a controller", output=False)
def invite(change: Change, file: Annotated[Path, typer.Argument(help="Create this file.")]) -> None:
    """Write the file with which further controllers join.

    Whoever has it controls the fleet: transfer it securely, then delete it.
    """
    home = _home(change)
    settings = _settings(home)
    from gridctl.control.fleet.trust.admissions import record
    from gridctl.ha.move import invitation
    from gridctl.ha.shared import changing_files

    audit = _confirm(change)
    content = invitation(home, settings)
    with (
        changing_files(home),
        open(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as opened,
    ):
        record(home, "ha-invite", "controller", audit["who"], audit["reason"])
        opened.write(content)
    print_notice(
        f"{file} opens the fleet's keys. Copy it securely to each further host, run"
        " `gridctl ha join FILE --listen HOST:PORT` there, then delete every copy."
    )


@app.command()
@changes("add a controller", confirmed=False, output=False)
def join(
    change: Change,
    file: Annotated[Path, typer.Argument(help="Read this file of `gridctl ha invite`.")],
    listen: Listen,
) -> None:
    """Make this machine's empty home a further controller's."""
    home = _home(change)
    from gridctl.ha import move

    home.make_state()
    records = move.join(home, file, listen, who())
    print_notice(f"This home has the fleet's files and {plural(records, 'record')}. {_START}; delete {file}.")


@app.command()
def status(context: typer.Context, output: Output = Format.table) -> None:
    """List the controllers, as the database sees them.

    On a controller's machine it needs no running controller. Exits with 7 if none leads.
    """
    from gridctl.control.hosted import controllers

    members = controllers.members(Console.of(context).home)
    present(listing(members, MEMBERS, "no controller is known"), output)
    if not any(member.role == "leader" for member in members):
        print_notice("no controller leads, so nothing is done and no fault is reported: run `gridctl watch`")
        raise typer.Exit(Exit.NOT_VERIFIED)
    if not any(member.role == "standby" for member in members):
        print_notice("no standby runs, so none would take over: start one, or see `gridctl ha invite`")


@app.command()
@changes("forget a controller", confirmed=False, output=False)
def forget(
    change: Change, url: Annotated[str, typer.Argument(help="Specify it as `ha status` lists it.")]
) -> None:
    """Take a controller that is gone for good off the list.

    This revokes nothing: if it starts again, it is listed again.
    """
    _settings(home := _home(change))
    from gridctl.ha.cluster import Cluster

    with closing(Cluster.of(home)) as cluster:
        if not any((member.url, member.role) == (url, "silent") for member in cluster.members()):
            raise Refused("not-now", f"{url[:200]!a} is not a silent controller: see `gridctl ha status`")
        cluster.forget(url)
    print_notice(f"{url} is off the list")


@app.command()
@changes("move this home", output=False)
def disable(
    change: Change,
    without_database: Annotated[
        bool,
        typer.Option(
            "--without-database",
            help="Go on from this home's copy, if the database is lost. Stop all other controllers first.",
        ),
    ] = False,
) -> None:
    """Move the fleet back into this home's files, for a single controller.

    Stops this home's controller, ends the others' right to act, and drops gridctl's tables.
    """
    settings = _settings(home := _home(change))
    from gridctl.ha import move
    from gridctl.ha.shared import keep_audit_key

    audit = _confirm(change)
    if not without_database and (warning := keep_audit_key(home)):
        print_notice(warning)
    with _stopped(home):
        records = move.disable(home, settings, audit, offline=without_database)
    print_notice(
        f"This home holds the fleet and its {plural(records, 'record')} alone. {_START}."
        " Stop the other controllers and delete their homes, which hold the fleet's keys."
    )


def _home(change: Change) -> Home:
    if change.console.home.context:
        raise UsageError("run this on a controller's machine; from here, try `gridctl ha status`")
    change.check_writable()
    return change.console.home


def _settings(home: Home) -> "Settings":
    from gridctl.config.ha_settings import require_settings

    return require_settings(home)


def _warn_of_new_address(home: Home, listen: str) -> None:
    with suppress(OSError):
        if (known := home.listen_file.read_text(encoding="utf-8").strip()) not in ("", listen):
            print_notice(
                f"laptops know this controller as {known}: unless a controller listens there,"
                " each needs a new `gridctl team invite`"
            )


def _read_url() -> str:
    from getpass import getpass

    return (getpass("Database URL (not shown): ") if sys.stdin.isatty() else sys.stdin.readline()).strip()


def _confirm(change: Change) -> dict[str, str]:
    from gridctl.config.files import load_fleet

    gate = change.confirm(load_fleet(change.console.home).fleet.name)
    return {"who": local_who(change.console.home), "reason": gate.reason}


@contextmanager
def _stopped(home: Home) -> Iterator[None]:
    """Stop the home's controller, and keep another from starting."""
    from gridctl.client.spawn import connect_running, take_lock

    home.make_state()
    with suppress(NoResponse), closing(connect_running(home)) as controller:
        controller.stop()
        print_notice("stopped this home's controller")
    lock = take_lock(home, STOP_S)
    try:
        yield
    finally:
        os.close(lock)
