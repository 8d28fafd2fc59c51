"""The console app: views of the controller's state, the age of that state, and a prompt."""

import asyncio
import os
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, ClassVar, TypeVar

from textual import events
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.command import Provider
from textual.filter import LineFilter
from textual.screen import ModalScreen
from textual.theme import Theme
from textual.widgets import Static

from gridagent.plural import plural
from gridctl.errors import GridctlError, Refused, UsageError
from gridctl.model.live import Live, Picture
from gridctl.tui.actions.commands import Commands
from gridctl.tui.actions.flow import ActionFlow
from gridctl.tui.actions.palette import PaletteProvider
from gridctl.tui.bindings import ACTIONS, BINDINGS, ONLY_IN, REPLAY_HINTS, YIELDING
from gridctl.tui.data.feed import Feed, KeyPriority, Lost, Told, in_thread
from gridctl.tui.data.navigation import Trail
from gridctl.tui.data.replay import Player
from gridctl.tui.settings.keys import bindings
from gridctl.tui.settings.preferences import Preferences
from gridctl.tui.settings.themes import DEFAULT, MONO
from gridctl.tui.terminal.clipboard import copy
from gridctl.tui.terminal.monochrome import AsciiFilter, Colourless
from gridctl.tui.terminal.screen_diff import ScreenDiffApp
from gridctl.tui.typeahead import edits_text, handle_key_now
from gridctl.tui.views.base import Change, View
from gridctl.tui.views.chooser import Chooser
from gridctl.tui.views.detail import Page, PageView
from gridctl.tui.views.help import HelpView
from gridctl.tui.views.loading import Views, view_class
from gridctl.tui.views.registry import HOME, PLACES
from gridctl.tui.widgets.heatmap import Heat
from gridctl.tui.widgets.prompt import Line
from gridctl.tui.widgets.scroll import CoveredScreen, CoveredSwitcher
from gridctl.tui.widgets.status_bar import SUMMARY_FIELDS, fleet_summary, footer_text, hints, seat_text
from gridctl.tui.widgets.table import Table
from gridctl.tui.widgets.text import short
from gridctl.visible import visible

if TYPE_CHECKING:
    from gridctl.client.api import Client

T = TypeVar("T")

#: Updates arrive once a second; data older than this is marked stale.
STALE_S = 3.0
#: Width limits for the header and footer, so that one long name does not crowd out the rest.
_NAME_CELLS, _WHY_CELLS = 24, 60


