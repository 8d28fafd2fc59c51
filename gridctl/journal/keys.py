"""The keys of the journal's records, by which a controller avoids writing a record twice."""

from collections.abc import Iterator, MutableSet
from typing import Any

import msgspec

Key = tuple[Any, ...]
_decode = msgspec.json.Decoder(Key).decode


class RecordKeys(MutableSet[Key]):
    """A set of keys. Each is kept as JSON, which needs a third of a tuple's memory and loads quickly."""

    def __init__(self) -> None:
        self._encoded: set[bytes] = set()

    def __contains__(self, key: object) -> bool:
        try:
            return isinstance(key, tuple) and _encode(key) in self._encoded
        except UnicodeEncodeError:  # the journal cannot hold such a text either
            return False

    def __iter__(self) -> Iterator[Key]:
        return map(_decode, self._encoded)

    def __len__(self) -> int:
        return len(self._encoded)

    def add(self, key: Key) -> None:
        self._encoded.add(_encode(key))

    def discard(self, key: Key) -> None:
        self._encoded.discard(_encode(key))


def _encode(key: Key) -> bytes:
    """Return equal bytes for equal keys, although JSON writes 5 and 5.0 differently."""
    parts = [int(part) if isinstance(part, float) and part.is_integer() else part for part in key]
    return msgspec.json.encode(parts)
