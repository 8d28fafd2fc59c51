"""Compare gridctl's checkpoints with torch.save, DCP and a plain write, using a real agent and one rank.

Blocked: duration of the call. Lost: extra step time until the checkpoint is durable, as a share of a minute.
Throughput: from the call until it is durable, without training. Only gridctl hashes and encrypts.
Figures are medians and ranges.

usage: python benchmarks/checkpoints.py [--megabytes 500 5000] [--rounds 3] [--rows 128]
"""

import argparse
import json
import os
import statistics
import sys
from contextlib import closing
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from gridagent.wire import Schedule
from gridctl.client import routes
from gridctl.model.plans import Gate, Request
from gridctl.model.recovery.checkpoints import CheckpointRequest
from support.fleets.crash_fleet import CrashFleet
from support.fleets.fleet import Job
from support.fleets.swap_fleet import controller_of, ended

SCRIPT = Path(__file__).parent / "peers" / "checkpointed.py"


def span(values: list[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def measure(megabytes: int, rows: int, rounds: int, peers_rounds: int) -> None:
    with closing(CrashFleet(1)) as fleet, controller_of(fleet.home()) as client:
        try:
            run = fleet.start(
                Job(str(megabytes), (str(rows), str(rounds), str(peers_rounds)), 1, script=str(SCRIPT)),
                execute=True,
            )
            run.wait_sessions()
            plan = client.plan(
                Request(runbook="checkpoint", job=run.name, schedule=Schedule(10**9, keep=100))
            )
            ended(client, client.apply(plan.id, Gate(who="me", digest=plan.digest, reason="-", yes=True)).id)
            assert run.ranks[0].process.wait() == 0, run.logs()
            last = client.request(routes.CHECKPOINT, CheckpointRequest(name=run.name))
        finally:
            client.stop()
        results = json.loads((run.folder / "results.json").read_text())
    size_gb = sum(last.bytes.values()) / 1e9
    disk_s = statistics.median(result["total"] for result in results["write and fsync"])
    usual_s = statistics.median(result["usual"] for found in results.values() for result in found)
    head = "blocked, s | lost at one a minute, % | longest step over the median | GB/s | of the disk's own"
    print(f"\n| {size_gb:.2f} GB, a step of {usual_s:.2f} s | {head} |\n|---|---|---|---|---|---|")
    for name, found in results.items():
        columns = [
            [result[key] * by for result in found]
            for key, by in (("blocked", 1), ("lost", 100 / 60), ("worst", 1))
        ]
        totals_s = [result["total"] for result in found]
        cells = " | ".join(map(span, [*columns, [size_gb / result for result in totals_s]]))
        print(f"| {name} | {cells} | {disk_s / statistics.median(totals_s):.2f} |")
    noise = [result["noise"] for found in results.values() for result in found]
    print(f"| no save | | | {span(noise)} | | |")
    print(f"\nbytes written for a state that has not changed: {last.written_bytes}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--megabytes", type=int, nargs="+", default=[500, 5000])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--peers-rounds", type=int, help="fewer for torch.save and DCP, which take longest")
    parser.add_argument("--rows", type=int, default=128, help="batch size, which sets the step time")
    options = parser.parse_args()
    print(f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f} at the start", flush=True)
    for megabytes in options.megabytes:
        peers_rounds = options.rounds if options.peers_rounds is None else options.peers_rounds
        measure(megabytes, options.rows, options.rounds, peers_rounds)


if __name__ == "__main__":
    main()
