"""Measure recovery from a kill and swaps to a hot standby: real agents and controller, four gloo ranks.

  deaths   kill -9 of rank 1 of the demo's job within a step. From the kill to the end of the next new
           step: with a hot standby, with a parked spare (`auto` armed), under torchrun, under torchft
  shadows  a planned swap at several state sizes, to a hot standby and by copying during the pause. Pause:
           from the last rank reaching the boundary until all resume. Excess: the longest step between plan
           and cutover, minus the earlier median

usage: python benchmarks/sudden_death.py deaths|shadows [--repetitions 3] [--install-torchft]
"""

import argparse
import itertools
import os
import statistics
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

import swap_pause
from swap_pause import PEERS, Torchft, Torchrun, span

from gridagent.common.journal import read
from gridctl.client import routes
from gridctl.model.plans import Gate
from support.fleets import drill as drills
from support.fleets import fleet as fleets
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import Drill, drill
from support.fleets.fleet import Job
from support.fleets.swap_fleet import wait_for

#: When to kill, as a fraction of a step, per round. 0 is the worst: the others compute a whole aborted step.
SHARES = (0.0, 0.25, 0.5)
WORLD = swap_pause.WORLD = 4
os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")  # of ranks and spares alike
drills.PACE_S, drills.ROUND_STEPS = 0.0, 1
fleets.DEADLINE_S = 3600.0  # for the undisturbed run of a gigabyte


def job(kind: str) -> Job:
    return Job(kind, world=WORLD, script=str(PEERS / "drilled.py"))


def times(it: Drill) -> list[float]:
    """Return when rank 3, which never leaves, first ended each step. A recovery repeats some."""
    ends_unix_s: dict[str, float] = {}
    for line in (it.run.folder / "times-3.txt").read_text().split("\n")[:-1]:
        step, end_unix_s = line.split()
        ends_unix_s.setdefault(step, float(end_unix_s))
    return list(ends_unix_s.values())


def usual_s(it: Drill, steps: int = 8) -> float:
    """Return the median duration of the next `steps` steps."""
    first = len(times(it))
    wait_for("steps", lambda: len(times(it)) > first + steps)
    return statistics.median(b - a for a, b in itertools.pairwise(times(it)[first:]))


def death(fleet: CrashFleet, share: float, *, standby: bool) -> tuple[float, float, int]:
    """Return (seconds from kill to next step, step time, repeated steps). Check bit identity."""
    with drill(fleet, job("demo"), spares=0, policy="" if standby else "auto = true\n") as it:
        it.hold()
        it.run.left.append(spare := fleet.park(it.run, execute=True))  # no fork: as an operator parks it
        stat = Path(f"/proc/{spare.process.pid}/stat")
        while ") R " in stat.read_text():  # until it has imported what it can
            time.sleep(0.5)
        it.release()
        step_s = usual_s(it)
        if standby:
            it.do(runbook="standby-add", rank=1)
            print(f"  a step: {step_s * 1e3:.0f} ms, with a standby {usual_s(it) * 1e3:.0f} ms", flush=True)
        step = it.hold()
        it.release()
        time.sleep(share * step_s)
        killed_unix_s = time.time()
        it.kill(1)
        wait_for("the next step", lambda: len(times(it)) > step)
        it.wait_recovered()
        steps = [
            r
            for r in read(it.home.journal)
            if r.t_unix_s > killed_unix_s and r.kind in ("plan", "gate", "step")
        ]
        ends = {r.data.get("step", r.kind): r.t_unix_s - killed_unix_s for r in steps}
        print(
            "  ms after the kill:",
            ", ".join(f"{name} {at_s * 1e3:.0f}" for name, at_s in ends.items()),
            flush=True,
        )
        return times(it)[step] - killed_unix_s, step_s, it.finish()


def deaths(fleet: CrashFleet, repetitions: int, peers: list[Torchrun | Torchft], root: Path) -> None:
    rows: dict[str, list[tuple[float, int, bool]]] = {}
    for number in range(repetitions):
        for name, standby in (("gridctl, hot standby", True), ("gridctl, parked spare", False)):
            took_s, step_s, redone = death(fleet, SHARES[number % len(SHARES)], standby=standby)
            rows.setdefault(name, []).append(((took_s - step_s) * 1e3, redone, True))
        for at, peer in enumerate(peers):
            result = peer.measure(root / f"{at}-{number}")
            rows.setdefault(peer.name, []).append((result.pause_ms, result.redone, result.identical))
        show(rows)  # show partial results: a peer may fail in the next round


