"""Read the JSON values of an input: one per line, or concatenated over several lines.

A value is read whole, so it must not be longer than `WHOLE_CHARS_MAX`; the input around it may be.
"""

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any

from gridagent.common.plural import plural
from gridctl.diagnose.input.normalise import normalised
from gridctl.diagnose.input.pieces import Line
from gridctl.diagnose.input.prefixes import NO_ORIGIN
from gridctl.diagnose.input.text import mentions, pieces_of, uncut_lines_of, understood
from gridctl.model.health.diagnosis import WHOLE_CHARS_MAX, Diagnosis, InputText
from gridctl.rules.diagnosis import diagnosis_for_rule

_JSON_BEGIN = re.compile(r"[\ufeff \t]*(?:\{\s*(?:[\"}]|$)|\[\s*(?:[{\[\"\]]|$))")
_BETWEEN = re.compile("[ \t\r\n,\ufeff]*")
_HEAD_CHARS, _HEAD_LINES = 4096, 20


class TooLarge:
    """Placeholder for a value that is longer than `WHOLE_CHARS_MAX`."""


def looks_like_json(input_text: InputText) -> bool:
    """Return whether one of the first lines begins like JSON; other lines may surround it."""
    lines = input_text.head(_HEAD_CHARS).split("\n")
    return any(_JSON_BEGIN.match(line) for line in lines[:_HEAD_LINES])


def documents(input_text: InputText, roots: str = "") -> Iterator[object]:
    """Yield the JSON values of an input, skipping other text; with `roots`, only if it mentions one."""
    for value, _, _ in sized_documents(input_text, roots):
        yield value


def sized_documents(input_text: InputText, roots: str = "") -> Iterator[tuple[object, int, InputText | Line]]:
    """Like `documents`, with each value's length in characters, and its line if it has only one."""
    if looks_like_json(input_text) and (
        not roots or any(mentions(piece, roots) for piece in input_text.pieces())
    ):
        yield from (found for found in _values(input_text) if not isinstance(found[0], TooLarge))


def oversized_documents(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Report the JSON documents that were too large to read."""
    for input_text in inputs:
        if looks_like_json(input_text) and input_text.whole() is None:
            large = sum(isinstance(value, TooLarge) for value, _, _ in _values(input_text))
            if large:
                understood(input_text)  # this says more than "not understood"
                limit = f"{WHOLE_CHARS_MAX >> 20} Mi characters"
                what = f"{input_text.name}: {plural(large, 'JSON document')} of more than {limit}"
                yield diagnosis_for_rule("reading.too-large", [what], event_count=large)


def _values(input_text: InputText) -> Iterator[tuple[object, int, InputText | Line]]:
    input_text = normalised(input_text)
    first = True
    for number, line in enumerate(uncut_lines_of(input_text)):
        if not _JSON_BEGIN.match(line):
            continue
        value = _parsed(line.strip(" \t\r\ufeff"))
        if value is None and first:
            several = False
            for value, chars in _concatenated(_from_line(input_text, number)):
                several = True
                yield value, chars, input_text
            if several:
                return
        first = False
        if value is not None:
            yield value, len(line), Line.of(line, number + 1, NO_ORIGIN, input_text.source)


def _parsed(text: str) -> object:
    """Parse a JSON object or array; return None for anything else, or if it is nested too deeply."""
    if text[:1] not in ("{", "["):
        return None
    if len(text) > WHOLE_CHARS_MAX:
        return TooLarge()
    try:
        value: object = json.loads(text)
    except (ValueError, RecursionError):
        return None
    return value


def _from_line(input_text: InputText, number: int) -> Iterator[str]:
    """Yield the pieces of an input from line `number` on."""
    for piece in pieces_of(input_text):
        count = piece.count("\n")
        if number > count:
            number -= count
            continue
        if rest := piece.split("\n", number)[number] if number >= 0 else piece:
            yield rest
        number = -1


def _concatenated(pieces: Iterator[str]) -> Iterator[tuple[object, int]]:
    """Yield consecutive JSON values, up to the first text that is not one."""
    decoder = json.JSONDecoder()
    text, at = "", 0
    while True:
        between = _BETWEEN.match(text, at)
        at = between.end() if between else at
        if at == len(text):
            text, at = next(pieces, ""), 0
            if not text:
                return
        elif text[at] not in "{[":
            return
        else:
            try:
                value, end = decoder.raw_decode(text, at)
            except RecursionError:
                return
            except ValueError:
                if len(text) - at > WHOLE_CHARS_MAX:
                    yield TooLarge(), len(text) - at
                    return
                text, at = text[at:], 0
                more = _read_at_least(pieces, min(len(text), WHOLE_CHARS_MAX + 1 - len(text)))
                if not more:
                    return
                text += more
            else:
                yield (value if end - at <= WHOLE_CHARS_MAX else TooLarge()), end - at
                at = end


def _read_at_least(pieces: Iterator[str], chars: int) -> str:
    """Read at least `chars` more characters, if available. Doubling copies a buffer only twice in total."""
    found: list[str] = []
    for piece in pieces:
        found.append(piece)
        chars -= len(piece)
        if chars <= 0:
            break
    return "".join(found)


def value_at(value: object, *path: str) -> Any:
    """Return the value below these keys of nested objects, or None."""
    for key in path:
        value = value.get(key) if isinstance(value, dict) else None
    return value
