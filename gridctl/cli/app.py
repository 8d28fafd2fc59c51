"""The command tree. Each command is defined in its group's module, which is imported on first use."""

import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from importlib import import_module
from typing import Annotated, Any, NoReturn

import typer
from typer.core import TyperGroup

import gridctl
from gridagent.common.log_lines import GRIDCTL_LOG_LEVEL
from gridctl.actions.catalog import FIRST, TASKS
from gridctl.cli import pager
from gridctl.cli.context import READ_ONLY, Console
from gridctl.cli.exits import Exit, code_for
from gridctl.cli.failure import failure_as_json
from gridctl.cli.output import on_terminal, open_streams, print_notice
from gridctl.common import contexts
from gridctl.errors import ConfigError, GridctlError, Refused
from gridctl.home import Home

_COMMANDS = {name: entry for commands in TASKS.values() for name, entry in commands.items()}
#: These show the home's problems themselves, do not use the home, or must not be delayed.
_WITHOUT_WARNINGS = ("doctor", "config", "tui", "demo", "help", "version", "freeze", "launch")
#: These must work when the current context is broken.
_WITHOUT_CONTEXT = ("context", "demo", "help", "version", "launch")
#: These set a fleet up, or read only the files that they are given, also in the folder of a job.
_ABOUT_NO_JOB = ("init", "enroll", "deploy", "watch", "ha", "diagnose", "simulate", "rehearse")
#: What users of systemctl, kubectl and Slurm type first.
_SUGGESTIONS = {
    "status": "fleet",
    "top": "gpus",
    "ps": "jobs",
    "alerts": "incidents",
    "events": "incidents",
    "drain": "swap",
    "evacuate": "swap",
    "console": "tui",
    "repair": "fix",
}


NUMBER_MAX = 10**15
_ANY_SIZE = ("seed",)


def _prepared(command: Any) -> Any:
    """Make a command and its subcommands refuse absurd numbers, and let those that only read use a pager."""
    for parameter in command.params:
        if parameter.name not in _ANY_SIZE:
            parameter.callback = partial(_check_number, parameter.callback)
    is_action = any(parameter.name == "yes" for parameter in command.params)
    if command.callback and not is_action:  # an action must never wait for a pager
        command.callback = pager.allowed()(command.callback)
    for subcommand in getattr(command, "commands", {}).values():
        _prepared(subcommand)
    return command


def _check_number(then: Callable[..., Any] | None, context: Any, parameter: Any, value: Any) -> Any:
    """Refuse a number that would overflow in an agent or a job."""
    for number in value if isinstance(value, tuple | list) else (value,):
        if isinstance(number, int | float) and not abs(number) <= NUMBER_MAX:  # a range lets NaN pass
            raise typer.BadParameter(f"it must be a number of at most {NUMBER_MAX:.0e}")
    return then(context, parameter, value) if then else value


class _Commands(Mapping[str, Any]):
    """Commands by name, loaded lazily: importing them all takes longer than most of them run."""

    def __init__(self) -> None:
        self._loaded: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._loaded:
            source, summary = _COMMANDS[name]
            module, _, member = source.partition(":")
            if module.startswith("actions."):
                from gridctl.cli.runner import command_for

                file = import_module(f"gridctl.{module}")
                found: Any = command_for(getattr(file, member), summary)
            else:
                file = import_module(f"gridctl.cli.commands.{module}")
                found = getattr(file, member)
            wrapper = typer.Typer(rich_markup_mode=None, pretty_exceptions_enable=False)
            if isinstance(found, typer.Typer):
                wrapper.add_typer(found, name=name)
            else:
                wrapper.command(name, cls=getattr(file, "OwnParsing", None))(found)
            self._loaded[name] = _prepared(typer.main.get_group(wrapper).commands[name])
        return self._loaded[name]

    def __iter__(self) -> Iterator[str]:
        return iter(_COMMANDS)

    def __len__(self) -> int:
        return len(_COMMANDS)


