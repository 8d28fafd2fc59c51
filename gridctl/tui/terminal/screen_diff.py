"""Track what the terminal shows and send only the differences, as curses does.

Textual sends each line from its widget's left edge, with the colours of every segment spelled out. A heat map
in which a few GPUs change on each line would then cost 100 kB a second over SSH.

This module uses Textual's private API; tests/tui/test_screen_diff.py checks it against a terminal.
"""

import re
from collections.abc import Iterable, Iterator
from itertools import accumulate
from operator import itemgetter

from rich.cells import cell_len
from rich.console import Console, RenderableType
from rich.segment import Segment
from rich.style import Style
from textual._compositor import ChopsUpdate, CompositorUpdate, LayoutUpdate
from textual.app import App
from textual.screen import Screen
from textual.strip import Strip

#: Line, column, and the content that starts there.
Piece = tuple[int, int, Strip]

#: Characters whose width a terminal may compute differently: all but Latin ones and our own symbols.
_AMBIGUOUS_WIDTH = re.compile("[^ -~¡-¬®-ɏ…─-▟▲▼\u2800-\u28ff]")
_TEXT = itemgetter(0)


class ScreenDiff:
    """The segments last sent to a terminal. A segment is sent whole or not at all."""

    def __init__(self) -> None:
        self._lines: dict[int, dict[int, Segment]] = {}  # by line and first column
        self._newest: dict[int, tuple[int, Strip]] = {}  # last strip by line; a layout resends them all

    def forget(self) -> None:
        """Discard the tracked content, so that everything is sent again."""
        self._lines.clear()
        self._newest.clear()

    def send(self, pieces: Iterable[Piece], console: Console) -> str:
        """Return the escape sequences that draw these non-overlapping pieces. Each style is sent once."""
        by_style: dict[Style | None, list[str]] = {}
        by_id: dict[int, list[str]] = {}  # hashing a style runs Python code, so cache by id
        in_order: list[Segment] = []
        for y, begin, strip in list(pieces):  # the list keeps the styles alive, so no id is reused
            newest, self._newest[y] = self._newest.get(y), (begin, strip)
            if newest and newest[1] is strip and newest[0] == begin:
                continue
            if _AMBIGUOUS_WIDTH.search("".join(map(_TEXT, strip))):
                self._lines.pop(y, None)
                in_order += _placed(y, begin, strip)
                continue
            before, end = None, -1
            for x, (text, style, _) in self._changed(y, begin, strip):
                if (texts := by_id.get(id(style))) is None:
                    texts = by_id[id(style)] = by_style.setdefault(style, [])
                texts.append(text if texts is before and x == end else _to(y, x) + text)
                before, end = texts, x + len(text)
        together = [Segment("".join(texts), style) for style, texts in by_style.items()]
        return Strip(in_order + together, 0).render(console)

    def _changed(self, y: int, begin: int, strip: Strip) -> list[tuple[int, Segment]]:
        """Return the segments that differ from the terminal's, with their columns."""
        segments = [segment for segment in strip if segment.text]
        columns = list(accumulate(map(len, map(_TEXT, segments)), initial=begin))
        previous, now = self._lines.get(y, {}), dict(zip(columns, segments, strict=False))
        beside = {
            x: segment
            for x, segment in previous.items()
            if x >= columns[-1] or x < begin >= x + len(segment.text)
        }
        self._lines[y] = now | beside
        return [
            (x, segment)
            for x, segment in now.items()
            if (was := previous.get(x)) is not segment and not _same(was, segment)
        ]


def _same(was: Segment | None, now: Segment) -> bool:
    return was is not None and was.text == now.text and (was.style is now.style or was.style == now.style)


def _placed(y: int, x: int, strip: Strip) -> Iterator[Segment]:
    """Position each segment separately, over blanks, so that a wrong width does not shift the others."""
    for text, style, _ in strip:
        yield Segment(_to(y, x) + " " * cell_len(text) + _to(y, x) + text, style)
        x += cell_len(text)


def _to(y: int, x: int) -> str:
    return f"\x1b[{y + 1};{x + 1}H"


class _Difference(CompositorUpdate):
    """An update that reaches the `ScreenDiff` only when it is rendered, because Textual drops some."""

    def __init__(self, diff: ScreenDiff, update: ChopsUpdate | LayoutUpdate) -> None:
        self._screen_diff, self._update = diff, update

    def render_segments(self, console: Console) -> str:
        update = self._update
        return self._screen_diff.send(
            _parts(update) if isinstance(update, ChopsUpdate) else _whole(update), console
        )


def _whole(update: LayoutUpdate) -> Iterator[Piece]:
    for y, strips in enumerate(update.strips, update.region.y):
        x = update.region.x
        for strip in filter(None, strips):
            yield y, x, strip
            x += strip.cell_length


def _parts(update: ChopsUpdate) -> Iterator[Piece]:
    by_line: dict[int, list[tuple[int, int]]] = {}
    for y, begin, end in update.spans:
        by_line.setdefault(y, []).append((begin, end))
    for y, spans in by_line.items():
        for x, strip in update.chops[y].items():
            if strip and any(begin < x + strip.cell_length and x < end for begin, end in spans):
                yield y, x, strip


class ScreenDiffApp(App[None], inherit_bindings=False):
    """An app that sends its terminal only what has changed."""

    def __init__(self) -> None:
        super().__init__()
        self._screen_diff = ScreenDiff()

    def on_resize(self) -> None:
        """Repaint even if the size is unchanged, which Textual ignores: it may have been 1x1 in between."""
        self.action_repaint()

    def action_repaint(self) -> None:
        """Repaint the whole screen, for example after another program wrote to it."""
        self._screen_diff.forget()
        for screen in self.screen_stack:
            screen.refresh()

    def _display(self, screen: Screen[object], renderable: RenderableType | None) -> None:
        if screen.outer_size != self.size:
            # Laid out for an earlier terminal size, so where the output lands is unknown.
            self._screen_diff.forget()
        elif isinstance(renderable, ChopsUpdate | LayoutUpdate):
            renderable = _Difference(self._screen_diff, renderable)  # type: ignore[assignment]
        super()._display(screen, renderable)
