"""What `gridagent exec --framework` adds to a step of an unchanged script, with and without recovery.

    python benchmarks/auto_overhead.py [ROUNDS]

The demo's Trainer and Lightning scripts (5 M parameters) on two ranks, one a core, each under a real agent.
The same script runs without gridctl, with GRIDAGENT_RECOVERY=0, and with recovery. All three jobs live at
once and take turns of two seconds, the others stopped, so that the machine's drift hits them alike.
Half of the cost is reading the rank's state, and half is the vote and two messages to the buddy. The vote
cannot travel with the gradients: a rank may have them while a peer does not, and must not apply them then.
"""

import itertools
import json
import os
import signal
import statistics
import subprocess
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from support.fleets.agents import Fleet, fleet, free_port

RANKS = 2
TURN_S = 2.0
WARM_STEPS = 8
VARIANTS = {"without gridctl": None, "--framework, GRIDAGENT_RECOVERY=0": "0", "--framework": "1"}


class Job:
    """One run of a script. Its ranks are stopped between its turns."""

    def __init__(self, nodes: Fleet, framework: str, recovery: str | None) -> None:
        self.folder = nodes.root / f"{framework}-{recovery}"
        self.folder.mkdir()
        self.ranks: list[subprocess.Popen[bytes]] = []
        port, cores = free_port(), sorted(os.sched_getaffinity(0))
        for rank, agent in enumerate(nodes.agents.values()):
            command = [sys.executable, "-m", f"gridctl.demo.train_{framework}", str(self.folder), "never"]
            place = {
                "RANK": rank,
                "GROUP_RANK": rank,
                "WORLD_SIZE": RANKS,
                "LOCAL_RANK": 0,
                "LOCAL_WORLD_SIZE": 1,
            }
            variables = {**place, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "OMP_NUM_THREADS": 1}
            if recovery is not None:
                variables["GRIDAGENT_RECOVERY"] = recovery
                words = ["exec", "--home", str(agent.home), "--job", self.folder.name, "--framework", "--"]
                command = [sys.executable, "-m", "gridagent", *words, *command]
            environment = {**os.environ, **{name: str(value) for name, value in variables.items()}}
            with (self.folder / f"{rank}.log").open("w") as log:
                process = subprocess.Popen(command, env=environment, stdout=log, stderr=log, process_group=0)
            os.sched_setaffinity(process.pid, {cores[rank % len(cores)]})
            self.ranks.append(process)
        while len(self.ends_s()) < WARM_STEPS:
            assert all(rank.poll() is None for rank in self.ranks), (self.folder / "0.log").read_text()
            time.sleep(0.1)
        self.send(signal.SIGSTOP)

    def ends_s(self) -> list[float]:
        log = self.folder / "rank-0.jsonl"
        return [json.loads(line)[2] for line in log.read_text().split("\n")[:-1]] if log.exists() else []

    def send(self, number: int) -> None:
        for rank in self.ranks:
            os.killpg(rank.pid, number)

    def turn(self) -> float:
        """Run one turn and return its median step time, excluding the step that SIGSTOP interrupted."""
        before, began_s = len(self.ends_s()), time.monotonic()
        self.send(signal.SIGCONT)
        while time.monotonic() < began_s + TURN_S or len(self.ends_s()) < before + 4:
            time.sleep(TURN_S / 4)
        self.send(signal.SIGSTOP)
        return statistics.median(two - one for one, two in itertools.pairwise(self.ends_s()[before:]))


def measure(nodes: Fleet, framework: str, rounds: int) -> None:
    jobs: dict[str, Job] = {}
    steps_s: dict[str, list[float]] = {name: [] for name in VARIANTS}
    try:
        for name, recovery in VARIANTS.items():
            jobs[name] = Job(nodes, framework, recovery)
        for order in itertools.islice(itertools.cycle(itertools.permutations(jobs)), rounds):
            for name in order:
                steps_s[name].append(jobs[name].turn())
    finally:
        for job in jobs.values():
            job.send(signal.SIGKILL)
    floor_s = steps_s.pop("without gridctl")
    print(f"{framework}: a step takes {statistics.median(floor_s) * 1e3:.0f} ms without gridctl")
    for name, times_s in steps_s.items():
        added = [ours / floor - 1 for ours, floor in zip(times_s, floor_s, strict=True)]
        low, median, high = statistics.quantiles(added, n=4)
        added_ms = median * statistics.median(floor_s) * 1e3
        print(f"  {name:30} {median:+.1%} (quartiles {low:+.1%} to {high:+.1%}), {added_ms:+.1f} ms")


def main(rounds: int = 24) -> None:
    with fleet() as nodes:
        for rank in range(RANKS):
            nodes.agent(f"n{rank + 1}").start()
        for framework in ("trainer", "lightning"):
            measure(nodes, framework, rounds)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
