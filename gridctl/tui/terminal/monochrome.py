"""Output filters for terminals without colour or without UTF-8.

NO_COLOR (no-color.org) means no colour at all, but Textual by itself sends shades of grey. Bold, reverse and
underline remain, and every state is also shown as a word or a letter.
"""

from typing import ClassVar

from rich.segment import Segment
from textual.color import Color
from textual.filter import LineFilter


class Colourless(LineFilter):
    """Removes colours from all output."""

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
