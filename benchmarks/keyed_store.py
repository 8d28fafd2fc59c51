"""Measure what authenticating the store costs: swaps of three gloo ranks with and without, in turns.

Training goes on during `join`, except in a recovery.

usage: python benchmarks/keyed_store.py [--pairs 8]
"""

import argparse
import statistics
import sys
import time
from contextlib import closing
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from support.fleets.fleet import Job, TrainingFleet


def swap_ms(fleet: TrainingFleet, *, keyed: bool) -> dict[str, float]:
    run = fleet.start(Job("ddp"))
    handover = fleet.handover(run, [1])
    handover.describe()
    handover.specialise()
    began_s = time.monotonic()
    handover.open(keyed=keyed)
    handover.join()
    join_ms = (time.monotonic() - began_s) * 1e3
    report = handover.cut()
    assert report.outcome == "commit", report
    handover.end()
    run.finish()
    return {"pause": report.cut_ms, "open and join": join_ms}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=8)
    orders = [(pair % 2 == 0, pair % 2 == 1) for pair in range(parser.parse_args().pairs)]
    with closing(TrainingFleet(nodes=5)) as fleet:
        pairs = [{keyed: swap_ms(fleet, keyed=keyed) for keyed in order} for order in orders]
    for part in pairs[0][True]:
        keyed_ms, plain_ms = (
            statistics.median(pair[keyed][part] for pair in pairs) for keyed in (True, False)
        )
        ratios = sorted(pair[True][part] / pair[False][part] for pair in pairs)
        spread = f"{statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})"
        print(f"{part}: keyed {keyed_ms:.1f} ms, plain {plain_ms:.1f} ms, ratio {spread}")


if __name__ == "__main__":
    main()
