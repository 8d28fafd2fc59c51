"""Choose the checkpoint from which a script is told to resume. No function raises."""

from __future__ import annotations

import contextlib
import glob
import os
import re
from collections.abc import Sequence
from typing import NamedTuple

from gridagent.inject.constants import START_FOLDER
from gridagent.inject.files.script_checkpoints import Checkpoint, has_its_end, is_whole, newest_complete

#: In the job's folder for saves. Its time is that of the last step which has followed a save, or a start.
_STEPPED_FILE = "script-stepped"
#: Likewise: the checkpoints that have not loaded, one on each line.
_UNLOADABLE_FILE = "unloadable-checkpoints"
#: A job that was killed may have written for this long after its last heartbeat.
_BEAT_NS = 2 * 10**9
_AVERAGE = re.compile(r"(?<![a-z])(ema|swa|avg|averaged?)(?![a-z])(?![-_=]?(loss|acc|val))", re.IGNORECASE)


class CheckpointChoice(NamedTuple):
    """Only the newest of those that are passed over is explained."""

    checkpoint: Checkpoint | None
    passed_over: str = ""


def choose(found: Sequence[Checkpoint], saves_folder: str) -> CheckpointChoice:
    """Choose among checkpoints that are sorted as by `script_checkpoints.written_since`."""
    unloadable = _unloadable(saves_folder)
    spans = _starts_of_jobs(found[-1].modified_ns) if found else {}

    def objection(checkpoint: Checkpoint) -> str:
        if _line_of(checkpoint) in unloadable:
            return "it was cut short, and has not loaded"
        if _is_average(checkpoint) and not all(map(_is_average, found)):
            return "it is named as an average of the weights"
        other = _other_writer(checkpoint, spans)
        return other and f"the job {other} has written it"

    chosen = newest_complete([one for one in found if not objection(one)])
    if not found or found[0] == chosen:
        return CheckpointChoice(chosen)
    why = objection(found[0]) or (
        "it has less than the other checkpoints" if is_whole(found[0]) else "it is not complete"
    )
    return CheckpointChoice(chosen, f"{os.path.relpath(found[0].path)} is passed over, since {why}")


def _is_average(checkpoint: Checkpoint) -> bool:
    return bool(_AVERAGE.search(os.path.basename(checkpoint.path)))


def note_step(saves_folder: str) -> None:
    """Note that the script trains on, and so has finished all the saves that it has begun."""
    with contextlib.suppress(OSError), open(os.path.join(saves_folder, _STEPPED_FILE), "wb"):
        pass


def note_error(saves_folder: str, given: Checkpoint) -> None:
    """Note that the script has raised an error after it was given this checkpoint.

    The checkpoint is blamed only if its save may have been cut short: no step has ever followed it, and its
    format does not show that it is whole.
    """
    with contextlib.suppress(OSError):
        has_stepped = os.stat(os.path.join(saves_folder, _STEPPED_FILE)).st_mtime_ns > given.modified_ns
        if not (has_stepped or (os.path.isfile(given.path) and has_its_end(given.path))):
            with open(os.path.join(saves_folder, _UNLOADABLE_FILE), "ab") as file:
                file.write(_line_of(given) + b"\n")


def _line_of(checkpoint: Checkpoint) -> bytes:
    return os.fsencode(f"{checkpoint.modified_ns} {checkpoint.path}")


def _unloadable(saves_folder: str) -> list[bytes]:
    with contextlib.suppress(OSError), open(os.path.join(saves_folder, _UNLOADABLE_FILE), "rb") as file:
        return file.read().splitlines()
    return []


def _own_job() -> str:
    """Return the job's folder; "" without `gridctl launch`."""
    return os.path.dirname(os.path.dirname(os.environ.get(START_FOLDER, "")))


def _starts_of_jobs(since_ns: int) -> dict[str, list[tuple[int, int]]]:
    """Return when each job of the launch folder has run, by the file system's clock."""
    spans: dict[str, list[tuple[int, int]]] = {}
    jobs = glob.escape(os.path.dirname(_own_job()))
    for record in glob.glob(os.path.join(jobs, "*", "starts", "*", "start.json")) if jobs else ():
        start = os.path.dirname(record)
        job = os.path.dirname(os.path.dirname(start))
        ending = os.path.join(start, "end.json")
        # A start that was killed has no end, but each node's last heartbeat.
        has_ended = os.path.exists(ending)
        signs = [ending] if has_ended else glob.glob(os.path.join(glob.escape(start), "nodes", "*"))
        with contextlib.suppress(OSError, ValueError):
            ended_ns = max(os.stat(path).st_mtime_ns for path in signs) + (0 if has_ended else _BEAT_NS)
            if ended_ns >= since_ns:
                spans.setdefault(job, []).append((os.stat(record).st_mtime_ns, ended_ns))
    return spans


def _other_writer(checkpoint: Checkpoint, spans: dict[str, list[tuple[int, int]]]) -> str:
    """Return the job that was running when a checkpoint was written, unless this job was running too."""
    running = [
        job
        for job, of_job in spans.items()
        if any(began_ns <= checkpoint.modified_ns <= ended_ns for began_ns, ended_ns in of_job)
    ]
    return "" if not running or _own_job() in running else os.path.basename(running[0])
