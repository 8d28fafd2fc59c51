"""Read the text of an input in pieces: iterate over its lines, or test whether it contains a word.

Every scan starts again at the first piece, so a layer keeps only what it derives from the lines. A piece is
searched for a word before its lines are, because most pieces do not contain it.

A large log is not rescanned for every layer. Modules declare their search terms with `sought` and
`sought_form`; a `Sifted` input keeps the few lines that may match any, and a search for declared terms reads
only those. An undeclared term is searched for in the whole text, with the same result.
"""

from collections.abc import Iterator, Sequence
from itertools import islice

from gridagent.signals.lines import LINE_CHARS_MAX
from gridctl.diagnose.input.prefilter import Test, containing, like
from gridctl.model.diagnosis import InputText

#: Characters that a `Sifted` input may keep: a base amount plus a share of what was read, up to a maximum.
#: If more lines match, the rest of the input is read unfiltered.
_HELD_CHARS, _HELD_SHARE, _HELD_CHARS_MAX = 256 << 10, 1 / 16, 16 << 20
#: The declared search terms: words, and patterns of forms.
SOUGHT: dict[str, Test] = {}


def sought(*words: str) -> tuple[str, ...]:
    """Declare words that a module searches for, and return them."""
    SOUGHT.update((word, containing(word)) for word in words)
    return words


def sought_form(pattern: str) -> str:
    """Declare a pattern of forms (see `prefilter.like`) that a module searches for, and return it."""
    SOUGHT[pattern] = like(pattern)
    return pattern


#: A line of `ls -l`, or one with little besides a path: at most a date, a time and a mark.
LISTED = sought_form(r"\n(?:[-l][rwxsStT-]{9}|(?:[^\S\n]*+\S++){0,3}+[^\S\n]*+(?=\n))")


class Sifted(InputText, frozen=True):
    """An input, with those of its lines that may match a declared search term."""

    sought: frozenset[str]
    telling: list[str]  #: the lines, in pieces
    rest: int | None  #: index of the first piece that was not filtered


class Sifting:
    """Collect the lines that may match a search term while an input is being read."""

    def __init__(self) -> None:
        self._matches: list[str] = []
        self._read_chars = self._held_chars = self._pieces = 0
        self._full = False

    def take(self, piece: str, numbers: Sequence[int]) -> None:
        """Process the next piece. `numbers`: its lines that match a test of `SOUGHT`."""
        if self._full:
            return
        self._pieces += 1
        self._read_chars += len(piece)
        if numbers:
            lines = piece.split("\n")
            self._matches.append("\n".join([*(lines[number] for number in numbers), ""]))
            self._held_chars += len(self._matches[-1])
            limit_chars = min(_HELD_CHARS + _HELD_SHARE * self._read_chars, _HELD_CHARS_MAX)
            self._full = self._held_chars > limit_chars

    def sifted(self, material: InputText) -> Sifted:
        """Return the filtered input, once all pieces were passed to `take`."""
        rest = self._pieces if self._full else None
        return Sifted(material.name, material.text, frozenset(SOUGHT), self._matches, rest)


def lines_of(text: str) -> Iterator[str]:
    """Yield the lines of a text, cut to `LINE_CHARS_MAX`, without copying the whole text."""
    begin = int(text.startswith("\ufeff"))
    while begin < len(text):
        end = text.find("\n", begin)
        end = len(text) if end < 0 else end
        yield text[begin : min(end, begin + LINE_CHARS_MAX)].rstrip("\r")
        begin = end + 1


def pieces_of(material: InputText) -> Iterator[str]:
    """Yield the pieces of an input's text, without a byte order mark."""
    pieces = material.pieces()
    first = next(pieces, "").removeprefix("\ufeff")
    if first:
        yield first
    yield from pieces


def uncut_lines_of(material: InputText) -> Iterator[str]:
    """Yield the lines of an input at full length."""
    for piece in pieces_of(material):
        yield from lines_of_piece(piece)


def lines_of_piece(piece: str) -> list[str]:
    """Return the lines of one piece at full length."""
    lines = piece.split("\n")
    if not lines[-1]:
        lines.pop()
    return lines


def _pieces_with(material: InputText, *sought: str) -> Iterator[str]:
    """Yield pieces of text that include at least the lines that match one of `sought`."""
    if isinstance(material, Sifted) and sought and material.sought.issuperset(sought):
        yield from material.telling
        if material.rest is not None:
            yield from islice(pieces_of(material), material.rest, None)
    else:
        yield from pieces_of(material)


def all_lines(material: InputText, *forms: str) -> Iterator[str]:
    """Yield the lines of an input, cut to `LINE_CHARS_MAX`.

    Given patterns from `sought_form`, lines that match none may be left out.
    """
    for piece in _pieces_with(material, *forms):
        for line in lines_of_piece(piece):
            yield line[:LINE_CHARS_MAX].rstrip("\r")


def lines_with(material: InputText, *words: str, form: str = "") -> Iterator[str]:
    """Yield the lines that contain one of the words; those that do not match `form` may be left out."""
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


def contains_any(material: InputText, *words: str) -> bool:
    """Return whether an input contains one of the words."""
    return any(word in piece for piece in _pieces_with(material, *words) for word in words)


def mentions(text: str, roots: str) -> bool:
    """Return whether a text contains one of the space-separated roots, the first letter in either case.

    A cheap check before records are parsed: most layers do not apply to most inputs.
    """
    for root in roots.split():
        spellings = (root[1:], root.upper()) if len(root) > 4 else (root, root.title(), root.upper())
        if any(spelling in text for spelling in spellings):
            return True
    return False
