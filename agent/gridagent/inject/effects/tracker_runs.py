"""Tell which of the job's runs in a tracker a script opens, so that each later process continues that one.

A run is known by its rank, and by the place in the script that opens it: the lines, and the variables of the
loops around them. So the runs of folds stay apart, also if the script skips the finished ones. Each run has a
note in the job's folder. A node that does not see the notes arrives at the same id by counting.
"""

from __future__ import annotations

import ast
import atexit
import contextlib
import hashlib
import itertools
import json
import linecache
import os
import re
import sys
import sysconfig
import time
from types import FrameType
from typing import Any

from gridagent.inject.constants import JOB_ID, SAVES_ARE_LOCAL, SAVES_FOLDER, START_FOLDER
from gridagent.inject.effects.guard import EFFECT_GUARD
from gridagent.inject.files.start_up_times import is_later_start

#: These call the script back, at another moment in a later process than in the first.
_CALLING_BACK = ("transformers", "lightning", "pytorch_lightning", "torchtitan", "gridagent")
_LOCAL_RANK = re.compile(r"--local[-_]rank")
_ID_CHARS = 12
_ITEMS_MAX = 64


class TrackedRun:
    """One of the job's runs.

    Args:
        note: `id`; digests of its `kind`, `place` and `loops`; `start`, in which it was last opened;
            `t_unix_s`, when it was first; `is_closed`; and `facts`, which its tracker wants to know again.
    """

    def __init__(self, note: dict[str, Any], *, is_continued: bool) -> None:
        self.note = note
        self.id: str = note["id"]
        self.facts: dict[str, str] = note["facts"]
        self.is_continued = is_continued  #: another process may have opened it before

    def keep(self, **facts: str) -> None:
        """Note these for later processes, unless an earlier one has."""
        if new := {name: value for name, value in facts.items() if name not in self.facts}:
            self.facts.update(new)
            self.write()

    def close(self) -> None:
        """Note that the script has ended it. An error, as after a peer's death, does not count."""
        if not (
            EFFECT_GUARD.held or sys.exc_info()[1] or hasattr(sys, "last_value") or self.note["is_closed"]
        ):
            self.note["is_closed"] = True
            self.write()

    def write(self) -> None:
        if file := _file_of(self.id):
            _write(draft := f"{file}.{os.getpid()}.new", self.note)
            with contextlib.suppress(OSError):
                os.replace(draft, file)


#: The runs that this process has opened, by their ids.
_OPENED: dict[str, TrackedRun] = {}
_PID = os.getpid()


def open_run(*kind: object) -> TrackedRun | None:
    """Return the run that the script opens now. None outside of a job, and in a forked process.

    Args:
        kind: The tracker, and what else a run must share with an earlier one to be the same.
    """
    if JOB_ID not in os.environ or os.getpid() != _PID:
        return None
    lines, loops = _place()
    words = [word for word in sys.argv[1:] if not _LOCAL_RANK.match(word)]
    program = os.path.basename("".join(sys.argv[:1]))
    wanted = {
        "kind": _digest(os.environ.get("RANK"), program, kind),
        "place": _digest(words, lines, loops),
        "loops": _digest(loops),
    }
    if not _OPENED:
        atexit.register(_close_all)
    if note := _earlier(wanted):
        run = TrackedRun({**note, "start": _start(), "is_closed": False}, is_continued=True)
        if not EFFECT_GUARD.held:
            run.write()
    else:
        run = _new(wanted, _digest(os.environ[JOB_ID], wanted["kind"], words, loops))
    _OPENED[run.id] = run
    return run


def _earlier(wanted: dict[str, str]) -> dict[str, Any] | None:
    """Return the note from the same place; or else of an open run that this process has not passed.

    The place differs if a framework opens the run for whichever call comes first, or the script was edited.
    """
    notes = sorted(
        (one for one in _notes() if one["kind"] == wanted["kind"]), key=lambda one: one["t_unix_s"]
    )
    passed_unix_s = max((one["t_unix_s"] for one in notes if one["id"] in _OPENED), default=0.0)
    # What another process has opened in this start is that one's own, unless this one takes its place.
    free = [
        one
        for one in notes
        if one["id"] not in _OPENED and (EFFECT_GUARD.was_held or one["start"] != _start())
    ]
    if os.environ.get(SAVES_ARE_LOCAL):  # another node may have closed a run since
        free = [one for one in free if one["loops"] == wanted["loops"]]
    same = (one for one in free if one["place"] == wanted["place"])
    left_open = (one for one in free if not one["is_closed"] and one["t_unix_s"] > passed_unix_s)
    return next(itertools.chain(same, left_open), None)


