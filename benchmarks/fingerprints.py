"""Time what the fingerprint adds to a save and to a load, in a real job of `gridctl launch` with one rank.

Each round stops the job with SIGTERM, which saves, and continues it, which loads. The floor is the rest of
the same save, or the reading of the same checkpoint. Figures are medians and ranges.

usage: python benchmarks/fingerprints.py [--megabytes 100 1000] [--rounds 3]
"""

import argparse
import re
import signal
import statistics
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from support.fleets.one_line import workstation

SCRIPT = Path(__file__).parent / "peers" / "fingerprinted.py"
TIMED = re.compile(r"timed (\w+) ([0-9.]+)")


def span(values: list[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def split_save(calls: list) -> tuple[float, float]:
    """Return the seconds of a process's last save without the check, and of the check."""
    last_s = dict(calls)
    return last_s["save_now"] + last_s["wait_until_stored"] - last_s["take"], last_s["take"]


def split_load(calls: list) -> tuple[float, float]:
    """Return the seconds in which it has read and verified its checkpoint, and those of all later checks."""

    def total_s(*names: str) -> float:
        return sum(time_s for name, time_s in calls if name in names)

    return total_s("__init__"), total_s("after_load", "after_start_hooks")


def measure(megabytes: int, rounds: int) -> None:
    processes = []
    with tempfile.TemporaryDirectory() as scratch, workstation(Path(scratch, "work")) as machine:
        for _ in range(rounds + 1):
            launcher = machine.launch(command=("python", str(SCRIPT), str(megabytes)))
            launcher.says("it trains")
            launcher.process.send_signal(signal.SIGTERM)
            assert launcher.status() == 75, launcher.log
            processes.append([(name, float(time_s)) for name, time_s in TIMED.findall(launcher.log)])
    for kind, split in (("save", split_save), ("load", split_load)):
        times = [split(calls) for calls in processes[1:]]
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
