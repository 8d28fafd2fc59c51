"""How soon slow and hung ranks of real jobs are found, and what the sampling costs.

  slow  in each trial a random rank takes a fifth longer: after how many steps is it named?
  hang  in each trial a random rank stops: after how many seconds does the incident show where?
  cost  steps of pure Python and of matrix products, in alternating runs with and without the sampler

The jobs run under `gridctl launch`, with three ranks whose steps mostly sleep.

usage: python benchmarks/troubles.py slow|hang|cost [--trials 20] [--step-s 0.25] [--job "ddp session"]
"""

import argparse
import contextlib
import random
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from gridagent.common.journal import read
from gridagent.inject.monitor import phases
from gridctl.journal.incidents import Incidents
from support.fleets.forkserver import JOBS
from support.fleets.one_line import COMMAND, Training, workstation

RANKS, STEPS_MAX, SETTLE_STEPS = 3, 150, 80
POLL_S = 0.2


def open_titles(training: Training) -> list[str]:
    """Read the journal: a command each time would load the cores."""
    incidents = Incidents()
    for record in read(training.job().home / "journal"):
        incidents.take(record)
    return [incident.title for incident in incidents.open()]


def wait_until(is_done: Callable[[], object]) -> None:
    while not is_done():
        time.sleep(POLL_S)


def slow_trial(training: Training, rank: int) -> tuple[float, list[str]]:
    """Return the steps until an incident opened, and the titles then."""
    order, first = training.folder / "out" / f"compute-{rank}", training.step()
    order.write_text("time.sleep(0.2 * STEP_S / calls)")
    wait_until(lambda: open_titles(training) or training.step() > first + STEPS_MAX)
    found = training.step() - first, open_titles(training)
    order.unlink()
    wait_until(lambda: not open_titles(training))
    return found


def hang_trial(training: Training, rank: int) -> tuple[float, list[str]]:
    """Return the seconds until an incident opened, and the titles then."""
    began_s = time.monotonic()
    (training.folder / "out" / f"data-{rank}").write_text("time.sleep(1e6)")
    wait_until(lambda: open_titles(training))
    return time.monotonic() - began_s, open_titles(training)


@contextlib.contextmanager
def running(job: str, step_s: float) -> Iterator[Training]:
    with tempfile.TemporaryDirectory() as name, workstation(Path(name, "project")) as machine:
        training = Training(machine.folder, JOBS / "troubled.py", RANKS)
        machine.launch(f"--nproc-per-node={RANKS}", command=(*COMMAND, *job.split()), STEP_S=str(step_s))
        wait_until(lambda: training.step() > SETTLE_STEPS)
        yield training
        machine.launchers.pop().lose()  # or its log would be printed


def trials(part: str, job: str, count: int, step_s: float) -> None:
    """The slow trials share one job. Each hang has its own."""
    trial, unit, limit = (slow_trial, "steps", 50) if part == "slow" else (hang_trial, "s", 30)
    right, wrong = [], 0
    for seeds in [range(count)] if part == "slow" else [[seed] for seed in range(count)]:
        with running(job, step_s) as training:
            for seed in seeds:
                rank = random.Random(seed).randrange(RANKS)
                after, titles = trial(training, rank)
                is_right = any(f"rank {rank} on" in title for title in titles)
                if is_right:
                    right.append(after)
                wrong += bool(titles) and not is_right
                print(f"seed {seed}, rank {rank}: {after:.0f} {unit}: {titles}", file=sys.stderr, flush=True)
    usual = f"median {statistics.median(right):.0f} {unit}, at most {max(right):.0f}" if right else "never"
    in_time = sum(after <= limit for after in right)
    print(f"{job}: {in_time} of {count} within {limit} {unit}, {len(right)} at all ({usual}), {wrong} wrong")


def steps_per_s(step: Callable[[], Any], *, samples: bool) -> tuple[float, float]:
    """Return the rate of steps in one second, and the sampler's share of a core."""
    ending, sampler, used_s = threading.Event(), phases.Sampler(), [0.0]

    def sample() -> None:
        while not ending.wait(phases.SAMPLE_S):
            sampler.sample()
        used_s[0] = time.thread_time()

    thread = threading.Thread(target=sample if samples else ending.wait)
    thread.start()
    began_s, steps = time.monotonic(), 0
    while (passed_s := time.monotonic() - began_s) < 1.0:
        step()
        steps += 1
    ending.set()
    thread.join()
    return steps / passed_s, used_s[0] / passed_s


def cost(count: int) -> None:
    import torch

    torch.set_num_threads(1)
    layer, batch = torch.nn.Linear(512, 512), torch.ones(256, 512)
    for name, step in (("Python", lambda: sum(map(abs, range(200)))), ("torch", lambda: layer(batch))):
        pairs = [(steps_per_s(step, samples=False), steps_per_s(step, samples=True)) for _ in range(count)]
        slower = [100 * (bare[0] / sampled[0] - 1) for bare, sampled in pairs]
        low, middle, high = statistics.quantiles(slower)
        share = 100 * statistics.median(sampled[1] for _, sampled in pairs)
        print(
            f"{name}: {middle:+.2f} % ({low:+.2f} to {high:+.2f}); the sampler uses {share:.2f} % of a core"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("part", nargs="?", choices=("slow", "hang", "cost"), default="cost")
    parser.add_argument("--trials", type=int, default=20)
    parser.add_argument("--step-s", type=float, default=0.25)
    parser.add_argument("--job", default="ddp", help="the words of tests/support/jobs/troubled.py")
    options = parser.parse_args()
    if options.part == "cost":
        cost(options.trials)
    else:
        trials(options.part, options.job, options.trials, options.step_s)


if __name__ == "__main__":
    main()
