"""Handle keys in the order in which they were typed, even in a burst over a slow link.

Textual queues a key to the focused widget and back, so later keys can overtake it: Enter would submit text
typed after it, and an action would apply to the row that the cursor is leaving.
"""

from textual import events
from textual.app import App
from textual.screen import ModalScreen

from gridctl.tui.views.chooser import Chooser
from gridctl.tui.widgets.prompt import Line


async def handle_key_now(app: App[None], event: events.Key) -> bool:
    """Handle a key immediately. Return False if it is unbound or for a dialog, which handles its own."""
    if event.is_forwarded or isinstance(app.screen, ModalScreen) or isinstance(app.focused, Chooser):
        return False
    if isinstance(line := app.focused, Line) and event.is_printable and event.character:
        line.replace(event.character, *line.selection)
        return True
    key = "enter" if event.key == "ctrl+j" else event.key  # Enter, from a terminal not yet in raw mode
    return await app._check_bindings(key, priority=True) or await app._check_bindings(key)
