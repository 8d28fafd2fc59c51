"""The dialog that shows an action's result, if that is longer than a line."""

from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import VerticalScroll
from textual.screen import ModalScreen
from textual.widgets import Static

from gridctl.common.visible import visible


class Report(ModalScreen[None]):
    """Scrolls, and stays until Esc: it may appear while somebody types."""

    CSS = """
    Report { align: center middle; }
    Report > VerticalScroll { width: 96%; max-width: 110; height: auto; max-height: 90%;
                              background: $surface; border: round $accent; padding: 0 1; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [Binding("escape", "close", "Back", priority=True)]

    def __init__(self, text: str) -> None:
        super().__init__()
        self.text = "\n".join(map(visible, text.split("\n")))

    def compose(self) -> ComposeResult:
        with VerticalScroll() as frame:
            frame.border_subtitle = "Esc: back"
            yield Static(self.text, markup=False)

    def action_close(self) -> None:
        """Dismiss the dialog once, however often the key was pressed."""
        if self.is_active:
            self.dismiss()
