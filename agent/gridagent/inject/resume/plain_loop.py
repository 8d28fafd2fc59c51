"""Watch a script that must load its own checkpoint, in case that it begins again from nothing.

It would then overwrite or remove its earlier checkpoints. So until it has read one of them, each is copied
aside before it is changed. The script itself sees no difference, unless it would give up long training: it is
then ended before its first save.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import sys
import time
import traceback
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from gridagent.inject.constants import START_FOLDER, USES_ALL_RESTARTS
from gridagent.inject.files import script_checkpoints
from gridagent.inject.files.own_files import is_shared
from gridagent.inject.files.script_checkpoints import FOLDERS_FILE, NOT_STATE, holds_state, is_state
from gridagent.inject.files.start_up_times import is_later_start, now_ns
from gridagent.inject.patching import standing_in
from gridagent.inject.report import say, tell_runner
from gridagent.inject.resume import lost_training, resume_choice
from gridagent.inject.signals import flush_files

if TYPE_CHECKING:
    from gridagent.inject.resume.own_resume import OwnResume

#: Beside the job's folder for saves.
KEPT_FOLDER = "earlier-checkpoints"
#: In the folder for saves: when each later start began, one on each line.
_STARTS_FILE = "later-starts"
#: A copy is made only if this many of its size fit, so that the script's own next save does too.
_ROOM_FOR_COPIES = 3
#: A script may write some file in each step, and a note costs a shared file system a write.
_NOTE_STEP_S = 0.2
_FOLDERS_MAX = 16
_LOG = re.compile(r"\.(log|out|txt|csv|tsv|jsonl)$")
_LOG_BYTES_MAX = 100 << 20
#: A script that reads a file of such a name resumes from it. The ending says nothing.
_NAMED_TO_RESUME = re.compile(r"(last|latest|best|ckpt|checkpoint|snapshot|resume|state)(?!$)", re.IGNORECASE)
#: A script may read such a file only for the score that it has to beat.
_BEST = re.compile(r"best.*\.(pth?|ckpt|tar)$", re.IGNORECASE)
_TORCH_HUB = "/hub/checkpoints/"
#: The files of one save are written within this share of the time for which its start has run.
_ONE_SAVE_SHARE = 0.1
#: These are read by native code, which is not seen.
_READ_UNSEEN = (".h5", ".keras", ".nemo", ".pdparams")
#: A script may make some steps to warm up, and load its checkpoint afterwards.
_WARM_UP_S = 10.0
_EXIT_REQUEUE = 75
_TRAINERS = ("transformers.trainer", "lightning.pytorch.trainer.trainer", "pytorch_lightning.trainer.trainer")


class ResumeWatcher:
    """One per process. The constructor raises `OSError`; no method raises.

    Args:
        folder: The job's folder for saves.
        job_began_ns: When the job was first launched. An older file is not its own.
        notes_folders: Whether to note where the script saves, for `--resume-args`.
    """

    def __init__(self, folder: str, job_began_ns: int, *, notes_folders: bool) -> None:
        self._folder = folder
        self._kept_folder = os.path.join(os.path.dirname(folder), KEPT_FOLDER)
        self._job_began_ns = job_began_ns
        self._began_ns = now_ns(folder)
        self._notes_folders = notes_folders
        self._is_rank_0 = os.environ.get("RANK", "0") == "0"
        self._may_begin_again = is_later_start()
        self._has_stepped = False
        self._has_saved = False  #: since the last step that was noted
        self._noted_step_s = 0.0
        self._has_said_loss = False
        self._has_saved_state = False
        self._has_new_copy = False  #: since its last step
        self._wanted_folders: list[str] = []  #: of its start-up; it may save there, far from its command
        self._noted: set[str] = set()
        self._read: set[str] = set()  #: earlier files that it has read, and that may be no checkpoints
        self._judged: set[str] = set()
        self._unloaded: set[str] = set()  #: those that it has read, without a sign that it has used them
        self._awaiting: contextlib.ExitStack | None = None
        self._kept: dict[str, int] = {}  #: path -> when the script had written it
        self._may_end = self._is_rank_0 and USES_ALL_RESTARTS not in os.environ
        self._may_have_loaded = (
            False  #: it has read a file that may be a checkpoint, whoever has put it there
        )
        self._began_s = time.monotonic()
        self._start_up_s = 0.0  #: until its first step
        self._has_sought_saves = False
        self._own_resume: OwnResume | None = None

    @property
    def is_needed(self) -> bool:
        return self._may_begin_again or self._notes_folders

    def will_read(self, path: str) -> None:
        if self._is_rank_0 and not self._has_stepped and _TORCH_HUB not in path and self._is_earlier(path):
            self._check_resume_from(path)
        if self._may_begin_again and not self._may_have_loaded and is_state(path):
            with contextlib.suppress(OSError):
                self._may_have_loaded = os.stat(path).st_mtime_ns >= self._began_ns
        if not self._may_begin_again or _TORCH_HUB in path or not self._is_earlier(path):
            return
        with contextlib.suppress(OSError):
            if script_checkpoints.has_its_end(path) is False:  # a script may catch the error, and go on
                self._unloaded.add(path)
                return
        if _is_best(path) and "torch.optim" in sys.modules:
            self._unloaded.add(path)
            self._await_load()
        elif _NAMED_TO_RESUME.search(os.path.basename(path)):
            self._may_begin_again = False
        elif path not in self._judged:
            self._read.add(path)

    def _check_resume_from(self, path: str) -> None:
        """A framework's resume has a check of its own."""
        if self._own_resume is not None:
            self._own_resume.will_read(path)
        elif "torch.optim" in sys.modules and not (_is_best(path) or _is_called_by_trainer()):
            from gridagent.inject.resume.own_resume import OwnResume

            self._own_resume = OwnResume(path, self._has_resumed)

    def _has_resumed(self) -> bool:
        self._judge_reads()
        return not self._may_begin_again

    def _await_load(self) -> None:
        """Take the script for resumed as soon as it gives a module or an optimizer a state."""
        if self._awaiting is not None:
            return
        self._awaiting = awaiting = contextlib.ExitStack()

        def load(real: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            self._may_begin_again = False
            awaiting.close()
            return real(*args, **kwargs)

        torch = sys.modules["torch"]
        awaiting.enter_context(standing_in(torch.nn.Module, "load_state_dict", load))
        for unpickled in (torch.nn.Module, torch.optim.Optimizer):
            awaiting.enter_context(standing_in(unpickled, "__setstate__", load))

    def _judge_reads(self) -> None:
        """Note whether the script has resumed. Call it late, when the script has made its folders."""
        read, self._read = self._read, set()
        self._judged |= read
        with contextlib.suppress(OSError):
            if read and self._may_begin_again:
                saves = [one for one in self._checkpoints() if one.modified_ns < self._began_ns]
                others = [one for one in saves if read.isdisjoint(one.files)]
                self._may_begin_again = all(self._precedes(path, others) for path in read)

    def _precedes(self, path: str, saves: list[script_checkpoints.Checkpoint]) -> bool:
        """Return whether a file is from before these saves and unlike them, as pretrained weights are."""
        found = os.stat(path)
        series = script_checkpoints.series_of(path)
        is_alike = any(series == script_checkpoints.series_of(file) for one in saves for file in one.files)
        gap_ns = min((one.modified_ns for one in saves), default=0) - found.st_mtime_ns
        return not is_alike and gap_ns > _ONE_SAVE_SHARE * self._trained_ns(found)

    def will_change(self, path: str) -> None:
        with contextlib.suppress(OSError):
            self._has_saved_state = self._has_saved_state or is_state(path)
            if self._notes_folders and is_state(path):
                self._note_folder(script_checkpoints.folder_of_series(path))
            self._has_saved = self._has_saved or not NOT_STATE.search(path)  # its name may be unusual
            if path in self._read:  # a script rewrites the file from which it has resumed
                self._judge_reads()
            if self._may_begin_again and self._has_stepped and self._may_end and holds_state(path):
                self._end_if_save_repeats(path)
            if self._may_begin_again:
                is_folder = os.path.isdir(path) and not os.path.islink(path)
                inside = script_checkpoints.scan([path], holds_state) if is_folder else ()
                for one in filter(self._is_earlier, [path, *(name for name, _ in inside)]):
                    self._keep(one)

    def will_empty(self, path: str) -> None:
        """Keep a log that the script begins anew, if gridctl has restarted or continued it."""
        if self._has_stepped or not is_later_start() or not _LOG.search(path):
            return
        with contextlib.suppress(OSError):
            found = os.stat(path)
            is_earlier = self._job_began_ns <= found.st_mtime_ns < self._began_ns
            if is_earlier and 0 < found.st_size <= _LOG_BYTES_MAX and os.path.isfile(path):
                written = time.strftime("%Y%m%d-%H%M%S", time.localtime(found.st_mtime))
                copy = f"{self._place_for(path)}.{written}"
                self._copy(path, copy)
                say(f"the script empties {os.path.relpath(path)}; its earlier lines are kept in {copy}")

    def process_ends(self) -> None:
        """Say so if the script has taken what it had saved for its result, as one in a sweep may."""
        self._judge_reads()
        has_worked = self._has_stepped or self._has_saved_state or bool(self._kept)
        if has_worked or not (self._may_begin_again and self._is_rank_0) or hasattr(sys, "last_value"):
            return
        with contextlib.suppress(OSError):
            if earlier := self._earlier(self._checkpoints()):
                tell_runner(has_skipped_training=True)
                say(
                    f"THE SCRIPT ENDS WITHOUT TRAINING, and has not read {os.path.relpath(earlier[1])}. If it"
                    " skips a run whose output exists, that output is of an UNFINISHED run"
                )

    def will_make_folder(self, path: str) -> None:
        is_wanted = self._may_begin_again and not self._has_stepped and not is_shared(path + os.sep)
        if is_wanted and len(self._wanted_folders) < _FOLDERS_MAX and os.path.isdir(path):
            self._wanted_folders.append(path)

    def step_ended(self) -> None:
        is_first = not self._has_stepped
        if is_first and _prepares_to_load():
            return
        if self._own_resume is not None:
            self._own_resume.end_start_up()
        self._start_up_s = self._start_up_s or time.monotonic() - self._began_s
        if self._read:
            self._judge_reads()
        is_due = is_first or (self._has_saved and time.monotonic() > self._noted_step_s + _NOTE_STEP_S)
        if self._notes_folders and self._is_rank_0 and is_due:
            resume_choice.note_step(self._folder)
            self._noted_step_s = time.monotonic()
            self._has_saved = False
        self._has_stepped = True
        if is_first and self._is_rank_0:
            with contextlib.suppress(OSError):
                if self._may_begin_again:
                    self._append(_STARTS_FILE, str(self._began_ns))
            tell_runner(has_trained=True, has_begun_again=self._may_begin_again and self._says_loss())
        elif self._is_rank_0 and self._has_new_copy and not self._has_said_loss and self._says_loss():
            tell_runner(has_begun_again=True)  # only its save has shown where the earlier ones are
        self._has_new_copy = False
        if self._may_begin_again and self._may_end and not self._has_sought_saves:
            with contextlib.suppress(OSError):
                self._end_if_nothing_was_saved()

    def _end_if_save_repeats(self, path: str) -> None:
        """End the job if this save proves that the script repeats long training."""
        self._judge_reads()
        found = self._checkpoints()
        if self._is_earlier(path):  # only this save may show where the earlier ones are
            found.append(script_checkpoints.Checkpoint(os.stat(path).st_mtime_ns, path, 0, [path]))
        earlier = self._earlier(found)
        if earlier is None or not self._may_begin_again or self._may_have_loaded:
            return
        files = [file for one in found if one.modified_ns < self._began_ns for file in one.files]
        lost_s = self._ran_ns(earlier[0]) / 1e9 - self._start_up_s
        if lost_s > lost_training.GIVEN_UP_S_MAX and lost_training.repeats_a_save(
            path, [*files, *self._kept]
        ):
            self._put_back()
            _end(
                f"its script has begun again from nothing, which would give up the"
                f" {lost_training.minutes_text(lost_s)} of training in {os.path.relpath(earlier[1])}."
                f" {self._advice(found)}. `--fresh` begins a new job, and `--max-restarts` lets this one"
                " begin again"
            )

    def _end_if_nothing_was_saved(self) -> None:
        """End a job that gridctl has restarted after long training, of which nothing can have been loaded."""
        if time.monotonic() - self._began_s < self._start_up_s + _WARM_UP_S:
            return
        self._has_sought_saves = True
        may_have_loaded = self._may_have_loaded or any(map(sys.modules.get, lost_training.UNSEEN_READERS))
        if may_have_loaded or os.environ.get("GRIDAGENT_ATTEMPT", "0") == "0":
            return
        launched_ns = os.stat(os.path.join(os.environ.get(START_FOLDER, ""), "start.json")).st_mtime_ns
        lost_s = min(self._began_ns - launched_ns, self._ran_ns(self._began_ns - 1)) / 1e9 - self._start_up_s
        has_saved = self._kept or any(one.modified_ns < self._began_ns for one in self._checkpoints())
        if lost_s > lost_training.GIVEN_UP_S_MAX and not has_saved:
            _end(
                f"its script has loaded no checkpoint after its restart, which gives up"
                f" {lost_training.minutes_text(lost_s)} of training. The same line begins again; with"
                " `--max-restarts`, gridctl does so by itself"
            )

    def _put_back(self) -> None:
        """Restore the checkpoints that the script has removed or replaced during its start-up."""
        self._may_begin_again = False  # or these writes would be watched too
        for path, modified_ns in list(self._kept.items()):
            copy = self._place_for(path)
            with contextlib.suppress(OSError):
                if os.stat(copy).st_mtime_ns == modified_ns and not self._is_earlier(path):
                    os.makedirs(os.path.dirname(path), exist_ok=True)
                    shutil.copy2(copy, path)

    def _says_loss(self) -> bool:
        """Say so, and return True, if the script has begun again although it had saved."""
        found = self._checkpoints()
        if (earlier := self._earlier(found)) is None:
            return False
        say(self._loss_text(*earlier, self._advice(found)))
        self._has_said_loss = True
        return True

    def _checkpoints(self) -> list[script_checkpoints.Checkpoint]:
        return script_checkpoints.of_job(self._folder, [*sys.argv, *self._wanted_folders], self._job_began_ns)

    def _earlier(self, found: list[script_checkpoints.Checkpoint]) -> tuple[int, str] | None:
        """Return the time and path of the last save before this process, if reading that would be seen."""
        earlier = [(one.modified_ns, one.path) for one in found if one.modified_ns < self._began_ns]
        earlier += [(modified_ns, path) for path, modified_ns in self._kept.items()]
        return max(earlier) if earlier and not max(earlier)[1].endswith(_READ_UNSEEN) else None

    def _advice(self, found: list[script_checkpoints.Checkpoint]) -> str:
        if not self._notes_folders:
            words = f"{_resume_option()} {{checkpoint}}"
            return f"If it has an option for that, launch it with `--resume-args '{words}'`"
        choice = resume_choice.choose(found, self._folder)
        if choice.checkpoint or not choice.passed_over:
            return "Check the words of --resume-args"
        return f"{choice.passed_over}. A script that saves each time under a new name keeps an earlier one"

    def _loss_text(self, modified_ns: int, path: str, advice: str) -> str:
        saved_at = time.strftime("%H:%M:%S", time.localtime(modified_ns / 1e9))
        used = "loaded" if path in self._unloaded else "read"
        return (
            f"THE SCRIPT HAS BEGUN AGAIN FROM NOTHING: it has not {used} {os.path.relpath(path)}, saved"
            f" at {saved_at}, so all its steps are repeated. Checkpoints that it replaces are kept in"
            f" {self._kept_folder}. {advice}"
        )

    def _is_earlier(self, path: str) -> bool:
        """Return whether this is a file of a checkpoint that an earlier process of the job has written."""
        with contextlib.suppress(OSError):
            if self._job_began_ns <= os.stat(path).st_mtime_ns < self._began_ns and os.path.isfile(path):
                return holds_state(path) or is_state(os.path.realpath(path))
        return False

    def _note_folder(self, folder: str) -> None:
        if folder not in self._noted and "\n" not in folder:
            self._noted.add(folder)
            if folder not in script_checkpoints.seen_folders(self._folder):
                self._append(FOLDERS_FILE, folder)

    def _append(self, name: str, line: str) -> None:
        with open(os.path.join(self._folder, name), "ab") as file:
            file.write(os.fsencode(line) + b"\n")

    def _keep(self, path: str) -> None:
        """Copy a file aside, unless the copy there is from a start that had trained for longer."""
        found = os.stat(path)
        self._kept[path] = found.st_mtime_ns
        self._has_new_copy = True
        copy = self._place_for(path)
        if not os.path.exists(copy) or self._trained_ns(os.stat(copy)) < self._trained_ns(found):
            self._copy(path, copy)

    def _place_for(self, path: str) -> str:
        name = os.path.relpath(path)
        return os.path.join(self._kept_folder, path.lstrip(os.sep) if name.startswith("..") else name)

    def _copy(self, path: str, copy: str) -> None:
        """Raises `OSError` once it has said that there is no copy."""
        draft = f"{copy}.{os.getpid()}"
        try:
            os.makedirs(os.path.dirname(copy), exist_ok=True)
            if shutil.disk_usage(self._kept_folder).free < _ROOM_FOR_COPIES * os.path.getsize(path):
                raise OSError("too little room")
            shutil.copy2(path, draft)
            os.replace(draft, copy)
        except OSError as error:
            say(f"{os.path.relpath(path)} is replaced, and no copy of it could be kept ({error})")
            os.remove(draft)
            raise

    def _trained_ns(self, saved: os.stat_result) -> int:
        """Return for how long the start that has saved a file had run by then."""
        return self._ran_ns(saved.st_mtime_ns)

    def _ran_ns(self, until_ns: int) -> int:
        """Return for how long the script had run by then, since it last began from nothing."""
        starts_ns = [self._job_began_ns]
        file_path = os.path.join(self._folder, _STARTS_FILE)
        with contextlib.suppress(OSError, ValueError), open(file_path, "rb") as file:
            starts_ns += map(int, file)
        return until_ns - max((began_ns for began_ns in starts_ns if began_ns <= until_ns), default=until_ns)


def _is_best(path: str) -> bool:
    return _BEST.search(os.path.basename(path)) is not None


def _is_called_by_trainer() -> bool:
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    return any(frame.f_globals.get("__name__") in _TRAINERS for frame in frames)


def _prepares_to_load() -> bool:
    """Return whether this is the empty step by which torch gives an optimizer a state to load into."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    return any(
        frame.f_globals.get("__name__") == "torch.distributed.checkpoint.state_dict" for frame in frames
    )


def _end(why: str) -> None:
    """End the job for a person to decide. The script's own clean-up may save, so it must not run."""
    tell_runner(leaving=why, needs_person=True)
    flush_files()
    os._exit(_EXIT_REQUEUE)


def _resume_option() -> str:
    """Return the option that the script's text suggests."""
    with contextlib.suppress(OSError, IndexError), open(sys.argv[0], "rb") as script:
        if found := re.search(rb"[\"'](--resume[\w-]*)[\"']", script.read()):
            return found[1].decode()
    return "--resume"
