"""Guard the start-up of a process that continues a job, as that of a spare is guarded.

The script runs again from its first line, where it may clear its output folder or truncate its log. But the
job goes on from a later step, and would never write those files again. The guard lasts until training begins.
A process to which gridctl has no state to give is not guarded, but watched: see `plain_loop.py`.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
import zlib
from collections.abc import Sequence

from gridagent.inject.constants import (
    FRAMEWORK,
    LEVEL,
    LIVE,
    RESTART,
    RESUME,
    RESUME_ARGS,
    SAVES_ARE_LOCAL,
    SAVES_FOLDER,
    SESSION,
)
from gridagent.inject.effects.guard import EFFECT_GUARD
from gridagent.inject.environ_reads import EnvironReads
from gridagent.inject.files.start_up_times import StartUpTimes, is_later_start, note_start_up, now_ns

TYPE_CHECKING = False  # importing typing would slow the start of every Python
if TYPE_CHECKING:
    from torch.utils.hooks import RemovableHandle

    from gridagent.inject.files.first_start import FirstStart
    from gridagent.inject.resume.plain_loop import ResumeWatcher

_OPTIMIZERS = "torch.optim.optimizer"
#: The modules with what a guard must replace.
LIBRARIES = (_OPTIMIZERS, "safetensors", "safetensors.torch")
_NAMED_MAX = 3


class StartUp:
    """One per process. No method raises."""

    def __init__(self) -> None:
        self.reads = EnvironReads()
        self.warm_until_s = 0.0  #: when this process, as a warm Python, got its command
        self.kept_variables: dict[str, str] = {}  #: what libraries may have kept by then
        self.is_resuming = False  #: from a checkpoint of the framework's, whose start hooks have yet to run
        self.is_command = False  #: this process is a rank's whole command, with or without a framework
        self._words: Sequence[str] = ()
        self._is_rank = False
        self._is_guarded = False
        self._continues = False  #: the job has a later step for this process's first run
        self._began_ns = 0  #: only rank 0 knows, and only until training begins
        self._first_start: FirstStart | None = None
        self._plain_loop: ResumeWatcher | None = None
        self._hook: RemovableHandle | None = None

    def begin(self, words: Sequence[str], *, is_rank: bool, may_train: bool) -> None:
        """Call before the script's first line.

        Args:
            words: The arguments of its Python.
            is_rank: It is known to be the training process. Below a wrapper, only its command can show that.
            may_train: It is that, or may be, and has a framework.
        """
        self._words = words
        self._is_rank = is_rank
        self._continues = False
        folder = os.environ.get(SAVES_FOLDER, "")
        with contextlib.suppress(Exception):
            if os.environ.get(LEVEL) == RESTART:
                self._watch(folder)
                return
            EFFECT_GUARD.watch()
            has_session = may_train or os.environ.get(FRAMEWORK) == SESSION
            if has_session and os.environ.get(LEVEL, LIVE) == LIVE:
                self.reads.begin()
            if has_session:
                _note_opened_files(folder)
            if (is_rank or (folder and os.path.exists(self._mark(folder)))) and _has_state(folder):
                self._guard(folder)
                self._continues = bool(folder)
            else:
                if os.environ.get(FRAMEWORK) != SESSION and os.environ.get(RESUME) != "1":
                    self._watch(folder)
                if has_session and folder:
                    self._start_up_in(folder).record()
            if folder and os.environ.get("RANK", "0") == "0":
                self._began_ns = now_ns(folder)

    def guard_imports(self) -> None:
        """Call before a warm Python imports anything. It runs beside the rank, whose files must stay."""
        with contextlib.suppress(Exception):
            if not self._is_guarded:
                self._guard("")

    def begin_again(self, words: Sequence[str], kept: dict[str, str], *, is_spare: bool) -> None:
        """Call when a warm Python has got its command. Its imports have read the variables `kept`."""
        self.warm_until_s = time.monotonic()
        self.kept_variables = kept
        self._let_through()
        self._remove_hook()
        is_rank = self._is_rank and not is_spare
        self.begin(words, is_rank=is_rank, may_train=is_rank)

    def begin_spare(self) -> None:
        """Call before a spare runs the script."""
        self.reads.begin()
        self._began_ns = 0
        self._continues = False
        self._plain_loop = None
        if folder := os.environ.get(SAVES_FOLDER):
            _note_opened_files(folder)
            self._start_up_in(folder).replay()

    @property
    def is_watched(self) -> bool:
        return self._plain_loop is not None

    @property
    def is_active(self) -> bool:
        """Whether the process is guarded or watched, and so `library_is_loaded` must be called."""
        return self._is_guarded or self._plain_loop is not None

    def library_is_loaded(self) -> None:
        """Call after the import of each of `LIBRARIES`."""
        if not self.is_active:
            return
        from gridagent.inject.files.interception import INTERCEPTOR

        INTERCEPTOR.refresh()
        register = getattr(sys.modules.get(_OPTIMIZERS), "register_optimizer_step_post_hook", None)
        if register and self._hook is None:
            self._hook = register(self._step_ended)

    def _step_ended(self, *_: object) -> None:
        """No script may train under the guard. The hook stays, since it cannot remove itself."""
        if not self.is_active or sys.modules["torch"].compiler.is_compiling():
            return
        if self._plain_loop:
            self._plain_loop.step_ended()
        if not (self._plain_loop and self._plain_loop.is_needed):
            self._let_through()

    def _remove_hook(self) -> None:
        if self._hook is not None:
            self._hook.remove()
            self._hook = None

    def reaches_training(self, output: str = "") -> None:
        """Note that this command trains, and where its output goes. The guard stays."""
        self.reads.stop()
        if self._first_start:
            self._first_start.stop(output, finds_output=not output)
        if self._began_ns and (folder := os.environ.get(SAVES_FOLDER)):
            with contextlib.suppress(OSError), open(self._mark(folder), "a", encoding="utf-8"):
                note_start_up(folder, self._began_ns)
        self._began_ns = 0

    def take_continuation(self) -> bool:
        """Return, once, whether the job has a later step for this process to continue from."""
        continues = self._continues
        self._continues = False
        return continues

    def hand_over(self) -> None:
        """Leave the guard to a `Session`, which ends it once the process holds its rank."""
        self._is_guarded = False
        self._plain_loop = None
        self._remove_hook()

    def end(self) -> None:
        """Let the script's writes through, unless that is left to `end_resuming`."""
        self.reads.stop()
        if not self.is_resuming:
            self._let_through()
            self._remove_hook()

    def end_resuming(self) -> None:
        self.is_resuming = False
        self.end()

    def _let_through(self) -> None:
        self._began_ns = 0
        if self._first_start:
            self._first_start.stop()
        if self.is_active:
            from gridagent.inject.files.guard import FILE_GUARD

            self._is_guarded = False
            self._plain_loop = None
            FILE_GUARD.release()

    def _guard(self, folder: str) -> None:
        import atexit

        from gridagent.inject.files.guard import FILE_GUARD
        from gridagent.inject.files.rules import FilePhase

        self._is_guarded = True
        FILE_GUARD.enter(FilePhase.START_UP, StartUpTimes(folder).has_written if folder else None)
        if folder:
            self._start_up_in(folder).replay(links_dated=True, hides=not _must_find_checkpoint(folder))
        self.library_is_loaded()
        atexit.register(self._say_what_was_spared)

    def _watch(self, folder: str) -> None:
        notes_folders = bool(os.environ.get(RESUME_ARGS))
        if not folder or "GRIDAGENT_TRIAL" in os.environ or not (notes_folders or is_later_start()):
            return
        from gridagent.inject.files.guard import FILE_GUARD
        from gridagent.inject.files.script_checkpoints import job_began_ns
        from gridagent.inject.resume.plain_loop import ResumeWatcher

        if began_ns := job_began_ns():
            self._plain_loop = ResumeWatcher(folder, began_ns, notes_folders=notes_folders)
            FILE_GUARD.watch(self._plain_loop)
            self.library_is_loaded()
            if self.is_command:  # below a wrapper, other programs may run before the training
                import atexit

                atexit.register(self._process_ends, os.getpid())

    def _process_ends(self, pid: int) -> None:
        if self._plain_loop and pid == os.getpid():
            self._plain_loop.process_ends()

    def _say_what_was_spared(self) -> None:
        from gridagent.inject.files.guard import FILE_GUARD
        from gridagent.inject.report import say

        if self._is_guarded and (paths := FILE_GUARD.spared_paths()):
            names = ", ".join(paths[:_NAMED_MAX]) + (" and more" if len(paths) > _NAMED_MAX else "")
            say(f"this process was to continue the job, but has not trained. It has not changed {names}")

    def _start_up_in(self, folder: str) -> FirstStart:
        from gridagent.inject.files.first_start import FirstStart

        if self._first_start:
            self._first_start.stop()
        self._first_start = FirstStart(folder)
        return self._first_start

    def _mark(self, folder: str) -> str:
        """Return the file that says that this program, with these options, has trained in the job."""
        program = next((word for word in self._words if not word.startswith("-")), "")
        options = sorted({word.partition("=")[0] for word in self._words if word.startswith("--")})
        text = " ".join([os.path.basename(program), *options])
        return os.path.join(folder, f"trains-{zlib.crc32(os.fsencode(text)):08x}")


def _note_opened_files(folder: str) -> None:
    """A script opens its logs before it trains."""
    if folder:
        from gridagent.inject.files.opened_files import OPENED_FILES

        OPENED_FILES.watch()


def _has_state(folder: str) -> bool:
    """Return whether gridctl will give this process a later step to continue from."""
    if os.environ.get(RESUME) == "1":
        return True
    if not folder:
        return False
    from gridagent.inject.framework_saves.saves import can_resume

    return can_resume(folder, from_own=not os.environ.get(SAVES_ARE_LOCAL))


def _must_find_checkpoint(folder: str) -> bool:
    """Return whether the job continues from a checkpoint with state that only the script can load."""
    from gridagent.inject.framework_saves.saves import has_script_state

    return os.environ.get(RESUME) != "1" and has_script_state(folder)


START_UP = StartUp()
