"""Read the normalised lines of an input, and record which of them were understood.

A reader calls `understood` for every line that it knows; `gridctl.diagnose.unread` reports the others.

A large log is not rescanned for every layer. Modules declare their search terms with `sought` and
`sought_form`; a `Sifted` input keeps the few lines that may match any, and a search for declared terms reads
only those. An undeclared term is searched for in the whole text, with the same result.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import cast

import msgspec

from gridagent.common.signals.lines import LINE_CHARS_MAX
from gridctl.diagnose.input.normalise import Normalised, normalised
from gridctl.diagnose.input.pieces import Line, Piece
from gridctl.diagnose.input.prefilter import Sieve, Test, containing, form_of, like
from gridctl.model.health.diagnosis import InputText

#: Lines that all `Sifted` inputs may keep. If more match, the rest of an input is read unfiltered.
_HELD_CHARS_MAX = 64 << 20
_EXAMPLE_CHARS_MAX = 2 << 20
#: What an input may keep of each kind, however many inputs there are.
_SHARE_CHARS_MIN = 128 << 10
_ERROR_WORDS = ("error", "fail", "fatal", " fault", "timeout", "timed out", "warn", "exception", "nvrm")
#: What a kept line costs besides its characters.
_LINE_COST_CHARS = 160
#: The declared search terms: words, and patterns of forms.
SOUGHT: dict[str, Test] = {}

#: A shell prompt with the command that was typed.
PROMPT = re.compile(
    r"(?:\([\w.-]{1,40}\) )?"
    r"(?:\[?[\w.-]{1,64}@[\w.-]{1,64}[^$#]{0,80}|(?:ba)?sh[0-9.-]{0,6}|(?:[\w.-]{1,64}:)?~[\w./-]{0,80})?"
    r"[$#] {1,8}(?P<command>[a-z./].{0,4000})"
)
#: Lines of one input that are cut into blocks. The rest stays unread, and is reported as such.
BLOCK_LINES_MAX = 1_000_000


def sought(*words: str) -> tuple[str, ...]:
    """Declare words that a module searches for, and return them."""
    SOUGHT.update((word, containing(word)) for word in words)
    return words


def sought_form(pattern: str) -> str:
    """Declare a pattern of forms (see `prefilter.like`) that a module searches for, and return it."""
    SOUGHT[pattern] = like(pattern)
    return pattern


#: A line of `ls -l`, or one with little besides a path: at most a date, a time and a mark.
LISTED = sought_form(r"\n(?:[-l]?[rwxsStT-]{9}|(?:[^\S\n]*+\S++){0,3}+[^\S\n]*+(?=\n))")


def understood(*read: str | InputText) -> None:
    """Record that these lines, or whole inputs, were understood, whether or not they show a fault.

    A string that is not a `Line` has no place in an input, and is ignored.
    """
    for item in read:
        if isinstance(item, Line):
            item.source.add(item)
            item.source.all_understood |= item.number == 0
        elif isinstance(item, Normalised):
            item.source.all_understood = True


class Sifted(Normalised, frozen=True):
    """An input, with those of its lines that may match a declared search term."""

    sought: frozenset[str]
    telling: list[list[Line]]  #: the lines, for each piece
    rest: int | None  #: index of the first piece that was not filtered
    examples: list[Line]  #: the first line of each form, up to a limit
    forms: str  #: the different forms of `telling`


class Scan:
    """The one pass over an input. It yields the lines that match `tests`, and keeps those that are sought."""

    def __init__(self, input_text: InputText, tests: Iterable[Test] = ()) -> None:
        self._input_text = normalised(input_text)
        self._sieve = Sieve(tests, SOUGHT.values())
        self._telling: list[list[Line]] = []
        self._examples: dict[str, Line] = {}
        self._forms: set[str] = set()
        self._held_chars = self._example_chars = 0
        self._rest: int | None = None

    def __iter__(self) -> Iterator[tuple[Piece, Sequence[int]]]:
        """Yield each piece with the indexes of its lines that may match a test."""
        for index, piece in enumerate(pieces_of(self._input_text)):
            (relevant, sought), new = self._sieve.numbers(piece)
            if new:
                self._add_examples(piece.lines(new))
            if sought and self._rest is None:
                self._telling.append(lines := piece.lines(sought))
                self._forms.update(form_of("\n".join(lines)).split("\n"))
                self._held_chars += sum(map(len, lines)) + _LINE_COST_CHARS * len(lines)
                limit_chars = max(_HELD_CHARS_MAX * self._input_text.source.share, _SHARE_CHARS_MIN)
                self._rest = index + 1 if self._held_chars > limit_chars else None
            yield piece, relevant

    def _add_examples(self, lines: list[Line]) -> None:
        source = self._input_text.source
        limit_chars = max(_EXAMPLE_CHARS_MAX * source.share, _SHARE_CHARS_MIN)
        for line in lines:
            # Of a log with text that never repeats, keep the errors.
            routine = self._example_chars > limit_chars and not any(
                map(line.lower().__contains__, _ERROR_WORDS)
            )
            if routine:
                source.sampled_from = source.sampled_from or line.number
            if routine or (form := form_of(line)) in self._examples:
                continue
            if self._example_chars > 8 * limit_chars:
                source.unchecked_from = source.unchecked_from or line.number
            else:
                self._examples[form] = line
                self._example_chars += len(line) + _LINE_COST_CHARS

    def sifted(self) -> Sifted:
        """Return the filtered input, once all pieces were iterated over."""
        read = self._input_text
        return Sifted(
            read.name,
            read.text,
            read.source,
            read.original,
            frozenset(SOUGHT),
            self._telling,
            self._rest,
            list(self._examples.values()),
            "\n".join(self._forms),
        )


def lines_of(text: str) -> Iterator[str]:
    """Yield the lines of a text, cut to `LINE_CHARS_MAX`, without copying the whole text."""
    begin = int(text.startswith("\ufeff"))
    while begin < len(text):
        end = text.find("\n", begin)
        end = len(text) if end < 0 else end
        yield text[begin : min(end, begin + LINE_CHARS_MAX)].rstrip("\r")
        begin = end + 1


def pieces_of(input_text: InputText) -> Iterator[Piece]:
    """Yield the pieces of an input's normalised text."""
    return cast(Iterator[Piece], normalised(input_text).pieces())


