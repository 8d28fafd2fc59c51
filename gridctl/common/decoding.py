"""Turn the files that people save into text, with Beautiful Soup's `UnicodeDammit`.

It goes by rule, not by statistics. charset-normalizer misreads short UTF-8, and installing chardet 6 or later
makes the `requests` 2.32 of a job beside gridctl print a warning.
"""

import codecs
from collections.abc import Iterable, Iterator
from itertools import chain

#: The longest byte order mark.
_MARK_BYTES = 4


def decode(content: bytes) -> str:
    """Return a file's text: as its byte order mark says, else as UTF-8, else as Windows-1252."""
    import logging

    from bs4.dammit import UnicodeDammit

    logging.getLogger("bs4.dammit").setLevel(logging.ERROR)  # it warns of lost characters in an empty file
    # Latin-1 has the five bytes that Windows-1252 lacks.
    return UnicodeDammit(content, user_encodings=["utf-8", "cp1252", "latin-1"]).unicode_markup or ""


def decode_log(blocks: Iterable[bytes]) -> Iterator[str]:
    """Yield a log's text: as its byte order mark says, else as UTF-8. A damaged character becomes U+FFFD."""
    from bs4.dammit import EncodingDetector

    blocks = iter(blocks)
    first = b""
    while len(first) < _MARK_BYTES and (block := next(blocks, None)) is not None:
        first += block
    first, marked = EncodingDetector.strip_byte_order_mark(first)
    return codecs.iterdecode(chain([first], blocks), marked or "utf-8", "replace")
