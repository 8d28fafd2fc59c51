"""What the pages share: Markdown tables, and the `#:` comments of the source."""

import ast
import inspect
import re
from collections.abc import Iterable
from functools import cache
from pathlib import Path


def table(head: str, rows: Iterable[Iterable[object]]) -> str:
    """Return a table whose columns are named by `head`, separated by " | "."""
    lines = ("| " + " | ".join(str(cell).replace("|", "\\|") for cell in row) + " |" for row in rows)
    return "\n".join([f"| {head} |", "|---" * (head.count(" | ") + 1) + "|", *lines])


def prose(text: str) -> str:
    """Return a comment as a sentence, with whatever Markdown would take for markup escaped."""
    parts = " ".join(text.split()).split("`")
    parts[::2] = [re.sub(r"[*\[]", r"\\\g<0>", part).replace("<", "&lt;") for part in parts[::2]]
    text = "`".join(parts)
    if re.match(r"[a-z]+[ ,:;]", text + " ") and not text.startswith(("gridctl", "gridagent")):
        text = text[0].upper() + text[1:]
    return text + ("." if text[-1:] not in ".?" else "")


def comments(kind: type) -> dict[str, str]:
    """Return the `#:` comments above and behind each field of a class, and of its bases."""
    return {
        name: text
        for base in reversed(kind.__mro__)
        if base.__module__.startswith(("gridctl", "gridagent"))
        for name, text in _comments(inspect.getfile(base))[base.__name__].items()
    }


@cache
def _comments(file: str) -> dict[str, dict[str, str]]:
    text = Path(file).read_text(encoding="utf-8")
    lines = text.splitlines()
    return {
        node.name: {
            ast.unparse(field.target): _comment(lines, field)
            for field in node.body
            if isinstance(field, ast.AnnAssign)
        }
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.ClassDef)
    }


def _comment(lines: list[str], node: ast.stmt) -> str:
    start = node.lineno - 1
    while lines[start - 1].lstrip().startswith("#:"):
        start -= 1
    return " ".join(line.partition("#:")[2].strip() for line in lines[start : node.end_lineno]).strip()
