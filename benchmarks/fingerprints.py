"""Time what the fingerprint adds to a save and to a load, in a real job of `gridctl launch` with one rank.

Each round stops the job with SIGTERM, which saves, and continues it, which loads. The floor is the rest of
the same save or load. Figures are medians and ranges.

usage: python benchmarks/fingerprints.py [--megabytes 100 1000] [--rounds 3]
"""

import argparse
import json
import signal
import statistics
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from support.fleets.one_line import workstation

SCRIPT = Path(__file__).parent / "peers" / "fingerprinted.py"


def span(values: list[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def measure(megabytes: int, rounds: int) -> None:
    with tempfile.TemporaryDirectory() as scratch, workstation(Path(scratch, "work")) as machine:
        for _ in range(rounds + 1):
            launcher = machine.launch(command=("python", str(SCRIPT), str(megabytes)))
            launcher.says("it trains")
            launcher.process.send_signal(signal.SIGTERM)
            assert launcher.status() == 75, launcher.log
        rows = [json.loads(line) for line in (machine.folder / "times.jsonl").read_text().splitlines()]
    for kind in ("save", "load"):
        times = [(row["whole_s"] - row["check_s"], row["check_s"]) for row in rows if row["kind"] == kind]
        columns = [*zip(*times, strict=True), [check_s / rest_s for rest_s, check_s in times]]
        print(f"| {megabytes / 1000:g} GB | {kind} | {' | '.join(span(list(one)) for one in columns)} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, nargs="+", default=[100, 1000])
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    print("| State | | Without the check, s | The check, s | Added |\n|---|---|---|---|---|")
    for megabytes in arguments.megabytes:
        measure(megabytes, arguments.rounds)


if __name__ == "__main__":
    main()
