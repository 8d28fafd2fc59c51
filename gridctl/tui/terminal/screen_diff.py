"""What stands on the terminal, so that only what differs is sent to it, as curses does.

Textual sends a line from its widget's left edge on, every segment with its colours spelled out. A heat map in
which a few GPUs of each line change would cost 100 kB a second that way, over somebody's SSH.

This file reaches behind Textual's public names; tests/tui/test_screen_diff.py holds it against a terminal.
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

#: Line, column, and what is to stand from there on.
Piece = tuple[int, int, Strip]

#: Letters of whose width a terminal may think otherwise than we do: all but Latin ones and our own signs.
_UNSURE = re.compile("[^ -~¡-¬®-ɏ…─-▟▲▼\u2800-\u28ff]")
_TEXT = itemgetter(0)


class ScreenDiff:
    """The segments on a terminal as they were sent last. One is sent whole or not at all."""

    def __init__(self) -> None:
        self._lines: dict[int, dict[int, Segment]] = {}  # by line and first column
        self._newest: dict[int, tuple[int, Strip]] = {}  # of each line: after a layout all come again

    def forget(self) -> None:
        """Anything may stand there now."""
        self._lines.clear()
        self._newest.clear()

    def send(self, pieces: Iterable[Piece], console: Console) -> str:
        """Escapes that make the terminal show these pieces, which do not overlap. Each style is said once."""
        by_style: dict[Style | None, list[str]] = {}
        by_id: dict[int, list[str]] = {}  # a style's hash is worked out in Python
        in_order: list[Segment] = []
        for y, begin, strip in list(pieces):  # while they live, no id is another style's
            newest, self._newest[y] = self._newest.get(y), (begin, strip)
            if newest and newest[1] is strip and newest[0] == begin:
                continue
            if _UNSURE.search("".join(map(_TEXT, strip))):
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
        """Those that do not stand there, by their columns."""
        segments = [segment for segment in strip if segment.text]
        columns = list(accumulate(map(len, map(_TEXT, segments)), initial=begin))
        stood, now = self._lines.get(y, {}), dict(zip(columns, segments, strict=False))
        beside = {x: its for x, its in stood.items() if x >= columns[-1] or x < begin >= x + len(its.text)}
        self._lines[y] = now | beside
        return [
            (x, its) for x, its in now.items() if (was := stood.get(x)) is not its and not _same(was, its)
        ]


def _same(was: Segment | None, now: Segment) -> bool:
    return was is not None and was.text == now.text and (was.style is now.style or was.style == now.style)


def _placed(y: int, x: int, strip: Strip) -> Iterator[Segment]:
    """Every segment at its own place, on blanks: one that is narrower or wider there shifts no other."""
    for text, style, _ in strip:
        yield Segment(_to(y, x) + " " * cell_len(text) + _to(y, x) + text, style)
        x += cell_len(text)


def _to(y: int, x: int) -> str:
    return f"\x1b[{y + 1};{x + 1}H"


class _Difference(CompositorUpdate):
    """The glass learns of an update only when it is rendered: Textual drops some."""

    def __init__(self, glass: ScreenDiff, update: ChopsUpdate | LayoutUpdate) -> None:
        self._glass, self._update = glass, update

    def render_segments(self, console: Console) -> str:
        update = self._update
        return self._glass.send(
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
    """An app that sends its terminal only what does not stand there already."""

    def __init__(self) -> None:
        super().__init__()
        self._glass = ScreenDiff()

    def on_resize(self) -> None:
        """Also to the size that it had, of which Textual takes no notice: between, it may have been 1x1."""
        self.action_repaint()

    def action_repaint(self) -> None:
        """All of the screen anew: somebody else has written on it."""
        self._glass.forget()
        for screen in self.screen_stack:
            screen.refresh()

    def _display(self, screen: Screen[object], renderable: RenderableType | None) -> None:
        if screen.outer_size != self.size:
            # Laid out for a terminal that is no more: where it ends up is not known.
            self._glass.forget()
        elif isinstance(renderable, ChopsUpdate | LayoutUpdate):
            renderable = _Difference(self._glass, renderable)  # type: ignore[assignment]
        super()._display(screen, renderable)
