"""Every `gridctl ...` in a message or in the docs names a real command, with options that it has."""

import ast
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer

from gridctl.cli.app import root

TOP = Path(__file__).parents[3]
TREE = typer.main.get_command(root)
QUOTED = re.compile(r"`gridctl\s([^`]+)`")
IN_BLOCK = re.compile(r"^(?: {4,}|\$ |)gridctl (.+)", re.MULTILINE)
#: Without quotes, only a command's name tells a hint from a sentence about gridctl.
BARE = re.compile(
    rf"(?:^|: |[Uu]se |, or |run |then )gridctl ((?:{'|'.join(TREE.commands)})(?: [^,;:`(\n]*|$))"
)
ANYWHERE = ("--help", "-h", "...", "…", "ARGUMENTS")
#: The first line of a backup file.
NO_COMMANDS = ("backup 1",)
PLACEHOLDER = re.compile(r"[A-Z]|\.\.\.|…|[{<$%]")


def strings(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.JoinedStr):
        yield "".join(part.value if isinstance(part, ast.Constant) else "{}" for part in node.values)
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    else:
        for child in ast.iter_child_nodes(node):
            yield from strings(child)


def hints() -> Iterator[tuple[Path, str]]:
    for path in (*TOP.glob("gridctl/**/*.py"), *TOP.glob("agent/gridagent/**/*.py")):
        if "gridctl " in (source := path.read_text()):
            for text in strings(ast.parse(source)):
                yield from (
                    (path, hint)
                    for hint in (*QUOTED.findall(text), *BARE.findall(re.sub(r"\. | or ", ", or ", text)))
                )
    for path in (
        TOP / "README.md",
        *TOP.glob("docs/**/*.md"),
        *TOP.glob("gridctl/**/*.toml"),
        *TOP.glob("gridctl/**/*.sql"),
    ):
        if path.name != "commands.md":  # generated from the strings above
            for index, text in enumerate(path.read_text().replace("\\\n", " ").split("```")):
                lines = [m[1] for m in IN_BLOCK.finditer(text) if index % 2 or m[0].startswith(" ")]
                yield from ((path, hint) for hint in (*QUOTED.findall(text), *lines))


def problem(hint: str) -> str:
    words = shlex.split(hint.replace("\\|", "|"), comments=True)
    end = next(
        (i for i, word in enumerate(words) if word in ("--", "|", "||", "&", "&&", ">", ">>", "<")), None
    )
    if words[:1] == ["launch"]:  # it also takes torchrun's spelling
        words = [re.sub(r"^--\w+", lambda name: name[0].replace("_", "-"), word) for word in words]
    return check(TREE, [word.strip("[];") for word in words[:end] if word not in ANYWHERE])


def check(command: Any, words: list[str]) -> str:
    options = {name: p for p in command.params for name in (*p.opts, *p.secondary_opts)}
    places = [p for p in command.params if p.param_type_name == "argument"]
    while words:
        word, *words = words
        if re.match(r"--?[a-z]", word):
            name, equals, value = word.partition("=")
            if not (option := options.get(name)):
                return f"no option {name}"
            if not (option.is_flag or equals) and words:
                value, *words = words
            if why := bad_choice(option, value):
                return why
        elif hasattr(command, "commands") and (word in command.commands or not places):
            if all(name in command.commands for name in word.split("|")):
                return "".join(check(command.commands[name], words) for name in word.split("|"))
            if command.name == "swap" and re.search(r"NODE|\d|\{", word):
                return check(command.commands["now"], [word, *words])
            return "" if PLACEHOLDER.search(word) else f"no command {word}"
        elif places:
            if why := bad_choice(places[0] if places[0].nargs < 0 else places.pop(0), word):
                return why
        elif "{}" not in word:
            return f"extra argument {word}"
    return ""


def bad_choice(parameter: Any, value: str) -> str:
    """Typer has no public way to ask for choices, but its help lists them: <a|b>."""
    context = typer.Context(TREE)
    has_choices = re.search(r"<.*\|.*>|FORMAT$", (parameter.get_help_record(context) or [""])[0])
    if value and has_choices and not PLACEHOLDER.search(value):
        for one in value.split("|"):
            try:
                parameter.process_value(context, [one] if parameter.multiple else one)
            except typer.BadParameter:
                return f"no choice {one}"
    return ""


def test_every_hint_parses() -> None:
    found = {(path, hint) for path, hint in hints() if hint not in NO_COMMANDS}
    assert len(found) > 400
    wrong = sorted(
        f"{path.relative_to(TOP)}: {hint}: {why}" for path, hint in found if (why := problem(hint))
    )
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize(
    "hint",
    ["node", "swap aply P", "incident note ID TEXT --yes", "nodes -o xml", "cordon A B", "config schema x"],
)
def test_a_wrong_hint_is_found(hint: str) -> None:
    assert problem(hint)
