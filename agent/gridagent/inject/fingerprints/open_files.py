"""Read and set the place of a file that a script is reading."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import gc
import importlib
import io
import os
import sys
from typing import Any, NamedTuple

#: The classes that read a file's bytes, each from the file's name. `open` puts a buffer around the first.
_OPENERS = {"FileIO": "io", "GzipFile": "gzip", "BZ2File": "bz2", "LZMAFile": "lzma"}


class Place(NamedTuple):
    """All that is needed to go on reading in another process."""

    path: str
    offset_bytes: int  #: after decompression
    opener: str  #: one of `_OPENERS`
    #: Of a file in text mode:
    encoding: str = ""
    errors: str = ""
    newline: str | None = None


def is_being_read(value: Any) -> bool:
    """Return whether it is an open file, or a pipe, from which the script can only read."""
    if not isinstance(value, io.IOBase) or value is sys.stdin:
        return False
    with contextlib.suppress(OSError, ValueError, AttributeError):  # it is closed, or in memory
        return value.readable() and not value.writable() and value.fileno() > 0
    return False


def place_of(file: Any) -> Place | None:
    """Return the place of a file that `is_being_read`, without moving it; None if that cannot be told."""
    with contextlib.suppress(OSError, ValueError, AttributeError, LookupError, TypeError):
        is_text = type(file) is io.TextIOWrapper
        binary = file.buffer if is_text else file
        source = binary.raw if type(binary) is io.BufferedReader else binary
        opener = type(source).__name__
        path = os.path.abspath(os.fsdecode(getattr(source, "name", None) or source._fp.name))
        if opener not in _OPENERS or not (file.seekable() and os.path.isfile(path)):
            return None
        if not is_text:
            return Place(path, binary.tell(), opener)
        unread_bytes, newline = _read_ahead_by(file)
        return Place(path, binary.tell() - unread_bytes, opener, file.encoding, file.errors, newline)
    return None


def go_to(file: Any, place: Place) -> None:
    """Make a file object read from this place on. It may be closed, or not initialised yet.

    The object itself changes, since a running loop may hold it. Raises `OSError`.
    """
    present = place_of(file)
    is_nodes_own_copy = present is not None and not os.path.exists(place.path)
    if not (is_nodes_own_copy or (present and present.path == place.path)):
        _open_again(file, place)
    file.seek(place.offset_bytes)


def _open_again(file: Any, place: Place) -> None:
    opener = getattr(importlib.import_module(_OPENERS[place.opener]), place.opener)
    os.stat(place.path)  # fail before the present file is given up
    with contextlib.suppress(ValueError, AttributeError):
        file.close()
    initialize: Any = type(file).__init__
    if type(file) is opener:
        initialize(file, place.path)
    elif type(file) is io.BufferedReader:
        initialize(file, opener(place.path))
    else:
        binary = io.BufferedReader(opener(place.path)) if opener is io.FileIO else opener(place.path)
        initialize(file, binary, place.encoding, place.errors, place.newline)
        file.mode = "r"


def _read_ahead_by(file: io.TextIOWrapper) -> tuple[int, str | None]:
    """Return how many bytes a text file has read but not handed out, and its `newline`.

    `tell` cannot say that: a `for` loop over the file disables it. Raises `ValueError`.
    """
    parts = {id(part): part for part in gc.get_referents(file)}
    words = _words_of(file)
    text_at, newline_at = _layout()
    newline = parts.get(words[newline_at])
    unread: str = parts.get(words[text_at], "")[words[text_at + 1] :]
    if newline is None and file.newlines == "\r\n":
        unread = unread.replace("\n", "\r\n")
    is_mixed = newline is None and isinstance(file.newlines, tuple)
    may_lose_bytes = file.errors not in ("strict", "surrogateescape") and not unread.isascii()
    encoding = "utf-8" if file.encoding.lower().replace("_", "-") == "utf-8-sig" else file.encoding
    if is_mixed or may_lose_bytes or "\n".encode(encoding) != b"\n":
        raise ValueError("the text does not show how many bytes it was made of")
    undecoded, flags = next(part for part in parts.values() if hasattr(part, "getstate")).getstate()
    held_return_bytes = flags & 1 if newline in (None, "") else 0
    return len(unread.encode(encoding, file.errors or "strict")) + len(undecoded) + held_return_bytes, newline


def _words_of(file: io.TextIOWrapper) -> list[int]:
    count = io.TextIOWrapper.__basicsize__ // ctypes.sizeof(ctypes.c_size_t)
    return list((ctypes.c_size_t * count).from_address(id(file)))


@functools.lru_cache(maxsize=None)
def _layout() -> tuple[int, int]:
    """Return in which words this Python keeps a text file's decoded text, and its `newline`.

    The word after the text counts the characters that were handed out. Raises `ValueError`.
    """
    first, text = "first\r\n", "first\r\nsecond\r\n"
    with io.TextIOWrapper(io.BytesIO(text.encode()), "ascii", newline="\r\n") as sample:
        next(sample)
        addresses = {part: id(part) for part in gc.get_referents(sample) if isinstance(part, str)}
        words = _words_of(sample)
    text_at = words.index(addresses[text])
    if words[text_at + 1] != len(first):
        raise ValueError("this Python's text files have an unknown layout")
    return text_at, words.index(addresses["\r\n"])
