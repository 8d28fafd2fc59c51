"""The help view: what each key does in the previous view, or why not, built from the active bindings."""

from collections.abc import Iterable

from textual.binding import ActiveBinding

from gridctl.tui.views.base import View
from gridctl.tui.views.detail import Heading, PageView
from gridctl.tui.widgets.status_bar import key_word
from gridctl.tui.widgets.text import hanging
from gridctl.visible import visible

_LEGEND = """\
GPU symbols: . no findings   i w c f finding: info, warning, critical, fatal   ? unmonitored
A row that ends with ~ is stale: it may be out of date.
Filters: regex, !regex, ~fuzzy (letters in order), or risk>60 & rack~=r1, like --where on the command line.
The console starts read-only. Every action asks for confirmation and shows its command.
"""
_KEY_WIDTH = 16


class HelpView(PageView):
    """Help for the view whose name it was opened with."""

    name = "help"
    hints = {"page.down": "down", "console.back": "back"}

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
            why = self.console.why_not(action) or self.console.why_not(action.partition("(")[0])
            if active.binding.id or action == "command_palette":  # the others are Textual's
                key = key_word(active.binding.key)
                lines.setdefault((active.binding.description, why), []).append(key)
        return [(" ".join(keys), text, why) for (text, why), keys in lines.items()]

    def lines(self) -> list[str]:
        lines: list[str] = []
        if self._actions:
            lines += [Heading("Actions for the selection"), *self._table(self._actions), ""]
        lines += [Heading(f"Keys in {self.about or 'this view'}")]
        lines += self._table([key for key in self._keys if not key[2]])
        lines += ["", Heading("Keys that do nothing here")]
        lines += self._table([key for key in self._keys if key[2]])
        return [
            *lines,
            "",
            *(line for text in _LEGEND.splitlines() for line in hanging("", text, self.line_width)),
        ]

    def _table(self, found: list[tuple[str, str, str]]) -> list[str]:
        lines = []
        for keys, text, why in found:
            words = f"{text} (unavailable: {why})" if why else text
            lines += hanging(f" {keys:<{_KEY_WIDTH}} ", visible(words), self.line_width)
        return lines
