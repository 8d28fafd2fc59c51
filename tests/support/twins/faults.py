"""The faults that a seed strikes its job with: a killed rank, a preemption, or both."""

import os
import random
import signal
import time
from collections.abc import Callable
from pathlib import Path

from support.fleets.one_line import Launcher

KILL, PREEMPT = "kill", "preempt"


def draw(seed: int) -> list[tuple[float, str]]:
    """Return each fault, and the share of the job's batches after which it comes."""
    chance = random.Random(f"faults {seed}")
    names = chance.choice(([KILL], [PREEMPT], [KILL, PREEMPT], [KILL, KILL]))
    return list(zip(sorted(chance.uniform(0.1, 0.9) for _ in names), names, strict=True))


def striker(seed: int, batches: int, ranks: int) -> Callable[[Launcher, Path], None]:
    def strike(launcher: Launcher, work: Path) -> None:
        chance = random.Random(f"ranks {seed}")
        for share, name in draw(seed):
            rank = chance.randrange(ranks)
            before = _batches(work, rank)
            # A line after the last fault shows that the rank's process is a living one.
            while _batches(work, rank) <= max(before, share * batches):
                if launcher.process.poll() is not None:
                    return
                time.sleep(0.02)
            if name == PREEMPT:
                launcher.process.send_signal(signal.SIGTERM)
            else:
                os.kill(int((work.parent / f"pids-{rank}").read_text().split()[-1]), signal.SIGKILL)
                time.sleep(1.0)

    return strike


def _batches(work: Path, rank: int) -> int:
    file = work / f"losses-{rank}.txt"
    return len(file.read_text().split()) if file.exists() else 0
