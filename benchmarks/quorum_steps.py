"""Measure quorum steps beside synchronous training and torchft, with a slow replica and two kills.

Four replicas train until the same number of samples has entered the model. Replica 3 is slow. Replica 1 is
killed after a quarter and after 60 % of the samples, and a process that has imported torch replaces it.
gridctl's jobs run under real agents and a controller, which replaces the replica by itself.

Throughput counts only samples whose gradient was applied: none of a dropped gradient or a repeated step.
It is measured from the end of the third step, so start-up does not count.
torchft runs with short timeouts (heartbeat 0.5 s, collectives and join 1 s), and waits for the slow replica.

usage: python benchmarks/quorum_steps.py [--install-torchft] [--seeds 3] [--slowdown 2] [--only WORD ...]
"""

import argparse
import itertools
import json
import os
import statistics
import sys
import tempfile
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from peers.launch import processes, wait
from swap_pause import PEERS, torchft_environment

from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import Drill, supervised
from support.fleets.fleet import Job
from support.fleets.swap_fleet import wait_for

REPLICAS, KILLED, WITNESS = 4, 1, 2
SAMPLES = 128  #: of a batch
KILL_SHARES = (0.25, 0.6)
WARM_STEPS = 3
POLICY = "auto = true\n[caps]\nnode_day = 9\n"


class Step(NamedTuple):
    number: int
    entered: int  #: batches in the model after it
    ended_unix_s: float
    pid: int


class Result(NamedTuple):
    samples_per_s: float
    calm_samples_per_s: float  #: before the first kill
    loss: float
    steps: int
    longest_step_s: float
    absent_s: float  #: from a killed process's last step to its replacement's first


class Trial:
    """One system's run with one seed: its terms, and what its replicas write (peers/uneven.py)."""

    def __init__(self, folder: Path, seed: int, options: argparse.Namespace) -> None:
        self.folder, self.batches, self.step_s = folder, options.batches, options.step_ms / 1000
        steps_s = [self.step_s] * (REPLICAS - 1) + [self.step_s * options.slowdown]
        terms = {"seed": seed, "batches": self.batches, "samples": SAMPLES, "steps_s": steps_s}
        folder.mkdir()
        (folder / "terms.json").write_text(json.dumps({**terms, "width": options.width}))

    def steps(self, replica: int) -> list[Step]:
        """Each step once, as the replica last wrote it."""
        texts = [path.read_text() for path in self.folder.glob(f"steps-{replica}.txt")]
        rows = [line.split() for text in texts for line in text.split("\n")[:-1]]
        steps = sorted(
            Step(int(number), int(entered), float(at), int(pid)) for number, entered, at, pid in rows
        )
        return list({step.number: step for step in steps}.values())

    def disturb(self, until: Callable[[str, Callable[[], bool]], object]) -> None:
        """Kill the replica twice, each time once it trains, and wait for the end."""

        def reached(batches: float, killed_pid: int) -> bool:
            return any(step.entered >= batches and step.pid != killed_pid for step in self.steps(KILLED)[-1:])

        pid = 0
        for share in KILL_SHARES:
            until("the replica trains", partial(reached, share * self.batches, pid))
            pid = self.steps(KILLED)[-1].pid
            (self.folder / f"kill-{pid}").touch()
        until("the second replacement trains", partial(reached, 0, pid))
        until("the job ends", lambda: len(self.losses()) >= REPLICAS - 1)

    def losses(self) -> list[float]:
        return [float(word) for path in self.folder.glob("loss-*.txt") for word in path.read_text().split()]

    def result(self) -> Result:
        def rate(steps: list[Step]) -> float:
            first, last = steps[0], steps[-1]
            return (last.entered - first.entered) * SAMPLES / (last.ended_unix_s - first.ended_unix_s)

        if len(set(self.losses())) != 1:
            raise SystemExit(f"the replicas ended with different models: losses {self.losses()}")
        steps = self.steps(WITNESS)[WARM_STEPS - 1 :]
        calm = [step for step in steps if step.entered <= KILL_SHARES[0] * self.batches]
        longest_s = max(b.ended_unix_s - a.ended_unix_s for a, b in itertools.pairwise(steps))
        pairs = itertools.pairwise(self.steps(KILLED))
        absent_s = statistics.mean(b.ended_unix_s - a.ended_unix_s for a, b in pairs if a.pid != b.pid)
        return Result(rate(steps), rate(calm), self.losses()[0], steps[-1].number + 1, longest_s, absent_s)


