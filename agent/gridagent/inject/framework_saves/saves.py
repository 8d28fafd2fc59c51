"""The list of the checkpoints, in a framework's own format, from which a job's next process may resume.

It is one file in the job's folder, which rank 0 writes. A *run* is one call of `train()` or `fit()`, and
is known by its output folder. Functions raise `OSError`.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
import shutil
from collections.abc import Sequence
from typing import Any, NamedTuple

from gridagent.inject.constants import SAVES_FOLDER
from gridagent.inject.report import say

INDEX = "index.json"
TRAINER_STATE = "trainer_state.json"
_DIGITS = re.compile("[0-9]+")
_LINK_TRIES = 3
#: This file exists once training has changed one of the script's variables.
_SCRIPT_STATE = "script-has-state"
_FINGERPRINTS = "fingerprints"
_FINGERPRINTS_KEPT = 8
#: Another rank, or another thread, may finish a save this much later than a rank takes its fingerprint.
_WRITTEN_LATER_NS = 60 * 10**9


class Save(NamedTuple):
    """A complete checkpoint."""

    step: int
    path: str  #: "": the script has saved, but it is not known where
    modified_ns: int  #: of `path`; if that has changed, another job has written there


class RunSaves:
    """The saves of one run: the newest that gridctl has asked for, and the script's own newest.

    Args:
        folder: The job's folder for them.
        output: The run's output folder.
    """

    def __init__(self, folder: str, output: str) -> None:
        self._folder = folder
        self._key = os.path.abspath(output)
        with contextlib.suppress(OSError):  # a dated folder may be a link to that of an earlier start
            same = (key for key in self._read() if os.path.realpath(key) == os.path.realpath(output))
            self._key = next(same, self._key)

    def new_path(self) -> str:
        """Return the folder into which the framework saves for gridctl."""
        return os.path.join(self._folder, hashlib.sha256(os.fsencode(self._key)).hexdigest()[:12])

    def newest(self, *, is_first_run: bool) -> tuple[Save | None, Save | None]:
        """Return gridctl's save and the script's own.

        An output folder with a date in its name is another one in each process. So the first run of a process
        also continues the job's only run, unless that has finished and the script may have skipped it.
        """
        runs = self._read()
        run = runs.get(self._key, {})
        if not run and is_first_run and len(runs) == 1:
            earlier, only = next(iter(runs.items()))
            run = {} if only.get("has_finished") else only
            if run and _DIGITS.sub("0", earlier) == _DIGITS.sub("0", self._key):
                lead_to(earlier, self._key)
        return _intact(run.get("ours")), _intact(run.get("own"))

    def add_ours(self, step: int, path: str) -> None:
        """Record a save that gridctl has asked for, and delete the one before it."""
        before = self._change(ours=Save(step, path, os.stat(path).st_mtime_ns)).get("ours")
        if before and before[1] != path and before[1].startswith(self._folder + os.sep):
            shutil.rmtree(before[1], ignore_errors=True)

    def add_own(self, step: int, path: str, folders: Sequence[str] = ()) -> None:
        """Record a save that the script has made by itself, and the `folders` of its checkpoint callbacks."""
        if self.why_left_to_script():
            return
        path = path and os.path.abspath(path)
        self._change(own=Save(step, path, _written_ns(path) if path else 0), folders=list(folders))

    def keep_fingerprint(self, path: str, text: str, *, has_script_state: bool) -> None:
        """Keep this rank's fingerprint of a save, and drop those of the saves before the last few."""
        file = self._fingerprint_file(path)
        os.makedirs(os.path.dirname(file), exist_ok=True)
        with open(f"{file}.new", "w", encoding="utf-8") as draft:
            draft.write(text)
        os.replace(f"{file}.new", file)
        if has_script_state:
            with open(os.path.join(self._folder, _SCRIPT_STATE), "w", encoding="utf-8"):
                pass
        kept = sorted(os.scandir(os.path.dirname(file)), key=lambda entry: entry.stat().st_mtime_ns)
        for entry in kept[:-_FINGERPRINTS_KEPT]:
            os.unlink(entry.path)

    def fingerprint_of(self, path: str) -> str:
        """Return this rank's fingerprint of a save; "" if it has none, or the save was written over since."""
        file_path = self._fingerprint_file(path)
        with contextlib.suppress(FileNotFoundError), open(file_path, encoding="utf-8") as file:
            if _written_ns(path) <= os.fstat(file.fileno()).st_mtime_ns + _WRITTEN_LATER_NS:
                return file.read()
        return ""

    def has_script_state(self) -> bool:
        return has_script_state(self._folder)

    def _fingerprint_file(self, path: str) -> str:
        rank = f"{os.environ.get('RANK', '0')}-of-{os.environ.get('WORLD_SIZE', '1')}"
        real, inside = os.path.realpath(path), os.path.realpath(self._folder) + os.sep
        place = real[len(inside) :] if real.startswith(inside) else real  # a bucket may move the folder
        name = hashlib.sha256(os.fsencode(place)).hexdigest()[:16]
        return os.path.join(self._folder, _FINGERPRINTS, rank, f"{name}.json")

    def pass_over(self, path: str, *, even_if_last: bool) -> bool:
        """Have no later process resume from a save, if another is left. Return whether none will."""
        saves = {kind: _intact(self._continued_run().get(kind)) for kind in ("ours", "own")}
        others = [save for save in saves.values() if save and save.path and not path.startswith(save.path)]
        if not (others or even_if_last):
            return False
        self._change(**{kind: None for kind, save in saves.items() if save not in others})
        return True

    def folders(self) -> list[str]:
        """Return those of the script's last save."""
        return list(self._continued_run().get("folders", ()))

    def saved_unix_s(self, step: int) -> float | None:
        """Return when the job saved this step; None unless that is one of its newest saves."""
        run = self._continued_run()
        saves = filter(None, (_intact(run.get(kind)) for kind in ("ours", "own")))
        return min((one.modified_ns / 1e9 for one in saves if one.path and one.step == step), default=None)

    def _continued_run(self) -> dict[str, Any]:
        runs = self._read()
        return runs.get(self._key) or next(iter(runs.values()), {})  # see `newest`

    def has_finished(self) -> bool:
        return bool(self._read().get(self._key, {}).get("has_finished"))

    def note_finished(self, step: int = 0) -> None:
        self._change(has_finished=True, last_step=step)

    def forget(self) -> None:
        """Drop the run's saves, since another run has the same output folder and could be taken for it."""
        self._change(ours=None, own=None, is_ambiguous=True)
        shutil.rmtree(self.new_path(), ignore_errors=True)

    def leave_to_script(self, why: str) -> None:
        """Drop the run's saves, since they lack some of its state. It resumes by itself, or not at all."""
        self._change(ours=None, own=None, why_left_to_script=why)
        shutil.rmtree(self.new_path(), ignore_errors=True)

    def why_left_to_script(self) -> str:
        with contextlib.suppress(OSError):
            return str(self._read().get(self._key, {}).get("why_left_to_script", ""))
        return ""

    def is_ambiguous(self) -> bool:
        return bool(self._read().get(self._key, {}).get("is_ambiguous"))

    def _read(self) -> dict[str, dict[str, Any]]:
        if INDEX not in os.listdir(self._folder):
            return {}
        file_path = os.path.join(self._folder, INDEX)
        with contextlib.suppress(ValueError), open(file_path, encoding="utf-8") as file:
            return dict(json.load(file))
        return {}

    def _change(self, **fields: object) -> dict[str, Any]:
        """Change fields of the run, and return it as it was before."""
        runs = self._read()
        unfinished = [key for key, run in runs.items() if not run.get("has_finished")]
        if self._key not in runs and len(runs) == 1 and unfinished:  # see `newest`
            runs = {self._key: runs[unfinished[0]]}
        before = runs.get(self._key, {})
        runs[self._key] = {**before, **fields}
        draft = os.path.join(self._folder, f".{INDEX}.{os.environ.get('RANK', '0')}")
        with open(draft, "w", encoding="utf-8") as file:
            json.dump(runs, file)
            file.flush()
            os.fsync(file.fileno())
        os.replace(draft, os.path.join(self._folder, INDEX))
        return before


