"""Find the job of `gridctl launch` that a command in its folder is about."""

import atexit
import contextlib
import functools
import math
import os
import re
import shutil
import socket
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from urllib.parse import urlsplit

from gridctl.common import contexts, job_folder, job_losses, shared_files
from gridctl.common.folder_log import ORIGIN, FolderLog, is_url
from gridctl.common.job_folder import DEFAULT_FOLDER, JOBS, STALE_S, JobFolder
from gridctl.common.sealing import secret_in
from gridctl.errors import GridctlError, UsageError
from gridctl.home import Home

#: How long a command waits for a controller that is starting, or for the next leader's.
_CONTROLLER_S = 20.0
_CONNECT_S, _POLL_S = 1.0, 0.2
_WITHOUT_KEYS = "without-keys"
_ID = re.compile(r"\b[a-z]{1,2}-[0-9a-f]{8,16}\b")


def jobs_here(environ: Mapping[str, str] = os.environ, *, looks_above: bool = False) -> list[JobFolder]:
    """Return the jobs with a controller of their own: in $GRIDCTL_HOME, or else in the working directory.

    With `looks_above`, a directory without jobs has those of the nearest one above it.
    Raises `GridctlError` for a bucket that cannot be read.
    """
    if is_url(named := environ.get("GRIDCTL_HOME", "")):
        return _jobs_in_bucket(named)
    try:
        if named:
            candidates = [Path(named).expanduser().absolute()]
        else:
            here = Path.cwd()
            inside = [folder for folder in (here, *here.parents) if folder.name == DEFAULT_FOLDER]
            candidates = [here / DEFAULT_FOLDER, *inside, here, *job_folder.stand_in_folders(here)]
            candidates += [above / DEFAULT_FOLDER for above in here.parents] if looks_above else []
        for top in candidates:
            # Another user's folder could point the command at any server.
            if (top / JOBS).is_dir() and os.geteuid() in (0, top.stat().st_uid):
                return [job for job in job_folder.jobs_in(top) if (job.home / "trust").is_dir()]
    except (OSError, RuntimeError):
        pass
    return []


@functools.cache
def _jobs_in_bucket(url: str) -> list[JobFolder]:
    """Copy the folder for as long as this process lives."""
    top = Path(tempfile.mkdtemp(prefix="gridctl-"))
    atexit.register(shutil.rmtree, top, ignore_errors=True)
    log = FolderLog(url, secret_in(os.environ))
    try:
        number, entry = log.newest()
        log.download(top, number, entry)
        found = job_folder.jobs_in(top)
        for job in found if entry and entry.sealed else ():
            _give_other_keys(job)
    except OSError as error:
        raise GridctlError(str(error)) from error
    if not found:
        raise UsageError(f"GRIDCTL_HOME: {url} holds no job. Give it the --folder of `gridctl launch`")
    return found


def _give_other_keys(job: JobFolder) -> None:
    """The reader of a history needs an identity, although it calls nobody."""
    from gridctl.trust import Authority

    shutil.rmtree(job.home / "trust", ignore_errors=True)
    Authority.for_job(job.home / "trust", "reader")
    (job.top / _WITHOUT_KEYS).touch()


def bucket_of(job: JobFolder) -> str:
    """Return the URL of the bucket of which this folder is a copy, or ""."""
    file = job.top / ORIGIN
    return file.read_text(encoding="utf-8") if file.exists() else ""


def has_keys(job: JobFolder) -> bool:
    """Return False for the copy of a bucket's folder that was read without the job's secret."""
    return not (job.top / _WITHOUT_KEYS).exists()


def is_unfinished(job: JobFolder) -> bool:
    """Return whether the job's last start has no end on record, and may well be running. Never waits."""
    has_ended = job.last_ending() is not None
    return not has_ended and time.time() - job.active_unix_s() < STALE_S


def is_running(job: JobFolder) -> bool:
    """Return whether its launchers are heard. If they were all killed, finding that out takes seconds."""
    return _await_controller(job, _CONTROLLER_S) is not None


def choose(jobs: Sequence[JobFolder], context: str, words: Sequence[str]) -> JobFolder | None:
    """Return the job that `context` or a word of the command line names; else the newest, running first."""
    if context:
        return next((job for job in jobs if job.name == context), None)
    newest = max(jobs, key=lambda job: (is_unfinished(job), job.starts.stat().st_mtime), default=None)
    return named_by(jobs, words) or newest


def named_by(jobs: Sequence[JobFolder], words: Sequence[str]) -> JobFolder | None:
    """Return the job of which a word is the name, or an id such as an incident's or a checkpoint's."""
    by_name = {job.name: job for job in jobs}
    for word in words:
        name = word.rpartition("=")[2].partition("@")[0].partition("/")[0]
        if name in by_name:
            return by_name[name]
    ids = [found.encode() for word in words for found in _ID.findall(word)]
    return next((job for one in ids for job in jobs if _has_journaled(job, one)), None)


def _has_journaled(job: JobFolder, text: bytes) -> bool:
    with contextlib.suppress(OSError):
        for file in (job.home / "journal").glob("*.jsonl"):
            with file.open("rb") as lines:
                if any(text in line for line in lines):
                    return True
    return False


def folder_time_unix_s(top: Path) -> float:
    """Return the time by the clock that dates the heartbeats; this machine's if the folder is read-only."""
    try:
        return shared_files.now_unix_s(top / JOBS)
    except OSError:
        return time.time()


def home_of(job: JobFolder, *, wait_s: float = _CONTROLLER_S) -> Home:
    """Return a home that reaches the running job's controller, or reads the history of one that ended."""
    url = _await_controller(job, wait_s) if has_keys(job) else None
    if url is None:
        return reader_home(job)
    context = contexts.Context(job.name, job.name, "", "admin", (url,), math.inf)
    return Home(job.home, job.home, context)


def reader_home(job: JobFolder) -> Home:
    """Return a home that reads the job's history, and never waits for its controller."""
    private = Path(tempfile.gettempdir(), f"gridctl-{os.urandom(8).hex()}")
    return Home(job.home, job.home, socket_file=private / "controller.sock")


def _await_controller(job: JobFolder, wait_s: float) -> str | None:
    """Return the URL of a job that runs, even if it does not answer ("" if it has none); else None."""
    began_s = time.monotonic()
    first = job.newest_term()
    start = shared_files.newest(job.starts)
    while is_unfinished(job):
        now = job.newest_term()
        url = now[1].url if now[1] else ""
        waited_s = time.monotonic() - began_s
        if (url and _answers(url)) or waited_s >= wait_s:
            return url
        has_vanished = job_losses.vanished_unix_s(job, start, folder_time_unix_s(job.top))
        if bucket_of(job) or has_vanished or (now == first and waited_s > job_losses.SILENT_S):
            break  # all its nodes were lost, or are out of this machine's reach
        time.sleep(_POLL_S)
    return None


def _answers(url: str) -> bool:
    address = urlsplit(url)
    try:
        socket.create_connection((address.hostname, address.port or 0), _CONNECT_S).close()
    except OSError:
        return False
    return True
