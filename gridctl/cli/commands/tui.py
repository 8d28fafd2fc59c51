"""`gridctl tui`: the console."""

import gc
import os
import select
import shutil
import signal
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import closing
from dataclasses import replace
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from gridctl.cli.confirm import who
from gridctl.cli.context import READ_ONLY, Console
from gridctl.cli.output import on_terminal, print_notice
from gridctl.client.spawn import Connector
from gridctl.errors import ConfigError, UsageError
from gridctl.home import Home

if TYPE_CHECKING:
    from gridctl.client.api import Client
    from gridctl.demo.simulation import Simulation
    from gridctl.model.display.live import Live
    from gridctl.model.policy import Policy
    from gridctl.replay.player import SeekableReplay
    from gridctl.tui.data.replay import Player
    from gridctl.tui.settings.preferences import Connection, Preferences

_PR_SET_PDEATHSIG = 1
#: Allocations between garbage collections. Python's default of 700 causes a dozen collections per repaint;
#: at 50,000 one collection exceeds the latency budget of a key press.
_GC_OBJECTS = 10_000
#: GIL switch interval. At the default 5 ms, the input and output threads wait that long several times a key.
_SWITCH_S = 0.0005


def _serve(context: typer.Context, port: int, theme: str, replay: str, *, ascii: bool, demo: bool) -> None:  # noqa: A002
    try:
        from gridctl.tui.serve import serve
    except ImportError as error:
        raise UsageError("--serve needs an extra: run `pip install '.[serve]'` in a gridctl clone") from error

    arguments = [*(["--theme", theme] if theme else []), *(["--replay", replay] if replay else [])]
    if ascii:
        arguments.append("--ascii")
    if demo:
        arguments.append("--demo")
    console = Console.of(context)
    if console.read_only_flag if demo else console.read_only:
        os.environ[READ_ONLY] = "1"
    serve(port, arguments, lambda url: print_notice(f"anyone with this address can use the console: {url}"))


def _die_with_parent() -> None:
    """Exit when the parent process does: without its server, the console would spin forever."""
    import ctypes

    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def _die_with_terminal() -> None:
    """Exit when the terminal hangs up: nothing is left to restore, and Textual would spin forever trying."""
    watched = select.poll()
    watched.register(sys.stdin, select.POLLHUP)
    if any(events & select.POLLHUP for _, events in watched.poll()):
        os._exit(128 + signal.SIGHUP)


def require_terminal() -> None:
    """Raise `UsageError` if there is no terminal for the console."""
    if not on_terminal():
        raise UsageError(
            "the console needs a terminal; for a pipe or dumb terminal, use `gridctl tui --plain`"
        )


def tui(
    context: typer.Context,
    theme: Annotated[
        str,
        typer.Option(
            help="Set the theme. One of dark, light, high-contrast, colour-blind, mono, sixteen, or your own."
        ),
    ] = "",
    mouse: Annotated[bool, typer.Option("--mouse", help="Enable the mouse.")] = False,
    replay: Annotated[
        str, typer.Option(help="Start by replaying a recording or an incident.", metavar="FILE|INCIDENT")
    ] = "",
    serve: Annotated[
        bool, typer.Option("--serve", help="Serve to a browser on this machine, behind a printed token.")
    ] = False,
    port: Annotated[
        int, typer.Option(min=0, max=65535, help="Set the port for --serve; 0 picks a free one.")
    ] = 0,
    plain: Annotated[
        bool, typer.Option("--plain", help="Use line mode, for screen readers, dumb terminals and pipes.")
    ] = False,
    ascii: Annotated[  # noqa: A002 (matches the option's name)
        bool, typer.Option("--ascii", help="Draw with ASCII only; automatic without UTF-8.")
    ] = False,
    demo: Annotated[
        bool,
        typer.Option("--demo", help="Open a simulated fleet; needs no set-up and leaves nothing behind."),
    ] = False,
) -> None:
    """Open the console.

    Shows the fleet, nodes, jobs, incidents, spares and runs live. It starts read-only: press A to enable
    actions, each of which needs confirmation, and ? to list the keys. Custom themes are TOML files in the
    `themes` directory next to fleet.toml; custom key bindings go in `keys.toml`, also next to fleet.toml.
    """
    if serve and plain:
        raise UsageError("--serve and --plain cannot be used together")
    if demo and (plain or replay):
        raise UsageError("--demo cannot be used with --plain or --replay; `gridctl demo` prints plain lines")
    if plain:
        from gridctl.cli.plain import plain as line_by_line

        raise typer.Exit(line_by_line(context.meta["run"]))
    if serve:
        _serve(context, port, theme, replay, ascii=ascii, demo=demo)
        return
    if os.environ.get("TEXTUAL_DRIVER", "").endswith(":WebDriver"):
        _die_with_parent()
    else:
        require_terminal()
        threading.Thread(target=_die_with_terminal, name="hang-up", daemon=True).start()
        for name in ("COLUMNS", "LINES"):  # if a shell exports them, Textual would never see a resize
            os.environ.pop(name, None)
    if demo:
        from gridctl.demo.simulation import Simulation

        os.environ["PYTHON_KEYRING_BACKEND"] = "keyring.backends.fail.Keyring"  # or the audit asks the user's
        with Simulation() as simulation:
            console = Console(simulation.home, read_only=Console.of(context).read_only_flag)
            raise typer.Exit(_show(console, theme, "", simulation, mouse=mouse, ascii=ascii))
    raise typer.Exit(_show(Console.of(context), theme, replay, mouse=mouse, ascii=ascii))


