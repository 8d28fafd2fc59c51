"""How long `gridctl diagnose` takes for a job's flight-recorder dumps, beside a Python that only loads them.

usage: python benchmarks/recorder_dumps.py [--ranks 1024 10240] [--entries 500]

Both are whole processes, so their start is included. Two ranks have stopped, and the answer is checked.
"""

import argparse
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from support.samples.recorder_dumps import dumps_of, write

LOAD = (
    "import pathlib, pickle, sys\nfor f in pathlib.Path(sys.argv[1]).iterdir(): pickle.loads(f.read_bytes())"
)


def timed(*words: str) -> tuple[float, str]:
    began_s = time.monotonic()
    done = subprocess.run([sys.executable, *words], capture_output=True, text=True, check=True)
    return time.monotonic() - began_s, done.stdout


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--ranks", nargs="+", type=int, default=[1024, 10240])
    parser.add_argument("--entries", type=int, default=500)
    options = parser.parse_args()
    print("ranks      MB  loading  diagnose  ratio")
    for ranks in options.ranks:
        with tempfile.TemporaryDirectory() as folder:
            stopped = dict.fromkeys((9, 714), options.entries)
            write(Path(folder), dumps_of(ranks, stopped, width=8, calls=options.entries + 1))
            megabytes = sum(file.stat().st_size for file in Path(folder).iterdir()) / 1e6
            loading_s, _ = timed("-c", LOAD, folder)
            ours_s, answer = timed("-m", "gridctl", "diagnose", folder)
        assert answer.startswith("Check ranks 9, 714 first"), answer
        print(
            f"{ranks:5} {megabytes:7.0f} {loading_s:6.1f} s {ours_s:7.1f} s {ours_s / loading_s:6.2f}",
            flush=True,
        )


if __name__ == "__main__":
    main()
