"""Which command lines a spare can run in its own process, in the place of the rank's interpreter."""

import os
import re
from collections.abc import Sequence

#: Options of the interpreter that change nothing that is computed: no buffering, no .pyc files, no greeting.
_IDLE = ("-u", "-B", "-q")
_PYTHON = re.compile(r"python[0-9.]*t?")


def script_of(argv: Sequence[str]) -> list[str]:
    """SCRIPT or -m MODULE with its arguments, of `python ...`; [] for any other command line."""
    words = list(argv[1:])
    while words and words[0] in _IDLE:
        del words[0]
    module = words[:1] == ["-m"] and len(words) > 1
    return words if module or (words and not words[0].startswith("-")) else []


def is_python(program: str) -> bool:
    """Return whether `program` has the name of a Python interpreter."""
    return bool(_PYTHON.fullmatch(os.path.basename(program)))


def with_auto(argv: Sequence[str]) -> list[str]:
    """Return the command line that runs `python ...` under `gridagent.train.auto`; [] for any other."""
    words = script_of(argv)
    if not words or not is_python(argv[0]):
        return []
    return [*argv[: -len(words)], "-m", "gridagent.train.auto", *words]
