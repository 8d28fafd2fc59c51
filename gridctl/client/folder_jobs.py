"""List, stop and remove the jobs of a folder of `gridctl launch`. None of this needs a controller."""

import contextlib
import os
import secrets
import shlex
import shutil
import signal
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec

from gridagent.job.status import EXIT_REQUEUE
from gridctl.client import launched, printed_progress
from gridctl.common import job_losses, job_progress, shared_files, shell_words
from gridctl.common.job_folder import JOBS, LEADER_SILENT_S, STALE_S, Ending, JobFolder, StopRequest, jobs_in
from gridctl.common.job_progress import FAULT, JobProgress, Line
from gridctl.errors import GridctlError, Refused
from gridctl.model.display.job_summary import DIVERGED, FAILED, FINISHED, LOST, STOPPED, UNKNOWN, JobSummary
from gridctl.model.fleet import join_names
from gridctl.model.recovery.remarks import Remarks

#: The statuses of a job that a person or a scheduler has told to end.
_STOPS = (
    EXIT_REQUEUE,
    *(128 + one for one in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)),
)
#: A job's ranks get 660 s to save.
_STOP_S, _POLL_S = 720.0, 0.2


class _Record(msgspec.Struct):
    """The part of job.json that every release has written."""

    command: list[str] = []
    world_size: int = 0
    created_unix_s: float = 0.0


def summaries(top: Path) -> list[JobSummary]:
    """Return the folder's jobs: the running ones, then the others, each the newest first."""
    found = []
    try:
        now_unix_s = launched.folder_time_unix_s(top)
        for job in jobs_in(top):
            with contextlib.suppress(FileNotFoundError):  # it is being removed
                found.append(summary_of(job, now_unix_s))
    except OSError as error:
        raise GridctlError(f"cannot read the jobs in {top}: {error.strerror}") from error
    found.sort(key=lambda one: (not one.is_running, -one.started_unix_s))
    return _with_differences(found)


def summary_of(job: JobFolder, now_unix_s: float) -> JobSummary:
    """Raises `OSError`."""
    record = shared_files.read(job.record_file, _Record) or _Record()
    reported = job_progress.read(job)
    progress = printed_progress.with_printed(
        reported, job, record.created_unix_s, printed_progress.LAST_LINES
    )
    state, why = _outcome(job, progress, now_unix_s)
    line = progress.line or Line(command=record.command)
    summary = JobSummary(
        name=job.name,
        state=state,
        why=why,
        step=progress.step,
        loss=progress.loss,
        no_loss=progress.no_loss,
        is_printed=progress is not reported,
        world_size=record.world_size,
        trained_s=max(0.0, progress.ran_s - progress.lost_s) if progress.ran_s else None,
        lost_s=progress.lost_s if progress.ran_s else None,
        may_have_lost_more=progress.may_have_lost_more or state == LOST,
        level=progress.level,
        size_bytes=None if launched.bucket_of(job) else _size_bytes(job.path),
        started_unix_s=job.started_unix_s(),
        words=[*line.variables, *line.options, *line.command],
        remarks=Remarks(doubts=reported.doubts, diverged=reported.diverged),
    )
    if summary.is_running:
        return summary
    return msgspec.structs.replace(
        summary,
        step=summary.step if summary.is_printed else reported.steps_done,
        ended_unix_s=job_losses.last_beat_unix_s(job, shared_files.newest(job.starts)) or None,
        continue_line="" if state in (FINISHED, DIVERGED) else _continue_line(job.name, progress.line),
    )


def progress_of(job: JobFolder) -> JobProgress:
    """Return the job's progress with its loss curve. Raises `OSError`."""
    record = shared_files.read(job.record_file, _Record) or _Record()
    lines = printed_progress.CURVE_LINES
    return printed_progress.with_printed(job_progress.read(job), job, record.created_unix_s, lines)


def others_with_faults(job: JobFolder, since_unix_s: float) -> list[str]:
    """Return the names of the folder's other jobs that have had a fault, or have died, since that time."""
    names = []
    for other in summaries(job.top):
        has_died = other.state in (FAILED, LOST) and (other.ended_unix_s or 0.0) >= since_unix_s
        with contextlib.suppress(OSError, Refused):  # it is being removed
            marks = job_progress.read(find(job.top, other.name)).marks
            if has_died or any(mark.kind == FAULT and mark.t_unix_s >= since_unix_s for mark in marks):
                names.append(other.name)
    return [name for name in names if name != job.name]


def _outcome_of_end(ending: Ending) -> tuple[str, str]:
    if not ending.status:
        return DIVERGED if ending.has_diverged else FINISHED, ""
    why = "; ".join(filter(None, (ending.cause or ending.why, ending.unsaved)))
    if ending.status in _STOPS:
        return STOPPED, why or f"it has ended with status {ending.status}"
    return FAILED, f"status {ending.status}" + (f": {why}" if why else "")


