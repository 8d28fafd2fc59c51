"""What protection costs under the default budget, beside torchrun with DCP's asynchronous save.

usage: python benchmarks/budget.py [--frameworks trainer lightning session plain] [--layers 2 80]
                                   [--steps-s 0.1 2] [--rounds 24]

One script (`peers/deep_model.py`) runs on two ranks, under `gridctl launch` with its defaults and under
torchrun. A sleep fills its steps up to the given time. Once gridctl has settled, the jobs take turns.
`plain` is another script (`peers/plain_loop.py`), which needs `--protect checkpoint`.

steps       the mean of the paired turns, with its standard error. It includes slots, and any snapshot.
thread      the same for the processor time of rank 0's training thread alone
slot        the steps between two slots
saving      in addition, snapshots and checkpoints at their intervals, as the job has measured them
with loss   both, and what one kill a day loses: half an interval, and a recovery that is timed at the end
DCP         the same for a save's measured cost at its best interval, and a restart as long as the start-up

The one-time proof by shadow steps is put off, since it would fall into the turns.
"""

import argparse
import itertools
import math
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from gridctl.client.api import Client
from gridctl.client.launched import home_of
from gridctl.client.queries import protection_of
from gridctl.common.job_folder import JobFolder
from support.fleets.agents import wait_for
from support.fleets.one_line import Workstation, workstation

SCRIPT = Path(__file__).parent / "peers" / "deep_model.py"
PLAIN_SCRIPT = SCRIPT.with_name("plain_loop.py")
DAY_S = 86_400.0
TURN_S = 1.0
SAVES = 4


class Pair:
    """The same script under torchrun ("bare") and under gridctl ("ours")."""

    def __init__(self, machine: Workstation, framework: str, layers: int, budget: str, level: str) -> None:
        self.machine, self.folder = machine, machine.folder
        for name in ("bare", "ours"):
            self._write(f"{name}.turn", "")
            self._write(f"{name}.turns", "")
        self._write("wait", "0")
        (self.folder / ".gridctl").mkdir()
        self._write(
            ".gridctl/policy.toml", f'[proofs]\nafter_s = 86400\n[[protect]]\noverhead = "{budget}"\n'
        )
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
        arguments = [framework, str(layers)]
        script = SCRIPT
        if framework == "plain":
            script, level = PLAIN_SCRIPT, "checkpoint"
        began_s = time.monotonic()
        with (self.folder / "bare.log").open("w") as log:
            self.bare = subprocess.Popen(
                [*torchrun, "--nproc-per-node=2", script, self.folder, "bare", *arguments],
                env=machine.environ,
                stdout=log,
                stderr=log,
            )
        wait_for("torchrun's first step", (self.folder / "bare-0.pid").exists)
        self.startup_s = time.monotonic() - began_s
        command = ("python", str(script), str(self.folder), "ours", *arguments)
        machine.launch("--nproc-per-node=2", "--job=train", f"--protect={level}", command=command)
        wait_for("gridctl's first step", (self.folder / "ours-0.pid").exists)

    def turn(self, name: str, steps: int, *more: str) -> float:
        """Return the seconds that a job has taken for so many steps."""
        return self.begin(name, steps, *more)()

    def begin(self, name: str, steps: int, *more: str, delay_s: float = 0.0) -> Callable[[], float]:
        """Begin a turn, and return a function that waits for its duration."""
        log = self.folder / f"{name}.turns"
        count = len(log.read_text().split())
        self._write(f"{name}.turn", " ".join([str(steps), str(time.time() + 0.06 + delay_s), *more]))

        def duration_s() -> float:
            while len(times := log.read_text().split("\n")[:-1]) == count:
                time.sleep(0.1)
            return float(times[-1])

        return duration_s

    def fill_steps(self, step_s: float) -> None:
        self.turn("bare", 3)
        self._write("wait", str(max(0.0, step_s - self.turn("bare", 4) / 4)))

    def ranks(self) -> list[dict]:
        return [rank["protection"] for rank in self.machine.data("jobs", "train")["ranks"]]

    def settle(self, steps: int) -> None:
        """Train until the ranks have measured a snapshot, and follow the order that comes of it."""
        same, last = 0, None
        while same < 2:
            self.turn("ours", 3 * steps)
            rank = self.ranks()[0]
            cadence = (rank["replication"] or {}).get("cadence", {})
            has_slots = rank["slot_steps"] or not cadence.get("slot_share")
            is_settled = rank["costs"].get("snapshot_s") and has_slots and cadence == last
            if not rank["attempts"]:  # it takes no snapshots
                is_settled = rank["slot_steps"]
            same, last = same + 1 if is_settled else 0, cadence

    def recovery_s(self) -> float:
        """Kill a rank, and return how long the job has stood still."""
        self.begin("ours", 10**6)
        time.sleep(0.5)
        os.kill(int((self.folder / "ours-1.pid").read_text()), signal.SIGKILL)
        faults = wait_for(
            "the recovery", lambda: [f for f in self.machine.data("digest")["faults"] if f.get("stalled_s")]
        )
        return float(faults[0]["stalled_s"])

    def _write(self, name: str, text: str) -> None:
        (self.folder / "draft").write_text(text)
        (self.folder / "draft").replace(self.folder / name)


