"""The console app: navigation between views, the global keys, and the prompt."""

import asyncio
import os
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, ClassVar

from textual import events
from textual.app import App, ComposeResult
from textual.binding import Binding, BindingType
from textual.command import Provider
from textual.filter import LineFilter
from textual.screen import ModalScreen
from textual.theme import Theme
from textual.widget import Widget

from gridagent.common.plural import plural
from gridctl.actions.catalog import HOME, PLACES
from gridctl.errors import UsageError
from gridctl.model.display.live import FleetPicture, Live
from gridctl.tui.actions.commands import Commands
from gridctl.tui.actions.confirm import Confirm
from gridctl.tui.actions.flow import ActionFlow
from gridctl.tui.actions.palette import PaletteProvider
from gridctl.tui.bindings import ACTIONS, BINDINGS, LOCAL, REPLAY_HINTS, hints, taken_by_view
from gridctl.tui.data.feed import in_thread
from gridctl.tui.data.navigation import Trail
from gridctl.tui.data.replay import Player
from gridctl.tui.frame.footer import Footer, Status
from gridctl.tui.frame.tabs import Tabs
from gridctl.tui.live import NO_REPLAY, LiveApp
from gridctl.tui.settings.keys import bindings, key_word
from gridctl.tui.settings.preferences import Preferences
from gridctl.tui.settings.themes import DEFAULT, MONO
from gridctl.tui.terminal.features import AsciiFilter, Colourless, copy, toggle_mouse
from gridctl.tui.views.base import Change, View
from gridctl.tui.views.chooser import Chooser
from gridctl.tui.views.detail import Page, PageView
from gridctl.tui.views.help import HelpView
from gridctl.tui.widgets.heatmap import Heat
from gridctl.tui.widgets.prompt import Line
from gridctl.tui.widgets.scroll import CoveredScreen
from gridctl.tui.widgets.table import Table
from gridctl.tui.widgets.text import short

if TYPE_CHECKING:
    from gridctl.client.api import Client

_CRUMB_CELLS = 24
#: In a folder of `gridctl launch`, the console opens on this view, and shows it in place of the jobs.
_FOLDER, _LAUNCHED = "folder", "launched"
#: On a machine without a fleet or such a folder, the console opens on this view.
_RUNNING = "running"


def view_class(name: str) -> type[View]:
    """Import a view's class. Raises `KeyError` for an unknown name."""
    module, _, class_name = PLACES[name].source.partition(":")
    kind: type[View] = getattr(import_module(f"gridctl.tui.views.{module}"), class_name)
    return kind


class Views(Mapping[str, View]):
    """All views by name. Looking one up creates it."""

    def __init__(self) -> None:
        self._created: dict[str, View] = {}

    def __getitem__(self, name: str) -> View:
        if name not in self._created:
            self._created[name] = view_class(name)()
        return self._created[name]

    def __contains__(self, name: object) -> bool:
        return name in PLACES

    def __iter__(self) -> Iterator[str]:
        return iter(PLACES)

    def __len__(self) -> int:
        return len(PLACES)


