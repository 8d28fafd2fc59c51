"""`gridctl tui --plain`: the console line by line, for screen readers, dumb terminals and pipes."""

import os
import select
import shlex
import sys
from collections.abc import Callable

from gridctl.actions.catalog import PLACES, TASKS
from gridctl.cli.exits import Exit
from gridctl.cli.output import emit, print_notice

_SIGNAL_CHECK_S = 0.2
_HELP = """\
nodes FILTER lists the matching nodes; a leading colon, as in the console, is optional
FILTER uses the syntax of --where: nodes risk>60 & rack~=r1
other input runs as a gridctl command: swap plan NODE, incident ack ID --yes --reason TEXT, freeze, --help
quit or end of input exits; every command asks for confirmation before it changes anything
"""
#: Console commands whose gridctl command depends on their arguments. The others are `Place.plain`.
_ALIASES: dict[str, Callable[[list[str]], list[str]]] = {
    "nodes": lambda rest: ["nodes", *(["--where", " ".join(rest)] if rest else [])],
    "node": lambda rest: ["nodes", *rest],
    "job": lambda rest: ["jobs", *rest],
    "incident": lambda rest: ["incident", *(["show"] if len(rest) == 1 else []), *rest],
    "run": lambda rest: ["run", *(["show"] if len(rest) == 1 else []), *rest],
    "policy": lambda rest: ["policy", *(rest or ["list"])],
}


def plain(run: Callable[[list[str]], object]) -> Exit:
    """Read commands until the input ends. `run` executes one and raises `SystemExit`."""
    os.environ["NO_COLOR"] = "1"
    print_notice("gridctl line mode. Type help to list commands. Output does not refresh automatically.")
    try:
        while line := _read_line():
            words = _split(line.strip().removeprefix(":"))
            if words[:1] in (["quit"], ["q"], ["exit"]):
                return Exit.OK
            if words in (["help"], ["?"]):
                emit(_views() + _HELP)
            elif words:
                for arguments in commands(words):
                    _run_command(run, arguments)
    except KeyboardInterrupt:
        return Exit.INTERRUPTED
    return Exit.OK


def commands(words: list[str]) -> list[list[str]]:
    """Translate a console or shell command into the arguments of one or more gridctl commands."""
    name, *rest = words
    if name == "gridctl":
        return [rest]
    if name in _ALIASES:
        return [_ALIASES[name](rest)]
    place = PLACES.get(name)
    if place is None or (rest and any(name in task for task in TASKS.values())):
        return [words]
    return [_filled(template.split(), rest) for template in place.plain.split(";")]


def _filled(template: list[str], rest: list[str]) -> list[str]:
    """Put the subject in place of `{}`, or else at the end, where it replaces a request for help."""
    if any("{}" in word for word in template):
        return [*(word.replace("{}", "".join(rest[:1])) for word in template), *rest[1:]]
    return [*(word for word in template if not (rest and word == "--help")), *rest]


def _views() -> str:
    return "".join(
        f"{name}{' NAME' if place.about else ''}: {place.text}\n" for name, place in PLACES.items()
    )


def _read_line() -> str:
    if sys.stdin.isatty():
        print("gridctl> ", end="", file=sys.stderr, flush=True)
        # A Ctrl-C that comes just before a read, or that another thread receives, does not interrupt the
        # read. Python acts on it only between two calls.
        while not select.select([sys.stdin], [], [], _SIGNAL_CHECK_S)[0]:
            pass
    return sys.stdin.readline()


def _split(line: str) -> list[str]:
    """Split a line like a shell, except after `nodes`: shell syntax does not apply to its filter."""
    words = line.split()
    if words[:1] == ["nodes"]:
        return words
    try:
        return shlex.split(line)
    except ValueError as error:
        print_notice(f"{line.strip()[:60]!a}: {error}")
        return []


def _run_command(run: Callable[[list[str]], object], words: list[str]) -> None:
    try:
        run(words)
    except SystemExit as ended:
        if ended.code:
            print_notice(f"exit code {ended.code}")
