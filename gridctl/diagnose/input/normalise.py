"""The stage before every reader: make pasted and collected text look as the tool printed it.

It converts line ends and typographic characters, rejoins wrapped lines, and removes the prefixes and banners
of launchers and collectors. Each line keeps its number and the host and rank that its prefix named.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice

from gridagent.common.signals.lines import LINE_CHARS_MAX, strip_colours
from gridctl.diagnose.input import prefixes
from gridctl.diagnose.input.heads import without_heads
from gridctl.diagnose.input.pieces import Piece, Source
from gridctl.diagnose.input.wrapped import unwrapped
from gridctl.model.health.diagnosis import WHOLE_CHARS_MAX, InputText

_PIECE_CHARS = 256 << 10
#: A longer line is reported, because it may be a whole log that lost its line ends.
LONG_LINE_CHARS = 256 << 10
#: What browsers, chat programs and word processors make of plain characters.
_PLAIN = {
    **dict.fromkeys("\xa0\u2002\u2003\u2007\u2009\u202f", " "),
    **dict.fromkeys("\u200b\u200e\u200f\u2060\ufeff\xad", ""),
    **dict.fromkeys("\u2010\u2011\u2212", "-"),
    **dict.fromkeys("\u2018\u2019", "'"),
    **dict.fromkeys("\u201c\u201d", '"'),
}
_LINE_END = re.compile(r"\r+\n?")
_JSON = re.compile(r'\s{0,8}(?:\{\s{0,8}"|\[\s{0,8}[{\["])')
#: Markdown around the lines of a paste: backticks that are no fence of their own, and linked addresses.
_TICKS = re.compile(r"^`{1,3}+(?!\w*+ *$)(.*?)`{0,3}$|^([^`\n]++)`{1,3}$", re.MULTILINE)
_LINKED = re.compile(r"\[([\w.:-]{1,100})\]\(https?://\1/?\)")
#: Colours whose escape character was spelled out, replaced or dropped on the way.
_COLOUR = re.compile(
    r"(?:\^\[|#033|\\033|\\x1[bB]|\\e|[\u241b\ufffd])?\[[0-9]{1,2}(?:;[0-9]{1,3}){0,5}m(?!\])"
)
_ENTITIES = {"&lt;": "<", "&gt;": ">", "&quot;": '"', "&#39;": "'", "&#x27;": "'", "&nbsp;": " "}
_HOSTS_MAX = 65_536
_NESTED_MAX = 4
_FIRST_PIECES_MAX = 256


class Normalised(InputText, frozen=True):
    """An input whose pieces are `Piece`s."""

    source: Source
    original: InputText


def normalised(
    input_text: InputText, inputs: int = 1, stands_alone: Callable[[str], bool] | None = None
) -> Normalised:
    """Return the normalised input, one of `inputs`. A large one is normalised again on each read.

    A line for which `stands_alone` is true is never joined to the one above.
    """
    if isinstance(input_text, Normalised):
        return input_text
    source = Source(input_text.name, 1 / inputs)
    if isinstance(input_text.text, str):
        held = list(_pieces(input_text, source, stands_alone))
        return Normalised(input_text.name, lambda: iter(held), source, input_text)
    if inputs > _FIRST_PIECES_MAX:
        return Normalised(
            input_text.name, lambda: _pieces(input_text, source, stands_alone), source, input_text
        )
    # Most layers look only at the beginning.
    first = list(islice(_pieces(input_text, source, stands_alone), 1))

    def pieces() -> Iterator[Piece]:
        yield from first
        if first and not first[0].is_whole:
            yield from islice(_pieces(input_text, source, stands_alone), 1, None)

    return Normalised(input_text.name, pieces, source, input_text)


def _pieces(
    input_text: InputText, source: Source, stands_alone: Callable[[str], bool] | None
) -> Iterator[Piece]:
    chunks = _chunks(input_text.pieces())
    head = [chunk for chunk in (next(chunks, ""), next(chunks, "")) if chunk]
    pasted = len(head) == 1  # nobody copies more than this from a terminal
    first, hosts, banner = 1, frozenset[str](), ""
    for chunk in chain(head, chunks):
        text = _plain(chunk)
        count = text.count("\n")
        numbers: list[int] | range = range(first, first + count + 1)
        if len(text) > 2 * LONG_LINE_CHARS or len(text) - text.rfind("\n", 0, -1) > LONG_LINE_CHARS:
            text = _without_long_lines(text, first, source)
        first += count
        if pasted:
            text = _without_markup(text)
        if pasted and (joined := unwrapped(parts := text.split("\n"), stands_alone)):
            begins = {index for index, _ in joined}
            source.joined = {at + 1: part for at, part in enumerate(parts) if at not in begins}
            text, numbers = "\n".join(line for _, line in joined), [index + 1 for index, _ in joined]
        text, banners = _without_banners(text, banner)
        bare, found = _without_prefixes(text, hosts)
        hosts = hosts | found if len(hosts) < _HOSTS_MAX and not found <= hosts else hosts
        banner = banners[-1] if banners else ""
        if bare:
            piece = Piece(bare)
            piece.numbers, piece.source, piece.banners = numbers, source, banners
            piece.is_whole = pasted
            piece.raw = text if len(bare) != len(text) else ""
            yield piece


def _chunks(pieces: Iterable[str]) -> Iterator[str]:
    """Cut at places that depend on the text alone, because prefixes are recognised chunk by chunk."""
    held: list[str] = []
    chars = 0
    for piece in pieces:
        begin = 0
        while end := piece.find("\n", begin + max(_PIECE_CHARS - chars, 0)) + 1:
            yield "".join([*held, piece[begin:end]])
            held, chars, begin = [], 0, end
        held.append(piece[begin:])
        chars += len(piece) - begin
    if chars:
        yield "".join(held)


def _plain(text: str) -> str:
    if not text.isascii():
        for character, plain in _PLAIN.items():
            # JSON strings may hold typographic quotes, and plain ones would end them.
            if character in text and not (plain == '"' and '{"' in text):
                text = text.replace(character, plain)
    return strip_colours(_LINE_END.sub("\n", text) if "\r" in text else text)


def _without_markup(text: str) -> str:
    """Undo what web pages and viewers do to a paste. JSON and XML need their escapes."""
    if "`" in text or "](http" in text:
        text = _LINKED.sub(r"\1", _TICKS.sub(r"\1\2", text))
    if "[0m" in text and '{"' not in text:
        text = _COLOUR.sub("", text)
    if "&" in text and '{"' not in text and "</" not in text:
        for entity, plain in _ENTITIES.items():
            text = text.replace(entity, plain)
    return text


def _without_long_lines(text: str, first: int, source: Source) -> str:
    """Cut overlong lines, except JSON that can be read whole. `first` is the number of the first line."""
    lines = text.split("\n")
    for index, line in enumerate(lines):
        if len(line) > (WHOLE_CHARS_MAX if _JSON.match(line) else LONG_LINE_CHARS):
            lines[index] = line[:LINE_CHARS_MAX]
            source.cut.add(first + index)
    return "\n".join(lines)


def _without_banners(text: str, host: str) -> tuple[str, list[str]]:
    """Return the text with its banners blanked, and each line's host. `host` is that of the last banner."""
    head = "\n" + prefixes.sample_of(text)
    if not host and not any(hint in head for hint in prefixes.BANNER_HINTS):
        return text, []
    parts: list[str] = []
    hosts: list[str] = []
    at = 0
    for match in prefixes.BANNER.finditer(text):
        parts += [text[at : match.start()], "\n" * match[0].count("\n")]
        hosts += [host] * (parts[-2].count("\n") + len(parts[-1]))
        host, at = match[match.lastindex or 0], match.end()
    parts.append(text[at:])
    return "".join(parts), (hosts + [host] * (parts[-1].count("\n") + 1) if host else [])


def _without_prefixes(text: str, known: frozenset[str]) -> tuple[str, frozenset[str]]:
    """Return the text without prefixes, and the hosts that they named."""
    text, found = prefixes.without_files("\n" + text), frozenset[str]()
    for _ in range(_NESTED_MAX):
        text = prefixes.without_labels(text)
        if hosts := prefixes.hosts_in(text, known):
            text, found = prefixes.without_labels(prefixes.without_hosts(text, hosts)), found | hosts
        chars, text = len(text), without_heads(text, prefixes.sample_of(text))
        if len(text) == chars:
            break
    return text[1:], found
