"""Every command has a place in the console or a reason, and every action's command is a real one."""

from collections.abc import Iterator
from shlex import split
from typing import Any

import pytest
import typer

from gridctl.actions.registry import VERBS
from gridctl.actions.verb import FLEET, Answers, Param, Verb
from gridctl.cli.app import root
from gridctl.errors import UsageError
from gridctl.tui.views.registry import PLACES

#: Commands that a view stands for, besides those that it names. test_frame.py opens every view.
SHOWN_BY = {
    "runbook": "run attach, recover apply, swap now",
    "node": "risk",
    "tenants": "tenant show",
    "checkpoints": "checkpoint show",
    "policy": "policy show, policy status, config validate",
    "audit": "audit verify, journal verify",
    "closed": "incident compare, replay",
}
REASONS = {
    "starts or stops what the console runs on": "init, watch, tui, controller start, controller stop",
    "chooses the console's controller": "context add, context use, context list, context remove",
    "handles a secret or a key, which a shared screen must not": "enroll, grant, revoke, team invite,"
    " backup create, backup verify, backup restore, checkpoint export, checkpoint rotate,"
    " checkpoint retire, keys split, keys unlock, keys lock, keys merge, keys replace-issuer,"
    " audit key, audit checkpoint",
    "sets up the controllers themselves": "ha enable, ha invite, ha join, ha forget, ha disable,"
    " deploy systemd, deploy prometheus",
    "writes files or streams for other programs": "deploy firewall,"
    " record, incident record, audit export, history export",
    "upkeep of the history's files": "history stats, history compact, history retain, history import",
    "works without a fleet": "diagnose, simulate, detect score, demo",
    "describes the command line": "version, help exit-codes, help man, help schema, config schema",
    "says what the header says: whether the controller answers, and may act": "controller status",
}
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
    excused = set(", ".join(REASONS.values()).split(", "))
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
        assert verb.on == FLEET or name in parsed.values() or (name,) in parsed.values(), line
        assert not parsed.get("yes") or parsed["reason"] == "it's", line


def test_the_keys_of_a_menu_differ_and_its_views_exist() -> None:
    for kind in {verb.on for verb in VERBS}:
        keys = [v.key for v in VERBS if v.on == kind or (v.on == FLEET and (v.views or kind == "node"))]
        assert len(keys) == len(set(keys)), kind
    assert {view for verb in VERBS for view in (*verb.views, *verb.opens.split()[:1])} <= set(PLACES)