class _Root(TyperGroup):
    def __init__(self, **attributes: Any) -> None:
        super().__init__(**attributes | {"commands": _Commands()})

    def parse_args(self, context: Any, args: list[str]) -> list[str]:
        context.meta["help"] = "--help" in args or "-h" in args
        context.meta["simulated"] = "--demo" in args
        context.meta["words"] = list(args)
        return super().parse_args(context, args)

    def resolve_command(self, context: Any, args: list[str]) -> Any:
        if args[0] in _SUGGESTIONS and not context.resilient_parsing:
            context.fail(f"No such command {args[0]!r}. Did you mean `gridctl {_SUGGESTIONS[args[0]]}`?")
        return super().resolve_command(context, args)

    def format_commands(self, _context: Any, formatter: Any) -> None:
        for task, commands in TASKS.items():
            _write_commands(formatter, task, commands)

    def format_options(self, context: Any, formatter: Any) -> None:
        _write_commands(formatter, "Start here", [name for name in FIRST if name in _COMMANDS])
        super().format_options(context, formatter)


def _write_commands(formatter: Any, title: str, names: Iterable[str]) -> None:
    width = max(map(len, _COMMANDS))
    with formatter.section(title):
        formatter.write_dl([(name.ljust(width), _COMMANDS[name][1]) for name in names])


root = typer.Typer(
    name="gridctl",
    cls=_Root,
    invoke_without_command=True,
    rich_markup_mode=None,  # plain-text help avoids importing rich, and looks the same everywhere
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
    help="Keep long GPU training runs alive.\n\nMove a live job off a degraded node without losing a step.",
    epilog="Exit codes: gridctl help exit-codes. Full reference: docs/reference/commands.md.",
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
    context_name: Annotated[
        str,
        typer.Option(
            "--context",
            help="Use this context's controller; `local` is this machine's.",
            envvar=contexts.VARIABLE,
            metavar="NAME",
        ),
    ] = "",
    version: Annotated[
        bool,
        typer.Option("--version", help="Print the version and exit.", callback=_print_version, is_eager=True),
    ] = False,
) -> None:
    shown: set[str] = set() if context.obj is None else context.obj
    home = Home.find()
    simulated = context.invoked_subcommand == "tui" and context.meta.get("simulated")
    if context.invoked_subcommand not in _WITHOUT_CONTEXT and not (context.meta.get("help") or simulated):
        home = _job_home(context, context_name) or home.in_context(context_name)
    # For the commands of --plain and the consoles of --serve.
    if context.invoked_subcommand == "tui" and home.job:
        os.environ[contexts.VARIABLE] = home.job.name
    elif context.invoked_subcommand == "tui" and (context_name or home.context):
        os.environ[contexts.VARIABLE] = home.context.name if home.context else contexts.LOCAL
    if context.invoked_subcommand == "demo":
        os.environ.pop(contexts.VARIABLE, None)  # its commands run in a home of their own
    if context.invoked_subcommand in ("tui", "demo"):
        os.environ[pager.VARIABLE] = ""  # they run commands, and keep the terminal
    context.obj = Console(home, read_only=read_only)
    context.meta["run"] = partial(run, shown=shown)  # for `tui --plain`
    context.call_on_close(context.obj.close)
    if context.invoked_subcommand is None:
        _run_without_command(context)
    elif context.invoked_subcommand not in _WITHOUT_WARNINGS and not (
        context.meta.get("help") or home.context
    ):
        context.call_on_close(_warn_of_config(context.obj.home, shown))


