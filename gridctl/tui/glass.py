"""What stands on the terminal, so that only what differs is sent to it, as curses does.

Textual sends a line from its widget's left edge on, every segment with its colours spelled out. A heat map in
which a few GPUs of each line change would cost 100 kB a second that way, over somebody's SSH.

This file reaches behind Textual's public names; tests/tui/test_glass.py holds it against a terminal.
"""

import re
from collections.abc import Iterable, Iterator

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


class Glass:
    """The cells of a terminal as they were sent last. A segment is sent whole or not at all."""

    def __init__(self) -> None:
        self._lines: dict[int, tuple[str, list[int]]] = {}  # letters; hashes of their styles

    def forget(self) -> None:
        """Anything may stand there now."""
        self._lines.clear()

    def send(self, pieces: Iterable[Piece], console: Console) -> str:
        """Escapes that make the terminal show these pieces, which do not overlap. Each style is said once."""
        by_style: dict[int, tuple[Style | None, list[str]]] = {}  # by hash: Rich compares styles by that
        in_order: list[Segment] = []
        for y, begin, strip in pieces:
            if _UNSURE.search(strip.text):
                self._lines.pop(y, None)
                in_order += _placed(y, begin, strip)
                continue
            before = None
            for x, text, style, look in self._changed(y, begin, strip):
                if look not in by_style:
                    by_style[look] = (style, [])
                by_style[look][1].append(text if before == (x, look) else _to(y, x) + text)
                before = (x + len(text), look)
        together = [Segment("".join(texts), style) for style, texts in by_style.values()]
        return Strip(in_order + together, 0).render(console)

    def _changed(self, y: int, x: int, strip: Strip) -> Iterator[tuple[int, str, Style | None, int]]:
        """Column, text, style and its hash."""
        letters, styles = self._lines.get(y, ("", []))
        begin, lacking = x, x + strip.cell_length - len(letters)
        letters, styles = letters + "\0" * lacking, styles + [0] * lacking
        last, look = None, hash(None)
        for text, style, _ in strip:
            if style is not last:
                last, look = style, hash(style)
            end, looks = x + len(text), [look] * len(text)
            if not letters.startswith(text, x) or styles[x:end] != looks:
                styles[x:end] = looks
                yield x, text, style, look
            x = end
        self._lines[y] = (letters[:begin] + strip.text + letters[x:], styles)


def _placed(y: int, x: int, strip: Strip) -> Iterator[Segment]:
    """Every segment at its own place, on blanks: one that is narrower or wider there shifts no other."""
    for text, style, _ in strip:
        yield Segment(_to(y, x) + " " * cell_len(text) + _to(y, x) + text, style)
        x += cell_len(text)


def _to(y: int, x: int) -> str:
    return f"\x1b[{y + 1};{x + 1}H"


class _Difference(CompositorUpdate):
    """The glass learns of an update only when it is rendered: Textual drops some."""

    def __init__(self, glass: Glass, update: ChopsUpdate | LayoutUpdate) -> None:
        self._glass, self._update = glass, update

    def render_segments(self, console: Console) -> str:
        update = self._update
        return self._glass.send(
            _parts(update) if isinstance(update, ChopsUpdate) else _whole(update), console
        )


def _whole(update: LayoutUpdate) -> Iterator[Piece]:
    for y, strips in enumerate(update.strips, update.region.y):
        yield y, update.region.x, Strip.join(strips)


def _parts(update: ChopsUpdate) -> Iterator[Piece]:
    for y in dict.fromkeys(y for y, _, _ in update.spans):
        spans = [(begin, end) for line, begin, end in update.spans if line == y]
        for x, strip in update.chops[y].items():
            if strip and any(begin < x + strip.cell_length and x < end for begin, end in spans):
                yield y, x, strip


class GlassApp(App[None], inherit_bindings=False):
    """An app that sends its terminal only what does not stand there already."""

    def __init__(self) -> None:
        super().__init__()
        self._glass = Glass()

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
