"""`gridctl config`: show and check the configuration files."""

import json
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from gridctl.cli.commands.doctor import present_checks
from gridctl.cli.context import Console
from gridctl.cli.output import Column, Format, as_json, emit
from gridctl.cli.page import Output, listing, present, where_option
from gridctl.control.hosted import settings
from gridctl.home import Home

app = typer.Typer(no_args_is_help=True, help="Show or validate the configuration, or print its schema.")

SETTINGS = (
    Column("file", lambda s: s.file),
    Column("key", lambda s: s.key),
    Column("value", lambda s: s.value, lambda v: "" if v is None else json.dumps(v, ensure_ascii=False)),
    Column("origin", lambda s: s.origin, lambda origin: origin.rpartition("/")[2]),
)


class File(StrEnum):
    """The controller's files."""

    fleet = "fleet"
    policy = "policy"
    notify = "notify"
    ha = "ha"


@app.command()
def show(
    context: typer.Context,
    file: Annotated[File | None, typer.Argument(help="Show only this file's settings.")] = None,
    where: Annotated[str, where_option(SETTINGS)] = "",
    output: Output = Format.table,
) -> None:
    """Show each setting with its origin: a line of a file, or the default.

    Secrets and the paths of URLs are redacted. To see only what you set, add --where 'origin!=default'.
    """
    home = Console.of(context).home
    found = [one for name in ([file] if file else File) for one in settings.settings(home, name.value)]
    present(listing(found, SETTINGS, f"there is no {file}.toml", where), output)


@app.command()
def validate(
    context: typer.Context,
    folder: Annotated[
        Path | None,
        typer.Argument(help="Check the files in this directory instead.", exists=True, file_okay=False),
    ] = None,
    strict: Annotated[bool, typer.Option("--strict", help="Fail on warnings too.")] = False,
    output: Output = Format.table,
) -> None:
    """Check the configuration files; exit with 7 if one cannot be used."""
    present_checks(
        settings.validate(Home.at(folder) if folder else Console.of(context).home), output, strict=strict
    )


@app.command()
def schema(file: Annotated[File, typer.Argument(help="Describe this file.")] = File.policy) -> None:
    """Print a file's JSON Schema, for an editor.

    It has each value's plain form, such as seconds for a duration; `config validate` accepts more.
    """
    emit(as_json(msgspec.json.schema(settings.KINDS[file])))
