"""An app with one widget and the theme variables that ours need."""

from textual.app import App, ComposeResult
from textual.widget import Widget

VARIABLES = {
    "good": "#40a060",
    "warn": "#d0a020",
    "bad": "#e04040",
    "blind": "#c060e0",
    "dim": "#808080",
    **{f"heat-{level}": f"#{40 + 25 * level:02x}8040" for level in range(8)},
}


class BareApp(App[None]):
    """Records the widget's messages in order, as (class name, key or node)."""

    def __init__(self, widget: Widget) -> None:
        super().__init__()
        self.widget = widget
        self.received: list[tuple[str, str]] = []

    def get_theme_variable_defaults(self) -> dict[str, str]:
        return VARIABLES

    def compose(self) -> ComposeResult:
        yield self.widget

    def on_mount(self) -> None:
        self.widget.focus()
