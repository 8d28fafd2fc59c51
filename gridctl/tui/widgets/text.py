"""Truncate and wrap external text to a number of terminal cells."""

import textwrap
from collections.abc import Iterable

from rich.cells import get_character_cell_size

from gridctl.common.visible import visible

#: The most combining marks (accents, vowels) kept on a letter; hostile text stacks hundreds.
MARKS = 2
#: With less room than this after the head, continuation lines get only a small indent.
_WIDTH_MIN = 16


def fitted(text: str, width: int, *, right: bool = False, ellipsis: str = "…") -> str:
    """Pad or truncate `text` to exactly `width` cells. `ellipsis` (one cell or none) marks a truncation.

    Control characters and direction marks are escaped by `visible`. Only as much of `text` as fits is read.
    """
    if width <= 0:
        return ""
    head = text[: (MARKS + 1) * width + 1]
    if head.isascii() and head.isprintable() and len(head) <= width:
        return head.rjust(width) if right else head.ljust(width)
    shown, cells, whole = _head(visible(head), width)
    if not whole or len(head) < len(text):
        shown, cells, _ = _head(shown, width - len(ellipsis))
        shown, cells = shown + ellipsis, cells + len(ellipsis)
    blank = " " * (width - cells)
    return blank + shown if right else shown + blank


def _head(text: str, width: int) -> tuple[str, int, bool]:
    """Return the prefix of `text` that fits in `width` cells, its width, and whether it is all of `text`."""
    kept: list[str] = []
    cells = marks = 0
    for character in text:
        size = get_character_cell_size(character)
        if cells + size > width:
            return "".join(kept), cells, False
        marks = 0 if size else marks + 1
        # Drop a leading mark, which would land on the previous cell, and variation selectors, which widen.
        if size or (kept and marks <= MARKS and not "\ufe00" <= character <= "\ufe0f"):
            kept.append(character)
            cells += size
    return "".join(kept), cells, True


def short(text: str, width: int) -> str:
    """Truncate `text` to `width` cells, without padding."""
    shown = fitted(text, width)
    return shown if shown.endswith("…") else shown.rstrip()


def hanging(head: str, text: str, line_width: int) -> list[str]:
    """Wrap `head` and `text` to `line_width` cells, indenting later lines to where the text begins."""
    if len(head) + len(text) <= line_width:
        return [(head + text).rstrip()]
    indent = len(head) if line_width - len(head) >= _WIDTH_MIN else min(4, line_width // 2)
    return textwrap.wrap(
        text.lstrip(),  # textwrap loops forever on a leading blank if the head fills the line
        width=max(line_width, indent + 1),
        initial_indent=head,
        subsequent_indent=" " * indent,
        break_on_hyphens=False,
    ) or [head.rstrip()]


def table(facts: Iterable[tuple[str, str]], line_width: int, head_width: int = 11) -> list[str]:
    """Format (name, text) facts, skipping empty ones. A name of "" continues the previous fact."""
    return [
        line
        for name, text in facts
        if text
        for line in hanging(f"{name + ':' if name else '':<{head_width}}", text, line_width)
    ]
