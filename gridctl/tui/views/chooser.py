"""A list of subjects to jump to, each with a key, at the bottom of a view."""

from collections.abc import Sequence
from typing import ClassVar

from textual import events
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import VerticalScroll
from textual.message import Message
from textual.widgets import Static

from gridctl.tui.views.base import Subject
from gridctl.tui.widgets.text import short

#: j and k scroll, o closes it again.
KEYS = "123456789abcdefghilmnprstuvwxyz"
_NAME_CELLS = 60


class Chooser(VerticalScroll, can_focus=True, inherit_bindings=False):
    """Hidden until something is offered."""

    DEFAULT_CSS = """
    Chooser { display: none; height: auto; max-height: 50%; background: $panel; }
    Chooser.open { display: block; }
    Chooser Static { height: auto; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("j,down", "scroll_down", "Down", show=False, id="chooser.down"),
        Binding("k,up", "scroll_up", "Up", show=False, id="chooser.up"),
        Binding("escape,o", "close", "Close", show=False, id="chooser.close"),
    ]

    class Closed(Message):
        """The chooser was closed. `chosen` is the choice, or None."""

        def __init__(self, chosen: Subject | None) -> None:
            super().__init__()
            self.chosen = chosen

    def __init__(self) -> None:
        super().__init__()
        self.offered: Sequence[Subject] = ()

    def compose(self) -> ComposeResult:
        yield Static("", markup=False)

    @property
    def text(self) -> str:
        """Return the displayed text."""
        lines = [
            f" {key}  {subject.kind:<9} {short(subject.name, _NAME_CELLS)}"
            for key, subject in zip(KEYS, self.offered, strict=False)
        ]
        more = len(self.offered) - len(lines)
        return "\n".join([*lines, *([f"    and {more} more: see the list views"] if more > 0 else [])])

    def offer(self, subjects: Sequence[Subject]) -> None:
        """Show these subjects and take the focus."""
        self.offered = subjects
        self.query_one(Static).update(self.text)
        self.add_class("open")
        self.scroll_home(animate=False)
        self.focus()

    def hide(self) -> None:
        """Hide the chooser."""
        self.remove_class("open")

    def action_close(self) -> None:
        """Choose nothing."""
        self.hide()
        self.post_message(self.Closed(None))

    def on_key(self, event: events.Key) -> None:
        """Choose the subject with this key. While the chooser is open, its keys do nothing else."""
        if event.character and event.character in KEYS:
            event.stop()
            at = KEYS.index(event.character)
            if at < len(self.offered):
                self.hide()
                self.post_message(self.Closed(self.offered[at]))
