"""Text from outside in so many cells of a terminal, whatever it is made of."""

from rich.cells import get_character_cell_size

from gridctl.visible import visible

#: As many marks (accents, vowels) stay on a letter; a hostile pile of them has hundreds.
MARKS = 2


def fitted(text: str, width: int, *, right: bool = False, cut: str = "…") -> str:
    """`text` in exactly `width` cells: filled with spaces, or cut, and `cut` (one cell or none) says so.

    Controls and direction marks are shown, as `visible` does. However long `text`, only what fits is read.
    """
    if width <= 0:
        return ""
    head = text[: (MARKS + 1) * width + 1]
    if head.isascii() and head.isprintable() and len(head) <= width:
        return head.rjust(width) if right else head.ljust(width)
    shown, cells, whole = _head(visible(head), width)
    if not whole or len(head) < len(text):
        shown, cells, _ = _head(shown, width - len(cut))
        shown, cells = shown + cut, cells + len(cut)
    blank = " " * (width - cells)
    return blank + shown if right else shown + blank


def _head(text: str, width: int) -> tuple[str, int, bool]:
    """As much of `text` as fits in `width` cells, the cells it takes, and whether that is all of it."""
    kept: list[str] = []
    cells = marks = 0
    for character in text:
        size = get_character_cell_size(character)
        if cells + size > width:
            return "".join(kept), cells, False
        marks = 0 if size else marks + 1
        # A mark without a letter would sit on the neighbour's; a variation selector widens what was counted.
        if size or (kept and marks <= MARKS and not "\ufe00" <= character <= "\ufe0f"):
            kept.append(character)
            cells += size
    return "".join(kept), cells, True


def short(text: str, width: int) -> str:
    """As much of `text` as fits in `width` cells, where it need not be filled."""
    shown = fitted(text, width)
    return shown if shown.endswith("…") else shown.rstrip()