def gridctl(fleet: CrashFleet, script: str, options: tuple[str, ...], trial: Trial) -> None:
    job = Job(str(trial.folder), world=REPLICAS, script=str(PEERS / script), options=options)
    with supervised(Drill(fleet, job, [], POLICY)) as it:
        for number in range(len(KILL_SHARES)):
            it.park(REPLICAS + 1 + number)
        trial.disturb(wait_for)


def torchft(python: Path, join_timeout_ms: int, trial: Trial) -> None:
    with processes(log := trial.folder / "log") as start:
        start([str(python), str(PEERS / "uneven_torchft.py"), str(trial.folder), str(join_timeout_ms)])
        trial.disturb(lambda what, ready: wait(what, log, ready))


def span(values: list[float], digits: int) -> str:
    return f"{statistics.mean(values):.{digits}f} ({min(values):.{digits}f} to {max(values):.{digits}f})"


def report(results: dict[str, list[Result]]) -> None:
    print("\nMean (range) over the seeds. Ratios are to the first row, seed by seed.\n")
    print("| system | samples/s | ratio | before the kills | loss | steps | longest step | replaced in |")
    print("|---" * 8 + "|")
    for name, rows in results.items():
        pairs = list(zip(rows, next(iter(results.values())), strict=True))
        cells = (
            f"{statistics.mean(row.samples_per_s for row in rows):,.0f}",
            span([row.samples_per_s / base.samples_per_s for row, base in pairs], 2),
            span([row.calm_samples_per_s / base.calm_samples_per_s for row, base in pairs], 2),
            span([row.loss for row in rows], 3),
            f"{statistics.mean(row.steps for row in rows):.0f}",
            f"{statistics.mean(row.longest_step_s for row in rows):.2f} s",
            f"{statistics.mean(row.absent_s for row in rows):.1f} s",
        )
        print("|", " | ".join((name, *cells)), "|")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--batches", type=int, default=600, help="to train, of all replicas together")
    parser.add_argument("--step-ms", type=float, default=100.0, help="of a replica that is not slow")
    parser.add_argument("--slowdown", type=float, default=2.0, help="the slow replica's step time over that")
    parser.add_argument("--width", type=int, default=128, help="of the model's hidden layer")
    parser.add_argument("--install-torchft", action="store_true")
    parser.add_argument("--torchft-python", type=Path, help="of an environment that has torchft already")
    parser.add_argument("--torchft-join-ms", type=int, default=1000, help="its wait for a slow replica")
    parser.add_argument("--only", nargs="+", default=[""], help="the systems with such a word in their name")
    options = parser.parse_args()
    print(f"quorum_steps: {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f} at the start", flush=True)
    nodes = REPLICAS + len(KILL_SHARES)
    with tempfile.TemporaryDirectory(prefix="g") as temporary, closing(CrashFleet(nodes)) as fleet:
        root = Path(temporary)
        systems = {"synchronous": partial(gridctl, fleet, "uneven_synchronous.py", ())}
        for fate, staleness in (("applied", 2), ("dropped", 0)):
            words = ("--quorum=majority", f"--quorum-staleness={staleness}", f"--quorum-record={root}")
            systems[f"quorum, late gradients {fate}"] = partial(gridctl, fleet, "uneven_quorum.py", words)
        if python := torchft_environment(root / "ft") if options.install_torchft else options.torchft_python:
            systems["torchft"] = partial(torchft, python, options.torchft_join_ms)
        else:
            print("torchft is left out; --install-torchft installs it for this run", flush=True)
        results = {name: [] for name in systems if any(word in name for word in options.only)}
        if not results:
            parser.error(f"--only matches none of: {'; '.join(systems)}")
        for number, (seed, name) in enumerate(itertools.product(range(options.seeds), results)):
            systems[name](trial := Trial(root / f"trial{number}", seed, options))
            results[name].append(result := trial.result())
            print(f"seed {seed}, {name}: {result.samples_per_s:.0f}/s, loss {result.loss:.3f}", flush=True)
    report(results)


if __name__ == "__main__":
    main()