def show(rows: dict[str, list[tuple[float, int, bool]]]) -> None:
    base_ms = statistics.median(row[0] for row in next(iter(rows.values())))
    print(
        "| | kill to next step, less a step, ms | ratio | steps redone | bit-identical"
        " |\n|---|---|---|---|---|"
    )
    for name, found in rows.items():
        took_ms, redone, same = zip(*found, strict=True)
        ratio = statistics.median(took_ms) / base_ms
        print(
            f"| {name} | {span(list(took_ms))} | {ratio:.1f} | {max(redone)} | {sum(same)} of {len(same)} |"
        )


def swap(it: Drill, *, shadow: bool) -> tuple[float, float, float]:
    """Return (pause, excess, usual step) in milliseconds. Rank 1 alternates between two nodes."""
    here = it.run.ranks[1].agent.name
    it.park(5 if here == "n2" else 2)
    step_s, begun_unix_s = usual_s(it, 5), time.time()
    plan = it.do(node=here, shadow=shadow)
    resumed_unix_s = it.cut(plan)["t_resume_unix_s"]
    phases = [r.data for r in read(it.home.journal) if r.data.get("handover") == plan.handover]
    (stood_unix_s,) = [
        p["t_unix_s"] for p in phases if (p["phase"], p["detail"]["party"]) == ("prepared", "chair")
    ]
    worst_s = max(b - a for a, b in itertools.pairwise(times(it)) if begun_unix_s < b < stood_unix_s)
    it.client.request(routes.UNCORDON, Gate(who="benchmark", reason="the next round", yes=True), here)
    return (resumed_unix_s - stood_unix_s) * 1e3, (worst_s - step_s) * 1e3, step_s * 1e3


def shadows(fleet: CrashFleet, repetitions: int, sizes_mb: list[int]) -> None:
    print(
        "| state | a step, ms | pause with a standby | worst excess before it | pause by copying | worst"
        " excess |"
    )
    print("|---|---|---|---|---|---|")
    medians_ms = []
    for size_mb in sizes_mb:
        with drill(fleet, job(str(size_mb)), spares=0, policy="watch_steps = 2\n") as it:
            pauses, excesses, steps = map(
                list, zip(*(swap(it, shadow=True) for _ in range(repetitions)), strict=True)
            )
            copied_ms, excess_ms, _ = swap(it, shadow=False)
            row = f"{size_mb} MB | {span(steps)} | {span(pauses)} | {span(excesses)}"
            print(f"| {row} | {copied_ms:.0f} | {excess_ms:.0f} |", flush=True)
            assert it.finish() == 0
        medians_ms.append(statistics.median(pauses))
    print(
        f"largest to smallest pause with a standby: {max(medians_ms) / min(medians_ms):.2f}; all runs"
        " bit-identical"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("what", nargs="?", choices=("deaths", "shadows"))
    parser.add_argument("--repetitions", type=int, default=3)
    parser.add_argument("--install-torchft", action="store_true")
    parser.add_argument("--no-peers", action="store_true")
    parser.add_argument("--megabytes", type=int, nargs="+", default=[25, 250, 1000])
    options = parser.parse_args()
    print(f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f} at the start", flush=True)
    with closing(CrashFleet(WORLD + 1)) as fleet, tempfile.TemporaryDirectory(prefix="g") as folder:
        if options.what != "shadows":
            peers: list[Torchrun | Torchft] = [] if options.no_peers else [Torchrun()]
            if options.install_torchft:
                python = swap_pause.torchft_environment(Path(folder) / "torchft")
                peers += [Torchft(python, 5_000, 60_000, kill=True), Torchft(python, 1_000, 1_000, kill=True)]
            deaths(fleet, options.repetitions, peers, Path(folder))
        if options.what != "deaths":
            shadows(fleet, options.repetitions, options.megabytes)


if __name__ == "__main__":
    main()
