"""Switch the terminal's mouse reports while the app runs. Textual's public API does so only at the start."""

from typing import Any

from textual.app import App


def toggle_mouse(app: App[None]) -> str:
    """Take the mouse from the terminal, or give it back. Return a status message."""
    driver: Any = app._driver
    if app.is_web or not hasattr(driver, "_enable_mouse_support"):
        return "the mouse can be switched only in a terminal"
    # The driver's methods do nothing while `_mouse` is off, and it restores the terminal by the same flag.
    if driver._mouse:
        driver._disable_mouse_support()
        driver._mouse = False
        return "mouse off: the terminal selects text"
    driver._mouse = True
    driver._enable_mouse_support()
    return "mouse on: click tabs and rows, scroll with the wheel"
