"""Simulate jobs under `gridctl launch`, and print those for which a promise does not hold.

usage: PYTHONPATH=tests python -m support.simulation [-n N] [--minutes 60] [--keeper node] [--log] STORY...

A story is a seed, a range of seeds such as 0-99, or the name of a known case. `--log` prints all that
happens. Each line of results ends with a digest of that log, which is the same in every run of the story.
"""

import argparse
import gc
import os
import shutil
import sys
import tempfile
from pathlib import Path

if os.environ.get("PYTHONHASHSEED") != "0":  # or sets of names would have another order in each run
    os.execve(sys.executable, sys.orig_argv, {**os.environ, "PYTHONHASHSEED": "0"})


def main() -> int:
    from support.simulation import keeping, stories
    from support.simulation.play import play_and_exit

    os.environ.clear()  # no variable of the caller's may change a story
    gc.freeze()
    gc.set_threshold(50_000)
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("stories", nargs="+", metavar="STORY", help=f"known: {', '.join(stories.KNOWN)}")
    parser.add_argument("-n", type=int, default=1, metavar="PROCESSES")
    parser.add_argument("--minutes", type=float, default=60, help="of the story of a seed")
    keepers = keeping.FOLDER, keeping.NODE, keeping.BUCKET
    parser.add_argument("--keeper", choices=keepers, default=keeping.FOLDER, help="of the job's folder")
    parser.add_argument("--log", action="store_true")
    options = parser.parse_args()
    names = []
    for word in options.stories:
        first, _, last = word.partition("-")
        names += map(str, range(int(first), int(last or first) + 1)) if first.isdecimal() else [word]
    running: dict[int, Path] = {}
    failures = 0
    count = len(names)
    while names or running:
        if names and len(running) < options.n:
            folder = Path(tempfile.mkdtemp(prefix="gridctl-story-", dir="/dev/shm"))
            name = names.pop(0)
            if not (pid := os.fork()):
                play_and_exit(name, folder, 60 * options.minutes, options.keeper, prints_log=options.log)
            running[pid] = folder
        else:
            pid, status = os.wait()
            shutil.rmtree(running.pop(pid))
            failures += bool(status)
    print(f"{count - failures} of {count} stories pass")
    return int(bool(failures))


sys.exit(main())
