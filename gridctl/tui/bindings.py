"""The console's global key bindings, and the views to which some of them are limited."""

from dataclasses import replace

from textual.binding import Binding

from gridctl.tui.views.registry import PLACES

_KEYS = (
    *(
        Binding(place.key, f"view('{name}')", name, id=f"view.{name}")
        for name, place in PLACES.items()
        if place.key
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
#: Global keys that apply only in some views, by action. A view that binds the same key gets it.
YIELDING = {
    binding.action: binding
    for binding in BINDINGS
    if binding.key in ("e", "w", "F", "m", "s", "S", "slash") or str(binding.id).startswith("replay.")
}
#: Key hints during a replay, like `View.hints`.
REPLAY_HINTS = {
    "view.help": "help",
    "replay.pause": "pause",
    "replay.faster": "faster",
    "replay.next": "next event",
    "replay.before": "prev event",
}
#: Actions limited to some views: the attribute that those have, and the message shown elsewhere.
ONLY_IN: dict[str, tuple[str, str]] = {
    "type('/')": ("filter", "only lists can be filtered"),
    "sort": ("sort_on", "only lists can be sorted"),
    "wide": ("table", "only lists have columns"),
    "freeze": ("table", "only lists have a row order to freeze"),
    "faults": ("toggle_faults", "only the nodes view can hide healthy rows"),
    "mode": ("colour_by", "only the fleet view has colour modes"),
}