def uncut_lines_of(input_text: InputText) -> Iterator[str]:
    """Yield the lines of an input at full length."""
    for piece in pieces_of(input_text):
        lines = piece.split("\n")
        yield from lines if lines[-1] else lines[:-1]


def _kept_and_rest(input_text: InputText, sought: Sequence[str]) -> tuple[list[list[Line]], Iterator[Piece]]:
    """Return lines and pieces that together include every line that matches one of `sought`."""
    if isinstance(input_text, Sifted) and sought and input_text.sought.issuperset(sought):
        rest = iter(()) if input_text.rest is None else islice(pieces_of(input_text), input_text.rest, None)
        return input_text.telling, rest
    return [], pieces_of(input_text)


def all_lines(input_text: InputText, *forms: str) -> Iterator[Line]:
    """Yield the lines of an input; those that match none of `forms` (`sought_form`) may be left out."""
    kept, rest = _kept_and_rest(input_text, forms)
    for lines in kept:
        yield from lines
    for piece in rest:
        yield from piece.lines()


def lines_with(input_text: InputText, *words: str, form: str = "") -> Iterator[Line]:
    """Yield the lines that contain one of the words; those that do not match `form` may be left out."""
    kept, rest = _kept_and_rest(input_text, (form,) if form else words)
    possible = _possible(input_text, words)
    for lines in kept if possible else ():
        yield from (lines[index] for index in _containing("\n".join(lines), possible))
    for piece in rest:
        if indexes := _containing(piece, words):
            yield from piece.lines(indexes)


def _possible(input_text: InputText, words: Sequence[str]) -> Sequence[str]:
    """Return the words that a kept line may contain. Most are in none, which the few forms show quickly."""
    if not isinstance(input_text, Sifted):
        return words
    return [word for word in words if form_of(word) in input_text.forms]


def _containing(text: str, words: Sequence[str]) -> list[int]:
    """Return the indexes of the lines that contain one of the words within `LINE_CHARS_MAX`."""
    inside = [word for word in words if word in text]
    lines = text.split("\n") if inside else []
    return sorted(
        {
            at
            for word in inside
            for at, line in enumerate(lines)
            if word in line and word in line[:LINE_CHARS_MAX]
        }
    )


def contains_any(input_text: InputText, *words: str) -> bool:
    """Return whether an input contains one of the words."""
    kept, rest = _kept_and_rest(input_text, words)
    kept = kept if _possible(input_text, words) else []
    texts = (text for texts in (map("\n".join, kept), rest) for text in texts)
    return any(word in text for text in texts for word in words)


def mentions(text: str, roots: str) -> bool:
    """Return whether a text contains one of the space-separated roots, the first letter in either case.

    A cheap check before records are parsed: most layers do not apply to most inputs.
    """
    for root in roots.split():
        spellings = (root[1:], root.upper()) if len(root) > 4 else (root, root.title(), root.upper())
        if any(spelling in text for spelling in spellings):
            return True
    return False


class Block(msgspec.Struct):
    """What one host printed after one prompt. Without prompts, it may hold the output of several commands."""

    host: str
    command: str  #: "" if no prompt was pasted
    lines: list[Line]


def blocks(input_text: InputText, *words: str) -> Iterator[Block]:
    """Yield the blocks of an input, if it contains one of the words, which `sought` has declared."""
    if not contains_any(input_text, *words):
        return
    by_host: dict[str, Block] = {}
    command = ""
    for line, _ in zip(all_lines(input_text), range(BLOCK_LINES_MAX), strict=False):
        if ("$ " in line or "# " in line) and (prompt := PROMPT.match(line)):
            yield from by_host.values()
            by_host, command = {}, prompt["command"]
        elif line.host in by_host:
            by_host[line.host].lines.append(line)
        else:
            by_host[line.host] = Block(line.host, command, [line])
    yield from by_host.values()
