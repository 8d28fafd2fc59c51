"""The base of the header, the tabs and the footer."""

from textual.content import Content
from textual.widgets import Static

KEY_STYLE = "bold $accent"


class Bar(Static):
    """Lines across the screen, repainted only when they change."""

    DEFAULT_CSS = "Bar { height: auto; background: $panel; text-wrap: nowrap; text-overflow: ellipsis; }"
    _shown = Content()

    def show_lines(self, lines: list[Content]) -> None:
        """Show these lines. The screen is laid out again only if their number changes."""
        before, now = self._shown, Content("\n").join(lines)
        if not now.is_same(before):
            self._shown = now
            self.update(now, layout=not before or now.plain.count("\n") != before.plain.count("\n"))


def spread(left: Content, right: Content, width: int) -> Content:
    """Return a line with one text at each end, a cell from the edges."""
    return Content.assemble(" ", left, " " * max(0, width - 2 - left.cell_length - right.cell_length), right)