def _new(wanted: dict[str, str], stem: str) -> TrackedRun:
    note: dict[str, Any] = {
        **wanted,
        "start": _start(),
        "t_unix_s": time.time(),
        "is_closed": False,
        "facts": {},
    }
    for number in itertools.count():
        note["id"] = _digest(stem, number)
        if note["id"] not in _OPENED and _write(_file_of(note["id"]), note):
            break
    return TrackedRun(note, is_continued=EFFECT_GUARD.was_held or is_later_start())


def _close_all() -> None:
    """The job's command may go on with another program, whose runs are new."""
    for run in _OPENED.values() if os.getpid() == _PID else ():
        run.close()


def _start() -> str:
    return f"{os.path.basename(os.environ.get(START_FOLDER, ''))}.{os.environ.get('GRIDAGENT_ATTEMPT', '0')}"


def _digest(*parts: object) -> str:
    return hashlib.sha256(ascii(parts).encode()).hexdigest()[:_ID_CHARS]


# ------------------------------------------------------------------------------------------ the notes


def _file_of(run_id: str) -> str:
    folder = os.environ.get(SAVES_FOLDER)
    return os.path.join(folder, f"tracked-{run_id}.json") if folder else ""


def _write(file: str, note: dict[str, Any]) -> bool:
    """Create the file. Return False only if there is one."""
    try:
        with open(file, "x", encoding="utf-8") as opened:
            json.dump(note, opened)
    except OSError as error:
        return not isinstance(error, FileExistsError)
    return True


def _notes() -> list[dict[str, Any]]:
    import glob

    notes = []
    folder = os.environ.get(SAVES_FOLDER)
    for file in glob.glob(os.path.join(glob.escape(folder), "tracked-*.json")) if folder else ():
        with contextlib.suppress(OSError, ValueError), open(file, encoding="utf-8") as opened:
            notes.append(json.load(opened))
    return notes


# ------------------------------------------------------------------------------------------ the place


def is_script_frame(frame: FrameType) -> bool:
    """Return whether the frame runs the user's own code, rather than a library's or ours."""
    module = frame.f_globals.get("__name__") or ""
    file = frame.f_code.co_filename
    is_installed = "-packages/" in file or file.startswith((sysconfig.get_path("stdlib"), "<"))
    return module == "__main__" or not (is_installed or module.startswith("gridagent."))


def _place() -> tuple[list[str], list[str]]:
    """Return the script's running lines, by their text, and the values of its loops' variables."""
    frames: list[FrameType] = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        module = frame.f_globals.get("__name__") or ""
        if is_script_frame(frame):
            frames.append(frame)
        elif module.partition(".")[0] in _CALLING_BACK:
            frames.clear()
        is_outermost = module == "__main__" and frame.f_code.co_name == "<module>"
        frame = None if is_outermost else frame.f_back
    lines = [linecache.getline(one.f_code.co_filename, one.f_lineno).strip() for one in frames]
    return lines, [value for one in frames for value in _loop_values(one)]


def _loop_values(frame: FrameType) -> list[str]:
    try:
        tree = ast.parse("".join(linecache.getlines(frame.f_code.co_filename)))
    except (SyntaxError, ValueError, RecursionError):
        return []
    loops = (node for node in ast.walk(tree) if isinstance(node, ast.For))
    around = [loop for loop in loops if loop.body[0].lineno <= frame.f_lineno <= (loop.end_lineno or 0)]
    names = [node.id for loop in around for node in ast.walk(loop.target) if isinstance(node, ast.Name)]
    return [_plain(frame.f_locals.get(name)) for name in names]


def _plain(value: object, depth: int = 3) -> str:
    """Return a text for a value that is the same in each process, and so has no address."""
    if isinstance(value, (bool, int, float, str, os.PathLike)):
        return str(value)
    parts = list(value.items()) if isinstance(value, dict) else value
    if depth and isinstance(parts, (list, tuple)):
        return f"({','.join(_plain(part, depth - 1) for part in parts[:_ITEMS_MAX])})"
    return ""
