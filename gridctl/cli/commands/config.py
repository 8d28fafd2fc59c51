"""`gridctl config`: show and check the configuration files."""

import json
import os
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from gridctl.cli.commands.doctor import present_checks
from gridctl.cli.context import Console
from gridctl.cli.output import Column, Format, as_json, attribute_columns, emit
from gridctl.cli.page import Output, listing, present, where_option
from gridctl.control.hosted import settings
from gridctl.errors import UsageError
from gridctl.home import Home

app = typer.Typer(no_args_is_help=True, help="Show or validate the configuration, or print its schema.")

SETTINGS = (
    *attribute_columns("file", "key"),
    Column("value", lambda s: s.value, lambda v: "" if v is None else json.dumps(v, ensure_ascii=False)),
    Column("origin", lambda s: s.origin, lambda origin: origin.rpartition("/")[2]),
)


class File(StrEnum):
    """The controller's files."""

    fleet = "fleet"
    policy = "policy"
    notify = "notify"
    tenants = "tenants"
    ha = "ha"
    finops = "finops"


def _locate(context: typer.Context, given: str) -> tuple[Home, list[File]]:
    """Return the home and the files that are meant by a name (policy, policy.toml), a path or a folder."""
    path = Path(given)
    file = File.__members__.get(path.name.removesuffix(".toml"))
    if file and path.suffix and os.path.isfile(path):
        folder = path.absolute().parent
        if file == File.ha and folder.name != "ha":
            raise UsageError(f"{path} is read only from a folder named ha: move it there")
        return Home.at(folder.parent if file == File.ha else folder), [file]
    if given and os.path.isdir(path) and not (file and not any(path.glob("*.toml"))):
        return Home.at(path), list(File)
    if given and not (file and given == path.name):
        names = ", ".join(f"{name}.toml" for name in File)
        raise UsageError(f"there is no configuration at {given[:200]!a}: name a folder, or one of {names}")
    return Console.of(context).home, [file] if file else list(File)


@app.command()
def show(
    context: typer.Context,
    file: Annotated[
        str,
        typer.Argument(help="Show only fleet, policy, notify, tenants, ha or finops; or such a .toml file."),
    ] = "",
    where: Annotated[str, where_option(SETTINGS)] = "",
    output: Output = Format.table,
) -> None:
    """Show each setting with its origin: a line of a file, or the default.

    Secrets and the paths of URLs are redacted. To see only what you set, add --where 'origin!=default'.
    """
    home, files = (Console.of(context).home, [File(file)]) if file in list(File) else _locate(context, file)
    found = [one for name in files for one in settings.settings(home, name.value)]
    present(listing(found, SETTINGS, f"there is no {files[0]}.toml", where), output)


@app.command()
def validate(
    context: typer.Context,
    folder: Annotated[
        str,
        typer.Argument(metavar="PATH", help="Check this file, or the files in this directory, instead."),
    ] = "",
    strict: Annotated[bool, typer.Option("--strict", help="Fail on warnings too.")] = False,
    output: Output = Format.table,
) -> None:
    """Check the configuration files; exit with 7 if one cannot be used."""
    home, files = _locate(context, folder)
    checks = settings.validate(home)
    if len(files) == 1:
        others = [f"{name}.toml" for name in File if name not in files]
        if not (own := [check for check in checks if check.what == files[0]]):
            raise UsageError(f"there is no {files[0]}.toml to check")
        checks = own + [
            c
            for c in checks
            if c.state == "warn"
            and (f"{files[0]}.toml" in c.text or not any(name in c.text for name in others))
        ]
    present_checks(checks, output, strict=strict)


@app.command()
def schema(file: Annotated[File, typer.Argument(help="Describe this file.")] = File.policy) -> None:
    """Print a file's JSON Schema, for an editor.

    It has each value's plain form, such as seconds for a duration; `config validate` accepts more.
    """
    emit(as_json(msgspec.json.schema(settings.KINDS[file])))
