"""What fills the console line by line, and what lies unseen below it: neither is painted for nothing."""

from typing import Self

from textual import events
from textual.geometry import Region
from textual.screen import Screen
from textual.scroll_view import ScrollView
from textual.strip import Strip
from textual.widgets import ContentSwitcher

#: Beyond this share of changed lines one whole repaint costs less than many small ones.
WHOLE_REPAINT_SHARE = 0.3


class Sheet(ScrollView, can_focus=True, inherit_bindings=False):
    """Lines that scroll. They look the same with the focus and without it."""

    def __init__(self, *, id: str | None = None, classes: str | None = None) -> None:  # noqa: A002
        self._rendered: dict[int, Strip] = {}
        self._rendered_for: object = None
        super().__init__(id=id, classes=classes)

    @property
    def room(self) -> int:
        """Cells of a line: the scroll bar has its own."""
        return self.size.width - self.scrollbar_size_vertical

    def repaint(self, lines: set[int]) -> None:
        """Those of these lines that are in sight, counted from the very first."""
        top, width, height = self.scroll_offset.y, self.room, self.size.height
        seen = [line - top for line in lines if 0 <= line - top < height]
        if not height or len(seen) > WHOLE_REPAINT_SHARE * height:  # hidden, it keeps what it painted last
            self.refresh()
        elif seen:
            self.refresh(*(Region(0, y, width, 1) for y in seen))

    def refresh(
        self, *regions: Region, repaint: bool = True, layout: bool = False, recompose: bool = False
    ) -> Self:
        """As Textual's; these lines, or all, are rendered anew."""
        for y in [y for region in regions for y in region.line_range] if regions else list(self._rendered):
            self._rendered.pop(y, None)
        return super().refresh(*regions, repaint=repaint, layout=layout, recompose=recompose)

    def render_lines(self, crop: Region) -> list[Strip]:
        """Past Textual's borders, paddings and tints, of which it has none: they cost as much as a line."""
        filters, background, size = self.get_line_filters(), self.background_colors[1], self.size
        if self._rendered_for != (now := (size, self.room, self.scroll_offset.y)):
            self._rendered_for, self._rendered = now, {}
        strips = []
        for y in crop.line_range:
            if (strip := self._rendered.get(y)) is None:
                strip = self._rendered[y] = self.render_line(y)
            for each in filters:
                strip = strip.apply_filter(each, background)
            strips.append(strip if crop.column_span == (0, size.width) else strip.crop(*crop.column_span))
        return strips

    def notify_style_update(self) -> None:
        """Theme or style changed: no line holds."""
        super().notify_style_update()
        self._rendered.clear()

    def watch_has_focus(self, _has_focus: bool) -> None:
        """Textual would work out all its styles anew."""

    def on_focus(self, event: events.Focus) -> None:
        """Textual would paint all of it anew."""
        self.has_focus = True
        event.prevent_default()

    def on_blur(self, event: events.Blur) -> None:
        """Likewise."""
        self.has_focus = False
        event.prevent_default()


class CoveredScreen(Screen[None]):
    """Its children leave nothing of it in sight."""

    BLANK = True


class CoveredSwitcher(ContentSwitcher):
    """Likewise."""

    BLANK = True