def _outcome(job: JobFolder, progress: JobProgress, now_unix_s: float) -> tuple[str, str]:
    start = shared_files.newest(job.starts)
    term = job.newest_term()[1]
    term = term if term and term.start == start else None
    ending = job.ending(start)
    if ending is None and term and term.status is not None:  # the disk had no room for more
        ending = Ending(status=term.status)
    if ending:
        return _outcome_of_end(ending)
    silent_s = now_unix_s - max(job_losses.last_beat_unix_s(job, start), job.started_unix_s())
    if silent_s > job_losses.SILENT_S:
        return LOST, job_losses.ALL_LOST
    if silent_s > LEADER_SILENT_S:
        return UNKNOWN, f"its launchers have been silent for {silent_s:.0f} s"
    if term and term.is_ending:
        return "stopping", term.stop[1] if term.stop else ""
    state = progress.state if progress.start == start else ""
    fault = next((mark.text for mark in reversed(progress.marks) if mark.key and not mark.result), "")
    unprotected = f"UNPROTECTED: {term.unprotected}" if term and term.unprotected else ""
    if state in (FINISHED, STOPPED):  # its launchers have yet to end
        state = "stopping"
    return state or "starting", unprotected or (fault if state != "training" else "")


def _size_bytes(folder: Path) -> int:
    size_bytes = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(OSError):
                size_bytes += os.lstat(os.path.join(parent, name)).st_size
    return size_bytes


def _continue_line(name: str, line: Line | None) -> str:
    if line is None:
        return f"the line that started it, with --continue {shlex.quote(name)}"
    quoted = str if line.is_quoted else shell_words.quoted
    variables = [f"{key}={quoted(value)}" for key, _, value in (v.partition("=") for v in line.variables)]
    launcher = shlex.join([*line.launcher, "gridctl", "launch"])
    options = [*map(quoted, line.options), shlex.quote(f"--continue={name}")]
    text = " ".join([*variables, launcher, *options, "--", *map(quoted, line.command)])
    with contextlib.suppress(OSError):
        if not line.directory or os.getcwd() == line.directory:
            return text + _remark(line)
    return f"cd {shell_words.quoted(line.directory)} && {text}{_remark(line)}"


def _remark(line: Line) -> str:
    return "  # on each node, with its own --node-rank if it had one" if line.is_for_each_node else ""


def _with_differences(found: list[JobSummary]) -> list[JobSummary]:
    """Say what sets each job's line apart from those of the others, as the runs of a sweep need."""
    shared = set.intersection(*(set(one.words) for one in found)) if found else set()

    def difference(words: Sequence[str]) -> str:
        kept = []
        for before, word in zip(["", *words], words, strict=False):
            is_value = before.startswith("-") and "=" not in before and not word.startswith("-")
            if word not in shared:
                kept += [before, word] if is_value and before in shared else [word]
        return " ".join(kept)

    return [msgspec.structs.replace(one, differs=difference(one.words)) for one in found]


def find(top: Path, name: str) -> JobFolder:
    """Raises `Refused`."""
    jobs = {job.name: job for job in jobs_in(top)}
    if name not in jobs:
        raise Refused("unknown-job", f"{top} has no job {name[:80]!a}; it has: {join_names(jobs) or 'none'}")
    return jobs[name]


def current(job: JobFolder) -> JobSummary:
    """Return the job's summary as of now. Raises `OSError`."""
    return summary_of(job, launched.folder_time_unix_s(job.top))


def check_can_stop(job: JobFolder) -> JobSummary:
    """Raises `Refused`."""
    if bucket := launched.bucket_of(job):
        text = (
            f"{job.name} keeps its folder in {bucket}: send SIGTERM to its launchers, and it saves and stops"
        )
        raise Refused("not-possible", text)
    if not (summary := current(job)).is_running:
        raise Refused("not-possible", f"{job.name} is not running: it is {summary.state}")
    return summary


def stop(job: JobFolder, request: StopRequest) -> JobSummary:
    """Have the job save and stop, and wait for that. Raises `Refused` or `OSError`."""
    check_can_stop(job)
    start = shared_files.newest(job.starts)
    shared_files.claim(job.stop_file(start), request)
    until_s = time.monotonic() + _STOP_S
    while time.monotonic() < until_s:
        if job.ending(start) or job_losses.vanished_unix_s(job, start, launched.folder_time_unix_s(job.top)):
            return current(job)
        time.sleep(_POLL_S)
    raise Refused("not-possible", f"{job.name} has not stopped within {_STOP_S:.0f} s: read its log")


def check_can_remove(job: JobFolder) -> JobSummary:
    """Raises `Refused`."""
    if bucket := launched.bucket_of(job):
        raise Refused(
            "not-possible", f"{job.name} is kept in {bucket}: delete that with the store's own tool"
        )
    summary = current(job)
    if summary.is_running:
        raise Refused("not-now", f"{job.name} is running: `gridctl jobs stop {job.name}` stops it")
    wait_s = STALE_S - (launched.folder_time_unix_s(job.top) - job.active_unix_s())
    if summary.state == LOST and wait_s > 0:
        text = f"{job.name} has not been silent for long, and may still be training"
        raise Refused("not-now", f"{text}: it can be removed in {wait_s:.0f} s")
    return summary


def remove(job: JobFolder) -> JobSummary:
    """Delete the job's keys, history, output and checkpoints. Raises `Refused` or `OSError`."""
    start = shared_files.newest(job.starts)
    summary = check_can_remove(job)
    try:
        job.start(start + 1).mkdir(mode=0o700)  # a launch claims the job in the same way
    except FileExistsError:
        raise Refused("not-now", f"{job.name} has just been started again") from None
    aside = job.top / f"removed-{secrets.token_hex(4)}"
    try:
        (job.top / JOBS / job.name).rename(aside)
    except OSError:
        job.start(start + 1).rmdir()
        raise
    shutil.rmtree(aside)
    return summary
