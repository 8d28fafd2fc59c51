"""Recognize the Python command lines that a spare can run in its own process."""

import re
from collections.abc import Sequence

#: Interpreter options without effect on the computation: no buffering, no .pyc files, no banner.
_HARMLESS_OPTIONS = ("-u", "-B", "-q")
_PYTHON = re.compile(r"python[0-9.]*t?")


def script_args(argv: Sequence[str]) -> list[str]:
    """Return SCRIPT or -m MODULE and its arguments from `python ...`; [] for any other command line."""
    words = list(argv[1:])
    while words and words[0] in _HARMLESS_OPTIONS:
        del words[0]
    module = words[:1] == ["-m"] and len(words) > 1
    return words if module or (words and not words[0].startswith("-")) else []


def is_python(program: str) -> bool:
    """Return whether `program` has the name of a Python interpreter."""
    return bool(_PYTHON.fullmatch(program.rpartition("/")[2]))


def is_shell(program: str) -> bool:
    """Return whether `program` has the name of a shell."""
    return program.rpartition("/")[2] in ("sh", "bash", "dash", "zsh", "ksh", "tcsh", "fish", "busybox")


def is_direct(argv: Sequence[str]) -> bool:
    """Return whether a command is `python SCRIPT ...` or `python -m MODULE ...`."""
    return bool(script_args(argv)) and is_python(argv[0])
