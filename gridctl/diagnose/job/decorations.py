"""Remove the progress bar before a program's line."""

import re

from gridctl.diagnose.input.fields import bare
from gridctl.diagnose.input.heads import without_heads
from gridctl.diagnose.input.prefixes import without_labels

#: A progress bar ends without a newline, so the next message continues its line.
_BAR = re.compile(r"(?>(?:.{0,300}?\[[0-9:]{4,12}(?:<[0-9:?]{1,12})?, [^\]]{1,600}\]\s*){1,6})")


def without_bar(line: str) -> str:
    """Return a program's line without a progress bar and the labels behind it."""
    match = _BAR.match(line := bare(line))
    return bare(line[match.end() :]) if match else line


def undecorated(line: str) -> str:
    """Return a program's line without a progress bar, and without the heads and labels behind that."""
    text = without_labels(f"\n{without_bar(line)}")
    return without_labels(without_heads(text, text))[1:].lstrip()
