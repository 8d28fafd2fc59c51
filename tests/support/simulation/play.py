"""Play one story."""

import hashlib
import os
import random
import time
import traceback
from pathlib import Path

from gridctl.diagnose.job.live import cause_of
from support.simulation import checks, seeds, stories
from support.simulation.clock import BEGIN_S, CLOCK, Process
from support.simulation.faults import PREEMPT, Faults
from support.simulation.job import Job
from support.simulation.machine import LOG, Machine, Volume
from support.simulation.story import Story

#: A job that has trained for this long after its last fault is told to finish.
_STEADY_S = 60.0
_EXIT_S = 900.0


def play(story: Story, seed: int, folder: Path, keeper: str) -> list[str]:
    """Run a story to its end, and return the promises that it has broken."""
    CLOCK.adopt_main_thread(Process("story", Machine("-", Volume())))
    job = Job(folder, seed, story.script, nodes=story.nodes, spares=story.spares, keeper=keeper)
    LOG.note(f"{story.nodes} nodes, {story.spares} spares, {story.script}")
    training = job.world.training
    if story.is_continued:
        _play_first_start(job)
    faults = Faults(job, random.Random(seed))
    job.start()
    while not (training.stepped or job.has_ended):
        job.wait(1.0)
    story.strike(job, faults)
    while any(one.ended_s > CLOCK.now_s for one in faults.episodes):
        CLOCK.sleep(5.0)
    calm_s = CLOCK.now_s
    due_s = calm_s + checks.patience_s(job, faults.episodes)
    job.wait(BEGIN_S + story.length_s - calm_s)

    def trains() -> bool:
        is_doomed = any(rank.fate for rank in training.living())
        return not is_doomed and training.stepped[-1][0] > max(calm_s + _STEADY_S, CLOCK.now_s - 30)

    while not (job.has_ended or trains()) and CLOCK.now_s < due_s:
        job.wait(5.0)
    if not job.has_ended and trains():
        story.script.steps = min(story.script.steps, training.stepped[-1][2] + 3)
        due_s = CLOCK.now_s + _EXIT_S + sum(length_s for length_s, _ in story.script.pauses.values())
        due_s += story.script.export_s
    while job.members() and CLOCK.now_s < due_s:
        CLOCK.sleep(5.0)
    if job.bucket:
        job.read_bucket()
    broken = [text for check in checks.ALL for text in check(job, faults.episodes)]
    if story.rungs is not None and (rungs := checks.rungs_of(job)) != story.rungs:
        broken.append(f"its faults were recovered by {rungs}, not by {story.rungs}")
    log = "\n".join(LOG.lines)
    broken += [f"its log lacks {text!r}" for text in story.says if text not in log]
    broken += [f"its log has {text!r}" for text in story.never_says if text in log]
    return list(dict.fromkeys([*broken, *(f"a crash in {error}" for error in CLOCK.errors)]))


def _play_first_start(job: Job) -> None:
    """Let the job save, and preempt it. Only its files are left."""
    training = job.world.training
    job.start()
    while len(training.writes) < 2 * training.script.world_size:
        CLOCK.sleep(5.0)
    Faults(job, random.Random(0)).begin(PREEMPT).join()
    while job.members():
        CLOCK.sleep(5.0)
    job.forget_start()
    CLOCK.sleep(60.0)


def play_and_exit(name: str, folder: Path, length_s: float, keeper: str, *, prints_log: bool) -> None:
    """The threads of simulated processes never end, so each story has a process of its own."""
    seed = int(name) if name.isdecimal() else 0
    os.chdir(folder)
    try:
        story = seeds.of_seed(seed, length_s) if name.isdecimal() else stories.KNOWN[name]
        broken = play(story, seed, folder, keeper)
    except Exception:
        broken = CLOCK.errors or [traceback.format_exc()]
    log = "\n".join(LOG.lines).replace(str(folder), "")
    digest = hashlib.sha256(log.encode()).hexdigest()[:12]
    verdict = f"FAILS: {'; '.join(broken)}" if broken else "passes"
    minutes = (CLOCK.now_s - BEGIN_S) / 60
    result = f"{name} {verdict} ({minutes:.0f} minutes in {time.process_time():.1f} s, log {digest})"
    print(*([log] if prints_log else []), result, sep="\n", flush=True)
    os._exit(bool(broken))


cause_of(("RuntimeError: its rules are compiled once, for all stories",))
