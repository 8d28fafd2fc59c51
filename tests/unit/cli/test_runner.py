"""Commands that change something share one runner, and an action can get its command from it."""

import ast
import inspect
from dataclasses import replace
from pathlib import Path
from shlex import split
from types import SimpleNamespace

import pytest
import typer
from typer.testing import CliRunner

from gridctl.actions import planning
from gridctl.actions.registry import VERBS
from gridctl.actions.verb import FLEET, READ_ONLY, Answers, Param
from gridctl.cli import app as tree
from gridctl.cli import commands, runner
from gridctl.cli.app import root
from gridctl.cli.context import Console
from gridctl.errors import Refused, UsageError
from gridctl.home import Home
from support.samples.runbook_world import fleet, plan_for

#: It acts only on a fleet of its own, which read-only mode does not protect.
OWN_FLEET = "demo"


def leaves(group, prefix=""):
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from leaves(command, f"{prefix}{name} ")
        else:
            yield prefix + name, command


def test_every_command_with_yes_gets_it_from_the_runner():
    asking = {
        path: inspect.unwrap(command.callback)
        for path, command in leaves(typer.main.get_command(root))
        if any("--yes" in parameter.opts for parameter in command.params)
    }
    assert len(asking) > 60
    first = {path: next(iter(inspect.signature(f).parameters.values())) for path, f in asking.items()}
    assert {path for path, one in first.items() if one.annotation is not runner.Change} <= {OWN_FLEET}


def test_no_command_confirms_by_itself():
    for file in Path(commands.__file__).parent.glob("*.py"):
        tree = ast.parse(file.read_text(encoding="utf-8"))
        names = {getattr(node, "id", None) or getattr(node, "attr", None) for node in ast.walk(tree)}
        assert file.stem == OWN_FLEET or not names & {"consent", "check_can_confirm", "to_gate"}, file


@pytest.fixture
def invoke(tmp_path, monkeypatch):
    monkeypatch.setenv("GRIDCTL_HOME", str(tmp_path))

    def invoke(app, line, client=None, *, read_only=False):
        console = Console(Home.find(), read_only=read_only)
        console._client = client or SimpleNamespace()
        return CliRunner().invoke(app, split(line), obj=console)

    return invoke


def app_of(verb):
    app = typer.Typer()
    app.command()(runner.command_for(verb))
    return app


def test_a_generated_command_is_checked_confirmed_and_called_like_any_other(invoke):
    calls = []
    verb = replace(
        next(verb for verb in VERBS if verb.name == "cordon"),
        call=lambda _, name, gate, **values: calls.append((name, gate.yes, gate.reason, values)),
        params=(Param("count", "count", parse=int), Param.flag("hard", "hard", "--hard")),
    )
    app = app_of(verb)
    refused = [invoke(app, "n1 3 -y -r why", read_only=True), invoke(app, "n1 3")]
    assert [result.exception.code for result in refused] == ["read-only", "not-confirmed"]
    assert invoke(app, "n1 3 --yes").exit_code == 2
    assert isinstance(invoke(app, "n1 many -y -r why").exception, UsageError)
    assert calls == []
    assert invoke(app, "n1 3 --hard -y -r why").stderr == "n1: cordoned\n"
    assert calls == [("n1", True, "why", {"count": 3, "hard": True})]


def test_a_generated_command_that_only_looks_prints_data_in_read_only_mode(invoke):
    verb = replace(VERBS[0], on=FLEET, plans=False, level=READ_ONLY, call=lambda *_: "a\n\x1bb")
    result = invoke(app_of(replace(verb, result=lambda _, text: text)), "", read_only=True)
    assert result.stdout.startswith("a\n")
    assert "\x1b" not in result.stdout


def test_a_new_runbooks_action_brings_its_command(invoke):
    verb = replace(planning.FENCE, command="recover isolate {name}")
    app, plan, requests = typer.Typer(), plan_for(fleet()), []
    app.command("fence")(lambda: None)
    runner.add_missing_commands(app, "recover", [planning.FENCE, planning.SWAP, verb])
    assert [command.name for command in app.registered_commands] == ["fence", "isolate"]
    line = verb.cli_command("n2", Answers("ann", values={"rank": "1"})).removeprefix("gridctl recover ")
    client = SimpleNamespace(preview=lambda request: requests.append(request) or plan)
    assert plan.digest in invoke(app, f"{line} --dry-run", client, read_only=True).stdout
    assert [(request.runbook, request.node, request.rank) for request in requests] == [("fence", "n2", 1)]
    assert isinstance(invoke(app, f"{line} -y -r why", client, read_only=True).exception, Refused)


def test_a_line_in_the_catalog_gives_an_action_a_command(monkeypatch):
    monkeypatch.setitem(tree._COMMANDS, "fence-off", ("actions.nodes:CORDON", "Fence a node off."))
    command = tree._Commands()["fence-off"]
    assert command.help == "Fence a node off."
    assert [parameter.name for parameter in command.params] == ["subject", "yes", "reason"]
