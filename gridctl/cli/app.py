"""The command tree. Each command is defined in its group's module, which is imported on first use."""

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
from gridctl.cli.output import on_terminal, open_streams, print_notice
from gridctl.errors import GridctlError, Refused
from gridctl.home import Home

#: Task -> command -> ("module:name" in commands/, summary). With the summaries, `--help` imports no command.
_TASKS = {
    "Set up": {
        "init": ("trust:init", "Create a fleet: a private CA and your certificate."),
        "enroll": ("trust:enroll", "Add a node and print its one-time join token."),
        "grant": ("trust:grant", "Give a colleague a certificate."),
        "revoke": ("trust:revoke", "Revoke a node's or a person's certificates."),
        "watch": ("watch:watch", "Run the controller in this terminal."),
        "doctor": ("doctor:doctor", "Check the set-up and suggest fixes."),
    },
    "Monitor": {
        "tui": ("tui:tui", "Open the console."),
        "fleet": ("fleet:fleet", "Show the fleet at a glance."),
        "nodes": ("fleet:nodes", "List nodes and what runs on them."),
        "jobs": ("fleet:jobs", "List training jobs and their ranks."),
        "risk": ("risk:risk", "Show each node's failure risk and the recommended action."),
        "topology": ("topology:topology", "Show racks, switches and cooling zones."),
        "latency": ("topology:latency", "Measure the latency between nodes."),
    },
    "Handle an incident": {
        "incidents": ("incidents:incidents", "List open incidents."),
        "incident": ("incident:app", "Show, acknowledge, close or report an incident."),
        "diagnose": ("diagnose:diagnose", "Explain a log or a tool's output."),
        "collect": ("collect:collect", "Collect evidence from a node."),
        "swap": ("swap:app", "Move a node's ranks to spares while the job runs."),
        "recover": ("recover:app", "Recover a job that lost a rank, hangs or diverged."),
        "degrade": ("degrade:app", "Keep a slow or hot node in its job, with less load."),
        "reset": ("reset:app", "Reset an idle GPU or reboot an idle node."),
        "run": ("run:app", "Follow, abort, roll back or resume a run."),
        "freeze": ("freeze:freeze", "Stop all actions on the fleet or on a job."),
        "thaw": ("freeze:thaw", "End a freeze."),
    },
    "Protect a job": {
        "spares": ("spares:app", "List spares, and hold them as Slurm jobs."),
        "standby": ("standby:app", "Add, list or drop hot standbys."),
        "replicate": ("standby:replicate", "Keep snapshots of a job in other nodes' memory."),
        "checkpoint": ("checkpoint:app", "Take, verify and restore checkpoints."),
    },
    "Maintain nodes": {
        "maintain": ("maintain:app", "Plan and run a maintenance window."),
        "quarantine": ("quarantine:app", "Keep nodes out of service until they pass a test."),
        "uncordon": ("cordons:uncordon", "Return a repaired node to service."),
        "slurm": ("slurm:app", "Query and change Slurm's nodes, jobs and reservations."),
    },
    "Review history": {
        "ask": ("ask:ask", "Run a saved query on the history."),
        "sql": ("ask:sql", "Run SQL on the history."),
        "review": ("review:review", "Write a weekly review."),
        "audit": ("audit:app", "Verify the audit trail, and show who did what."),
        "journal": ("journal:app", "Verify the journal's hash chain."),
        "history": ("history:app", "Compact, export or import the history."),
    },
    "Tune alerts": {
        "notify": ("notify:app", "Test, inspect or silence notifications."),
        "policy": ("policy:app", "List the detection rules and explain one."),
        "record": ("record:record", "Record the fleet's telemetry to a file."),
        "replay": ("replay:replay", "Run the watchdog on a recording."),
        "simulate": ("simulate:simulate", "Generate a recording of a simulated fleet."),
        "detect": ("detect:app", "Score the watchdog on labelled recordings."),
    },
    "Learn": {
        "demo": ("demo:demo", "Fail a node of a real training job on this machine."),
        "help": ("about:app", "Explain exit codes."),
        "version": ("about:version", "Print the version."),
    },
}
_COMMANDS = {name: location for commands in _TASKS.values() for name, (location, _) in commands.items()}


