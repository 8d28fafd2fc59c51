"""Fold the member lists that a plan of an earlier release repeats in every call: 115 MB at 1,024 ranks.

Folding works on the JSON text and keeps it valid. Unfolding restores every byte, so hashes still verify.
"""

import re
from collections.abc import Callable
from typing import Any, TypeVar

import msgspec

#: Shorter texts are left as they are.
FOLD_ABOVE_BYTES = 1 << 20
_KEY = b'"members":'
_SAME = {"$same": "members"}
# Neither can match inside a string, where quotes are escaped. Members hold no further lists.
_FOLDED = _KEY + msgspec.json.encode(_SAME)
_LIST = re.compile(rb'(?<=[{,])"members":\[\{"(?:[^"\\]++|\\.)*+"(?:[^"\[\]]++|"(?:[^"\\]++|\\.)*+")*+\]')
_T = TypeVar("_T", bound=msgspec.Struct)


def fold(text: bytes) -> bytes:
    """Replace the repetitions of the first member list by a marker. Returns `text` itself if none apply."""
    if len(text) <= FOLD_ABOVE_BYTES or not (first := _LIST.search(text)) or _FOLDED in text:
        return text
    before, between, *rest = text.split(first[0])
    if not rest or any(not part.endswith((b"{", b",")) for part in (before, between, *rest[:-1])):
        return text
    return before + first[0] + _FOLDED.join((between, *rest))


def unfold(text: bytes) -> bytes:
    """Return the text that `fold` was given."""
    first = _LIST.search(text) if _FOLDED in text else None
    return text.replace(_FOLDED, first[0]) if first else text


def decode_shared(text: bytes, decode: Callable[[bytes], _T]) -> _T:
    """Return what `decode(text)` does, but with one list object for all repetitions."""
    folded = fold(text)
    decoded = decode(folded)
    if folded is not text and (first := _LIST.search(folded)):
        _share(list(msgspec.structs.astuple(decoded)), msgspec.json.decode(first[0][len(_KEY) :]))
    return decoded


def _share(value: Any, members: list[Any]) -> None:
    if isinstance(value, list):
        for inner in value:
            _share(inner, members)
    elif isinstance(value, dict):
        _share(list(value.values()), members)
        if value.get("members") == _SAME:
            value["members"] = members
