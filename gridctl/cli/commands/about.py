"""`gridctl version` and `gridctl help`."""

import inspect
import platform
import shlex
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

import gridctl
from gridagent.wire import WIRE_VERSION
from gridctl.cli.exits import MEANINGS
from gridctl.cli.output import Column, Format, as_json, emit, key_columns, print_notice
from gridctl.cli.page import Output, Page, present

app = typer.Typer(no_args_is_help=True, help="Show help on topics other than commands.")

EXITS = (Column("code", lambda pair: int(pair[0])), Column("meaning", lambda pair: pair[1]))


def version(output: Output = Format.table) -> None:
    """Print the gridctl, wire protocol and Python versions."""
    found = {"gridctl": gridctl.__version__, "wire": WIRE_VERSION, "python": platform.python_version()}
    columns = key_columns(*found)
    present(Page(data=found, columns=columns, items=[found], vertical=True), output)


@app.command("exit-codes")
def exit_codes(output: Output = Format.table) -> None:
    """List the exit codes; scripts may rely on them."""
    data = [{"code": int(code), "meaning": meaning} for code, meaning in MEANINGS.items()]
    present(Page(data=data, columns=EXITS, items=list(MEANINGS.items())), output)


#: Within a version, keys are only added: none is removed, renamed or given another type.
SCHEMA_VERSION = 1


def kinds() -> dict[str, Any]:
    """Return the type of each described command's output."""
    from gridctl.control.hosted.checks import Check
    from gridctl.control.hosted.settings import Setting
    from gridctl.model.cluster.fabric import Fabric
    from gridctl.model.fleet import Job, Node, Spare
    from gridctl.model.plans import Plan
    from gridctl.model.runs import Incident, Run
    from gridctl.model.security.attestation import Attestation

    return {
        **dict.fromkeys(("nodes", "cordon", "uncordon"), list[Node]),
        **dict.fromkeys(("swap plan", "reset plan", "recover rank", "recover node"), Plan),
        **dict.fromkeys(
            ("swap now", "swap apply", "reset apply", "recover apply", "run show", "run attach"), Run
        ),
        **dict.fromkeys(("doctor", "config validate"), list[Check]),
        **dict.fromkeys(("attest status", "attest verify"), list[Attestation]),
        **dict.fromkeys(("fabric paths", "fabric check"), Fabric),
        "jobs": list[Job],
        "spares": list[Spare],
        "incidents": list[Incident],
        "incident show": Incident,
        "run list": list[Run],
        "config show": list[Setting],
    }


def _schema() -> dict[str, Any]:
    """Return a schema with a property for each command."""
    schemas, definitions = msgspec.json.schema_components(kinds().values())
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "$id": f"urn:gridctl:output:{SCHEMA_VERSION}",
        "properties": dict(zip(kinds(), schemas, strict=True)),
        "$defs": definitions,
    }


@app.command()
def schema() -> None:
    """Print the versioned JSON Schema of the main commands' `-o json`."""
    emit(as_json(_schema()))


@app.command()
def man(
    context: typer.Context,
    folder: Annotated[
        Path, typer.Argument(help="Write to man1/ in this directory, e.g. ~/.local/share/man.")
    ],
) -> None:
    """Write a man page for each command."""
    (folder / "man1").mkdir(parents=True, exist_ok=True)
    found = dict(_man_pages(context.find_root()))
    for name, text in found.items():
        (folder / "man1" / name).write_text(text, encoding="ascii")
    print_notice(
        f"{len(found)} pages written. To read them: man -M {shlex.quote(str(folder.absolute()))} gridctl"
    )


def _man_pages(context: Any) -> Iterator[tuple[str, str]]:
    """Yield the file name and the roff text of a command's page, and of all its subcommands'."""
    command, name = context.command, _name(context)
    inner = [
        typer.Context(sub, parent=context, info_name=word)
        for word, sub in getattr(command, "commands", {}).items()
    ]
    paragraphs = inspect.cleandoc(command.help or "").split("\n\n")
    sections = {
        "NAME": _roff(f"{name} - {paragraphs[0]}"),
        "SYNOPSIS": _roff(" ".join([context.command_path, *command.collect_usage_pieces(context)])),
        "DESCRIPTION": "\n.PP\n".join(map(_paragraph, paragraphs)),
        "OPTIONS": _terms(filter(None, (p.get_help_record(context) for p in command.get_params(context)))),
        "COMMANDS": _terms((f"{_name(sub)}(1)", sub.command.get_short_help_str(200)) for sub in inner),
        "EXIT STATUS": ""
        if context.parent
        else _terms((str(int(code)), text) for code, text in MEANINGS.items()),
        "SEE ALSO": _roff(f"{_name(context.parent)}(1)") if context.parent else "",
    }
    head = f'.TH {name.upper()} 1 "" "gridctl {gridctl.__version__}" "gridctl manual"\n.nh\n.ad l\n'
    yield f"{name}.1", head + "".join(f".SH {title}\n{text}\n" for title, text in sections.items() if text)
    for sub in inner:
        yield from _man_pages(sub)


def _name(context: Any) -> str:
    return f"{_name(context.parent)}-{context.info_name}" if context.parent else "gridctl"


def _paragraph(text: str) -> str:
    if text.startswith("\b"):  # Click's mark for lines that must not be wrapped
        return "\n".join([".nf", *map(_roff, text.splitlines()[1:]), ".fi"])
    return _roff(text)


def _terms(terms: Iterable[tuple[str, str]]) -> str:
    return "\n".join(f".TP\n\\fB{_roff(term)}\\fR\n{_roff(text)}" for term, text in terms)


def _roff(text: str) -> str:
    escapes = {"\\": r"\e", "-": r"\-", "'": r"\(aq", "`": r"\(ga", "|": r"|\:", "\n": " "}
    return r"\&" + "".join(escapes.get(c, c) if c.isascii() else f"\\[u{ord(c):04X}]" for c in text)
