"""What a killed rank costs an unchanged Trainer script, with default settings, beside torchrun.

usage: python benchmarks/kills.py [--layers 2 20] [--kills 10] [--seed 0]

`peers/killed_trainer.py` runs on two ranks, and one of them is killed at random times. Time lost runs from
the kill until the job is back at the step that it had reached. Under torchrun, Trainer saves so
often that its saves take 1 % of the time, which a first run measures. Under `gridctl launch` it never saves.
"""

import argparse
import contextlib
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


@contextlib.contextmanager
def under_torchrun(layers: int, save_steps: int) -> Iterator[Training]:
    with tempfile.TemporaryDirectory() as folder:
        training = Training(Path(folder), SCRIPT, 2)
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
        words = [
            *torchrun,
            "--nproc-per-node=2",
            "--max-restarts=100",
            "train.py",
            str(layers),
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
def under_gridctl(layers: int) -> Iterator[Training]:
    with tempfile.TemporaryDirectory() as folder, workstation(Path(folder), is_quiet=True) as machine:
        training = Training(machine.folder, SCRIPT, 2)
        machine.launch("--nproc-per-node=2", command=("python", "train.py", str(layers)))
        yield training


def save_steps_for(layers: int) -> int:
    with under_torchrun(layers, 3) as training:
        training.advances(3 * TIMED_SAVES + 2)
        save_s = statistics.median(map(float, (training.folder / "out" / "saves-0.txt").read_text().split()))
    return math.ceil(save_s / SHARE / max(0.1, 0.05 * layers))


def lost_s(training: Training, rank: int) -> float:
    """Kill a rank, and return how much later than without that the job ends its next step."""
    before = training.rows(0)
    step_s = (before[-1][2] - before[-5][2]) / 4
    reached, _, reached_unix_s, _ = before[-1]
    os.kill(training.pid(rank), signal.SIGKILL)
    # One more step may end before the kill is felt.
    wait_for("the job is back", lambda: training.step() > reached + 6, RECOVERY_S_MAX)
    back_unix_s = max(t_unix_s for step, _, t_unix_s, _ in training.rows(0) if step == reached + 2)
    return back_unix_s - reached_unix_s - 2 * step_s


def killed(training: Training, kills: int, seed: int) -> list[float]:
    chance = random.Random(seed)
    training.advances(5)
    time.sleep(SETTLE_S)
    times_s = []
    for _ in range(kills):
        time.sleep(chance.uniform(*GAP_S))
        times_s.append(lost_s(training, chance.randrange(2)))
    return times_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--layers", nargs="+", type=int, default=[2, 20])
    parser.add_argument("--kills", type=int, default=10)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    for layers in options.layers:
        save_steps = save_steps_for(layers)
        print(f"{layers} layers; under torchrun, Trainer saves every {save_steps} steps", flush=True)
        peer_s = 0.0
        for name, job in (
            ("torchrun", under_torchrun(layers, save_steps)),
            ("gridctl", under_gridctl(layers)),
        ):
            with job as training:
                times_s = killed(training, options.kills, options.seed)
            mean_s = statistics.mean(times_s)
            peer_s = peer_s or mean_s
            spread = f"{min(times_s):.1f} to {max(times_s):.1f}"
            print(
                f"  {name:9} lost {mean_s:5.1f} s a kill ({spread}), {mean_s / peer_s:.2f} of torchrun",
                flush=True,
            )


if __name__ == "__main__":
    main()
