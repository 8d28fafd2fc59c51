"""Match names against patterns as people write them: `gpu-[001-004], login*`. Nothing is expanded."""

import re
from fnmatch import fnmatchcase
from functools import lru_cache

from gridctl.model.cluster import hostlist

_WORD = re.compile(r"(?:\[[^\[\]]*\]|[^\s,])+")
_PIECE = re.compile(r"\[[!]?\]?[^\[\]]*\]|.", re.DOTALL)
_DIGITS = re.compile("[0-9]{1,9}")


def split(text: str) -> list[str]:
    """Return the patterns in a text; spaces and commas separate them, except within brackets."""
    return _WORD.findall(text)


def matches(text: str, name: str) -> bool:
    """Return whether `name` matches one of the patterns in `text`."""
    names, patterns = _sorted(text)
    return name in names or any(_matches(pattern, name) for pattern in patterns)


@lru_cache(maxsize=256)
def _sorted(text: str) -> tuple[frozenset[str], list[str]]:
    """Return the words to compare as they are, and those with wildcards or brackets."""
    words = split(text)
    # A job's name may itself contain a comma or brackets.
    whole = [word for word in text.split() if "," in word and "[" not in word]
    return frozenset([*words, *text.split()]), [word for word in words + whole if re.search(r"[*?\[]", word)]


def _matches(pattern: str, name: str) -> bool:
    if "[" not in pattern:
        return fnmatchcase(name, pattern)
    ends = {0}  # where in `name` the pieces so far can end
    for piece in _PIECE.finditer(pattern):
        if piece[0] == "*":
            ends = set(range(min(ends), len(name) + 1))
        elif not (ends := {end for at in ends for end in _ends(piece[0], name, at)}):
            return False
    return len(name) in ends


def _ends(piece: str, name: str, at: int) -> list[int]:
    """Return where a character or a bracket can end that begins at `at`."""
    spans = _spans(piece)
    digits = found[0] if spans and (found := _DIGITS.match(name, at)) else ""
    ends = [
        at + size for size in range(1, len(digits) + 1) if any(span.holds(digits[:size]) for span in spans)
    ]
    # r[12] is r12 to Slurm, and r1 or r2 to a shell. But n[10-12] never means n1.
    if (not spans or piece[1:-1].isdecimal()) and fnmatchcase(name[at : at + 1], piece):
        ends.append(at + 1)
    return ends


@lru_cache(maxsize=1024)
def _spans(piece: str) -> list[hostlist.Span]:
    """Return the ranges in a hostlist's bracket; none for anything else, such as [a-c]."""
    try:
        return hostlist.spans(piece[1:-1])
    except ValueError:
        return []
