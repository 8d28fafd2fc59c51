"""`gridctl audit`: verify the journal, list who did what, and export to a SIEM. Needs no controller."""

import select
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from gridctl.cli.context import Console
from gridctl.cli.exits import Exit
from gridctl.cli.output import (
    Column,
    Format,
    attribute_columns,
    discard_blocked_output,
    emit,
    key_columns,
    print_notice,
)
from gridctl.cli.page import Output, Page, listing, local_time, present, to_full_builtins
from gridctl.cli.runner import Change, changes
from gridctl.errors import ConfigError

if TYPE_CHECKING:
    from gridctl.history.audit.verify import AuditResult

app = typer.Typer(no_args_is_help=True, help="Verify the audit trail, and show who did what.")

AUDIT_COLUMNS = (
    *attribute_columns("ok", "path", "records", "first_bad", "what", "segment", "offset", "head"),
    Column("checkpoints", lambda a: a.checkpoints, label="signatures"),
    Column("covered_seq", lambda a: a.covered_seq),
    Column("signed_unix_s", lambda a: a.signed_unix_s, local_time),
    Column("keys", lambda a: a.keys, " ".join),
    Column("notes", lambda a: a.notes, "; ".join),
)
ACTIONS = (
    Column("t_unix_s", lambda a: a["t_unix_s"], local_time),
    *key_columns("what", "who", "node"),
    Column("to", lambda a: a["to_nodes"], lambda names: " ".join(names or [])),
    *key_columns("incident", "run", "state"),
    Column("text", lambda a: a["text"], wraps=True),
)
Folder = Annotated[
    Path | None, typer.Option("--path", help="Use the journal in this directory, not the home's.")
]


@app.command()
def verify(
    context: typer.Context,
    path: Folder = None,
    checkpoints: Annotated[
        list[Path] | None, typer.Option("--checkpoints", help="Read signatures from this file; repeatable.")
    ] = None,
    key: Annotated[str, typer.Option("--key", help="Accept only signatures by this public key.")] = "",
    output: Output = Format.table,
) -> None:
    """Verify the journal's hashes, order and signed length.

    Checks every byte, names the first altered record and exits with 7. Without a signature (see
    `audit sign`), a loss of the newest records goes undetected unless they are already in the history next
    to the journal. On another machine, use --path with --checkpoints and --key (see `audit key`).
    """
    from gridctl.control.hosted import signatures
    from gridctl.history import History
    from gridctl.trust.checkpoints import read

    given = []
    for file in checkpoints or []:
        if not file.is_file():
            raise ConfigError(f"signature file not found: {file}")
        given.append(read(file))
    if path:
        found = signatures.verify_folder(path, History(path), given, key)
    else:
        found = signatures.verify(Console.of(context).home, given, key)
    present(_audit_page(found), output)
    if not found.ok:
        raise typer.Exit(Exit.NOT_VERIFIED)


def _audit_page(found: "AuditResult") -> Page:
    return Page(data=to_full_builtins(found), columns=AUDIT_COLUMNS, items=[found], vertical=True)


@app.command()
@changes("sign the journal", confirmed=False, output=False)
def sign(change: Change) -> None:
    """Sign the journal's current position.

    Uses the audit key in the keyring, and creates it if there is none. The signature file is stored next
    to the journal. Keep a copy elsewhere: only that reveals tampering by someone who controls both.
    """
    from gridctl.control.hosted import signatures

    change.check_writable()
    signed, text = signatures.sign(change.console.home)
    print_notice(text)
    if not signed:
        raise typer.Exit(Exit.NOT_VERIFIED)


@app.command()
def key(context: typer.Context) -> None:
    """Print the public audit key.

    Use it with `audit verify --key` on another machine.
    """
    from gridctl.control.hosted import signatures

    emit(f"{signatures.public_key(Console.of(context).home)}\n")


@app.command()
def show(
    context: typer.Context,
    actor: Annotated[str, typer.Option("--actor", help="Show only actions by this person or program.")] = "",
    node: Annotated[str, typer.Option("--node", help="Show only actions that involve this node.")] = "",
    incident: Annotated[str, typer.Option("--incident", help="Show only this incident's actions.")] = "",
    what: Annotated[str, typer.Option("--what", help="Show only actions of this kind, e.g. handover.")] = "",
    since: Annotated[str, typer.Option("--since", help="Start at this time: 7d, 12h, or a date (UTC).")] = "",
    until: Annotated[str, typer.Option("--until", help="End at this time; same format as --since.")] = "",
    output: Output = Format.table,
) -> None:
    """Show who did what.

    Lists confirmations, handovers, resets, freezes, trust changes and evidence collection. For a handover,
    JSON and YAML include the digests of the transferred state, which are equal at both ends.
    """
    from gridctl.control.hosted import queries
    from gridctl.history.audit.actions import ActionFilter
    from gridctl.history.query.ask import parse_time

    now_unix_s = time.time()
    criteria = ActionFilter(
        actor=actor,
        node=node,
        incident=incident,
        what=what,
        since_unix_s=parse_time(since, now_unix_s) if since else None,
        until_unix_s=parse_time(until, now_unix_s) if until else None,
    )
    found = queries.actions(Console.of(context).home, criteria)
    present(listing(found, ACTIONS, "no matching actions"), output)


@app.command()
def export(
    context: typer.Context,
    after: Annotated[int, typer.Option("--after", min=0, help="Start after this sequence number.")] = 0,
    since: Annotated[str, typer.Option("--since", help="Start at this time: 7d, 12h, or a date (UTC).")] = "",
    follow: Annotated[
        bool, typer.Option("--follow", help="Keep printing new records until Ctrl-C or SIGTERM.")
    ] = False,
) -> None:
    """Print the journal as ECS JSON lines, for a SIEM.

    To resume, pass the `event.sequence` of the last ingested line to --after. Exits with 7 if the hash
    chain of the printed records is broken.
    """
    from gridctl.control.hosted import journal
    from gridctl.history.query.ask import parse_time

    from_unix_s = parse_time(since, time.time()) if since else None
    try:
        if follow:  # treat a service manager's SIGTERM like Ctrl-C
            signal.signal(signal.SIGTERM, signal.default_int_handler)
        _print_records(journal.export(Console.of(context).home, after, from_unix_s, follow=follow))
    except KeyboardInterrupt:
        if not follow:
            raise
        discard_blocked_output()


def _print_records(texts: Iterator[str]) -> None:
    if damage := next(texts):
        print_notice(f"the journal is damaged, so the output may be wrong or incomplete: {damage}")
    for text in texts:
        if text:
            emit(text)
        elif _reader_gone():
            raise typer.Exit(Exit.BROKEN_PIPE)
    raise typer.Exit(Exit.NOT_VERIFIED if damage else 0)


def _reader_gone() -> bool:
    """Return whether stdout's reader has gone. While idle, no write would detect it."""
    watched = select.poll()
    watched.register(sys.stdout, 0)
    return bool(watched.poll(0))
