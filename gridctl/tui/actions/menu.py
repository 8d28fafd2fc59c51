"""The action menu: every applicable action, with its key and any reason why it is unavailable."""

from collections.abc import Sequence
from typing import Any, ClassVar

from textual import events
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal, VerticalScroll
from textual.screen import ModalScreen
from textual.widgets import Static

from gridctl.actions.verb import Verb
from gridctl.common.visible import visible


class Menu(ModalScreen[Verb[Any] | None]):
    """A menu that returns the chosen verb. `verbs` pairs each with why it is unavailable, or ""."""

    CSS = """
    Menu { align: center middle; }
    Menu > VerticalScroll { width: 96%; max-width: 110; height: auto; max-height: 100%;
                            background: $surface; border: round $accent; padding: 0 1; }
    Menu Static { width: 1fr; height: auto; }
    Menu Horizontal { height: auto; }
    Menu .verb { width: auto; min-width: 15; padding-right: 1; }
    Menu .off { color: $dim; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("down", "go(1)", "Down", priority=True, id="menu.down"),
        Binding("up", "go(-1)", "Up", priority=True, id="menu.up"),
        Binding("enter", "choose", "Choose", priority=True, id="menu.choose"),
        Binding("escape", "cancel", "Back", priority=True, id="menu.back"),
    ]

    def __init__(self, title: str, verbs: Sequence[tuple[Verb[Any], str]]) -> None:
        super().__init__()
        self._title, self.verbs = title, tuple(verbs)
        self._at = 0  #: the verb that Enter chooses

    def compose(self) -> ComposeResult:
        with VerticalScroll():
            yield Static(visible(self._title), markup=False)
            for at, (verb, why_not) in enumerate(self.verbs):
                text = verb.text + (f"\nunavailable: {visible(why_not)}" if why_not else "")
                with Horizontal(classes="off" if why_not else ""):
                    yield Static(self._line(at), markup=False, classes="verb")
                    yield Static(text, markup=False)
            yield Static(
                "Press a key or Enter to choose; nothing runs yet. Esc: back.", id="said", markup=False
            )

    def _line(self, at: int) -> str:
        verb, _ = self.verbs[at]
        return f"{'>' if at == self._at else ' '}{verb.key}  {verb.name}"

    def on_key(self, event: events.Key) -> None:
        for verb, why_not in self.verbs:
            if event.character == verb.key:
                event.stop()
                self._chosen(verb, why_not)
                return

    def _chosen(self, verb: Verb[Any], why_not: str) -> None:
        if why_not:
            self.query_one("#said", Static).update(visible(f"{verb.name}: {why_not}"))
        else:
            self._end(verb)

    def _end(self, verb: Verb[Any] | None) -> None:
        """Dismiss the menu once, however often a key was pressed."""
        if self.is_active:
            self.dismiss(verb)

    def action_go(self, by: int) -> None:
        """Move to the next verb, or (-1) the previous one."""
        self._at = max(0, min(self._at + by, len(self.verbs) - 1))
        lines = self.query(".verb").results(Static)
        for at, line in enumerate(lines):
            line.update(self._line(at))
            if at == self._at:
                line.query_ancestor(Horizontal).scroll_visible(animate=False)

    def action_choose(self) -> None:
        """Choose the verb under the cursor."""
        self._chosen(*self.verbs[self._at])

    def action_cancel(self) -> None:
        """Close the menu without a choice."""
        self._end(None)
