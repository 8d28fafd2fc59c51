"""The help view: what each key does in the previous view, or why not, built from the active bindings."""

from collections.abc import Iterable
from itertools import zip_longest

from textual.binding import ActiveBinding
from textual.content import Content

from gridctl.actions.catalog import PLACES
from gridctl.common.visible import visible
from gridctl.tui.settings.keys import UNBOUND, key_word
from gridctl.tui.views.base import View
from gridctl.tui.views.detail import Heading, PageView
from gridctl.tui.widgets.text import fitted, hanging

_LEGEND = """\
GPU symbols: . no findings   i w c f finding: info, warning, critical, fatal   ? unmonitored
A row that ends with ? is stale: it may be out of date.
Filters: regex, !regex, ~fuzzy (letters in order), or risk>60 & rack~=r1, like --where on the command line.
The console starts read-only. Every action asks for confirmation and shows its command.
"""
_COMMANDS = {
    ":ACTION NAME": "run an action: :swap gpu-017",
    ":arm [MINUTES]": "allow actions; :disarm ends that",
    ":sort COLUMN [desc]": "sort a list",
    ":columns A,B": "choose a list's columns",
    ":mode NAME": "colour the map",
    ":theme NAME": "change the colours",
    ":ascii": "draw with ASCII only, or stop doing so",
    ":replay FILE|INCIDENT": "play a recording; :live returns",
    ":seek +10m": "jump in a replay",
}
#: Entries stand side by side in columns of at least this width.
_COLUMN_CELLS = 62
_GAP_CELLS = 2


class HelpView(PageView):
    """Help for the view whose name it was opened with."""

    name = "help"
    hints = {"page.down": "down", "page.next_section": "next section", "console.back": "back"}

    def __init__(self) -> None:
        super().__init__()
        self._keys: list[tuple[str, str, str]] = []  #: key, what it does, why it does nothing
        self._actions: list[tuple[str, str, str]] = []

    def cli_command(self) -> str:
        return "gridctl --help"

    def capture(self, view: View) -> None:
        """Capture the bindings and actions of `view`, which must still be visible."""
        self._keys = self._describe_keys(view.screen.active_bindings.values())
        self._actions = self.console.offers(view)

    def _describe_keys(self, found: Iterable[ActiveBinding]) -> list[tuple[str, str, str]]:
        """Return one line per action, with all its keys."""
        lines: dict[tuple[str, str], list[str]] = {}
        for active in found:
            action = active.binding.action.removeprefix("app.")
            why = self.console.why_not(action)
            if active.binding.key.startswith(UNBOUND):
                why = f"keys.toml took the key of {active.binding.id}"
            elif action.startswith("view(") and action != "view('help')":
                continue  # listed with the views
            if active.binding.id or action == "command_palette":  # the others are Textual's
                key = key_word(active.binding.key)
                lines.setdefault((_lower_first(active.binding.description), why), []).append(key)
        return [(" ".join(keys), text, why) for (text, why), keys in lines.items()]

    def lines(self) -> list[str | Content]:
        lines: list[str | Content] = []
        if self._actions:
            lines += [Heading("Actions for the selection"), *self._table(self._actions), ""]
        lines += [Heading(f"Keys in {self.about or 'this view'}")]
        lines += self._table([key for key in self._keys if not key[2]])
        lines += ["", Heading("Views"), *self._table(self._views())]
        lines += ["", Heading("Commands"), *self._table([(*entry, "") for entry in _COMMANDS.items()])]
        lines += ["", Heading("Keys that do nothing here")]
        lines += self._table([key for key in self._keys if key[2]])
        return [
            *lines,
            "",
            *(line for text in _LEGEND.splitlines() for line in hanging("", text, self.line_width)),
        ]

    def _views(self) -> list[tuple[str, str, str]]:
        found = []
        for name, place in sorted(
            PLACES.items(), key=lambda item: (not item[1].key, item[1].key, item[1].about)
        ):
            keys = self.console.preferences.keys.get(f"view.{name}", place.key)
            key = " ".join(map(key_word, keys.split(","))) if keys else " "
            found.append((f"{key} :{name}{' NAME' if place.about else ''}", place.text, ""))
        return found

    def _table(self, found: list[tuple[str, str, str]]) -> list[Content]:
        """Lay the entries out in as many columns as fit."""
        count = max(1, self.line_width // _COLUMN_CELLS)
        width, per_column = self.line_width // count, -(-len(found) // count)
        key_width = max((len(keys) for keys, _, _ in found), default=0) + _GAP_CELLS
        columns: list[list[Content]] = [[] for _ in range(count)]
        for at, (keys, text, why) in enumerate(found):
            words = f"{text} (unavailable: {why})" if why else text
            for line in hanging(f" {keys:<{key_width}}", visible(words), max(1, width - _GAP_CELLS)):
                cell = Content(fitted(line, width))
                columns[at // per_column].append(
                    cell.stylize("$dim") if why else cell.stylize("bold", 0, key_width)
                )
        return [
            Content.assemble(*row).rstrip() for row in zip_longest(*columns, fillvalue=Content(" " * width))
        ]


def _lower_first(text: str) -> str:
    return text if text[:2].isupper() else text[:1].lower() + text[1:]
