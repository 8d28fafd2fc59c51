"""The command tree. Every command is a function of its group's file, imported when it is asked for."""

import os
import sys
from collections.abc import Iterator, Mapping
from importlib import import_module
from typing import Annotated, Any, NoReturn

import typer
from typer.core import TyperGroup

import gridctl
from gridctl.cli.context import READ_ONLY, Console
from gridctl.cli.exits import Exit, code_for
from gridctl.cli.output import on_terminal, open_streams, say
from gridctl.errors import GridctlError, Refused
from gridctl.home import Home

#: Every command in the order of the help, and the function or group that it is.
_COMMANDS = {
    "init": "trust:init",
    "enroll": "trust:enroll",
    "grant": "trust:grant",
    "revoke": "trust:revoke",
    "fleet": "fleet:fleet",
    "nodes": "fleet:nodes",
    "jobs": "fleet:jobs",
    "spares": "spares:app",
    "topology": "topology:topology",
    "latency": "topology:latency",
    "freeze": "freeze:freeze",
    "thaw": "freeze:thaw",
    "uncordon": "cordons:uncordon",
    "replicate": "standby:replicate",
    "incidents": "incidents:incidents",
    "ask": "ask:ask",
    "sql": "ask:sql",
    "diagnose": "diagnose:diagnose",
    "risk": "risk:risk",
    "review": "review:review",
    "collect": "collect:collect",
    "record": "record:record",
    "replay": "replay:replay",
    "simulate": "simulate:simulate",
    "demo": "demo:demo",
    "watch": "watch:watch",
    "tui": "tui:tui",
    "doctor": "doctor:doctor",
    "version": "about:version",
    "swap": "swap:app",
    "recover": "recover:app",
    "standby": "standby:app",
    "checkpoint": "checkpoint:app",
    "slurm": "slurm:app",
    "maintain": "maintain:app",
    "quarantine": "quarantine:app",
    "degrade": "degrade:app",
    "reset": "reset:app",
    "run": "run:app",
    "incident": "incident:app",
    "journal": "journal:app",
    "audit": "audit:app",
    "notify": "notify:app",
    "history": "history:app",
    "policy": "policy:app",
    "detect": "detect:app",
    "help": "about:app",
}


class _Commands(Mapping[str, Any]):
    """The commands by name. To import them all takes longer than most of them run."""

    def __init__(self) -> None:
        self._made: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._made:
            module, _, member = _COMMANDS[name].partition(":")
            room = import_module(f"gridctl.cli.commands.{module}")
            found = getattr(room, member)
            maker = typer.Typer(rich_markup_mode=None, pretty_exceptions_enable=False)
            if isinstance(found, typer.Typer):
                maker.add_typer(found, name=name)
            else:
                maker.command(name, cls=getattr(room, "OwnParsing", None))(found)
            self._made[name] = typer.main.get_group(maker).commands[name]
        return self._made[name]

    def __iter__(self) -> Iterator[str]:
        return iter(_COMMANDS)

    def __len__(self) -> int:
        return len(_COMMANDS)


class _Root(TyperGroup):
    def __init__(self, **attributes: Any) -> None:
        super().__init__(**attributes | {"commands": _Commands()})


root = typer.Typer(
    name="gridctl",
    cls=_Root,
    invoke_without_command=True,
    rich_markup_mode=None,  # help is plain text: it costs no import of rich, and reads the same everywhere
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
    help="Keep long GPU training runs alive: a degraded node leaves a live job, and no step is lost.",
    epilog="Exit codes: gridctl help exit-codes. Everything else: docs/cli.md.",
)


def _tell_version(asked: bool) -> None:
    if asked:
        print(f"gridctl {gridctl.__version__}")
        raise typer.Exit


@root.callback()
def _root(
    context: typer.Context,
    read_only: Annotated[
        bool, typer.Option("--read-only", help="Refuse whatever would change something.", envvar=READ_ONLY)
    ] = False,
    version: Annotated[
        bool,
        typer.Option("--version", help="Say which gridctl this is.", callback=_tell_version, is_eager=True),
    ] = False,
) -> None:
    context.obj = Console(Home.find(), read_only=read_only)
    context.call_on_close(context.obj.close)
    if context.invoked_subcommand is None:
        _alone(context)


def _alone(context: typer.Context) -> None:
    """`gridctl` and no more: the console where it can be shown, else the help."""
    if not on_terminal():
        print(context.get_help(), file=sys.stderr)
        raise typer.Exit(Exit.USAGE)
    from gridctl.cli.commands.tui import tui

    tui(context)


def invoke() -> NoReturn:
    """Runs the command line of this process and ends it with a documented exit code."""
    open_streams()
    # Bytes that are no text stay visible and harm nothing: a freeze must not fail over its reason.
    sys.argv[1:] = [os.fsencode(word).decode(errors="replace") for word in sys.argv[1:]]
    run(sys.argv[1:])


def run(words: list[str]) -> NoReturn:
    """Runs one command line. Raises `SystemExit` with a documented exit code."""
    try:
        root(args=words, prog_name="gridctl")
    except GridctlError as error:
        say(f"gridctl: {error}")  # one line, whatever somebody has typed
        for note in getattr(error, "__notes__", ()):
            for line in note.splitlines():
                say(line)
        if isinstance(error, Refused):
            for line in dict.fromkeys(
                f"  {b.code}: {b.text}" for b in error.blockers if b.text != error.text
            ):
                say(line)
        sys.exit(code_for(error))
    except OSError as error:
        say(f"gridctl: {error.strerror or error}" + (f": {error.filename}" if error.filename else ""))
        sys.exit(Exit.ERROR)
    sys.exit(Exit.OK)
