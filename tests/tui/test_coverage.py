"""Every command has a place in the console or a reason, and every action's command is a real one."""

from collections.abc import Iterator
from shlex import split
from typing import Any

import pytest
import typer

from gridctl.actions.catalog import PLACES, SHELL_ONLY, SHOWN_BY
from gridctl.actions.registry import VERBS
from gridctl.actions.verb import FLEET, Answers, Param, Verb
from gridctl.cli.app import root
from gridctl.errors import UsageError
from gridctl.tui.actions.palette import EXACT, entries, find

ROOT = typer.main.get_command(root)
SAMPLES = ("it's $x", "3", "0.5", "5m", "4+2", "node=n[1-2] job=a*", "2027-01-09T02:00+01:00")


def commands(group: Any = ROOT, prefix: str = "") -> Iterator[tuple[str, Any]]:
    context = typer.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        is_group = hasattr(command, "list_commands")
        if is_group:
            yield from commands(command, f"{prefix}{name} ")
        if not is_group or command.invoke_without_command:
            yield prefix + name, command


COMMANDS = dict(commands())


def path_of(line: str) -> str:
    return max((path for path in COMMANDS if f"{line.strip()} ".startswith(f"{path} ")), key=len, default="")


def valid_texts(param: Param) -> Iterator[str]:
    for text in param.choices or SAMPLES:
        try:
            param.read(text)
        except UsageError:
            continue
        yield text


def test_every_command_has_a_place_or_a_reason() -> None:
    assert set(SHOWN_BY) <= set(PLACES)
    placed = {path_of(verb.command) for verb in VERBS}
    placed |= {path_of(line) for place in PLACES.values() for line in place.plain.split(";")} - {""}
    placed |= set(", ".join(SHOWN_BY.values()).split(", "))
    excused = set(", ".join(SHELL_ONLY.values()).split(", "))
    assert not placed & excused
    assert placed | excused == set(COMMANDS)


@pytest.mark.parametrize("verb", [v for v in VERBS if not v.only_opens], ids=lambda v: f"{v.name} {v.on}")
def test_the_command_line_takes_each_equivalent_command(verb: Verb[Any]) -> None:
    name = "a b; rm -rf"
    least = {param.name: next(valid_texts(param)) for param in verb.params if param.required}
    for more in [{}, *({param.name: text} for param in verb.params for text in valid_texts(param))]:
        line = verb.cli_command(name, Answers("ann", "it's", values=least | more)).removeprefix("gridctl ")
        path = path_of(line)
        parsed = COMMANDS[path].make_context(path, split(line.removeprefix(path))).params
        assert verb.on == FLEET or any(value in (name, (name,), [name]) for value in parsed.values()), line
        assert not parsed.get("yes") or parsed["reason"] == "it's", line


def test_the_keys_of_a_menu_differ_and_its_views_exist() -> None:
    for kind in {verb.on for verb in VERBS}:
        keys = [v.key for v in VERBS if v.on == kind or (v.on == FLEET and (v.views or kind == "node"))]
        assert len(keys) == len(set(keys)), f"a key repeats in the {kind} menu: {sorted(keys)}"
    assert {view for verb in VERBS for view in (*verb.views, *verb.opens.split()[:1])} <= set(PLACES)


def test_the_palette_finds_every_command_by_its_name() -> None:
    known = list(entries())
    for path in COMMANDS:
        assert any(path in entry.also for score, entry in find(path, known) if score >= EXACT), path
        assert all(find(word, known) for word in path.split()), path
