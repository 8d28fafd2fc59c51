"""What table and heat map have in common: many lines, of which only those that changed are painted again.

A sheet scrolls by itself and draws its own bar. With Textual's, every page and every filter cost a layout
of the screen, and the bar as much as all lines beside it.
"""

from collections.abc import Iterable, Sequence
from typing import Self

from rich.segment import Segment
from rich.style import Style
from textual import events
from textual.filter import ANSIToTruecolor
from textual.geometry import Region, Size
from textual.screen import Screen
from textual.strip import Strip
from textual.widget import AwaitMount, Widget
from textual.widgets import ContentSwitcher

#: Beyond this share of changed lines one whole repaint costs less than many small ones.
WHOLE_REPAINT_SHARE = 0.3
WHEEL_LINES = 2


class _Line(Strip):
    """Textual's keeps itself as its only piece: garbage that is collected while some key waits."""

    def divide(self, cuts: Iterable[int]) -> Sequence[Strip]:
        cuts = list(cuts)
        return [self] if cuts == [self.cell_length] else super().divide(cuts)


class Sheet(Widget, can_focus=True, inherit_bindings=False):
    """Lines that scroll. They look the same with the focus and without it. Hidden, it keeps its size."""

    DEFAULT_CSS = "Sheet { height: 1fr; background: $background; }"
    ALLOW_SELECT = False

    def __init__(self, *, id: str | None = None, classes: str | None = None) -> None:  # noqa: A002
        self._rendered: dict[int, Strip] = {}
        self.top = 0  #: the first line in sight
        self.length = 0  #: lines that there are
        super().__init__(id=id, classes=classes)

    def segments(self, y: int) -> list[Segment]:
        """What stands in line `y` of those in sight: exactly `room` cells, in styles that `final` gave."""
        raise NotImplementedError

    def resized(self) -> None:
        """It has another size, and is about to be painted."""

    @property
    def room(self) -> int:
        """Cells of a line: the bar has its own, also while there is none."""
        return max(0, self._size.width - 1)

    @property
    def height(self) -> int:
        """Lines in sight."""
        return self._size.height

    def slide(self, top: int, length: int | None = None) -> None:
        """Shows from this line on, or as near to it as there are lines; `length`: there are so many now."""
        before = (self.top, self._thumb())
        self.length = self.length if length is None else length
        self.top = max(0, min(top, self.length - self.height))
        if before != (self.top, self._thumb()):
            self.refresh()

    def _thumb(self) -> range:
        """The lines of the bar that say where one is. It touches an end only at that end."""
        height, beyond = self.height, self.length - self.height
        if beyond <= 0:
            return range(0)
        long = max(1, height * height // self.length)
        at = -(-(height - long - 1) * self.top // beyond) + (self.top >= beyond)
        return range(at, at + long)

    def slide_by_bar(self, click: events.Click) -> bool:
        """Whether that was a click on the bar; then it has led there."""
        if click.x >= self.room:
            self.slide(click.y * (self.length - self.height) // max(1, self.height - 1))
        return click.x >= self.room

    def on_mouse_scroll_down(self) -> None:
        self.slide(self.top + WHEEL_LINES)

    def on_mouse_scroll_up(self) -> None:
        self.slide(self.top - WHEEL_LINES)

    # Painting

    def repaint(self, lines: set[int]) -> None:
        """Those of these lines that are in sight, counted from the very first."""
        seen = [line - self.top for line in lines if 0 <= line - self.top < self.height]
        if len(seen) > WHOLE_REPAINT_SHARE * self.height:
            self.refresh()
        elif seen:
            self.refresh(*(Region(0, y, self._size.width, 1) for y in seen))

    def refresh(
        self, *regions: Region, repaint: bool = True, layout: bool = False, recompose: bool = False
    ) -> Self:
        """As Textual's; these lines, or all, are rendered anew."""
        for y in [y for region in regions for y in region.line_range] if regions else list(self._rendered):
            self._rendered.pop(y, None)
        return super().refresh(*regions, repaint=repaint, layout=layout, recompose=recompose)

    def final(self, style: Style) -> Style:
        """With the colours that the terminal gets. Textual would work them out for every segment."""
        segments = [Segment("", style)]
        for each in self.get_line_filters():
            if isinstance(each, ANSIToTruecolor):
                segments = each.apply(segments, self.background_colors[1])
        return segments[0].style or style

    def render_lines(self, crop: Region) -> list[Strip]:
        """Past Textual's borders, paddings and tints, of which it has none: they cost as much as a line."""
        width, rendered = self._size.width, self._rendered
        if lacking := [y for y in crop.line_range if y not in rendered]:
            filters = [each for each in self.get_line_filters() if not isinstance(each, ANSIToTruecolor)]
            thumb, bar = self._thumb(), self._bar()
            for y in lacking:
                segments = [*self.segments(y), bar[y in thumb]]
                for each in filters:
                    segments = each.apply(segments, self.background_colors[1])
                rendered[y] = _Line(segments, width)
        strips = [rendered[y] for y in crop.line_range]
        return strips if crop.column_span == (0, width) else [each.crop(*crop.column_span) for each in strips]

    def _bar(self) -> tuple[Segment, Segment]:
        """A cell beside the thumb, and one of it: reversed, so that it needs no colour."""
        behind = self.background_colors[1]
        thumb = Style.from_color((behind + self.styles.scrollbar_color).rich_color, behind.rich_color)
        track = Style.from_color(bgcolor=behind.rich_color)
        return Segment(" ", self.final(track)), Segment(" ", self.final(thumb + Style(reverse=True)))

    def _size_updated(
        self, size: Size, virtual_size: Size, container_size: Size, layout: bool = True
    ) -> bool:
        """Textual's own word of it comes after a painting that would have to be done again."""
        other = size != self._size
        updated = super()._size_updated(size, virtual_size, container_size, layout=False)
        if other:
            self._rendered.clear()
            self.slide(self.top)
            self.resized()
        return updated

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


def exactly(segments: list[Segment], cells: int, room: int, blank: Style) -> list[Segment]:
    """Segments of so many cells, cut or filled to `room`."""
    if cells > room:
        return Segment.adjust_line_length(segments, room)
    return [*segments, Segment(" " * (room - cells), blank)] if cells < room else segments


class CoveredScreen(Screen[None]):
    """Its children leave nothing of it in sight."""

    BLANK = True


class CoveredSwitcher(ContentSwitcher):
    """Likewise. It begins with its first child alone: to mount all takes longer than to paint that one."""

    BLANK = True

    def __init__(self, first: Widget, *others: Widget) -> None:
        super().__init__(first, initial=first.id)
        self._others = others
        self._mounting: AwaitMount | None = None

    async def complete(self) -> None:
        """Returns when all children are there."""
        if self._mounting is None:
            for child in self._others:
                child.display = False
            self._mounting = self.mount(*self._others)
        if self._others:
            await self._mounting
            self._others = ()
