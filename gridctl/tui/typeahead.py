"""Keys are acted on in the order in which they were typed, also those of one burst over a slow line.

Textual lets a key travel to the widget with the focus and back through queues, while the next ones overtake
it: Enter would submit what was typed behind it, and an act would be of the row that the cursor is leaving.
"""

from textual import events
from textual.app import App
from textual.screen import ModalScreen

from gridctl.tui.views.chooser import Chooser
from gridctl.tui.widgets.prompt import Line


async def at_once(app: App[None], event: events.Key) -> bool:
    """Does what the key means. False: it means nothing, or is for a question, which has its own ways."""
    if event.is_forwarded or isinstance(app.screen, ModalScreen) or isinstance(app.focused, Chooser):
        return False
    if isinstance(line := app.focused, Line) and event.is_printable and event.character:
        line.replace(event.character, *line.selection)
        return True
    key = "enter" if event.key == "ctrl+j" else event.key  # as a terminal passes it on that is not raw yet
    return await app._check_bindings(key, priority=True) or await app._check_bindings(key)
