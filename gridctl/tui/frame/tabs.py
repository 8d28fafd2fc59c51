"""The line of tabs: where one can go, and with which key."""

from collections.abc import Callable, Iterator, Mapping

from textual import events
from textual.content import Content

from gridctl.actions.catalog import PLACES
from gridctl.tui.frame.bar import KEY_STYLE, Bar
from gridctl.tui.settings.keys import key_word

#: Shorter labels, in the order in which they are resorted to. With all of them, the tabs fit 80 columns.
_BRIEF = {"maintenance": "maint", "overview": "home", "history": "hist", "incidents": "inc", "policy": "pol"}


def _labels(names: list[str], current: str) -> Iterator[tuple[dict[str, str], str]]:
    """Yield ever narrower labels, each with the padding of a tab."""
    labels = {name: name for name in names}
    yield labels, " "
    yield labels, ""
    for name, brief in _BRIEF.items():
        labels = labels | {name: brief}
        yield labels, ""
    yield {name: (name if name == current else "") for name in names}, ""


def tabs(current: str, keys: Mapping[str, str], width: int) -> dict[str, Content]:
    """Return the tabs by view: all that have a key, then as many others as fit. `keys` are the user's own."""
    keyed = {
        name: key_word(keys.get(f"view.{name}", place.key)) for name, place in PLACES.items() if place.key
    }
    names = sorted(keyed, key=lambda name: PLACES[name].key)

    def tab(name: str, key: str, label: str, pad: str) -> Content:
        text = Content.assemble(pad, (key, KEY_STYLE), label.rstrip(), pad)
        return Content.assemble(" ", (text.plain, f"reverse {KEY_STYLE}") if name == current else text)

    for labels, pad in _labels(names, current):
        found = {name: tab(name, keyed[name], f" {labels[name]}", pad) for name in names}
        if (free := width - sum(map(len, found.values()))) >= 0:
            break
    for name, place in PLACES.items():
        if pad and not (place.key or place.about):
            other = tab(name, ":", name, "")
            if (free := free - len(other)) > 0:
                found[name] = other
    return found


class Tabs(Bar):
    """A click on a tab passes the view's name to `chosen`."""

    DEFAULT_CSS = "Tabs { height: 1; background: $background; color: $dim; }"

    def __init__(self, chosen: Callable[[str], None]) -> None:
        super().__init__(id="tabs")
        self._chosen = chosen
        self._tabs: dict[str, Content] = {}

    def show(self, current: str, keys: Mapping[str, str]) -> None:
        """Show the tabs, with `current` marked."""
        self._tabs = tabs(current, keys, self.app.size.width)
        self.show_lines([Content.assemble(*self._tabs.values())])

    def on_click(self, click: events.Click) -> None:
        end = 0
        for name, tab in self._tabs.items():
            if click.x < (end := end + len(tab)):
                self._chosen(name)
                return
