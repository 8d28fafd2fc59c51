"""Encode a tree of exact built-in types with a few calls for each level, and none for each value.

msgpack does not tell a tuple from a list. So the classes of all values go with it, level by level.
"""

from itertools import chain, compress
from typing import Any

import msgspec

from gridagent.train.state.packing import SCALARS

_DICT, _LIST, _TUPLE = 1, 2, 3
_CODES: dict[type, int] = {**dict.fromkeys(SCALARS, 0), dict: _DICT, list: _LIST, tuple: _TUPLE}
_ONLY_DICTS = bytes(code == _DICT for code in range(256))
_ONLY_SEQUENCES = bytes(code in (_LIST, _TUPLE) for code in range(256))
_KEYS = frozenset((str, int))
#: These also end the search in a tree that contains itself.
_DEPTH_MAX, _WIDTH_MAX = 16, 10_000
_encode = msgspec.msgpack.Encoder().encode


def encode(trees: list[Any]) -> bytes | None:
    """Return None if they hold anything else, such as a tensor or a subclass."""
    levels: list[bytes] = []
    level = trees
    try:
        while 0 < len(level) <= _WIDTH_MAX and len(levels) < _DEPTH_MAX:
            levels.append(codes := bytes(map(_CODES.__getitem__, map(type, level))))
            dicts = list(compress(level, codes.translate(_ONLY_DICTS)))
            if not _KEYS.issuperset(map(type, chain(*dicts))):
                return None
            level = list(chain(*map(dict.values, dicts), *compress(level, codes.translate(_ONLY_SEQUENCES))))
        return None if level else _encode((levels, trees))
    except (KeyError, OverflowError, UnicodeError):
        return None


def decode(data: bytes) -> list[Any]:
    """Undo `encode`. Raises `msgspec.MsgspecError`, `TypeError` and `ValueError`."""
    levels, trees = msgspec.msgpack.decode(data, type=tuple[list[bytes], list[Any]])
    places: list[tuple[Any, Any]] = [(trees, at) for at in range(len(trees))]
    of_tuples = []
    for codes in levels:
        coded = list(zip(places, codes, strict=True))
        of_tuples += [place for place, code in coded if code == _TUPLE]
        dicts = [owner[key] for (owner, key), code in coded if code == _DICT]
        sequences = [owner[key] for (owner, key), code in coded if code in (_LIST, _TUPLE)]
        places = [(one, key) for one in dicts for key in one]
        places += [(one, at) for one in sequences for at in range(len(one))]
    for owner, key in reversed(of_tuples):  # the innermost first
        owner[key] = tuple(owner[key])
    return trees