class ConsoleApp(LiveApp, inherit_bindings=False):
    """The console.

    Args:
        listen: Yields the controller's updates; see `Feed`.
        client: Creates a controller client for use in one thread.
        themes: Themes by name; `preferences` selects one.
        player: A replay to show at start instead of the live fleet.
        clock: Returns seconds.
    """

    COMMANDS: ClassVar[set[type[Provider] | Callable[[], type[Provider]]]] = {PaletteProvider}
    CSS = """
    Screen { overflow: hidden; layers: default above; }
    .tiny #tabs { display: none; }
    #line { display: none; height: 1; border: none; padding: 0; layer: above; dock: bottom; offset-y: -1; }
    """
    VERTICAL_BREAKPOINTS = [(0, "tiny"), (12, "framed")]
    BINDINGS: ClassVar[list[BindingType]] = [*BINDINGS]

    def __init__(
        self,
        listen: Callable[[], Iterator[Live]],
        client: "Callable[[], Client]",
        themes: Mapping[str, Theme],
        preferences: Preferences | None = None,
        player: Player | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        super().__init__(listen, client, preferences or Preferences(), player, clock)
        self.action_flow = ActionFlow(self, self.preferences.who, self.preferences.why_not)
        self.commands = Commands(self, self.action_flow)
        self._tabs, self._footer = Tabs(self.action_view), Footer(id="foot")
        self._line = Line(self.commands.complete, lambda: self.current_view.read_ahead(), self._submitted)
        first = _FOLDER if self.preferences.attach else _RUNNING if self.preferences.is_bare else HOME
        self._trail = Trail((HOME if player else first, ""))
        self._message = self.preferences.saved_layouts.problem
        self.themes = themes  #: Textual's own have no colours for states
        for theme in themes.values():
            self.register_theme(theme)
        self.theme = self.preferences.theme or (MONO if os.environ.get("NO_COLOR") else DEFAULT)
        self.views: Mapping[str, View] = Views()

    def get_theme_variable_defaults(self) -> dict[str, str]:
        """Return the CSS variables that our widgets need before one of our themes is active."""
        states = dict.fromkeys(("good", "warn", "bad", "blind", "dim"), "#808080")
        return states | {f"heat-{level}": "#404040" for level in range(8)}

    def get_line_filters(self) -> Sequence[LineFilter]:
        """Return the filters applied to all terminal output."""
        colour_filters: list[LineFilter] = [Colourless()] if os.environ.get("NO_COLOR") else []
        return [*super().get_line_filters(), *colour_filters, *([AsciiFilter()] if View.ascii else [])]

    def get_default_screen(self) -> CoveredScreen:
        """Return the screen that holds everything but the dialogs."""
        return CoveredScreen(id="_default")

    def compose(self) -> ComposeResult:
        yield from (self._header, self._tabs, self._stage, self._line, self._footer)

    async def on_mount(self) -> None:
        loop = asyncio.get_running_loop()
        # Exit cleanly to restore the terminal. Not in a browser: it has none, and its driver would not end.
        for number in () if self.is_web else (signal.SIGTERM, signal.SIGHUP):
            loop.add_signal_handler(number, partial(self.exit, return_code=128 + number))
        self.set_keymap(dict(self.preferences.keys))
        View.ascii = self.preferences.ascii
        await self._mount_current()
        self.call_after_refresh(
            in_thread, self, self.preferences.problems, self._report_problems, self._show_error
        )
        self._feed.start()
        self.set_interval(1.0, self.show_age)
        self.show_age()

    def on_resize(self) -> None:
        self.call_later(self._show_tabs)
        self.call_later(self.show_age)

    async def on_event(self, event: events.Event) -> None:
        """Handle an event. Input waits for a view that is being opened, since it is meant for that one."""
        if isinstance(event, events.InputEvent):
            self._key_priority.pressed()
            await self._mount_current()
        if not (isinstance(event, events.Key) and await handle_key_now(self, event)):
            await super().on_event(event)

    def _follow(self, player: Player | None) -> None:
        super()._follow(player)
        self.action_flow.disarm()
        self.go(HOME)
        self.say(player.note if player else "")

    # Header, tabs and footer

    def show_age(self) -> None:
        """Update the header and the footer."""
        self._show_header(self.action_flow.arming.left_s, replayable=self.current_view.replayable)
        self.show_footer()

    def _show_tabs(self) -> None:
        """Mark the visible view's tab, or that of the view from which its subject was opened."""
        names = (name for name, _ in reversed(self._trail.crumbs) if not PLACES[name].about)
        name = next(names, "")
        self._tabs.show(
            "jobs" if name == _FOLDER and self.preferences.attach else name, self.preferences.keys
        )

    def show_footer(self) -> None:
        """Update the footer and the view's frame."""
        view = self.current_view
        if view not in self._stage.views or not self.is_running:
            return
        notice = view.empty_text()
        if notice and self.picture.health is None:
            notice = "No data yet: no controller has responded."
        self._stage.describe(view, self._trail.at[1], notice)
        crumbs = " > ".join(
            name if name == "help" else short(about, _CRUMB_CELLS) or name
            for name, about in self._trail.crumbs
        )
        first = REPLAY_HINTS if self.player else {"replay.pause": "resume"} if self.paused else {}
        if not self.player and self.action_flow.has_fix():
            first = {**first, "console.fix": "fix"}
        (help_key, _), *keys = hints({**self._stage.keys, **self.preferences.keys}, first, view.hints)
        if self._editing and not self._line.display:
            help_key = f"{key_word(self.preferences.keys.get('console.back', 'escape'))} {help_key}"
        self._footer.show(Status(self._message, crumbs, view.notes(), view.cli_label(), keys, help_key))

    def say(self, text: str) -> None:
        """Show a message in the footer until another view is opened."""
        self._message = text
        self.show_footer()

    def _report_problems(self, problems: list[str]) -> None:
        if problems:
            self.say(f"{plural(len(problems), 'problem')} (see :policy): {problems[0]}")

    # Navigation

    @property
    def current_view(self) -> View:
        """Return the visible view."""
        return self.views[self._trail.at[0]]

    def go(self, name: str, about: str = "") -> None:
        """Open a view and add it to the history."""
        if self.preferences.attach and not self.player:
            if name == "jobs":
                name = _FOLDER
            elif name == "job" and self.ended:  # it has no ranks left, but the folder has its record
                name = _LAUNCHED
        self._trail.go((name, about))
        self._open()

    def _open(self) -> None:
        self._message = ""
        if self.current_view in self._stage.views:
            self._show_current()
        else:
            self.call_next(self._mount_current)

    async def _mount_current(self) -> None:
        while (view := self.current_view) not in self._stage.views:
            if self.is_running:
                await self._stage.add(view)
            if not (self.is_running and view.is_attached):  # the console was closed meanwhile
                return
            view.draw_ascii(View.ascii)
            if view is self.current_view:
                self._show_current()
            if self.picture.health:
                view.apply_change(Change.between(FleetPicture(), self.picture))
            if self.lost:
                view.lost()
            self.show_footer()
            if view.name != HOME:
                view.screen._refresh_layout()  # a key typed ahead, such as Page Down, needs the view's size

    def _show_current(self) -> None:
        self._stage.switch_to(self.current_view)
        self._show_tabs()
        self.current_view.open(self._trail.at[1])
        self.resume()
        if not self._line.display:
            self.current_view.take_focus()
        self.show_age() if self.player else self.show_footer()

    def action_view(self, name: str) -> None:
        """Open a view. The help describes the view that it is opened from."""
        if name != HelpView.name:
            self.views[name].asked_for()
            self.go(name)
        elif self.current_view.name != name:
            help_view = self.views[name]
            assert isinstance(help_view, HelpView)
            help_view.capture(self.current_view)
            self.go(name, self.current_view.name)

    def action_return(self) -> None:
        """Close the prompt, or go back in the history."""
        if self._line.display:
            self._close_line()
        elif not self.current_view.back() and self._trail.back():
            self._open()

    def action_forward(self) -> None:
        """Go forward in the history."""
        if self._trail.forward():
            self._open()

    def action_last(self) -> None:
        """Toggle between the current and the previous view."""
        if self._trail.toggle():
            self._open()

    @property
    def places(self) -> list[str]:
        """Return the names of the views that take no subject."""
        return [name for name, place in PLACES.items() if not place.about]

    # Input

    @property
    def _editing(self) -> bool:
        return edits_text(self.screen_stack[0].focused) or self.current_view.keeps_keys

    @property
    def is_taking_input(self) -> bool:
        """Return whether a dialog, a chooser, the prompt or a form has the keys."""
        return isinstance(self.screen, ModalScreen) or isinstance(self.focused, Chooser) or self._editing

    def check_action(self, action: str, parameters: tuple[object, ...]) -> bool | None:
        """Disable the app's keys while a dialog, the prompt or a chooser is active."""
        if action not in ACTIONS:
            return True
        if isinstance(self.screen, ModalScreen) or isinstance(self.focused, Chooser):
            return False
        if self._editing:
            return action == "return"
        if self.player and action in ("pause", "pace", "event"):
            return True
        return not taken_by_view(self.screen, action, parameters, self.preferences.keys)

    def action_type(self, begin: str) -> None:
        """Open the prompt: `:` for a command, `/` for a filter."""
        line = self._line
        line.value = begin
        line.cursor_position = 1
        line.display = True
        self.screen.set_focus(line)  # immediately: the next key may already be queued

    def _submitted(self, text: str) -> None:
        self._close_line()
        if text.startswith("/"):
            self.filter(text[1:])
        else:
            self.command(text.removeprefix(":").strip())

    def _close_line(self) -> None:
        self._line.display = False
        self.current_view.take_focus()

    def command(self, text: str) -> None:
        """Run a command typed after `:`."""
        self.resume()  # nobody may act on a paused picture
        try:
            self.commands.run(text)
        except UsageError as error:
            self.say(str(error))

    def filter(self, text: str) -> None:
        """Filter the visible list. An invalid filter leaves the previous one in place."""
        if hasattr(self.current_view, "filter"):
            self._message = ""
            try:
                self.current_view.filter(text)
            except UsageError as error:
                self.say(str(error))

    # Actions

    def offers(self, view: View) -> list[tuple[str, str, str]]:
        """Return keys, text and obstacle of each action that fits what the view points at."""
        return [
            (f"a {verb.key}", f"{verb.name}: {verb.text}", why) for verb, why in self.action_flow.offers(view)
        ]

    def action_acts(self) -> None:
        """Show the action menu for the marked rows or the row under the cursor."""
        self.resume()
        self.action_flow.menu()

    def action_fix(self) -> None:
        """Confirm the open plan, or plan the recommended action and then confirm that."""
        self.resume()
        self.action_flow.fix()

    def action_arm(self) -> None:
        """Toggle between armed and read-only."""
        if self.action_flow.arming.left_s:
            self.action_flow.disarm()
        else:
            self.action_flow.arm()

    # Copying

    def action_copy(self) -> None:
        """Copy the item under the cursor, or the whole text of a page view."""
        self.say(copy(self, self.current_view.copied()))

    def action_copy_command(self) -> None:
        """Copy the command that prints what is shown."""
        self.say(copy(self, self.current_view.cli_command()))

    # Appearance

    def why_not(self, action: str) -> str:
        """Return why a key's action does nothing in the visible view, or "" if it applies."""
        name, _, argument = action.partition("(")
        if name == "local":
            local = LOCAL[argument.strip("')")]
            return "" if hasattr(self.current_view, local.needs) else local.why_not
        return NO_REPLAY if name in ("pace", "event") and not self.player else ""

    def action_local(self, name: str) -> None:
        """Apply one of `LOCAL` to the visible view, or say why it does not apply."""
        if why := self.why_not(f"local('{name}')"):
            self.say(why)
        else:
            LOCAL[name].run(self.current_view)
            self.show_footer()

    def action_mouse(self) -> None:
        """Switch the mouse on or off."""
        self.say(toggle_mouse(self))

    def draw_ascii(self, only: bool) -> None:
        """Switch between ASCII only and drawing with blocks and dots."""
        View.ascii = only
        for view in self._stage.views:
            view.draw_ascii(only)
        for widget in self.query("*"):
            widget.refresh()  # everything painted so far is outdated
        self.current_view.open(self._trail.at[1])

    def use_theme(self, name: str) -> None:
        """Switch to one of `themes`."""
        self.theme = name

    def colour_by(self, mode: str = "") -> None:
        """Set the colour mode of the visible map, or else open the fleet's."""
        if not hasattr(self.current_view, "colour_by"):
            self.go("fleet")
        if hasattr(self.current_view, "colour_by"):
            self.current_view.colour_by(mode)
        self.show_footer()


def known_keys() -> dict[str, Binding]:
    """Return every binding that keys.toml may change, by its id."""
    return bindings((ConsoleApp, Table, Heat, Page, PageView, *map(view_class, PLACES)))


def edits_text(widget: Widget | None) -> bool:
    """Return whether the widget is a text field."""
    return widget is not None and widget.check_consume_key("a", "a")


async def handle_key_now(app: App[None], event: events.Key) -> bool:
    """Handle a key immediately. Return False if it is unbound, or for a menu, which handles its own.

    Textual queues a key to the focused widget and back, so later keys can overtake it: Enter would submit
    text typed after it, and an action would apply to the row that the cursor is leaving.
    """
    if event.is_forwarded or isinstance(app.focused, Chooser):
        return False
    if isinstance(app.screen, Confirm):
        if app.screen.takes_unfocused_key(event):
            return True
    elif isinstance(app.screen, ModalScreen):
        return False
    field = app.focused if edits_text(app.focused) else None
    key = "enter" if event.key == "ctrl+j" else event.key  # Enter, from a terminal not yet in raw mode
    is_text = field is not None and event.is_printable
    if not is_text and (await app._check_bindings(key, priority=True) or await app._check_bindings(key)):
        return True
    if field is not None and (is_text or key == "enter"):
        await field._on_key(event)
        return True
    return False
