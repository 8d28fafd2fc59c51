"""The checkpoints that the script has reported, so that going back behind them does no harm.

A rollback puts the newer ones aside. Left in place, they would be overwritten, or be taken for the newest:
Trainer's rotation would then delete the checkpoints that the job writes after the rollback.

A recovery goes back behind a save only if no snapshot has followed that yet. The save is then repeated, but
its rotation must neither fail over what is gone, nor take the later saves. Hooks write files that nobody
reports, so all repeated steps pass over what they left the first time: see `inject/files/repeated_steps.py`.
"""

import contextlib
import json
import os
import shutil
from pathlib import Path
from typing import NamedTuple

from gridagent.common.notice import print_notice
from gridagent.train.injected import FILE_GUARD, SAVES_FOLDER, RepeatedSteps

_KEPT_MAX = 200
#: A rank may have finished the step in which its peers were aborted, and have run the hooks after it.
_STEPS_AHEAD = 1


class LostSteps(NamedTuple):
    """What a job had done beyond the state to which it goes back."""

    since_unix_s: float  #: when it first had that state
    reached_step: int  #: it has begun no later step


class SavedFiles:
    """Those of one training run. Under `gridctl launch` they outlast the process. No method raises `OSError`.

    Args:
        run: The number of the run within the script.
        rank: Each rank keeps what it has reported itself.
    """

    def __init__(self, run: int, rank: int) -> None:
        folder = os.environ.get(SAVES_FOLDER)
        self._file = Path(folder, f"saved-{run}-{rank}.json") if folder else None
        self._of_all_ranks = f"saved-{run}-*.json"
        self._steps: dict[str, tuple[int, int]] = {}  #: path -> the steps of its first and of its last save
        self._ahead: dict[str, tuple[int, int]] = {}  #: likewise, of all ranks: those that will be repeated
        self._lost: LostSteps | None = None  #: while they are being repeated

    def note(self, step: int, path: str | os.PathLike[str]) -> None:
        self._read()
        whole_path = os.path.abspath(os.fsdecode(path))
        first, _ = self._steps.pop(whole_path, (step, step))
        self._steps[whole_path] = (min(first, step), step)
        self._write()

    def go_back(self, step: int) -> None:
        """Note which saves the script will make again, now that its state is that of this step."""
        known = dict(self._steps)
        for file in self._file.parent.glob(self._of_all_ranks) if self._file else ():
            with contextlib.suppress(OSError, ValueError):
                known |= json.loads(file.read_bytes())
        self._ahead = {path: (first, last) for path, (first, last) in known.items() if last >= step}

    def repeat(self, lost: LostSteps) -> None:
        """Ignore the errors that these steps' earlier files cause, until the job is past them."""
        if before := self._lost:  # it has failed while it was repeating steps
            lost = LostSteps(
                min(lost.since_unix_s, before.since_unix_s), max(lost.reached_step, before.reached_step)
            )
        self._lost = lost
        FILE_GUARD.ignore_errors_from(RepeatedSteps(lost.since_unix_s))

    def repeated_at(self, step: int) -> list[str]:
        """Return what the job had saved after this step, before it went back."""
        return [path for path, steps in self._ahead.items() if step in steps]

    def at_boundary(self, step: int) -> None:
        """Guard what the script does before its next step, if the job has saved there before."""
        if self._lost and step > self._lost.reached_step + _STEPS_AHEAD:
            self._end_repeats()
        if not self._ahead:
            return
        self._ahead = {path: steps for path, steps in self._ahead.items() if steps[1] >= step}
        if self.repeated_at(step):
            FILE_GUARD.repeat_save([path for path, (first, _) in self._ahead.items() if first > step])
        else:
            FILE_GUARD.end_repeated_save()

    def close(self) -> None:
        self._ahead = {}
        FILE_GUARD.end_repeated_save()
        self._end_repeats()

    def _end_repeats(self) -> None:
        if self._lost:
            self._lost = None
            FILE_GUARD.ignore_errors_from(None)

    def put_aside_after(self, step: int) -> None:
        """Keep what was saved after this step in a folder beside it."""
        self._read()
        self._ahead = {}
        kept = []
        for name, (first, last) in list(self._steps.items()):
            if last > step:
                del self._steps[name]
                with contextlib.suppress(OSError):
                    kept += _put_aside(Path(name), step, is_new=first > step)
        self._write()
        if kept:
            names = ", ".join(path.name for path in kept)
            print_notice(f"the job has gone back to step {step}; {kept[0].parent} keeps the later {names}")

    def _read(self) -> None:
        if self._file:
            with contextlib.suppress(OSError, ValueError):
                self._steps = json.loads(self._file.read_bytes())

    def _write(self) -> None:
        self._steps = dict(list(self._steps.items())[-_KEPT_MAX:])
        if self._file:
            with contextlib.suppress(OSError):
                self._file.write_text(json.dumps(self._steps))


def _put_aside(path: Path, step: int, *, is_new: bool) -> list[Path]:
    """Move a checkpoint that did not exist at that step. Copy a file that the script writes again and again.

    A folder without a number in its name may be the whole output folder, and stays.
    """
    is_numbered = any(map(str.isdigit, path.name))
    if not (path.is_file() or (path.is_dir() and is_new and is_numbered)):
        return []
    target = path.parent / f"rolled-back-to-{step}" / path.name
    while target.exists():  # the job has gone back to the same step before
        target = target.parent / "again" / path.name
    target.parent.mkdir(parents=True, exist_ok=True)
    if is_new and is_numbered:
        path.rename(target)
    else:
        shutil.copy2(path, target)
    return [target]