def lead_to(earlier: str, dated: str) -> None:
    """Make this process's dated output folder a link to the job's, so that all of its files stay together."""
    target = os.path.realpath(earlier)
    if not os.path.isdir(target):
        return
    for _ in range(_LINK_TRIES):  # the other ranks do the same, and may still be making the folder
        with contextlib.suppress(OSError):
            os.rmdir(dated)
        with contextlib.suppress(OSError):
            os.symlink(os.path.relpath(target, os.path.realpath(os.path.dirname(dated))), dated)
        if os.path.realpath(dated) == target:
            say(f"the output folder {dated} is a link to the job's, {target}")
            return
    say(f"the script has begun another output folder, {dated}. The job's earlier files are in {target}")


def _written_ns(path: str) -> int:
    """Return when rank 0 finished a save. Other ranks may add their files to Trainer's folder after that."""
    state = os.path.join(path, TRAINER_STATE)
    return os.stat(state if os.path.exists(state) else path).st_mtime_ns


def _intact(fields: list[Any] | None) -> Save | None:
    if not fields:
        return None
    save = Save(*fields)
    with contextlib.suppress(OSError):
        if not save.path or save.modified_ns in (os.stat(save.path).st_mtime_ns, _written_ns(save.path)):
            return save
    return None


def note_own_save(output: str, step: int, path: str, folders: Sequence[str] = ()) -> None:
    """Record a script's save beside an adapter, in case that the job's next process has nothing newer."""
    if folder := os.environ.get(SAVES_FOLDER):
        with contextlib.suppress(OSError):
            RunSaves(folder, output).add_own(step, path, folders)


