"""The console's global key bindings, and the footer's hints."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from textual.binding import Binding
from textual.screen import Screen

from gridctl.actions.catalog import PLACES
from gridctl.tui.settings.keys import UNBOUND, YIELDING, key_word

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
    Binding("slash", "local('filter')", "filter", id="console.filter"),
    Binding("e", "local('faults')", "only unhealthy nodes", id="console.faults"),
    Binding("w", "local('wide')", "all columns", id="console.wide"),
    Binding("F", "local('freeze')", "freeze the order of rows", id="console.freeze"),
    Binding("a", "acts", "actions", id="console.acts"),
    Binding("f", "fix", "plan and confirm the recommended action", id="console.fix"),
    Binding("A", "arm", "arm or disarm", id="console.arm"),
    Binding("m", "local('mode')", "colours", id="console.mode"),
    Binding("s", "local('sort')", "sort by the next column", id="console.sort"),
    Binding("S", "local('sort_before')", "sort by the previous column", id="console.sort_before"),
    Binding("y", "copy", "copy the selection", id="console.copy"),
    Binding("Y", "copy_command", "copy the command that prints this", id="console.copy_command"),
    Binding("p", "pause", "pause or resume", id="replay.pause"),
    Binding("greater_than_sign", "pace(1)", "faster (replay)", id="replay.faster"),
    Binding("less_than_sign", "pace(-1)", "slower (replay)", id="replay.slower"),
    Binding("n", "event(1)", "next event (replay)", id="replay.next"),
    Binding("N", "event(-1)", "previous event (replay)", id="replay.before"),
    Binding("M", "mouse", "mouse on or off", id="console.mouse"),
    Binding("ctrl+l", "repaint", "redraw the screen", id="console.repaint"),
    Binding("q,ctrl+c", "quit", "quit", id="console.quit"),
)
#: Priority bindings, so that later keys of the same burst (as over a slow link) go to the new target.
BINDINGS: tuple[Binding, ...] = tuple(replace(binding, priority=True) for binding in _KEYS)
#: The actions of these keys, which are disabled while a dialog is open.
ACTIONS = frozenset(binding.action.partition("(")[0] for binding in BINDINGS) - {"repaint"}
_YIELDING = {binding.action: binding for binding in BINDINGS if binding.id in YIELDING}
_GLOBAL_KEYS = {str(binding.id): binding.key for binding in BINDINGS}
#: Key hints during a replay, like `View.hints`.
REPLAY_HINTS = {
    "replay.pause": "pause",
    "replay.faster": "faster",
    "replay.next": "next event",
    "replay.before": "prev event",
}


def key_of(binding_id: str, custom: Mapping[str, str]) -> str:
    """Return a global binding's keys, joined by commas; "" if it is unbound. `custom` is keys.toml."""
    keys = custom.get(binding_id, _GLOBAL_KEYS[binding_id])
    return "" if keys.startswith(UNBOUND) else keys


def hints(keys: Mapping[str, str], *wanted: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return key and word of the help, then of those `wanted`. `keys` adds to the global ones."""
    words = {"view.help": "help"}
    for group in wanted:
        words |= {name: word for name, word in group.items() if name not in words}
    keys = {**_GLOBAL_KEYS, **keys}
    return [
        (key_word(keys[name]), word)
        for name, word in words.items()
        if not keys.get(name, UNBOUND).startswith(UNBOUND)
    ]


def taken_by_view(
    screen: Screen[object], action: str, parameters: tuple[object, ...], custom: Mapping[str, str]
) -> bool:
    """Return whether a global action yields its key to the focused widget or its view."""
    binding = _YIELDING.get(f"{action}({parameters[0]!r})" if parameters else action)
    if binding is None:
        return False
    key = custom.get(str(binding.id), binding.key)
    return any(key in keys.key_to_bindings for node, keys in screen._binding_chain if node is not screen.app)


class Local(NamedTuple):
    """An operation on the views that have the attribute `needs`."""

    needs: str
    why_not: str  #: shown in the other views
    run: Callable[[Any], object]


def _toggle(flag: str) -> Callable[[Any], None]:
    return lambda view: setattr(view.table, flag, not getattr(view.table, flag))


LOCAL = {
    "filter": Local("filter", "only lists can be filtered", lambda view: view.app.action_type("/")),
    "sort": Local("sort_on", "only lists can be sorted", lambda view: view.sort_on(1)),
    "sort_before": Local("sort_on", "only lists can be sorted", lambda view: view.sort_on(-1)),
    "wide": Local("table", "only lists have columns", _toggle("wide")),
    "freeze": Local("table", "only lists have a row order to freeze", _toggle("frozen")),
    "faults": Local(
        "toggle_faults", "only the nodes view can hide healthy rows", lambda view: view.toggle_faults()
    ),
    "mode": Local("colour_by", "only maps have colour modes", lambda view: view.colour_by("")),
}
