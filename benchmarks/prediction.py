"""Compare what plans predict with what their runs measure: real agents, a controller, a job of two ranks.

One rank is swapped again and again. The first plan of each kind has no run of that kind to go by, and is
shown apart.

usage: python benchmarks/prediction.py [--megabytes 100] [--swaps 4]
"""

import argparse
import math
import os
import statistics
import sys
from contextlib import closing
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from gridctl.model.recovery.transfers import TransferOutcome
from support.fleets.command_line import gridctl
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import Drill, drill
from support.fleets.fleet import Job

POLICY = "allow_unencrypted_transport = true\nwatch_steps = 1\n"
#: (transport, through a hot standby)
KINDS = (("tcp", False), ("backend", False), ("backend", True))


def swap(it: Drill, transport: str, shadow: bool) -> TransferOutcome:
    """Move rank 1 between n2 and n3."""
    node = it.run.ranks[1].agent.name
    it.park(3 if node == "n2" else 2)
    run = it.apply(it.plan(node=node, transport=transport, shadow=shadow))
    if run.state != "done" or run.transfer is None or run.transfer.transport != transport:
        raise SystemExit(f"the swap did not go as planned: {run.state} {run.text} {run.transfer}")
    gridctl(it.home.state, "uncordon", node, "--yes", "--reason", "the next swap returns")
    return run.transfer


def show(name: str, field: str, outcomes: list[TransferOutcome]) -> None:
    measured_s = [getattr(outcome.measured, field) for outcome in outcomes]
    first, *later = (getattr(o.predicted, field) / s for o, s in zip(outcomes, measured_s, strict=True))
    spread = f"{statistics.median(later):.2f} ({min(later):.2f} to {max(later):.2f})" if later else ""
    print(f"{name:<32}{statistics.median(measured_s) * 1e3:>12.0f}{first:>12.2f}  {spread}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=100)
    parser.add_argument("--swaps", type=int, default=4, help="of each kind")
    options = parser.parse_args()
    print(f"predicted over measured: {options.megabytes} MB, load {os.getloadavg()[0]:.1f} at the start")
    print(f"{'':<32}{'measured ms':>12}{'first plan':>12}  later plans")
    width = math.isqrt(options.megabytes * 1_000_000 // 12)  # a weight and two moments of 4 bytes
    job = Job("wide", (str(width),), world=2)
    with closing(CrashFleet(3)) as fleet, drill(fleet, job, spares=0, policy=POLICY, attempts=False) as it:
        for transport, shadow in KINDS:
            outcomes = [swap(it, transport, shadow) for _ in range(options.swaps)]
            show(f"pause, {'hot standby' if shadow else transport}", "pause_s", outcomes)
            if shadow:
                show(f"standby per step, {transport}", "standby_step_s", outcomes)


if __name__ == "__main__":
    main()
