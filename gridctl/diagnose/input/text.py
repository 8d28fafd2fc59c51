"""The text of a material, read in pieces: its lines, and whether it holds a word at all.

Every look begins anew at the first piece, so that no layer holds more than what it makes of the lines. A
word is looked for in a piece before it is looked for in the piece's lines: most pieces hold none.

A large log is not looked through again for every layer. Modules declare what they look for with `sought` and
`sought_form`; a `sifted` material holds the few lines that may have any of it, and nothing else is read where
only that is asked for. What nobody has declared is looked for in the whole text, with the same result.
"""

from collections.abc import Iterator, Sequence
from itertools import islice

from gridagent.signals.lines import LINE_CHARS_MAX
from gridctl.diagnose.input.prefilter import Test, holding, like
from gridctl.model.diagnosis import Material

#: Characters of lines that a sifted material holds: a few, a share of what was read, and never more than the
#: last number. Where more is telling, the rest is read as it stands.
_HELD_CHARS, _HELD_SHARE, _HELD_CHARS_MAX = 256 << 10, 1 / 16, 16 << 20
#: What modules look for: words, and patterns of forms.
SOUGHT: dict[str, Test] = {}


def sought(*words: str) -> tuple[str, ...]:
    """Declares words that a module looks for; gives them back."""
    SOUGHT.update((word, holding(word)) for word in words)
    return words


def sought_form(pattern: str) -> str:
    """Declares a pattern of forms (see `forms.like`) that a module looks for; gives it back."""
    SOUGHT[pattern] = like(pattern)
    return pattern


#: A line of `ls -l`, or one that has little beside a path: no more than a date, a time and a mark.
LISTED = sought_form(r"\n(?:[-l][rwxsStT-]{9}|(?:[^\S\n]*+\S++){0,3}+[^\S\n]*+(?=\n))")


class Sifted(Material, frozen=True):
    """A material with those of its lines that may have something of what is sought."""

    sought: frozenset[str]
    telling: list[str]  #: the lines, in pieces
    rest: int | None  #: the number of the first piece whose lines are not among them


class Sifting:
    """Takes up what is sought while somebody reads a material."""

    def __init__(self) -> None:
        self._telling: list[str] = []
        self._read_chars = self._held_chars = self._pieces = 0
        self._full = False

    def take(self, piece: str, numbers: Sequence[int]) -> None:
        """The next piece, and the numbers of its lines that tests of `SOUGHT` are about."""
        if self._full:
            return
        self._pieces += 1
        self._read_chars += len(piece)
        if numbers:
            lines = piece.split("\n")
            self._telling.append("\n".join([*(lines[number] for number in numbers), ""]))
            self._held_chars += len(self._telling[-1])
            room_chars = min(_HELD_CHARS + _HELD_SHARE * self._read_chars, _HELD_CHARS_MAX)
            self._full = self._held_chars > room_chars

    def sifted(self, material: Material) -> Sifted:
        """The material, when all of it was taken."""
        rest = self._pieces if self._full else None
        return Sifted(material.name, material.text, frozenset(SOUGHT), self._telling, rest)


def lines_of(text: str) -> Iterator[str]:
    """The lines of a text, each at most LINE_CHARS_MAX long, without a copy of the whole."""
    begin = int(text.startswith("\ufeff"))
    while begin < len(text):
        end = text.find("\n", begin)
        end = len(text) if end < 0 else end
        yield text[begin : min(end, begin + LINE_CHARS_MAX)].rstrip("\r")
        begin = end + 1


def pieces_of(material: Material) -> Iterator[str]:
    """The pieces of a material's text, without a byte order mark."""
    pieces = material.pieces()
    first = next(pieces, "").removeprefix("\ufeff")
    if first:
        yield first
    yield from pieces


def uncut_lines_of(material: Material) -> Iterator[str]:
    """The lines of a material, however long."""
    for piece in pieces_of(material):
        yield from lines_of_piece(piece)


def lines_of_piece(piece: str) -> list[str]:
    """The lines of one piece, however long."""
    lines = piece.split("\n")
    if not lines[-1]:
        lines.pop()
    return lines


def _pieces_with(material: Material, *sought: str) -> Iterator[str]:
    """Pieces of text in which at least those lines are that have something of what is sought."""
    if isinstance(material, Sifted) and sought and material.sought.issuperset(sought):
        yield from material.telling
        if material.rest is not None:
            yield from islice(pieces_of(material), material.rest, None)
    else:
        yield from pieces_of(material)


def all_lines(material: Material, *forms: str) -> Iterator[str]:
    """The lines of a material, each at most LINE_CHARS_MAX long.

    With patterns of `sought_form` other lines may be missing.
    """
    for piece in _pieces_with(material, *forms):
        for line in lines_of_piece(piece):
            yield line[:LINE_CHARS_MAX].rstrip("\r")


def lines_with(material: Material, *words: str, form: str = "") -> Iterator[str]:
    """The lines of a material that hold one of the words; with a `sought_form` others may be missing."""
    for piece in _pieces_with(material, *((form,) if form else words)):
        inside = [word for word in words if word in piece]
        if inside:
            for uncut in lines_of_piece(piece):
                for word in inside:
                    if word in uncut:
                        line = uncut[:LINE_CHARS_MAX].rstrip("\r")
                        if len(uncut) <= LINE_CHARS_MAX or any(word in line for word in inside):
                            yield line
                        break


def holds(material: Material, *words: str) -> bool:
    """Does a material hold one of the words?"""
    return any(word in piece for piece in _pieces_with(material, *words) for word in words)


def mentions(text: str, roots: str) -> bool:
    """Does a text hold one of the roots (separated by blanks; the first letter in either case)?

    A cheap look before records are taken apart: most layers have no business with most materials.
    """
    for root in roots.split():
        spellings = (root[1:], root.upper()) if len(root) > 4 else (root, root.title(), root.upper())
        if any(spelling in text for spelling in spellings):
            return True
    return False
