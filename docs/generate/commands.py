"""The help of every command, the exit codes and the filter language."""

import argparse
import inspect
import os
import re
from collections.abc import Iterator
from typing import Any
from unittest import mock

import typer.main
from source import table

from gridagent import cli as agent
from gridagent.job.status import EXIT_LEFT, EXIT_REQUEUE
from gridctl.cli.app import root
from gridctl.cli.exits import MEANINGS
from gridctl.model.filter import parser

WIDTH = 100

_AGENT_EXITS = {
    0: "success",
    agent.EXIT_FAILED: "refused or failed; see stderr",
    2: "invalid command line",
    EXIT_REQUEUE: "the rank has given up waiting, and asks its scheduler to requeue the job",
    EXIT_LEFT: "the process has left a job that continues",
    agent.EXIT_INTERRUPTED: "interrupted",
}

_PAGE = """\
# Commands

[`gridctl`](#gridctl) queries the controller and prints the result. [`gridagent`](#gridagent) runs on the
nodes. Data goes to stdout, everything else to stderr.

* Every command that reads takes `-o table|json|yaml|csv`. `json` and `yaml` always include every field; `csv`
  has at least the table's columns, with raw values. A name's suffix gives its unit: `_s`, `_bytes`.
* `-o wide` is the table with all its columns, never truncated.
* `-o jsonpath=` takes kubectl's templates, such as `'{{range .items[*]}}{{.name}}{{"\\n"}}{{end}}'`, and
  applies them to what `-o json` prints. A list is also `.items`; a missing key prints nothing.
* With `-o json`, a command that fails before it has printed data prints its error on stdout too:
  `{{"error": {{"code": "no-spare", "text": "...", "exit_code": 3, "blockers": []}}}}`.
  Each blocker has a `code` and a `text`. The error's code is a [refusal's](refusal-codes.md), or else
  `usage`, `config`, `unknown` (no answer), `not-verified`, `internal` or `error`.
* `gridctl help schema` prints the JSON Schema of nodes, jobs, spares, incidents, plans, runs, checks and
  settings. Its `$id` ends in a version, within which keys are only added.
* `gridctl help man ~/.local/share/man` writes the man pages.
* Text from a node (log lines, host names, reasons) is escaped: a control character is printed as `\\x1b`.
* `--where EXPR` prints only the matching rows: see [Filters](#filters).
* `--watch` prints again on every change; with `-o json`, one JSON document per line.
* On a terminal, a command that changes something prompts for a name and a reason. Without a terminal, it
  requires `--yes --reason TEXT`. `--dry-run` shows what would be done, and leaves at most an audit line.
* Read-only mode: `--read-only`, `GRIDCTL_READ_ONLY=1`, or `read_only = true` under `[fleet]` in `fleet.toml`.
  A plan made in this mode or in a dry run is a preview: it opens no incident and cannot be applied.
* `NO_COLOR` and `TERM=dumb` are respected. Piped output has no colour, and its tables are not truncated.
* `gridctl --install-completion` sets up shell completion. Names of nodes, jobs, plans, runs and incidents
  come from the running controller, with a timeout of 300 ms.

See also the [variables](variables.md), and how to write [durations](configuration.md#durations),
[windows](configuration.md#windows) and [hostlists](configuration.md#hostlists).

## Exit codes

`gridctl` exits with one of these. A refusal also has a [code of its own](refusal-codes.md).

{exits}

`gridctl launch`, `gridagent exec` and `gridagent pod` otherwise pass on the status of their program.

{agent_exits}

## Filters

This is the syntax of `--where`, and of `/` in the console. Use the column names that `-o csv` prints: for
example, `epoch` for the GENERATION column. `gridctl ask` supports only column comparisons, and measures ages
from the end of the queried period.

{grammar}

{sections}
"""


def page() -> str:
    helps = [*_gridctl(typer.main.get_command(root), "gridctl"), *_gridagent()]
    return _PAGE.format(
        exits=table("gridctl | Meaning", ((int(code), text) for code, text in MEANINGS.items())),
        agent_exits=table("gridagent | Meaning", _AGENT_EXITS.items()),
        grammar=inspect.cleandoc(parser.__doc__).partition("\n\n")[2],
        sections="\n\n".join(_section(path, text) for path, text in helps),
    )


def _section(path: str, text: str) -> str:
    text = "\n".join(line.rstrip() for line in text.strip().splitlines())
    return f"##{'#' * path.count(' ')} {path}\n\n```text\n{text}\n```"


def _gridctl(command: Any, name: str, parent: Any = None) -> Iterator[tuple[str, str]]:
    context = typer.Context(command, parent, name, max_content_width=WIDTH, terminal_width=WIDTH)
    for parameter in command.params:
        _fix_notation(parameter, context)
    yield context.command_path, command.get_help(context)
    for word in getattr(command, "commands", {}):
        yield from _gridctl(command.commands[word], word, context)


def _fix_notation(parameter: Any, context: typer.Context) -> None:
    """Write a parameter the same in every release of typer, which names types in changing ways."""
    if (record := parameter.get_help_record(context)) is None:
        return
    term, text = record
    if parameter.param_type_name == "argument":
        name = parameter.metavar or parameter.name
        dots = "..." if parameter.nargs < 0 and not parameter.metavar else ""
        usage = f"{{{name}}}{dots}" if parameter.required else f"[{name}]{dots}"
        parameter.get_usage_pieces = lambda _: [usage]
        term = " ".join([name + dots, *re.findall(r"<[^>]*\|[^>]*>", term)])
        text = re.sub(r"\[\S*x[<>]\S*; ", "[", text)  # only later releases give an argument's range
    elif parameter.multiple:
        term = re.sub(r"<(?:list\[)?(\w+)(?:\]| range)>", lambda found: f"<{found[1].lower()}>", term)
    parameter.get_help_record = lambda _: (term, text)


class _Help(argparse.HelpFormatter):
    """The same in every terminal and release of Python, which wraps the usage in changing ways."""

    def __init__(self, prog: str) -> None:
        super().__init__(prog, width=WIDTH)

    def add_usage(self, usage: Any, actions: Any, groups: Any, prefix: Any = None) -> None:
        named = [action.metavar or action.dest.upper() for action in actions if not action.option_strings]
        super().add_usage(" ".join(["%(prog)s [OPTIONS]", *named]), actions, groups, "Usage: ")


def _gridagent() -> Iterator[tuple[str, str]]:
    with mock.patch.dict(os.environ, clear=True):  # the help shows $GRIDAGENT_HOME
        top = agent._parser()
    commands = top._subparsers._group_actions[0].choices
    width = max(map(len, commands))
    listed = "\n".join(f"  {name:{width}}  {one.description}" for name, one in commands.items())
    yield "gridagent", f"Usage: gridagent COMMAND\n\n{top.description}\n\nCommands:\n{listed}"
    for one in commands.values():
        one.formatter_class = _Help
        yield one.prog, one.format_help()
