"""The base of the table and the heat map: many lines, of which only the changed ones are repainted.

A sheet scrolls itself and draws its own scrollbar. With Textual's scrolling, every page and every filter cost
a screen layout, and the scrollbar cost as much as all the lines beside it.
"""

from collections.abc import Hashable, Iterable, Sequence
from typing import Self

from rich.segment import Segment
from rich.style import Style
from textual import events
from textual.filter import ANSIToTruecolor
from textual.geometry import Region, Size
from textual.screen import Screen
from textual.strip import Strip
from textual.widget import Widget

#: Beyond this share of changed lines one whole repaint costs less than many small ones.
WHOLE_REPAINT_SHARE = 0.3
WHEEL_LINES = 2


class _Line(Strip):
    """Avoids the reference cycle of `Strip.divide`'s cache, whose garbage collection delays keys."""

    def divide(self, cuts: Iterable[int]) -> Sequence[Strip]:
        cuts = list(cuts)
        return [self] if cuts == [self.cell_length] else super().divide(cuts)


class Sheet(Widget, can_focus=True, inherit_bindings=False):
    """Scrolling lines that look the same with and without the focus. Keeps its size while hidden."""

    DEFAULT_CSS = "Sheet { height: 1fr; background: $background; }"
    ALLOW_SELECT = False

    def __init__(self, *, classes: str | None = None) -> None:
        self._styles: dict[Hashable, Style] = {}  #: those that a subclass has resolved
        self._rendered: dict[int, Strip] = {}
        self.top = 0  #: the first visible line
        self.length = 0  #: the total number of lines
        super().__init__(classes=classes)

    def segments(self, y: int) -> list[Segment]:
        """Return visible line `y`: exactly `line_width` cells, in styles resolved by `final`."""
        raise NotImplementedError

    def resized(self) -> None:
        """Handle a change of size, before painting."""

    @property
    def line_width(self) -> int:
        """Return the width of a line in cells. The scrollbar's column is always reserved."""
        return max(0, self._size.width - 1)

    @property
    def height(self) -> int:
        """Return the number of visible lines."""
        return self._size.height

    def slide(self, top: int, length: int | None = None) -> None:
        """Scroll to line `top`, or as near as possible. `length` sets a new total number of lines."""
        before = (self.top, self._thumb())
        self.length = self.length if length is None else length
        self.top = max(0, min(top, self.length - self.height))
        if before != (self.top, self._thumb()):
            self.refresh()

    def _thumb(self) -> range:
        """Return the lines of the scrollbar's thumb. It touches an end only when scrolled to that end."""
        height, beyond = self.height, self.length - self.height
        if beyond <= 0:
            return range(0)
        long = max(1, height * height // self.length)
        at = -(-(height - long - 1) * self.top // beyond) + (self.top >= beyond)
        return range(at, at + long)

    def slide_by_bar(self, click: events.Click) -> bool:
        """Return whether the click was on the scrollbar, and if so scroll there."""
        if click.x >= self.line_width:
            self.slide(click.y * (self.length - self.height) // max(1, self.height - 1))
        return click.x >= self.line_width

    def on_mouse_scroll_down(self) -> None:
        self.slide(self.top + WHEEL_LINES)

    def on_mouse_scroll_up(self) -> None:
        self.slide(self.top - WHEEL_LINES)

    # Painting

    def repaint(self, lines: set[int]) -> None:
        """Repaint those of these lines that are visible. They are numbered from the start of the content."""
        shown = [line - self.top for line in lines if 0 <= line - self.top < self.height]
        if len(shown) > WHOLE_REPAINT_SHARE * self.height:
            self.refresh()
        elif shown:
            self.refresh(*(Region(0, y, self._size.width, 1) for y in shown))

    def refresh(
        self, *regions: Region, repaint: bool = True, layout: bool = False, recompose: bool = False
    ) -> Self:
        """Refresh as Textual does, and drop these lines, or all, from the render cache."""
        for y in [y for region in regions for y in region.line_range] if regions else list(self._rendered):
            self._rendered.pop(y, None)
        return super().refresh(*regions, repaint=repaint, layout=layout, recompose=recompose)

    def final(self, style: Style) -> Style:
        """Resolve a style to the terminal's colours once; Textual would do so for every segment."""
        segments = [Segment("", style)]
        for line_filter in self.get_line_filters():
            if isinstance(line_filter, ANSIToTruecolor):
                segments = line_filter.apply(segments, self.background_colors[1])
        return segments[0].style or style

    def render_lines(self, crop: Region) -> list[Strip]:
        """Render without Textual's border, padding and tint steps: unused, they cost as much as a line."""
        width, rendered = self._size.width, self._rendered
        if lacking := [y for y in crop.line_range if y not in rendered]:
            filters = [
                line_filter
                for line_filter in self.get_line_filters()
                if not isinstance(line_filter, ANSIToTruecolor)
            ]
            thumb, bar = self._thumb(), self._bar()
            for y in lacking:
                segments = [*self.segments(y), bar[y in thumb]]
                for line_filter in filters:
                    segments = line_filter.apply(segments, self.background_colors[1])
                rendered[y] = _Line(segments, width)
        strips = [rendered[y] for y in crop.line_range]
        return (
            strips if crop.column_span == (0, width) else [strip.crop(*crop.column_span) for strip in strips]
        )

    def _bar(self) -> tuple[Segment, Segment]:
        """Return a track cell and a thumb cell. The thumb is reversed, so it needs no colour."""
        behind = self.background_colors[1]
        thumb = Style.from_color((behind + self.styles.scrollbar_color).rich_color, behind.rich_color)
        track = Style.from_color(bgcolor=behind.rich_color)
        return Segment(" ", self.final(track)), Segment(" ", self.final(thumb + Style(reverse=True)))

    def _size_updated(
        self, size: Size, virtual_size: Size, container_size: Size, layout: bool = True
    ) -> bool:
        """Handle a resize now: Textual's event arrives after a paint that would have to be repeated."""
        resized = size != self._size
        updated = super()._size_updated(size, virtual_size, container_size, layout=False)
        if resized:
            self._rendered.clear()
            self.slide(self.top)
            self.resized()
        return updated

    def notify_style_update(self) -> None:
        """Discard all rendered lines, after a change of theme or style."""
        super().notify_style_update()
        self._styles.clear()
        self._rendered.clear()

    def watch_has_focus(self, _has_focus: bool) -> None:
        """Skip Textual's recomputation of all styles."""

    def on_focus(self, event: events.Focus) -> None:
        """Take the focus without Textual's full repaint."""
        self.has_focus = True
        event.prevent_default()

    def on_blur(self, event: events.Blur) -> None:
        """Lose the focus without Textual's full repaint."""
        self.has_focus = False
        event.prevent_default()


def exactly(segments: list[Segment], cells: int, line_width: int, blank: Style) -> list[Segment]:
    """Crop or pad segments that are `cells` wide to `line_width`."""
    if cells > line_width:
        return Segment.adjust_line_length(segments, line_width)
    return [*segments, Segment(" " * (line_width - cells), blank)] if cells < line_width else segments


class CoveredScreen(Screen[None]):
    """A screen that its children cover completely."""

    BLANK = True
