"""`gridctl backup`: create, verify and restore encrypted backups of a home."""

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from gridagent.common.plural import plural
from gridctl.cli.commands.trust import local_who, passphrase_from_file, prompt_passphrase
from gridctl.cli.confirm import who
from gridctl.cli.exits import Exit
from gridctl.cli.output import Column, Format, attribute_columns, print_notice
from gridctl.cli.page import Output, Page, local_time, present, to_full_builtins
from gridctl.cli.runner import Change, changes
from gridctl.errors import UsageError
from gridctl.home import Home
from gridctl.model.display.units import size

if TYPE_CHECKING:
    from gridctl.backup.status import Summary

app = typer.Typer(
    no_args_is_help=True,
    help="Create, verify or restore an encrypted backup.\n\nIt has all that is needed to steer the fleet and"
    " to read its checkpoints.",
)

BackupFile = Annotated[Path, typer.Argument(metavar="FILE", help="Specify the backup.")]
PassphraseFile = Annotated[
    str,
    typer.Option(
        metavar="FILE",
        help="Read the backup's passphrase from this file's first line. Use - for stdin.",
        show_default=False,
    ),
]
SUMMARY = (
    *attribute_columns("path", "fleet"),
    Column("created_unix_s", lambda s: s.t_unix_s, local_time),
    Column("by", lambda s: s.who),
    Column("files", lambda s: s.files),
    Column("bytes", lambda s: s.bytes, size),
    Column("keys", lambda s: ", ".join(s.keys)),
    Column("listen", lambda s: s.listen),
)


@app.command()
@changes("copy the fleet's keys", confirmed=False)
def create(
    change: Change,
    path: Annotated[str, typer.Argument(help="Write this new file, or a dated file in this folder.")],
    passphrase_file: PassphraseFile = "",
    no_history: Annotated[
        bool, typer.Option("--no-history", help="Leave out the telemetry history and the evidence.")
    ] = False,
) -> None:
    """Back up the home's keys, configuration, journal and history.

    The controller may keep running. Exits with 7 if the backup was written, but lacks a key of the keyring.
    """
    from gridctl.backup import create as creating
    from gridctl.control.fleet.trust.admissions import record

    home = _own_home(change)
    if path == "-" or (path.endswith("/") and not Path(path).is_dir()):
        raise UsageError(f"there is no folder {path}: name a new file, or a folder that exists")
    target = creating.target_of(home, Path(path))
    passphrase = read_passphrase(passphrase_file, new=True)
    name = local_who(home)
    summary = creating.create(home, target, passphrase, name, history=not no_history)
    record(home, "backup", summary.path, name)
    _present(summary, change.output)
    if summary.missing:
        print_notice("create one backup where the keyring is unlocked; later ones take its keys from there")
        raise typer.Exit(Exit.NOT_VERIFIED)


@app.command()
def verify(file: BackupFile, passphrase_file: PassphraseFile = "", output: Output = Format.table) -> None:
    """Decrypt a backup and check all of it.

    Needs no home. Exits with 7 if the backup cannot be read, lacks a key, or has an altered journal.
    """
    from gridctl.backup import contents
    from gridctl.backup.envelope import BackupError

    try:
        summary, journal = contents.verify(file, read_passphrase(passphrase_file))
    except BackupError as error:
        print_notice(f"gridctl: {error}")
        raise typer.Exit(Exit.NOT_VERIFIED) from None
    _present(summary, output)
    if not journal.ok:
        print_notice(f"the journal was altered before the backup: record {journal.first_bad}: {journal.what}")
    if summary.missing or not journal.ok:
        raise typer.Exit(Exit.NOT_VERIFIED)
    print_notice(f"intact, with a journal of {plural(journal.records, 'record')}")


@app.command()
@changes("restore a backup", confirmed=False)
def restore(change: Change, file: BackupFile, passphrase_file: PassphraseFile = "") -> None:
    """Restore a backup into this home, which must be empty.

    Set GRIDCTL_HOME to choose the place. The restored home takes no action until `gridctl thaw`.
    """
    from gridctl.backup import restore as restoring

    home = _own_home(change)
    restoring.check_empty(home)
    _present(restoring.restore(file, read_passphrase(passphrase_file), home, who()), change.output)


def read_passphrase(file: str, *, new: bool = False) -> str:
    """Return a backup's passphrase from a file, or else from the terminal. Raises `GridctlError`."""
    if not file and not sys.stdin.isatty():
        raise UsageError("there is no terminal to ask for the passphrase: pass --passphrase-file FILE")
    ask = passphrase_from_file(file) if file else prompt_passphrase
    passphrase = ask("Passphrase of the backup: ")
    if new and ask("Repeat the passphrase: ") != passphrase:
        raise UsageError("the two passphrases differ; run this again")
    return passphrase


def _own_home(change: Change) -> Home:
    if change.console.home.context is not None:
        raise UsageError(f"cannot {change.what} through a context: run this on the controller's machine")
    change.check_writable()
    return change.console.home


def _present(summary: "Summary", output: Format) -> None:
    present(Page(data=to_full_builtins(summary), columns=SUMMARY, items=[summary], vertical=True), output)
    for text in (*(f"the backup LACKS {text}" for text in summary.missing), *summary.notes):
        print_notice(text)
