"""Measure what attestation adds to a planned swap: pairs of swaps of one job, with mode off and require.

Rank 1 of the demo job moves between two nodes, each with an swtpm. The order within a pair alternates, so
both modes see both directions. A first swap is not counted, and no pair begins after `--seconds`.

usage: python benchmarks/attestation_pause.py [--pairs 8] [--seconds 130]
"""

import argparse
import itertools
import os
import statistics
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from swap_pause import PEERS, span

from gridctl.client import routes
from gridctl.model.security.attestation import Selection
from support.fleets.attested import AttestedFleet, attested_fleet
from support.fleets.command_line import gridctl
from support.fleets.drill import Drill, drill
from support.fleets.fleet import Job
from support.fleets.standbys import YES

MODES = ("off", "require")
os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")


def swap(fleet: AttestedFleet, it: Drill, mode: str) -> dict[str, float]:
    """Return the durations of one swap, in ms."""
    it.home.policy_file.write_text("watch_steps = 3\n" + fleet.tpms.policy(mode))
    it.client.request(routes.ATTEST, Selection())  # no routine quote is due
    source = it.run.ranks[1].agent.name
    it.park(3 if source == "n2" else 2)
    plan = it.plan(node=source, shadow=False)
    run = it.apply(plan)
    assert run.state == "done", run.text
    cut, quotes = it.cut(plan), [step for step in run.steps if step.name in ("attest", "reattest")]
    assert len(quotes) == (2 if mode == "require" else 0)
    assert all(step.ended_unix_s < cut["t_boundary_unix_s"] for step in quotes), "a quote was in the pause"
    ends = map(float, (it.run.folder / "times-0.txt").read_text().split("\n")[:-1])
    steps_s = [b - a for a, b in itertools.pairwise(ends) if b > run.started_unix_s]
    gridctl(it.home.state, "uncordon", source, *YES)
    return {
        "cutover": cut["cut_ms"],
        "pause (longest step less the median)": (max(steps_s) - statistics.median(steps_s)) * 1e3,
        "quotes, while the job trains": sum(s.ended_unix_s - s.started_unix_s for s in quotes) * 1e3,
    }


def show(pairs: list[dict[str, dict[str, float]]]) -> None:
    print(f"| ms, median (range) of {len(pairs)} pairs | off | require | difference in a pair | ratio |")
    print("|---|---|---|---|---|")
    for name in pairs[0]["off"]:
        off, on = ([pair[mode][name] for pair in pairs] for mode in MODES)
        ratio = f"{statistics.median(on) / statistics.median(off):.2f}" if all(off) else ""
        more = [b - a for a, b in zip(off, on, strict=True)]
        print(f"| {name} | {span(off)} | {span(on)} | {span(more)} | {ratio} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=8)
    parser.add_argument("--seconds", type=float, default=130.0)
    options, began_s, pairs = parser.parse_args(), time.monotonic(), []
    job = Job("demo", world=2, script=str(PEERS / "drilled.py"))
    with attested_fleet(3) as fleet, drill(fleet, job, spares=0) as it:
        swap(fleet, it, "require")
        while not pairs or (len(pairs) < options.pairs and time.monotonic() - began_s < options.seconds):
            pairs.append({mode: swap(fleet, it, mode) for mode in (MODES[::-1] if len(pairs) % 2 else MODES)})
    show(pairs)


if __name__ == "__main__":
    main()
