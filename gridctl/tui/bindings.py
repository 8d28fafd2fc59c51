"""The console's global key bindings, and the views to which some of them are limited."""

from dataclasses import replace

from textual.binding import Binding

from gridctl.tui.views.base import View
from gridctl.tui.views.fleet import FleetView
from gridctl.tui.views.lists import ListView, NodesView
from gridctl.tui.views.registry import BY_NUMBER

_KEYS = (
    *(
        Binding(str(number), f"view('{view.name}')", view.name, id=f"view.{view.name}")
        for number, view in enumerate(BY_NUMBER, 1)
    ),
    Binding("question_mark", "view('help')", "help", id="view.help"),
    Binding("escape,left_square_bracket", "return", "back", id="console.back"),
    Binding("right_square_bracket", "forward", "forward", id="console.forward"),
    Binding("minus", "last", "toggle last view", id="console.toggle"),
    Binding("colon", "type(':')", "command", id="console.command"),
    Binding("slash", "type('/')", "filter", id="console.filter"),
    Binding("e", "faults", "only unhealthy nodes", id="console.faults"),
    Binding("w", "wide", "all columns", id="console.wide"),
    Binding("F", "freeze", "freeze", id="console.freeze"),
    Binding("a", "acts", "actions", id="console.acts"),
    Binding("A", "arm", "arm or disarm", id="console.arm"),
    Binding("m", "mode", "colours", id="console.mode"),
    Binding("s", "sort(1)", "sort by the next column", id="console.sort"),
    Binding("S", "sort(-1)", "sort by the previous column", id="console.sort_before"),
    Binding("y", "copy", "copy the selection", id="console.copy"),
    Binding("Y", "copy_command", "copy the command that prints this", id="console.copy_command"),
    Binding("p", "pause", "pause or resume (replay)", id="replay.pause"),
    Binding("greater_than_sign", "pace(1)", "faster (replay)", id="replay.faster"),
    Binding("less_than_sign", "pace(-1)", "slower (replay)", id="replay.slower"),
    Binding("n", "event(1)", "next event (replay)", id="replay.next"),
    Binding("N", "event(-1)", "previous event (replay)", id="replay.before"),
    Binding("ctrl+l", "repaint", "redraw the screen", id="console.repaint"),
    Binding("q,ctrl+c", "quit", "quit", id="console.quit"),
)
#: Priority bindings, so that later keys of the same burst (as over a slow link) go to the new target.
BINDINGS: tuple[Binding, ...] = tuple(replace(binding, priority=True) for binding in _KEYS)
#: The actions of these keys, which are disabled while a dialog is open.
ACTIONS = frozenset(binding.action.partition("(")[0] for binding in BINDINGS) - {"repaint"}
#: Key hints during a replay, like `View.hints`.
REPLAY_HINTS = {
    "view.help": "help",
    "replay.pause": "pause",
    "replay.faster": "faster",
    "replay.next": "next event",
    "replay.before": "prev event",
}
#: Actions limited to one type of view: that type, and the message shown elsewhere.
ONLY_IN: dict[str, tuple[type[View], str]] = {
    "type('/')": (ListView, "only lists (views 2 to 8) can be filtered"),
    "sort": (ListView, "only lists can be sorted"),
    "wide": (ListView, "only lists have columns"),
    "freeze": (ListView, "only lists have a row order to freeze"),
    "faults": (NodesView, "only the nodes view can hide healthy rows"),
    "mode": (FleetView, "only the fleet view has colour modes"),
}
