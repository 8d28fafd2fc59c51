"""One seed from start to verdict: find its healthy job, run the twin, and compare."""

import hashlib
import importlib.metadata
import json
import re
import shutil
import sys
from dataclasses import replace
from pathlib import Path

from support.twins import faults, jobs, running
from support.twins.comparison import differences, losses_of_files
from support.twins.jobs import Job
from support.twins.running import Run

_ATTEMPTS_MAX = 40
_PAUSE_S_MAX = 5.0


def healthy_job(seed: int, folder: Path) -> tuple[Job, Run]:
    """Return the seed's first job that torchrun finishes, and that run. Its files are in `folder/start`."""
    known = folder / "healthy.json"
    if known.exists():
        attempt, key = json.loads(known.read_text())
        job = jobs.draw(seed, attempt)
        if key == _key(job):
            return job, Run(folder / "torchrun")
    shutil.rmtree(folder, ignore_errors=True)
    for attempt in range(_ATTEMPTS_MAX):
        job = jobs.draw(seed, attempt)
        run = _try(job, folder / "start")
        if _is_healthy(run):
            known.write_text(json.dumps([attempt, _key(job)]))
            return job, run
        (run.folder / "output.log").rename(folder / f"unhealthy-{attempt}.log")
        if job.kind == "session" and _is_healthy(_try(replace(job, kind="loop"), folder / "plain" / "start")):
            raise RuntimeError(f"its Session alone makes the job fail, with {run.status}: see {folder}")
    raise RuntimeError(f"none of the jobs of seed {seed} is healthy: see the logs in {folder}")


def _key(job: Job) -> str:
    """Return what a run under torchrun depends on."""
    versions = [importlib.metadata.version(name) for name in ("torch", "transformers", "lightning")]
    return hashlib.sha256(json.dumps([job.files(), versions, sys.version]).encode()).hexdigest()


def _is_healthy(run: Run) -> bool:
    return run.status == 0 and any(run.losses().values())


def _try(job: Job, start: Path) -> Run:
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
    if not _is_healthy(forked):
        return forked
    shutil.rmtree(forked.folder)
    return running.under_torchrun(job, start)


def judge(seed: int, folder: Path, *, has_faults: bool = False) -> tuple[bool, str]:
    """Return whether the twins agree, and a line about them. The run under gridctl is kept only if not."""
    job, reference = healthy_job(seed, folder)
    level = jobs.level_of(seed)
    flags = [] if level == "auto" else [f"--protect={level}"]
    batches = len(reference.losses()["losses-0"])
    pause_s = min(jobs.LONG_S / batches, _PAUSE_S_MAX) if job.is_long else 0.0
    length = "long" if job.is_long else "short"
    if has_faults:
        pause_s = min(jobs.LONG_S / 2 / batches, _PAUSE_S_MAX)
        strike = faults.striker(seed, batches, job.ranks)
        twin = running.under_gridctl(job, folder / "start", flags, pause_s, strike)
        may_begin_anew = "no checkpoint is written" in twin.log or "all ranks were restarted" in twin.log
        found = losses_of_files(reference, twin, is_exact="the level live" in twin.log and not may_begin_anew)
        length = " and ".join(name for _, name in faults.draw(seed))
    else:
        twin = running.under_gridctl(job, folder / "start", flags, pause_s)
        found = differences(reference, twin)
    line = f"{job.kind}, ranks {job.ranks}, {length}, {level}, CPU {reference.cpu_s:.0f} + {twin.cpu_s:.0f} s"
    if given_up := re.search("without handover: (.{1,120})", twin.log):  # the twins then agree too easily
        line += f", without handover ({given_up[1]})"
    (folder / "differences.txt").write_text("".join(f"{one}\n" for one in found))
    if found:
        return False, f"{line}: {found[0]} ({len(found)} in {folder / 'differences.txt'})"
    shutil.copy(twin.folder / "output.log", folder / "gridctl.log")
    shutil.rmtree(twin.folder)
    return True, line