class _Commands(Mapping[str, Any]):
    """Commands by name, loaded lazily: importing them all takes longer than most of them run."""

    def __init__(self) -> None:
        self._loaded: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._loaded:
            module, _, member = _COMMANDS[name].partition(":")
            file = import_module(f"gridctl.cli.commands.{module}")
            found = getattr(file, member)
            wrapper = typer.Typer(rich_markup_mode=None, pretty_exceptions_enable=False)
            if isinstance(found, typer.Typer):
                wrapper.add_typer(found, name=name)
            else:
                wrapper.command(name, cls=getattr(file, "OwnParsing", None))(found)
            self._loaded[name] = typer.main.get_group(wrapper).commands[name]
        return self._loaded[name]

    def __iter__(self) -> Iterator[str]:
        return iter(_COMMANDS)

    def __len__(self) -> int:
        return len(_COMMANDS)


class _Root(TyperGroup):
    def __init__(self, **attributes: Any) -> None:
        super().__init__(**attributes | {"commands": _Commands()})

    def format_commands(self, _context: Any, formatter: Any) -> None:
        width = max(map(len, _COMMANDS))
        for task, commands in _TASKS.items():
            with formatter.section(task):
                formatter.write_dl([(name.ljust(width), summary) for name, (_, summary) in commands.items()])


root = typer.Typer(
    name="gridctl",
    cls=_Root,
    invoke_without_command=True,
    rich_markup_mode=None,  # plain-text help avoids importing rich, and looks the same everywhere
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
    help="Keep long GPU training runs alive.\n\nMove a live job off a degraded node without losing a step.",
    epilog="Exit codes: gridctl help exit-codes. Full reference: docs/cli.md.",
)


def _print_version(requested: bool) -> None:
    if requested:
        print(f"gridctl {gridctl.__version__}")
        raise typer.Exit


@root.callback()
def _root(
    context: typer.Context,
    read_only: Annotated[
        bool, typer.Option("--read-only", help="Refuse all changes.", envvar=READ_ONLY)
    ] = False,
    version: Annotated[
        bool,
        typer.Option("--version", help="Print the version and exit.", callback=_print_version, is_eager=True),
    ] = False,
) -> None:
    context.obj = Console(Home.find(), read_only=read_only)
    context.meta["run"] = run  # for `tui --plain`
    context.call_on_close(context.obj.close)
    if context.invoked_subcommand is None:
        _run_without_command(context)


def _run_without_command(context: typer.Context) -> None:
    """Handle a bare `gridctl`: open the console on a terminal, otherwise print the help."""
    if not on_terminal():
        print(context.get_help(), file=sys.stderr)
        raise typer.Exit(Exit.USAGE)
    from gridctl.cli.commands.tui import tui

    tui(context)


def invoke() -> NoReturn:
    """Run the command in `sys.argv` and exit with a documented code."""
    open_streams()
    # Replace undecodable bytes: a freeze must not fail because of its --reason.
    sys.argv[1:] = [os.fsencode(word).decode(errors="replace") for word in sys.argv[1:]]
    run(sys.argv[1:])


def run(words: list[str]) -> NoReturn:
    """Run one command line. Raises `SystemExit` with a documented exit code."""
    try:
        root(args=words, prog_name="gridctl")
    except GridctlError as error:
        print_notice(f"gridctl: {error}")  # always one line, even if it quotes user input
        for note in getattr(error, "__notes__", ()):
            for line in note.splitlines():
                print_notice(line)
        if isinstance(error, Refused):
            for line in dict.fromkeys(
                f"  {b.code}: {b.text}" for b in error.blockers if b.text != error.text
            ):
                print_notice(line)
        sys.exit(code_for(error))
    except OSError as error:
        print_notice(
            f"gridctl: {error.strerror or error}" + (f": {error.filename}" if error.filename else "")
        )
        sys.exit(Exit.ERROR)
    sys.exit(Exit.OK)
