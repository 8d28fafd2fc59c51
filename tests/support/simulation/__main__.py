"""Simulate jobs under `gridctl launch`, and print those for which a promise does not hold.

usage: PYTHONPATH=tests python -m support.simulation [-n PROCESSES] [--log] STORY...

A story is a seed, a range of seeds such as 0-99, or the name of a known case. `--log` prints all that
happens. Each line of results ends with a digest of that log, which is the same in every run of the story.
"""

import argparse
import hashlib
import os
import shutil
import sys
import tempfile
import time
import traceback
from pathlib import Path

if os.environ.get("PYTHONHASHSEED") != "0":  # or sets of names would have another order in each run
    os.execve(sys.executable, sys.orig_argv, {**os.environ, "PYTHONHASHSEED": "0"})

from support.simulation.clock import BEGIN_S, CLOCK, Process

CLOCK.install()

from gridctl.diagnose.job.live import cause_of
from support.simulation import checks, stories
from support.simulation.faults import Faults
from support.simulation.job import Job
from support.simulation.machine import LOG, Machine, Volume

#: A job that has trained for this long after its last fault is told to finish.
_STEADY_S = 60.0
_EXIT_S = 900.0


def play(story: stories.Story, seed: int, folder: Path) -> list[str]:
    """Run a story to its end, and return the promises that it has broken."""
    CLOCK.adopt_main_thread(Process("story", Machine("-", Volume())))
    job = Job(folder, seed, story.script, nodes=story.nodes, spares=story.spares)
    LOG.note(f"{story.nodes} nodes, {story.spares} spares, {story.script}")
    training = job.world.training
    faults = Faults(job, stories.random.Random(seed))
    job.start()
    while not (training.stepped or job.has_ended):
        job.wait(1.0)
    story.strike(job, faults)
    while any(one.ended_s > time.monotonic() for one in faults.episodes):
        time.sleep(5.0)
    calm_s = time.monotonic()
    due_s = calm_s + checks.patience_s(job, faults.episodes)
    job.wait(BEGIN_S + story.length_s - calm_s)

    def trains() -> bool:
        is_doomed = any(rank.fate for rank in training.living())
        return not is_doomed and training.stepped[-1][0] > max(calm_s + _STEADY_S, time.monotonic() - 30)

    while not (job.has_ended or trains()) and time.monotonic() < due_s:
        job.wait(5.0)
    if not job.has_ended and trains():
        story.script.steps = min(story.script.steps, training.stepped[-1][2] + 3)
        due_s = time.monotonic() + _EXIT_S + sum(length_s for length_s, _ in story.script.pauses.values())
    while job.members() and time.monotonic() < due_s:
        time.sleep(5.0)
    broken = [text for check in checks.ALL for text in check(job, faults.episodes)]
    return list(dict.fromkeys([*broken, *(f"a crash in {error}" for error in CLOCK.errors)]))


def play_and_exit(name: str, folder: Path, *, prints_log: bool) -> None:
    """The threads of simulated processes never end, so each story has a process of its own."""
    seed = int(name) if name.isdecimal() else 0
    os.chdir(folder)
    try:
        broken = play(stories.of_seed(seed) if name.isdecimal() else stories.KNOWN[name], seed, folder)
    except Exception:
        broken = CLOCK.errors or [traceback.format_exc()]
    log = "\n".join(LOG.lines).replace(str(folder), "")
    digest = hashlib.sha256(log.encode()).hexdigest()[:12]
    verdict = f"FAILS: {'; '.join(broken)}" if broken else "passes"
    minutes = (CLOCK.now_s - BEGIN_S) / 60
    result = f"{name} {verdict} ({minutes:.0f} minutes in {time.process_time():.1f} s, log {digest})"
    print(*([log] if prints_log else []), result, sep="\n", flush=True)
    os._exit(bool(broken))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("stories", nargs="+", metavar="STORY", help=f"known: {', '.join(stories.KNOWN)}")
    parser.add_argument("-n", type=int, default=1, metavar="PROCESSES")
    parser.add_argument("--log", action="store_true")
    options = parser.parse_args()
    names = []
    for word in options.stories:
        first, _, last = word.partition("-")
        names += map(str, range(int(first), int(last or first) + 1)) if first.isdecimal() else [word]
    cause_of(("RuntimeError: its rules are compiled once, for all stories",))
    cores = sorted(os.sched_getaffinity(0))
    free = [cores[(os.getpid() + at) % len(cores)] for at in range(options.n)]
    running: dict[int, tuple[Path, int]] = {}
    failures = 0
    count = len(names)
    while names or running:
        if names and free:
            folder = Path(tempfile.mkdtemp(prefix="gridctl-story-", dir="/dev/shm"))
            name = names.pop(0)
            core = free.pop()
            if not (pid := os.fork()):
                # On one core, a thread hands over to the next in a fifth of the time.
                os.sched_setaffinity(0, [core])
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
                play_and_exit(name, folder, prints_log=options.log)
            running[pid] = folder, core
        else:
            pid, status = os.wait()
            folder, core = running.pop(pid)
            free.append(core)
            shutil.rmtree(folder)
            failures += bool(status)
    print(f"{count - failures} of {count} stories pass")
    return int(bool(failures))


sys.exit(main())