class _Listener:
    """The controller's live feed. With `prefetch`, the first update is fetched while Textual is imported."""

    def __init__(self, connect: "Callable[[], Client]", *, prefetch: bool) -> None:
        self._connect = connect
        self._first: Future[Iterator[Live]] | None = Future() if prefetch else None
        if self._first:
            threading.Thread(target=self._fetch_first, args=(self._first,), name="ahead", daemon=True).start()

    def __call__(self) -> "Iterator[Live]":
        first, self._first = self._first, None
        return first.result() if first else self._lines()

    def _lines(self) -> "Iterator[Live]":
        with self._connect() as controller:
            yield from controller.live()

    def _fetch_first(self, future: "Future[Iterator[Live]]") -> None:
        lines = self._lines()
        try:
            future.set_result(chain(iter(list(islice(lines, 1))), lines))  # iter(): chain would retain a list
        except Exception as error:
            future.set_exception(error)


def _show(
    console: Console,
    theme: str,
    replay: str,
    simulation: "Simulation | None" = None,
    *,
    mouse: bool,
    ascii: bool,  # noqa: A002
) -> int:
    os.environ.setdefault("TEXTUAL_ANIMATIONS", "none")  # read when Textual is imported
    os.environ.setdefault("TEXTUAL_FPS", "240")  # a key waits for the next frame; idle frames are not drawn
    gc.disable()  # imports create no garbage
    sys.setswitchinterval(_SWITCH_S)
    connect: Callable[[], Client] = simulation.connect if simulation else Connector(console.home)
    listen = _Listener(connect, prefetch=not replay)
    from gridctl.tui.app import ConsoleApp, known_keys
    from gridctl.tui.settings.keys import keymap
    from gridctl.tui.settings.preferences import Connection, Preferences, SavedLayouts
    from gridctl.tui.settings.themes import themes

    gc.freeze()  # imported objects are permanent: skip them, so that collections do not delay keys
    gc.set_threshold(_GC_OBJECTS)
    gc.enable()
    known = themes(console.home.personal / "themes")
    if theme and theme not in known:
        raise UsageError(f"unknown theme {theme!a}; available: {', '.join(known)}")

    if simulation:
        simulation.connect().close()  # its configuration is written by now
    keys_file = console.home.personal / "keys.toml"  # checking it imports every view
    personal = Preferences(
        who=who(),
        simulated=simulation is not None,
        theme=theme,
        saved_layouts=SavedLayouts(console.home.state / "console.json"),
        keys=keymap(keys_file, known_keys()) if os.path.lexists(keys_file) else {},
        ascii=ascii or "utf" not in (sys.stderr.encoding or "").casefold(),
    )
    preferences = _about_home(personal, console)
    if console.home.job:
        first = Connection(listen, connect, preferences)
        preferences = _FolderConnections(console, first).first.preferences
    app = ConsoleApp(listen, connect, known, preferences, preferences.play(replay) if replay else None)
    app.run(mouse=mouse)
    return app.return_code or 0


