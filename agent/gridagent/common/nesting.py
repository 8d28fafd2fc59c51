"""Refuse deeply nested JSON before it is parsed.

Catching the parser's `RecursionError` is not enough: a value just below that depth parses, and then breaks
whatever encodes or prints it further down the stack.
"""

import re
from itertools import accumulate

DEPTH_MAX = 64
CONTAINERS_MAX = 1_000_000  #: `{}` takes thirty times its bytes once parsed

_STRING = re.compile(rb'"(?:[^"\\]++|\\.)*+"?', re.DOTALL)
_STEPS = dict(zip(b"[{]}", (1, 1, -1, -1), strict=True))
_OTHERS = bytes(set(range(256)) - _STEPS.keys())


def shallow(text: bytes) -> bytes:
    """Return `text`. Raises `ValueError` if its arrays and objects are too many, or nested too deeply."""
    if text.count(b"[") + text.count(b"{") > DEPTH_MAX:
        brackets = _STRING.sub(b"", text).translate(None, _OTHERS)
        if len(brackets) > 2 * CONTAINERS_MAX:
            raise ValueError(f"JSON has more arrays and objects than the limit of {CONTAINERS_MAX:,}")
        if any(map(DEPTH_MAX.__lt__, accumulate(map(_STEPS.__getitem__, brackets)))):
            raise ValueError(f"JSON is nested deeper than the limit of {DEPTH_MAX} levels")
    return text