def checkpoint_folders(trainer: Any) -> list[str]:
    """Return where each checkpoint callback of a Lightning trainer saves; "" unless that is local."""
    folders = (str(getattr(callback, "dirpath", None) or "") for callback in trainer.checkpoint_callbacks)
    return ["" if "://" in folder else folder for folder in folders]


def has_saves(folder: str) -> bool:
    """Return whether a framework has saved there for gridctl."""
    return any(run.get("ours") for run in _runs_in(folder))


def newest_save_unix_s(folder: str) -> float:
    """Return when a framework last saved there for gridctl; 0 if none has."""
    return max(
        (Save(*run["ours"]).modified_ns / 1e9 for run in _runs_in(folder) if run.get("ours")), default=0
    )


def last_step(folder: str) -> int:
    """Return the step at which the last run has finished; 0 if it has not."""
    runs = _runs_in(folder)
    return int(runs[-1].get("last_step", 0)) if runs else 0


def can_resume(folder: str, *, from_own: bool) -> bool:
    """Return whether some run has a save to resume from. `from_own`: the script's own counts too."""
    kinds = ("ours", "own") if from_own else ("ours",)
    saves = (_intact(run.get(kind)) for run in _runs_in(folder) for kind in kinds)
    return any(save and save.path for save in saves)


def has_script_state(folder: str) -> bool:
    """Return whether the script keeps state that no framework loads for it."""
    return os.path.exists(os.path.join(folder, _SCRIPT_STATE))


def needed_to_resume(folder: str, index: bytes) -> list[str]:
    """Return the files and folders that another machine needs beside this content of the index."""
    beside = [os.path.join(folder, name) for name in (_FINGERPRINTS, _SCRIPT_STATE)]
    ours = [Save(*run["ours"]).path for run in json.loads(index).values() if run.get("ours")]
    return [*ours, *filter(os.path.exists, beside)]


def write_moved_index(folder: str, index: bytes, earlier_folder: str) -> None:
    """Write an index whose saves have been moved into this folder."""
    runs = json.loads(index)
    for run in runs.values():
        if run.get("ours"):
            save = Save(*run["ours"])
            run["ours"] = save._replace(path=os.path.join(folder, os.path.relpath(save.path, earlier_folder)))
    with open(os.path.join(folder, INDEX), "w", encoding="utf-8") as file:
        json.dump(runs, file)


def _runs_in(folder: str) -> list[dict[str, Any]]:
    file_path = os.path.join(folder, INDEX)
    with contextlib.suppress(OSError, ValueError), open(file_path, encoding="utf-8") as file:
        return list(json.load(file).values())
    return []