def _about_home(personal: "Preferences", console: Console) -> "Preferences":
    """Add what depends on the console's home."""

    def policy() -> "Policy":
        from gridctl.control.hosted import config

        return config.policy(console.home)

    def problems() -> list[str]:
        from gridctl.control.hosted import config

        return config.problems(console.home)

    return replace(
        personal,
        home=console.home,
        why_not=console.read_only_reason,
        context=console.home.context.name if console.home.context else "",
        is_bare=not (console.home.context or console.home.job or console.home.fleet_file.exists()),
        policy=policy,
        problems=problems,
        play=lambda what: open_player(console.home, what),
    )


class _FolderConnections:
    """The connections to the jobs of a folder. Each is kept, since an ended job's needs a process."""

    def __init__(self, console: Console, first: "Connection") -> None:
        assert console.home.job
        self._top = console.home.job.top
        self._is_read_only = console.read_only_flag
        self._known: dict[tuple[str, str], Connection] = {}
        self.first = self._keep(console.home, first)

    def _attach(self, name: str) -> "Connection":
        from gridctl.client import folder_jobs, launched

        try:
            job = folder_jobs.find(self._top, name)
            home = launched.home_of(job)
            if known := self._known.get((name, self._how_ended(home))):
                return known
            connect = Connector(home)
            preferences = _about_home(self.first.preferences, Console(home, read_only=self._is_read_only))
            return self._keep(
                home, type(self.first)(_Listener(connect, prefetch=False), connect, preferences)
            )
        except OSError as error:
            raise ConfigError(f"cannot read the job {name}: {error.strerror}") from error

    def _keep(self, home: Home, connection: "Connection") -> "Connection":
        assert home.job
        ended = self._how_ended(home)
        preferences = replace(connection.preferences, attach=self._attach, ended=ended)
        kept = self._known[home.job.name, ended] = connection._replace(preferences=preferences)
        return kept

    @staticmethod
    def _how_ended(home: Home) -> str:
        """Return "" for a job whose controller the home reaches."""
        from gridctl.client import folder_jobs
        from gridctl.model.display.job_summary import DIVERGED, FAILED, FINISHED

        if home.context or home.job is None:
            return ""
        summary = folder_jobs.current(home.job)
        step = "" if summary.step is None else f" at step {summary.step}"
        verb = "has" if summary.state in (FINISHED, DIVERGED, FAILED) else "is"
        return f"job {summary.name} {verb} {summary.state}{step}" + (
            f": {summary.note}" if summary.note else ""
        )


def open_player(home: Home, what: str) -> "Player":
    """Return a player for a file or an incident ID. Raises `GridctlError`."""
    from gridctl.tui.data.replay import Player

    path = Path(os.path.expanduser(what))  # unlike Path.expanduser, leaves an unknown ~user unchanged
    try:
        if path.exists() or not what.startswith("i-"):
            return Player(_story(home, path), path.name)
        return _incident_player(home, what)
    except OSError as error:
        raise ConfigError(f"{error.filename or path}: {error.strerror or error}") from error


def _incident_player(home: Home, incident: str) -> "Player":
    """Play an incident from a temporary file, kept until playback ends because rewinding rereads it."""
    from gridctl.control.hosted.reports import write_recording
    from gridctl.ports.recording.reader import Recording
    from gridctl.replay.player import is_telemetry
    from gridctl.tui.data.replay import Player

    folder = Path(tempfile.mkdtemp(prefix="gridctl-"))
    try:
        _, lacking = write_recording(home, incident, folder / "incident.jsonl")
        with closing(Recording(folder / "incident.jsonl")) as recording:
            if not any(map(is_telemetry, recording.records())):
                raise ConfigError(f"nothing to replay: no telemetry of {incident} is stored; see its report")
        story = _story(home, folder / "incident.jsonl")
    except BaseException:
        shutil.rmtree(folder)
        raise
    gaps = [gap for gap in lacking if gap.endswith("stored for that period")]
    note = gaps[0] if gaps else ""
    return Player(story, incident, note=note, done=lambda: shutil.rmtree(folder, ignore_errors=True))


def _story(home: Home, path: Path) -> "SeekableReplay":
    from gridctl.config.files import detect_policy
    from gridctl.control.hosted import config
    from gridctl.replay.player import SeekableReplay

    return SeekableReplay(path, detect_policy(config.policy(home)))