@contextmanager
def running_pair(framework: str, layers: int, budget: str = "1%", level: str = "auto") -> Iterator[Pair]:
    """Start both jobs in a temporary folder, and end them afterwards."""
    with tempfile.TemporaryDirectory() as folder, workstation(Path(folder), is_quiet=True) as machine:
        pair = Pair(machine, framework, layers, budget, level)
        try:
            yield pair
        finally:
            pair.bare.terminate()
            pair.bare.wait()


def compare_turns(pair: Pair, steps: int, rounds: int) -> tuple[float, float, float]:
    """Return the time of a turn under torchrun, the share that gridctl adds, and its standard error."""
    times_s: dict[str, list[float]] = {"bare": [], "ours": []}
    for order in itertools.islice(itertools.cycle(itertools.permutations(times_s)), rounds):
        for name in order:
            times_s[name].append(pair.turn(name, steps))
    return added_share(times_s)


def added_to_thread(pair: Pair, turn_s: float, rounds: int) -> float:
    """Return the share of the last turns that gridctl has added to the training thread's own time."""
    ours_s, bare_s = (
        statistics.mean(map(float, (pair.folder / f"{name}.thread").read_text().split()[-rounds:]))
        for name in ("ours", "bare")
    )
    return (ours_s - bare_s) / turn_s


def added_share(times_s: dict[str, list[float]]) -> tuple[float, float, float]:
    """Like `compare_turns`, from the times of each job's turns."""
    turn_s = statistics.mean(times_s["bare"])
    added = [(ours - bare) / turn_s for ours, bare in zip(times_s["ours"], times_s["bare"], strict=True)]
    return turn_s, statistics.mean(added), statistics.stdev(added) / math.sqrt(len(added))


def measure(pair: Pair, wanted_s: float, rounds: int) -> str:
    pair.fill_steps(wanted_s)
    steps = max(1, round(TURN_S / (pair.turn("bare", 2) / 2)))
    pair.settle(steps)
    turn_s, in_steps, error = compare_turns(pair, steps, rounds)
    in_thread = added_to_thread(pair, turn_s, rounds)
    slot_steps = pair.ranks()[0]["slot_steps"]
    pair.turn("bare", steps, "save")  # the first imports DCP, and makes its group
    save_s = statistics.median(pair.turn("bare", steps, "save") for _ in range(SAVES)) - turn_s
    theirs = math.sqrt(2 * max(save_s, 0.0) / DAY_S) + pair.startup_s / DAY_S
    with Client(home_of(JobFolder(pair.folder / ".gridctl/jobs/train"), wait_s=0.0)) as client:
        (status,) = protection_of(client, "train")
    saving = status.overhead.snapshots + status.overhead.checkpoints
    ours = in_steps + saving + (status.kill_loss.time_s / 2 + pair.recovery_s()) / DAY_S
    return (
        f"{turn_s / steps:5.2f} s  {in_steps:+6.2%} ± {error:.2%}  {in_thread:+6.2%}  {slot_steps:4}"
        f"  {saving:6.2%}  {ours:9.2%}  {theirs:6.2%}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--frameworks", nargs="+", default=["trainer", "lightning", "session", "plain"])
    parser.add_argument("--layers", nargs="+", type=int, default=[2, 80])
    parser.add_argument("--steps-s", nargs="+", type=float, default=[0.1, 2.0])
    parser.add_argument("--rounds", type=int, default=24)
    options = parser.parse_args()
    print("framework  layers  step     steps           thread  slot  saving  with loss     DCP")
    for framework, layers, step_s in itertools.product(options.frameworks, options.layers, options.steps_s):
        with running_pair(framework, layers) as pair:
            print(f"{framework:10} {layers:6}  {measure(pair, step_s, options.rounds)}", flush=True)


if __name__ == "__main__":
    main()
