"""Run a script in a process that has started already, as a spare does."""

import os
import sys

from gridagent.train.frameworks import enable
from gridagent.train.injected import run_as_main


def run_script(words: list[str]) -> None:
    """Run `SCRIPT ARGS` or `-m MODULE ARGS` in this process, as `__main__`."""
    if os.environ.get("GRIDAGENT_AUTO") == "1":
        enable()
    sys.path.insert(0, os.getcwd() if words[0] == "-m" else os.path.dirname(os.path.realpath(words[0])))
    run_as_main(words)
