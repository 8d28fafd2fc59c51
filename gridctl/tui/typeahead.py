"""Handle keys in the order in which they were typed, even in a burst over a slow link.

Textual queues a key to the focused widget and back, so later keys can overtake it: Enter would submit text
typed after it, and an action would apply to the row that the cursor is leaving.
"""

from textual import events
from textual.app import App
from textual.screen import ModalScreen
from textual.widget import Widget

from gridctl.tui.views.chooser import Chooser


def edits_text(widget: Widget | None) -> bool:
    """Return whether the widget is a text field."""
    return widget is not None and widget.check_consume_key("a", "a")


async def handle_key_now(app: App[None], event: events.Key) -> bool:
    """Handle a key immediately. Return False if it is unbound or for a dialog, which handles its own."""
    if event.is_forwarded or isinstance(app.screen, ModalScreen) or isinstance(app.focused, Chooser):
        return False
    field = app.focused if edits_text(app.focused) else None
    key = "enter" if event.key == "ctrl+j" else event.key  # Enter, from a terminal not yet in raw mode
    is_text = field is not None and event.is_printable
    if not is_text and (await app._check_bindings(key, priority=True) or await app._check_bindings(key)):
        return True
    if field is not None and (is_text or key == "enter"):
        await field._on_key(event)
        return True
    return False
