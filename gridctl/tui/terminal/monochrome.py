"""Terminals that can, or are to, show less: without colours, or letters alone.

NO_COLOR as it is meant (no-color.org) is no colour at all, where Textual by itself sends shades of grey.
Bold, reverse and underline stay, and every state is a word or a letter anyway.
"""

from typing import ClassVar

from rich.segment import Segment
from textual.color import Color
from textual.filter import LineFilter


class Colourless(LineFilter):
    """Takes colours out of all that is sent."""

    def apply(self, segments: list[Segment], background: Color) -> list[Segment]:
        """The same text with the rest of its style."""
        return [
            Segment(text, style.without_color if style else style, control)
            for text, style, control in segments
        ]


class Letters(LineFilter):
    """Puts letters in the place of signs that a terminal without UTF-8 has not, wherever they come from."""

    _SIGNS: ClassVar[dict[int, int | str]] = {
        **str.maketrans("…╭╮╰╯─│▔▁▂▃▄▅▆▇█", ">++++-|-        "),
        ord("🔎"): "> ",
    }

    def apply(self, segments: list[Segment], background: Color) -> list[Segment]:
        """As many cells as before."""
        return [Segment(text.translate(self._SIGNS), style, control) for text, style, control in segments]
