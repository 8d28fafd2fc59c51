"""Write words so that a shell reads exactly them, on one line. Pure."""

import os
import shlex


def quoted(word: str) -> str:
    """Quote a word. One that a terminal would not show as it is gets the shells' `$'...'`."""
    if word.isprintable() and "  " not in word:
        return shlex.quote(word)
    return "$'" + "".join(map(_escaped, word)) + "'"


def variable(name: str) -> str:
    """Return a word with a variable's value. The shell runs nothing if that is not set."""
    return f'"${{{name}:?}}"'


def _escaped(char: str) -> str:
    if named := {"\n": r"\n", "\t": r"\t", "\\": r"\\", "'": r"\'"}.get(char):
        return named
    if char.isprintable() and char != " ":
        return char
    return "".join(f"\\{byte:03o}" for byte in os.fsencode(char))
