"""One seed from start to verdict: find its healthy job, run the twin, and compare."""

import hashlib
import importlib.metadata
import json
import math
import re
import shutil
import sys
from dataclasses import replace
from pathlib import Path

from gridagent.job.status import EXIT_REQUEUE
from gridagent.wire.levels import CHECKPOINT, LIVE
from support.twins import faults, jobs, running
from support.twins.comparison import differences, differences_after_faults
from support.twins.jobs import Job
from support.twins.running import Run

_ATTEMPTS_MAX = 40
_PAUSE_S_MAX = 5.0
EQUAL = "equal"
SOUND = "sound"  #: a job that no two runs repeat has finished, with all its files
REFUSED = "refused"  #: it has ended with 75, and its log names the cause
WRONG = "wrong"
ERROR = "error"  #: the test itself has failed
#: From the best to the worst.
VERDICTS = (EQUAL, SOUND, REFUSED, WRONG, ERROR)


def healthy_job(seed: int, folder: Path, *, has_faults: bool = False) -> tuple[Job, Run]:
    """Return the seed's first job that torchrun finishes, and that run. Its files are in `folder/start`."""
    batches_min = faults.BATCHES_MIN if has_faults else 1
    known = folder / "healthy.json"
    if known.exists():
        attempt, key = json.loads(known.read_text())
        job = jobs.draw(seed, attempt, has_faults=has_faults)
        if key == _key(job):
            return job, Run(folder / "torchrun")
    shutil.rmtree(folder, ignore_errors=True)
    for attempt in range(_ATTEMPTS_MAX):
        job = jobs.draw(seed, attempt, has_faults=has_faults)
        run = _try(job, folder / "start", batches_min)
        if _is_healthy(run, batches_min):
            known.write_text(json.dumps([attempt, _key(job)]))
            return job, run
        (run.folder / "output.log").rename(folder / f"unhealthy-{attempt}.log")
        plain = replace(job, kind="loop")
        if job.kind == "session" and run.status and _is_healthy(_try(plain, folder / "plain" / "start")):
            raise RuntimeError(f"its Session alone makes the job fail, with {run.status}: see {folder}")
    raise RuntimeError(f"none of the jobs of seed {seed} is healthy: see the logs in {folder}")


def _key(job: Job) -> str:
    """Return what a run under torchrun depends on."""
    versions = [importlib.metadata.version(name) for name in ("torch", "transformers", "lightning")]
    return hashlib.sha256(json.dumps([job.files(), versions, sys.version]).encode()).hexdigest()


def _is_healthy(run: Run, batches_min: int = 1) -> bool:
    losses = run.losses().get("losses-0", [])
    is_finite = all(math.isfinite(float.fromhex(loss)) for loss in losses)
    return run.status == 0 and len(losses) >= batches_min and is_finite


def _try(job: Job, start: Path, batches_min: int = 1) -> Run:
    """Run the job, first in forks, which takes a tenth of the time. Return the last run that was needed."""
    shutil.rmtree(start, ignore_errors=True)
    job.write(start)
    if "resumes" in job.habits:
        earlier = running.in_forks(job, start, TWIN_EARLIER="1")
        if not _is_healthy(earlier):
            return earlier
        records = shutil.ignore_patterns("losses-*", "notes-*", "final-*", "__pycache__")
        shutil.rmtree(start)
        shutil.copytree(earlier.work, start, symlinks=True, ignore=records)
    forked = running.in_forks(job, start)
    if not _is_healthy(forked, batches_min):
        return forked
    shutil.rmtree(forked.folder)
    return running.under_torchrun(job, start)


def judge(seed: int, folder: Path) -> tuple[str, str]:
    """Return the verdict on a job without faults, and a line about it."""
    job, reference = healthy_job(seed, folder)
    level = jobs.level_of(seed)
    flags = [] if level == "auto" else [f"--protect={level}"]
    batches = len(reference.losses()["losses-0"])
    pause_s = min(jobs.LONG_S / batches, _PAUSE_S_MAX) if job.is_long else 0.0
    length = "long" if job.is_long else "short"
    twin = running.under_gridctl(job, folder / "start", flags, pause_s)
    found = differences(reference, twin)
    line = f"{_name(job)}, {length}, {level}{_remarks(twin)}"
    verdict = WRONG if found else EQUAL
    return verdict, line + _put_away(twin, found, is_kept=bool(found))


def judge_with_faults(seed: int, folder: Path) -> tuple[str, str]:
    """Return the worse of the verdicts at the two levels, and a line about each."""
    job, reference = healthy_job(seed, folder, has_faults=True)
    batches = len(reference.losses()["losses-0"])
    steps = faults.checkpoint_steps(seed)
    interval = f"every {steps} steps" if steps else "by default"
    lines = [f"{_name(job)}, {batches} batches, checkpoints {interval}"]
    verdicts = []
    for level in (LIVE, CHECKPOINT):
        struck = faults.run(seed, job, folder / "start", level, batches)
        verdict, found = verdict_after_faults(job, reference, struck, len(faults.draw(seed, job.ranks)))
        verdicts.append(verdict)
        line = f"  {level}: {verdict} after {', '.join(struck.faults) or 'no fault'}"
        line += f"; {struck.batches} batches{_remarks(struck.run)}"
        lines.append(line + _put_away(struck.run, found, is_kept=verdict not in (EQUAL, SOUND)))
    return max(verdicts, key=VERDICTS.index), "\n".join(lines)


def verdict_after_faults(
    job: Job, reference: Run, struck: faults.Struck, drawn: int
) -> tuple[str, list[str]]:
    """Return the verdict on a run for which this many faults were drawn, and its reasons."""
    twin = struck.run
    if twin.status == EXIT_REQUEUE and struck.cause and struck.cause in twin.log:
        is_control = any(habit in jobs.CONTROLS for habit in job.habits)
        return WRONG if is_control else REFUSED, [f"status 75: {struck.cause}"]
    if twin.status:
        return WRONG, ["it hangs" if twin.status == running.HUNG else f"status {twin.status}: {struck.cause}"]
    is_repeatable = "augments_unseeded" not in job.habits
    if found := differences_after_faults(reference, twin, is_repeatable=is_repeatable):
        return WRONG, found
    if len(struck.faults) < drawn:
        return ERROR, ["the job has finished before its last fault"]
    return EQUAL if is_repeatable else SOUND, []


def _name(job: Job) -> str:
    model = [job.settings[key] for key in ("family", "model", "adapter") if job.settings.get(key)]
    return f"{' '.join([job.kind, *model])}, ranks {job.ranks}"


def _remarks(twin: Run) -> str:
    """Without handover, twins agree too easily."""
    given_up = re.search("without handover: (.{1,120})", twin.log)
    return f", CPU {twin.cpu_s:.0f} s" + (f", without handover ({given_up[1]})" if given_up else "")


def _put_away(twin: Run, found: list[str], *, is_kept: bool) -> str:
    """Note what was found, and return its beginning. Of a run that is not kept, only the log stays."""
    if not is_kept:
        shutil.rmtree(twin.work)
        return ""
    (twin.folder / "differences.txt").write_text("".join(f"{one}\n" for one in found))
    return f": {found[0]} ({len(found)} in {twin.folder / 'differences.txt'})"
