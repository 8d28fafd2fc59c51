"""`gridctl version` and `gridctl help`."""

import platform
import shlex
from operator import itemgetter
from pathlib import Path
from typing import Annotated

import typer

import gridctl
from gridagent.wire import WIRE_VERSION
from gridctl.cli.exits import MEANINGS
from gridctl.cli.output import Column, Format, as_json, emit, print_notice
from gridctl.cli.page import Output, Page, present

app = typer.Typer(no_args_is_help=True, help="Show help on topics other than commands.")

EXITS = (Column("code", lambda pair: int(pair[0])), Column("meaning", lambda pair: pair[1]))


def version(output: Output = Format.table) -> None:
    """Print the gridctl, wire protocol and Python versions."""
    found = {"gridctl": gridctl.__version__, "wire": WIRE_VERSION, "python": platform.python_version()}
    columns = [Column(name, itemgetter(name)) for name in found]
    present(Page(data=found, columns=columns, items=[found], vertical=True), output)


@app.command("exit-codes")
def exit_codes(output: Output = Format.table) -> None:
    """List the exit codes; scripts may rely on them."""
    data = [{"code": int(code), "meaning": meaning} for code, meaning in MEANINGS.items()]
    present(Page(data=data, columns=EXITS, items=list(MEANINGS.items())), output)


@app.command()
def schema() -> None:
    """Print the versioned JSON Schema of the main commands' `-o json`."""
    from gridctl.cli import output_schema

    emit(as_json(output_schema.schema()))


@app.command()
def man(
    context: typer.Context,
    folder: Annotated[
        Path, typer.Argument(help="Write to man1/ in this directory, e.g. ~/.local/share/man.")
    ],
) -> None:
    """Write a man page for each command."""
    from gridctl.cli.man import pages

    (folder / "man1").mkdir(parents=True, exist_ok=True)
    found = dict(pages(context.find_root()))
    for name, text in found.items():
        (folder / "man1" / name).write_text(text, encoding="ascii")
    print_notice(
        f"{len(found)} pages written. To read them: man -M {shlex.quote(str(folder.absolute()))} gridctl"
    )
