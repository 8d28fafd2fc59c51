"""The panel that tells the operator what to do next, and with which key."""

from collections.abc import Mapping
from dataclasses import dataclass

from textual.content import Content
from textual.widgets import Static

from gridctl.tui.settings.keys import key_word
from gridctl.tui.views.base import View
from gridctl.tui.widgets.panel import Panel
from gridctl.tui.widgets.text import short

_STAGES = ("choose", "review", "follow", "finish")
_TEXT_CELLS_MAX = 400


@dataclass(frozen=True)
class Advice:
    """What is going on, and what can be done."""

    text: str
    keys: Mapping[str, str]  #: binding id -> label; the first is the one to press
    stage: str = ""
    tone: str = "accent"


class Guide(Panel):
    """Shows `Advice` with the keys as keys.toml has bound them."""

    DEFAULT_CSS = "Guide { height: auto; padding: 0 1; }"

    def __init__(self, view: View) -> None:
        self._view, self._lines = view, Static()
        self._advice: Advice | None = None
        super().__init__("Next", self._lines)

    def show(self, advice: Advice) -> None:
        """Replace the advice."""
        if advice == self._advice:
            return
        self._advice = advice
        stages = " > ".join(f"[{stage.upper()}]" if stage == advice.stage else stage for stage in _STAGES)
        self.label("Next", stages if advice.stage else "")
        self.tone(advice.tone)
        keys = [
            Content.assemble((self._key(name), "bold $accent"), f" {label}")
            if at
            else Content.styled(f" {self._key(name)} {label} ", "bold reverse $accent")
            for at, (name, label) in enumerate(advice.keys.items())
        ]
        self._lines.update(
            Content.assemble(short(advice.text, _TEXT_CELLS_MAX), "\n", Content("  ").join(keys))
        )

    def _key(self, name: str) -> str:
        owners = (self._view, self._view.app, getattr(self._view, "table", self))
        default = next(key for owner in owners for key, binding in owner._bindings if binding.id == name)
        return key_word(self._view.console.preferences.keys.get(name, default).partition(",")[0])
