"""What differs between terminals: the clipboard, the mouse, colour and UTF-8."""

import os
from typing import Any, ClassVar

from rich.segment import Segment
from textual.app import App
from textual.color import Color
from textual.filter import LineFilter

#: The most that terminals accept: 100,000 bytes of base64, less the escape sequence itself.
BYTES_MAX = 74_994


def copy(app: App[None], text: str) -> str:
    """Copy through the terminal (OSC 52), which works even over SSH. Return a status message."""
    if not text:
        return "nothing to copy here"
    fits = truncate(text)
    app.copy_to_clipboard(fits)
    name = f"{len(text)} characters" if "\n" in text else text[:60]
    rest = f", truncated to {len(fits)} characters" if fits != text else ""
    return f"copied: {name}{rest}{_hint()}"


def truncate(text: str) -> str:
    """Truncate the text to `BYTES_MAX`, at a character boundary."""
    return text.encode()[:BYTES_MAX].decode(errors="ignore")


def _hint() -> str:
    """Return a hint if tmux or screen may block the copy."""
    if os.environ.get("TMUX"):
        return "; tmux needs `set -s set-clipboard on`"
    if os.environ.get("STY"):
        return "; screen does not forward it"
    return ""


def toggle_mouse(app: App[None]) -> str:
    """Take the mouse from the terminal, or give it back. Return a status message.

    Textual's public API does so only at the start.
    """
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


class Colourless(LineFilter):
    """Removes colours from all output.

    NO_COLOR (no-color.org) means no colour at all, but Textual by itself sends shades of grey. Bold, reverse
    and underline remain, and every state is also shown as a word or a letter.
    """

    def apply(self, segments: list[Segment], background: Color) -> list[Segment]:
        """Return the segments without colour, keeping the rest of their style."""
        return [
            Segment(text, style.without_color if style else style, control)
            for text, style, control in segments
        ]


class AsciiFilter(LineFilter):
    """Replaces non-ASCII symbols with ASCII, whichever widget drew them."""

    _REPLACEMENTS: ClassVar[dict[int, int | str]] = {
        **dict.fromkeys(range(ord("─"), ord("▀")), "+"),  # corners and joints of any frame
        **str.maketrans("━═┃║▊▎▏▕·▲▼▶◀°", "-=||||||.^v>< "),
        **str.maketrans("…╭╮╰╯─│▔▁▂▃▄▅▆▇█", ">++++-|-        "),
        ord("🔎"): "> ",
    }

    def apply(self, segments: list[Segment], background: Color) -> list[Segment]:
        """Return the translated segments, which keep their width."""
        return [
            Segment(text.translate(self._REPLACEMENTS), style, control) for text, style, control in segments
        ]
