"""`python -m gridagent.train.auto SCRIPT ARGS`: a rank's entry point under `gridagent exec --framework`."""

import atexit
import contextlib
import gc
import io
import os
import runpy
import sys

from gridagent.train.frameworks import enable


def run_script(words: list[str]) -> None:
    """Run `SCRIPT ARGS` or `-m MODULE ARGS` in this process, as `__main__`."""
    atexit.register(_flush_open_files)
    if os.environ.get("GRIDAGENT_AUTO") == "1":
        enable()
    if words[0] == "-m":
        sys.argv = words[1:]
        sys.path.insert(0, os.getcwd())
        runpy.run_module(words[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = words
        sys.path.insert(0, os.path.dirname(os.path.abspath(words[0])))
        runpy.run_path(words[0], run_name="__main__")


def _flush_open_files() -> None:
    """Python closes the files in a script's globals as it exits, but not in those that `runpy` has made.

    They are closed only if nothing refers to the script's functions any more, and a tracker may.
    """
    for value in gc.get_objects():
        if type(value) in (io.TextIOWrapper, io.BufferedWriter):
            with contextlib.suppress(OSError, ValueError):
                value.flush()


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit("usage: gridagent exec --framework -- python SCRIPT [ARGS]")
    os.environ["GRIDAGENT_AUTO"] = "1"
    if not sys.flags.safe_path:
        del sys.path[0]  # `python -m` has put the working directory there, `python SCRIPT` would not
    run_script(sys.argv[1:])
