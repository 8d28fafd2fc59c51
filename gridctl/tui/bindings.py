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
    Binding("right_square_bracket", "forward", "forward again", id="console.forward"),
    Binding("minus", "last", "where one was, and here again", id="console.toggle"),
    Binding("colon", "type(':')", "command", id="console.command"),
    Binding("slash", "type('/')", "filter", id="console.filter"),
    Binding("e", "faults", "only what is not well", id="console.faults"),
    Binding("w", "wide", "all columns", id="console.wide"),
    Binding("F", "freeze", "freeze", id="console.freeze"),
    Binding("a", "acts", "what can be done", id="console.acts"),
    Binding("A", "arm", "arm or disarm", id="console.arm"),
    Binding("m", "mode", "colours", id="console.mode"),
    Binding("s", "sort(1)", "sort by the next column", id="console.sort"),
    Binding("S", "sort(-1)", "sort by the column before", id="console.sort_before"),
    Binding("y", "copy", "copy what the cursor is at", id="console.copy"),
    Binding("Y", "copy_command", "copy the command that prints this", id="console.copy_command"),
    Binding("p", "pause", "stand still, or go on (replay)", id="replay.pause"),
    Binding("greater_than_sign", "pace(1)", "faster (replay)", id="replay.faster"),
    Binding("less_than_sign", "pace(-1)", "slower (replay)", id="replay.slower"),
    Binding("n", "event(1)", "what is found next (replay)", id="replay.next"),
    Binding("N", "event(-1)", "what was found before (replay)", id="replay.before"),
    Binding("ctrl+l", "repaint", "paint the screen anew", id="console.repaint"),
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
    "replay.before": "event before",
}
#: Actions limited to one type of view: that type, and the message shown elsewhere.
ONLY_IN: dict[str, tuple[type[View], str]] = {
    "type('/')": (ListView, "there is nothing to filter here: 2 to 8 are lists"),
    "sort": (ListView, "only lists have an order"),
    "wide": (ListView, "only lists have columns"),
    "freeze": (ListView, "only lists have an order that could be frozen"),
    "faults": (NodesView, "only the list of nodes can be narrowed to what is not well"),
    "mode": (FleetView, "only the fleet has colours that mean this or that"),
}
