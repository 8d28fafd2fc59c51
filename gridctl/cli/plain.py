"""`gridctl tui --plain`: the console line by line, for screen readers, dumb terminals and pipes."""

import os
import shlex
import sys
from collections.abc import Callable

from gridctl.cli.exits import Exit
from gridctl.cli.output import emit, print_notice

_HELP = """\
current state: fleet, nodes, nodes FILTER, node NAME, jobs, job NAME, incidents, incident ID, spares, runs,
run ID, policy
FILTER uses the syntax of --where: nodes risk>60 & rack~=r1
other input runs as a gridctl command: swap plan NODE, incident ack ID --yes --reason TEXT, freeze, --help
quit or end of input exits; every command asks for confirmation before it changes anything
"""
#: Console command -> the gridctl command that prints the same view.
_ALIASES: dict[str, Callable[[list[str]], list[str]]] = {
    "nodes": lambda rest: ["nodes", *(["--where", " ".join(rest)] if rest else [])],
    "node": lambda rest: ["nodes", *rest],
    "job": lambda rest: ["jobs", *rest],
    "incident": lambda rest: ["incident", *(["show"] if len(rest) == 1 else []), *rest],
    "runs": lambda rest: ["run", "list", *rest],
    "run": lambda rest: ["run", *(["show"] if len(rest) == 1 else []), *rest],
    "policy": lambda rest: ["policy", *(rest or ["list"])],
}


def plain(run: Callable[[list[str]], object]) -> Exit:
    """Read commands until the input ends. `run` executes one and raises `SystemExit`."""
    os.environ["NO_COLOR"] = "1"
    print_notice("gridctl line mode. Type help to list commands. Output does not refresh automatically.")
    try:
        while line := _read_line():
            words = _split(line)
            if words[:1] in (["quit"], ["q"], ["exit"]):
                return Exit.OK
            if words == ["help"]:
                emit(_HELP)
            elif words:
                _run_command(run, words)
    except KeyboardInterrupt:
        return Exit.INTERRUPTED
    return Exit.OK


def command(words: list[str]) -> list[str]:
    """Translate a console or shell command into gridctl arguments."""
    words = words[1:] if words[0] == "gridctl" else words
    return _ALIASES[words[0]](words[1:]) if words and words[0] in _ALIASES else words


def _read_line() -> str:
    if sys.stdin.isatty():
        print("gridctl> ", end="", file=sys.stderr, flush=True)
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
        run(command(words))
    except SystemExit as ended:
        if ended.code:
            print_notice(f"exit code {ended.code}")
