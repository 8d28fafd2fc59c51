"""The base class of views that show a page of text, about one subject or none."""

from collections.abc import Iterable, Sequence
from textwrap import wrap
from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import VerticalScroll
from textual.content import Content
from textual.widgets import Static

from gridctl.tui.views.base import Change, View
from gridctl.tui.views.chooser import Chooser
from gridctl.tui.views.related import related

_HANGING_INDENT = 4


class Page(VerticalScroll, can_focus=True, inherit_bindings=False):
    """The scrolling area of a page view."""

    DEFAULT_CSS = "Page { scrollbar-size-vertical: 1; padding-left: 1; }"

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("j,down", "scroll_down", "Down", show=False, id="page.down"),
        Binding("k,up", "scroll_up", "Up", show=False, id="page.up"),
        Binding("g,home", "scroll_home", "Top", show=False, id="page.top"),
        Binding("G,end", "scroll_end", "End", show=False, id="page.end"),
        Binding("pagedown", "page_down", "Page down", show=False, id="page.page_down"),
        Binding("pageup", "page_up", "Page up", show=False, id="page.page_up"),
    ]


class Heading(str):
    """A line that begins a section; the keys { and } jump between them."""


def dimmed(lines: Iterable[str]) -> list[str | Content]:
    """Return the lines dimmed, to mark them as outdated. The caller also says so in text."""
    return [Content.styled(line, "$dim") for line in lines]


class PageView(View):
    """Subclasses implement `lines`, already escaped for a terminal (`visible`); a line may have styles."""

    DEFAULT_CSS = """
    PageView Page > Static { width: 1fr; height: auto; }
    PageView.old Page > Static { color: $dim; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("right_curly_bracket", "section(1)", "Next section", show=False, id="page.next_section"),
        Binding(
            "left_curly_bracket", "section(-1)", "Previous section", show=False, id="page.section_before"
        ),
        Binding("o", "related", "Related items", show=False, id="page.related"),
    ]
    hints = {**View.hints, "console.acts": "act", "page.related": "related", "console.back": "back"}

    def __init__(self) -> None:
        super().__init__(id=self.name)
        self.about = ""
        self._shown_lines: list[str | Content] = []
        self._lines = Static("", markup=False)  # kept, not queried: it is still updated during shutdown

    def compose(self) -> ComposeResult:
        with Page():
            yield self._lines
        yield Chooser()

    def lines(self) -> Sequence[str | Content]:
        """Return the lines to show."""
        raise NotImplementedError

    def stale_reason(self) -> str:
        """Return why the content is outdated, or "". An outdated page is dimmed, and its lines say why."""
        return ""

    @property
    def line_width(self) -> int:
        """Return the width of a line in cells, excluding frame, padding and scrollbar."""
        return max(1, self.app.size.width - 4)  # the view's own width is 0 until it has been shown

    def open(self, about: str) -> None:
        if about != self.about:
            self.about = about
            self.query_one(Page).scroll_home(animate=False)
        self.show()

    def apply_change(self, change: Change) -> None:
        if self.is_current:
            self.show()

    def lost(self) -> None:
        if self.is_current:
            self.show()

    def on_resize(self) -> None:
        """Rewrap the lines for the new width."""
        if self.is_current:
            self._shown_lines = []
            self.show()

    def take_focus(self) -> None:
        self.query_one(Chooser).hide()
        self.screen.set_focus(self.query_one(Page))

    def show(self) -> None:
        """Repaint the lines if they have changed."""
        now = list(self.lines())
        self.set_class(bool(self.stale_reason()), "old")
        if now != self._shown_lines:
            self._shown_lines = now
            self._lines.update(_joined(now, self.line_width))

    def action_section(self, by: int) -> None:
        """Scroll to the next section, or (-1) the previous one."""
        page = self.query_one(Page)
        width = max(1, self._lines.size.width)
        heads = [at for at, line in enumerate(self._shown_lines) if at and isinstance(line, Heading)]
        tops = [0, *(_joined(self._shown_lines[:at], self.line_width).get_height({}, width) for at in heads)]
        beyond = [top for top in tops if (top > page.scroll_y if by > 0 else top < page.scroll_y)]
        if beyond:
            page.scroll_to(y=beyond[0] if by > 0 else beyond[-1], animate=False, immediate=True)

    def action_related(self) -> None:
        """Offer the related subjects."""
        subject = self.subject()
        found = related(self.picture, subject) if subject else []
        if found:
            self.query_one(Chooser).offer(found)
        else:
            self.console.say("no related items found")

    def on_chooser_closed(self, closed: Chooser.Closed) -> None:
        self.take_focus()
        if closed.chosen is not None:
            self.open_subject(closed.chosen)

    def copied(self) -> str:
        return self.text

    @property
    def text(self) -> str:
        """Return the page as plain text."""
        return "\n".join(_content(line).plain for line in self._shown_lines)


def _joined(lines: Sequence[str | Content], line_width: int) -> Content:
    """Join the lines for painting, wrapping long ones with a hanging indent."""
    return Content("\n").join(_content(_folded(line, line_width)) for line in lines)


def _folded(line: str | Content, line_width: int) -> str | Content:
    if isinstance(line, Heading | Content) or len(line) <= line_width:
        return line
    indent = min(len(line) - len(line.lstrip()) + _HANGING_INDENT, line_width // 2)
    return "\n".join(wrap(line, line_width, subsequent_indent=" " * indent, break_on_hyphens=False))


def _content(line: str | Content) -> Content:
    if isinstance(line, Content):
        return line
    if isinstance(line, Heading):
        return Content.styled(line, "bold $accent")
    return Content(line)