def _job_home(context: typer.Context, context_name: str) -> Home | None:
    """Return the home of the job of `gridctl launch` that the command is about, if it is about one."""
    if context.invoked_subcommand in _ABOUT_NO_JOB:
        return None
    from gridctl.client import launched

    jobs = launched.jobs_here()
    words = [word for word in context.meta["words"] if word != context.invoked_subcommand]
    if not jobs and (above := launched.jobs_here(looks_above=True)):
        home = Home.find()
        has_fleet = home.fleet_file.exists() or contexts.current(home.config) != contexts.LOCAL
        # The commands of a person with a fleet stay with it, unless they name a job above.
        jobs = above if not has_fleet or launched.named_by(above, [context_name, *words]) else []
    job = launched.choose(jobs, context_name, words)
    if job is None:
        return None
    is_about_all = context.invoked_subcommand in (None, "jobs", "tui")
    if len(jobs) > 1 and not (context_name or is_about_all or launched.named_by(jobs, words)):
        print_notice(f"showing the job {job.name}; `gridctl jobs` lists this folder's others")
    if not launched.has_keys(job):
        print_notice("without GRIDCTL_JOB_SECRET, only the job's history and output can be read")
    return launched.home_of(job)


SHOWN_MAX = 5


def _warn_of_config(home: Home, shown: set[str]) -> Callable[[], None]:
    """Print the warnings about the home's files that are not in `shown`, and add them to it.

    Returns a function to call when the command ends. It reports the unusable files that the command itself
    has not complained of.
    """
    if not os.path.isdir(home.config) or _checked(home):
        return lambda: None
    from gridctl.control.config_check import config_problems

    problems = config_problems(home)
    new = [text for text in problems.warnings if text not in shown]
    shown.update(new)
    for text in new[:SHOWN_MAX]:
        print_notice(f"gridctl: warning: {text}")
    if len(new) > SHOWN_MAX:
        print_notice(f"gridctl: warning: and {len(new) - SHOWN_MAX} more; `gridctl doctor` lists them")

    def at_end() -> None:
        failure = sys.exception()
        for text in problems.errors:
            if text not in shown and not (isinstance(failure, ConfigError) and text in str(failure)):
                print_notice(f"gridctl: warning: {text} (the file is not in force until this is fixed)")
            shown.add(text)

    return at_end


def _checked(home: Home) -> bool:
    """Return whether the controller has found these files in order; a large fleet.toml is slow to parse."""
    try:
        return home.checked_file.read_bytes() == home.config_stamp().encode()
    except OSError:
        return False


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
    if os.environ.get(GRIDCTL_LOG_LEVEL):  # most commands do without the time to import `logging`
        from gridagent.common.log_level import set_up_gridctl_log

        set_up_gridctl_log()
    # Replace undecodable bytes: a freeze must not fail because of its --reason.
    sys.argv[1:] = [os.fsencode(word).decode(errors="replace") for word in sys.argv[1:]]
    run(sys.argv[1:])


def run(words: list[str], shown: set[str] | None = None) -> NoReturn:
    """Run one command line. Raises `SystemExit` with a documented exit code.

    `shown` collects the warnings about the home's files, so that a series of commands prints each once.
    """
    with failure_as_json(words):
        _run(words, shown)


def _run(words: list[str], shown: set[str] | None) -> NoReturn:
    try:
        root(args=words, prog_name="gridctl", obj=shown)
    except GridctlError as error:
        _log_traceback(error)
        if isinstance(error, Refused) and error.is_of_plan and code_for(error) != Exit.NOT_FOUND:
            print_notice(f"verdict: NOT POSSIBLE ({error.code}); nothing was done")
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
        _log_traceback(error)
        print_notice(
            f"gridctl: {error.strerror or error}" + (f": {error.filename}" if error.filename else "")
        )
        sys.exit(Exit.ERROR)
    except MemoryError as error:
        _log_traceback(error)
        print_notice(
            "gridctl: out of memory: ask for less at once, or allow more memory (docs/reference/limits.md)"
        )
        sys.exit(Exit.ERROR)
    sys.exit(Exit.OK)


def _log_traceback(error: BaseException) -> None:
    """At debug level, print the error's traceback, with its causes."""
    if os.environ.get(GRIDCTL_LOG_LEVEL):
        import logging

        logging.getLogger("gridctl.cli").debug("the command failed", exc_info=error)
