"""What a killed rank costs an unchanged Trainer script, with default settings, beside torchrun.

usage: python benchmarks/kills.py [--layers 2 20] [--width 128] [--levels live checkpoint] [--kills 10]
                                  [--seed 0]

`peers/killed_trainer.py` runs on two ranks, and one of them is killed at random times. Time lost runs from
the kill until the job is back at the step that it had reached. Under torchrun, Trainer saves so
often that its saves take 1 % of the time, which a first run measures. Under `gridctl launch` it never saves.
Steps again are those that had ended before the kill, and end once more. `--layers 26 --width 512` has 1 GB of
state.
"""

import argparse
import contextlib
import itertools
import math
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from support.fleets.agents import wait_for
from support.fleets.one_line import Training, workstation

SCRIPT = Path(__file__).parent / "peers" / "killed_trainer.py"
SHARE = 0.01
#: gridctl has measured its costs and chosen its intervals by then.
SETTLE_S = 30.0
#: Each kill comes so long after the job is back from the last.
GAP_S = (10.0, 30.0)
RECOVERY_S_MAX = 900.0
TIMED_SAVES = 5


class Size(NamedTuple):
    layers: int
    width: int


class Loss(NamedTuple):
    """What one kill has cost."""

    time_s: float
    steps_again: int


@contextlib.contextmanager
def under_torchrun(size: Size, save_steps: int) -> Iterator[Training]:
    with tempfile.TemporaryDirectory() as folder:
        training = Training(Path(folder), SCRIPT, 2)
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
        words = [
            *torchrun,
            "--nproc-per-node=2",
            "--max-restarts=100",
            "train.py",
            *map(str, size),
            str(save_steps),
        ]
        # A store that all attempts share has the addresses of the last one.
        environ = {**os.environ, "OMP_NUM_THREADS": "1", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        with subprocess.Popen(words, cwd=folder, env=environ, **quiet) as process:
            try:
                yield training
            finally:
                process.terminate()


@contextlib.contextmanager
def under_gridctl(size: Size, level: str) -> Iterator[Training]:
    with tempfile.TemporaryDirectory() as folder, workstation(Path(folder), is_quiet=True) as machine:
        training = Training(machine.folder, SCRIPT, 2)
        flags = ("--nproc-per-node=2", f"--protect={level}")
        machine.launch(*flags, command=("python", "train.py", *map(str, size)))
        yield training


def save_steps_for(size: Size) -> int:
    with under_torchrun(size, 3) as training:
        training.advances(3 * TIMED_SAVES + 2)
        rows = training.rows(0)
        step_s = min(after[2] - before[2] for before, after in itertools.pairwise(rows))
        save_s = statistics.median(map(float, (training.folder / "out" / "saves-0.txt").read_text().split()))
    return math.ceil(save_s / SHARE / step_s)


def kill(training: Training, rank: int) -> Loss:
    """Kill a rank, and return how much later than without that the job ends its next step."""
    before = training.rows(0)
    step_s = (before[-1][2] - before[-5][2]) / 4
    reached, _, reached_unix_s, _ = before[-1]
    os.kill(training.pid(rank), signal.SIGKILL)
    # One more step may end before the kill is felt.
    wait_for("the job is back", lambda: training.step() > reached + 6, RECOVERY_S_MAX)
    back_unix_s = max(t_unix_s for step, _, t_unix_s, _ in training.rows(0) if step == reached + 2)
    steps = [row[0] for row in training.rows(0)[len(before) - 1 :]]
    steps_again = sum(max(0, earlier + 1 - later) for earlier, later in itertools.pairwise(steps))
    return Loss(back_unix_s - reached_unix_s - 2 * step_s, steps_again)


def killed(training: Training, kills: int, seed: int) -> list[Loss]:
    chance = random.Random(seed)
    training.advances(5)
    time.sleep(SETTLE_S)
    losses = []
    for _ in range(kills):
        time.sleep(chance.uniform(*GAP_S))
        losses.append(kill(training, chance.randrange(2)))
    return losses


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--layers", nargs="+", type=int, default=[2, 20])
    parser.add_argument("--width", type=int, default=128)
    parser.add_argument("--levels", nargs="+", default=["live", "checkpoint"])
    parser.add_argument("--kills", type=int, default=10)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    for layers in options.layers:
        size = Size(layers, options.width)
        save_steps = save_steps_for(size)
        print(f"{layers} layers; under torchrun, Trainer saves every {save_steps} steps", flush=True)
        jobs = {"torchrun": under_torchrun(size, save_steps)}
        jobs |= {level: under_gridctl(size, level) for level in options.levels}
        peer_s = 0.0
        for name, job in jobs.items():
            with job as training:
                times_s, steps = zip(*killed(training, options.kills, options.seed), strict=True)
            mean_s = statistics.mean(times_s)
            peer_s = peer_s or mean_s
            lost = f"lost {mean_s:5.1f} s a kill ({min(times_s):.1f} to {max(times_s):.1f})"
            again = f"{min(steps)} to {max(steps)} steps again"
            print(f"  {name:10} {lost}, {mean_s / peer_s:.2f} of torchrun; {again}", flush=True)


if __name__ == "__main__":
    main()