class ConsoleApp(ScreenDiffApp, inherit_bindings=False):
    """The console.

    Args:
        listen: Yields the controller's updates; see `Feed`.
        client: Creates a controller client for use in one thread.
        themes: Themes by name; `seat` selects one.
        player: A replay to show at start instead of the live fleet.
        clock: Returns seconds.
    """

    COMMANDS: ClassVar[set[type[Provider] | Callable[[], type[Provider]]]] = {PaletteProvider}
    CSS = """
    Screen { overflow: hidden; layers: default above; }
    ContentSwitcher { height: 1fr; }
    #top, #foot { height: auto; background: $panel; text-wrap: nowrap; text-overflow: ellipsis; }
    #top.replay { background: $accent; color: $background; text-style: bold; }
    #top.old { background: $blind; color: $background; text-style: bold; }
    #nothing { height: auto; padding: 1 2; }
    #line { display: none; height: 1; border: none; padding: 0; layer: above; dock: bottom; offset-y: -1; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [*BINDINGS]

    def __init__(
        self,
        listen: Callable[[], Iterator[Live]],
        client: "Callable[[], Client]",
        themes: Mapping[str, Theme],
        seat: Preferences | None = None,
        player: Player | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        super().__init__()
        self.picture = Picture()
        self.lost = ""  #: why updates have stopped
        self.player = player
        self.seat = seat or Preferences()
        self.clock = clock
        self.action_flow = ActionFlow(self, self.seat.who, self.seat.why_not)
        self.commands = Commands(self, self.action_flow)
        self.client = client
        self._updated_s, self._summary = 0.0, ""
        self._listen, self._key_priority = listen, KeyPriority()
        self._feed = self._new_feed()
        # Kept as attributes, not queried: they are still updated during shutdown.
        self._top = Static("", id="top", markup=False)
        self._foot = Static("", id="foot", markup=False)
        self._empty_notice = Static("", id="nothing", markup=False)
        self._line = Line(self.commands.complete, lambda: self.current_view.read_ahead(), self._submitted)
        self._trail = Trail((HOME, ""))
        self._message = self.seat.saved_layouts.problem
        self.themes = themes  #: Textual's own have no colours for states
        for theme in themes.values():
            self.register_theme(theme)
        self.theme = self.seat.theme or (MONO if os.environ.get("NO_COLOR") else DEFAULT)
        self.views: Mapping[str, View] = Views()
        self._opened = [self.views[HOME]]  #: the views that are mounted, and get updates
        self._switcher = CoveredSwitcher(*self._opened, initial=HOME)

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
        yield self._top
        yield self._empty_notice
        yield self._switcher
        yield self._line
        yield self._foot

    def on_mount(self) -> None:
        loop = asyncio.get_running_loop()
        # Exit cleanly to restore the terminal. Not in a browser: it has none, and its driver would not end.
        for number in () if self.is_web else (signal.SIGTERM, signal.SIGHUP):
            loop.add_signal_handler(number, partial(self.exit, return_code=128 + number))
        self.set_keymap(dict(self.seat.keys))
        self.draw_ascii(self.seat.ascii)
        self.call_after_refresh(in_thread, self, self.seat.problems, self._say_problems, self._show_error)
        self._feed.start()
        self.set_interval(1.0, self.show_age)
        self.current_view.take_focus()
        self.show_age()

    async def on_event(self, event: events.Event) -> None:
        """Handle an event. Input waits for a view that is being opened, since it is meant for that one."""
        if isinstance(event, events.InputEvent):
            self._key_priority.pressed()
            await self._mount_current()
        if not (isinstance(event, events.Key) and await handle_key_now(self, event)):
            await super().on_event(event)

    def post_display_hook(self) -> None:
        self._key_priority.painted()

    def on_unmount(self) -> None:
        self._feed.end()
        if self.player:
            self.player.end()

    # Updates

    @property
    def replaying(self) -> str:
        """Return the name of the recording being replayed, or "" if the view is live."""
        return self.player.name if self.player else ""

    def replay(self, what: str) -> None:
        """Replay a recording: a file, or the stored data of an incident."""
        if not what:
            raise UsageError("usage: :replay FILE or :replay INCIDENT")
        self.say(f"opening {what} ...")
        in_thread(self, lambda: self.seat.play(what), self._follow, self._show_error)

    def live(self) -> None:
        """Return to the live fleet."""
        if self.player:
            self._follow(None)

    def seek(self, to: str) -> None:
        """Jump to another time in the replay. Raises `UsageError`."""
        if not self.player:
            raise UsageError("no replay is open: :replay FILE or :replay INCIDENT")
        self.player.seek(to)

    def _follow(self, player: Player | None) -> None:
        """Take all further updates from this player, or (None) from the controller."""
        self._feed.end()
        if self.player:
            self.player.end()
        self.player, self.picture, self.lost = player, Picture(), ""
        self._feed = self._new_feed()
        self._feed.start()
        self.action_flow.disarm()
        self.go(HOME)

    def _new_feed(self) -> Feed:
        """Create the feed. A player's updates are responses to keys, so typing does not delay them."""
        return Feed(self, self.player.listen) if self.player else Feed(self, self._listen, self._key_priority)

    def on_told(self, update: Told) -> None:
        # During shutdown the views have lost their styles, and can no longer paint.
        if update.feed is not self._feed or not self.is_running:
            return
        change = Change.by(update.line, self.picture, was_stale=bool(self.lost))
        self.picture, self.lost, self._updated_s = change.now, "", self.clock()
        now, before = ((p.rollout, p.health and p.health.lag_s) for p in (change.now, change.before))
        if change.touches(*SUMMARY_FIELDS) or now != before or update.line.incidents is not None:
            self._summary = fleet_summary(self.picture)
        for view in self._opened:
            view.apply_change(change)
        self.show_age()

    def on_lost(self, lost: Lost) -> None:
        if lost.feed is not self._feed or not self.is_running:
            return
        self.lost = lost.why
        for view in self._opened:
            view.lost()
        self.show_age()

    def ask(
        self,
        call: "Callable[[Client], T]",
        then: Callable[[T], None],
        on_error: Callable[[GridctlError], None] | None = None,
    ) -> None:
        """Call the controller in a thread. `then` gets the result, `on_error` an error (default: show it)."""
        on_error = on_error or self._show_error
        if self.replaying:
            error = Refused("read-only", "controller queries are not available in a replay")
            self.call_later(on_error, error)
            return

        def call_controller() -> T:
            with self.client() as client:
                return call(client)

        in_thread(self, call_controller, then, on_error)

    @property
    def age_s(self) -> float:
        """Return the seconds since the last update."""
        return self.clock() - self._updated_s

    def show_age(self) -> None:
        """Update the header: the fleet's name, the age of the data and a summary."""
        top, health = self._top, self.picture.health
        old = bool(self.lost) or self.age_s > STALE_S
        if old and health and not (self.lost or self.player):
            self.on_lost(Lost(self._feed, "no updates from the controller"))
        top.set_class(old and health is not None, "old")
        top.set_class(bool(self.player), "replay")
        if health is None:
            text = f"no controller yet: {short(self.lost, _WHY_CELLS) or 'connecting'}"
        elif self.player:
            text = f"{self.player.status_text}  {self._summary}  {short(self.replaying, _WHY_CELLS)}"
        else:
            age = f"{self.age_s:.0f} s"
            freshness = f"STALE {age}: {short(self.lost, _WHY_CELLS)}" if old else f"{age} old"
            seat = seat_text(self.seat.context, self.picture)
            text = f"{short(health.fleet, _NAME_CELLS)}  {seat}{self._mode}  {freshness}  {self._summary}"
            if health.why_read_only:
                text += f"  controller: {health.why_read_only}"
        top.update(visible(f" {text}"), layout=False)
        self.show_footer()

    @property
    def _mode(self) -> str:
        left_s = self.action_flow.arming.left_s
        return f"ARMED {left_s // 60:.0f}:{left_s % 60:02.0f}" if left_s else "read-only"

    def show_footer(self) -> None:
        """Update the footer: message, breadcrumbs, key hints and the equivalent command."""
        view = self.current_view
        if view not in self._opened:
            return
        if nothing := view.empty_text():
            answered = self.picture.health is not None
            self._empty_notice.update(nothing if answered else "No data yet: no controller has responded.")
        self._empty_notice.display = bool(nothing)
        crumbs = " > ".join(
            name if name == "help" else short(about, _NAME_CELLS) or name
            for name, about in self._trail.crumbs
        )
        keys = bindings(
            kind for node in (self, *view.walk_children(with_self=True)) for kind in type(node).mro()
        )
        bound = {name: binding.key for name, binding in keys.items()} | dict(self.seat.keys)
        key_hints = "" if self._message else hints(bound, REPLAY_HINTS if self.player else view.hints)
        text = footer_text(
            self._message, [crumbs, *view.notes(), view.cli_command(), key_hints], max(1, self.size.width - 1)
        )
        if text != self._foot.content:
            self._foot.update(text, layout=text.count("\n") != str(self._foot.content).count("\n"))

    def say(self, text: str) -> None:
        """Show a message in the footer until another view is opened."""
        self._message = text
        self.show_footer()

    def _say_problems(self, problems: list[str]) -> None:
        if problems:
            self.say(f"{plural(len(problems), 'problem')} in the configuration (see :policy): {problems[0]}")

    def _show_error(self, error: GridctlError) -> None:
        self.say(str(error))

    # Navigation

    @property
    def current_view(self) -> View:
        """Return the visible view."""
        return self.views[self._trail.at[0]]

    def go(self, name: str, about: str = "") -> None:
        """Open a view and add it to the history."""
        self._trail.go((name, about))
        self._open()

    def _open(self) -> None:
        self._message = ""
        if self.current_view in self._opened:
            self._show_current()
        else:
            self.call_next(self._mount_current)

    async def _mount_current(self) -> None:
        while (view := self.current_view) not in self._opened:
            view.display = False
            await self._switcher.mount(view)
            self._opened.append(view)
            view.draw_ascii(View.ascii)
            if view is self.current_view:
                self._show_current()
            view.apply_change(Change(Picture(), self.picture, None, True, set(self.picture.nodes)))
            if self.lost:
                view.lost()
            self.show_footer()

    def _show_current(self) -> None:
        name, about = self._trail.at
        self._switcher.current = name
        self.current_view.open(about)
        if not self._line.display:
            self.current_view.take_focus()
        self.show_footer()

    def action_view(self, name: str) -> None:
        """Open a view. The help describes the view that it is opened from."""
        if name != HelpView.name:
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

    def check_action(self, action: str, parameters: tuple[object, ...]) -> bool | None:
        """Disable the app's keys while a dialog, the prompt or a chooser is active."""
        if action not in ACTIONS:
            return True
        if isinstance(self.screen, ModalScreen) or isinstance(self.focused, Chooser):
            return False
        if edits_text(self.focused) or self.current_view.keeps_keys:
            return action == "return"
        binding = YIELDING.get(f"{action}({parameters[0]!r})" if parameters else action)
        if binding is None or self.focused is None or (self.player and str(binding.id).startswith("replay.")):
            return True
        key = self.seat.keys.get(str(binding.id), binding.key)
        return not any(
            key in keys.key_to_bindings for node, keys in self.screen._binding_chain if node is not self
        )

    def action_type(self, begin: str) -> None:
        """Open the prompt: `:` for a command, `/` for a filter."""
        line = self._line
        if begin == "/" and self._report_unavailable("type('/')"):
            return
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
        self.action_flow.menu()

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

    # Replay

    def action_pause(self) -> None:
        """Pause or resume the replay."""
        if not self._report_unavailable("pause") and self.player:
            self.player.pause()
            self.show_age()

    def action_pace(self, by: int) -> None:
        """Change the replay's speed."""
        if not self._report_unavailable("pace") and self.player:
            self.player.faster(by)
            self.show_age()

    def action_event(self, by: int) -> None:
        """Jump to the next or previous finding or decision."""
        if not self._report_unavailable("event") and self.player:
            self.player.event(by)

    def why_not(self, action: str) -> str:
        """Return why a key's action does nothing in the visible view, or "" if it applies."""
        if action in ("pause", "pace", "event") and not self.player:
            return "no replay is open: :replay FILE or :replay INCIDENT"
        where, what = ONLY_IN.get(action, ("name", ""))
        return "" if hasattr(self.current_view, where) else what

    def _report_unavailable(self, action: str) -> bool:
        if why := self.why_not(action):
            self.say(why)
        return bool(why)

    def action_sort(self, by: int) -> None:
        """Sort by the next or previous column."""
        if not self._report_unavailable("sort") and hasattr(self.current_view, "sort_on"):
            self.current_view.sort_on(by)

    def action_faults(self) -> None:
        """Toggle showing only unhealthy nodes."""
        if not self._report_unavailable("faults") and hasattr(self.current_view, "toggle_faults"):
            self.current_view.toggle_faults()

    def action_wide(self) -> None:
        """Toggle between all columns and the usual ones."""
        if not self._report_unavailable("wide") and hasattr(self.current_view, "table"):
            self.current_view.table.wide = not self.current_view.table.wide

    def action_freeze(self) -> None:
        """Freeze or unfreeze the order of the rows."""
        if not self._report_unavailable("freeze") and hasattr(self.current_view, "table"):
            self.current_view.table.frozen = not self.current_view.table.frozen
            self.show_footer()

    def action_mode(self) -> None:
        """Switch to the fleet view's next colour mode."""
        if not self._report_unavailable("mode"):
            self.colour_by()

    def draw_ascii(self, only: bool) -> None:
        """Switch between ASCII only and drawing with blocks and dots."""
        View.ascii = only
        for view in self._opened:
            view.draw_ascii(only)
        for widget in self.query("*"):
            widget.refresh()  # everything painted so far is outdated
        self.current_view.open(self._trail.at[1])

    def use_theme(self, name: str) -> None:
        """Switch to one of `themes`."""
        self.theme = name

    def colour_by(self, mode: str = "") -> None:
        if not hasattr(self.current_view, "colour_by"):
            self.go("fleet")
        if hasattr(self.current_view, "colour_by"):
            self.current_view.colour_by(mode)
        self.show_footer()


def known_keys() -> dict[str, Binding]:
    """Return every binding that keys.toml may change, by its id."""
    return bindings((ConsoleApp, Table, Heat, Page, PageView, *map(view_class, PLACES)))
