"""Generate man pages from the command tree."""

import inspect
from collections.abc import Iterable, Iterator
from typing import Any

import typer

import gridctl
from gridctl.cli.exits import MEANINGS


def pages(context: Any) -> Iterator[tuple[str, str]]:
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
        yield from pages(sub)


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
