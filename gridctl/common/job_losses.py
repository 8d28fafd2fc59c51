"""The faults of a launched job that lie between two of its starts, and so are in no controller's journal."""

import contextlib
from collections.abc import Iterator

import msgspec

from gridctl.common import job_progress
from gridctl.common.job_folder import LEADER_SILENT_S, JobFolder

#: A start without an end is taken for lost once no launcher has written for this long.
SILENT_S = 2 * LEADER_SILENT_S
ALL_LOST = "its launchers were killed, or their machines were lost"
_FRESH_START_FILE = "began-again.json"


class Loss(msgspec.Struct, frozen=True, kw_only=True):
    """starts/N/loss.json: the start has ended over nodes that nothing has replaced.

    starts/N/began-again.json: the script has not read its checkpoint, which has cost `repeated_s`.
    """

    t_unix_s: float
    what: str
    nodes: list[str] = []
    repeated_s: float | None = None


def record(job: JobFolder, start: int, loss: Loss) -> None:
    """Raises nothing: on a full disk the job's last line still names the loss."""
    with contextlib.suppress(OSError):
        job.files.overwrite(job.start(start) / "loss.json", loss)


def record_fresh_start(job: JobFolder, now_unix_s: float) -> None:
    """Note, once, that the newest start has lost all the work of the earlier ones. Raises nothing."""
    with contextlib.suppress(OSError):
        path = job.start(job.files.newest(job.starts)) / _FRESH_START_FILE
        if not path.exists():
            progress = job_progress.read(job)
            what = "it was continued, but its script has not read its checkpoint"
            repeated_s = round(max(0.0, progress.ran_s - progress.lost_s), 2)
            job.files.claim(path, Loss(t_unix_s=now_unix_s, what=what, repeated_s=repeated_s))


def since(job: JobFolder, since_unix_s: float, now_unix_s: float, *, is_running: bool) -> Iterator[Loss]:
    """Yield the losses of the starts that lasted beyond `since_unix_s`, the newest first. Raises `OSError`.

    Args:
        is_running: the newest start is known to run, whatever its heartbeats say.
    """
    newest = job.files.newest(job.starts)
    for start in range(newest, 0, -1):
        if recorded := job.files.read(job.start(start) / "loss.json", Loss):
            yield recorded
        elif not (is_running and start == newest) and (
            beat_unix_s := vanished_unix_s(job, start, now_unix_s)
        ):
            yield Loss(t_unix_s=beat_unix_s, what=ALL_LOST)
        if fresh_start := job.files.read(job.start(start) / _FRESH_START_FILE, Loss):
            yield fresh_start
        with contextlib.suppress(FileNotFoundError):
            if (job.start(start) / "start.json").stat().st_mtime < since_unix_s:
                return


def vanished_unix_s(job: JobFolder, start: int, now_unix_s: float) -> float:
    """Return the last heartbeat of a start that is over and has no end; else 0. Raises `OSError`."""
    term = job.newest_term()[1]
    if job.ending(start) or (term and term.start == start and term.status is not None):
        return 0.0
    beat_unix_s = last_beat_unix_s(job, start)
    is_over = start < job.files.newest(job.starts) or now_unix_s - beat_unix_s > SILENT_S
    return beat_unix_s if is_over else 0.0


def last_beat_unix_s(job: JobFolder, start: int) -> float:
    """Return when a launcher of this start last wrote its heartbeat; 0 if none has. Raises `OSError`."""
    folder = job.members(start)
    beat_unix_s = 0.0
    for name in job.files.names(folder):
        (folder / name).read_bytes()  # NFS refreshes a file's times only when it is opened
        beat_unix_s = max(beat_unix_s, (folder / name).stat().st_mtime)
    return beat_unix_s
