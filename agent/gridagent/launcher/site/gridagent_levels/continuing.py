"""Guard the start-up of a process that continues a job, as that of a spare is guarded.

The script runs again from its first line, where it may clear its output folder or truncate its log. But the
job goes on from a later step, and would never write those files again. The guard lasts until training begins.
"""

from __future__ import annotations

import contextlib
import os
import sys
import zlib
from collections.abc import Sequence

from . import CHECKPOINT, FRAMEWORK, LEVEL, LIVE, RESTART, SAVES_FOLDER, SESSION, have_one_copy
from .environ_reads import EnvironReads
from .start_up_times import StartUpTimes, note_start_up, now_ns

TYPE_CHECKING = False  # importing typing would slow the start of every Python
if TYPE_CHECKING:
    from .first_start import FirstStart

#: With "1", the process waits for one of gridctl's checkpoints.
RESUME = "GRIDAGENT_RESUME"
_NAMED_MAX = 3


class StartUp:
    """One per process. No method raises."""

    def __init__(self) -> None:
        self.reads = EnvironReads()
        self._words: Sequence[str] = ()
        self._is_rank = False
        self._is_guarded = False
        self._began_ns = 0  #: only rank 0 knows, and only until training begins
        self._first_start: FirstStart | None = None
        self._hooks = contextlib.ExitStack()

    def begin(self, words: Sequence[str], *, is_rank: bool, may_train: bool) -> None:
        """Call before the script's first line.

        Args:
            words: The arguments of its Python.
            is_rank: It is known to be the training process. Below a wrapper, only its command can show that.
            may_train: It is that, or may be, and has a framework.
        """
        self._words = words
        self._is_rank = is_rank
        folder = os.environ.get(SAVES_FOLDER, "")
        if os.environ.get(LEVEL) == RESTART:
            return
        with contextlib.suppress(Exception):
            has_session = may_train or os.environ.get(FRAMEWORK) == SESSION
            if has_session and os.environ.get(LEVEL, LIVE) == LIVE:
                self.reads.begin()
            if (is_rank or (folder and os.path.exists(self._mark(folder)))) and _has_state(folder):
                self._guard(folder)
            elif may_train and folder:
                self._start_up_in(folder).record()
            if folder and os.environ.get("RANK", "0") == "0":
                self._began_ns = now_ns(folder)

    def begin_again(self, words: Sequence[str]) -> None:
        """Call when a warm Python has got its script and its variables."""
        self._let_through()
        self._hooks.close()
        self.begin(words, is_rank=self._is_rank, may_train=self._is_rank)

    def begin_spare(self) -> None:
        """Call before a spare runs the script."""
        self.reads.begin()
        self._began_ns = 0
        if folder := os.environ.get(SAVES_FOLDER):
            self._start_up_in(folder).replay()

    def torch_is_loaded(self) -> None:
        """Guard `torch.save` too, and make sure that no script trains under the guard."""
        if not self._is_guarded:
            return
        from .output_guard import OUTPUTS

        OUTPUTS.guard_libraries()
        with contextlib.suppress(ImportError):
            from torch.optim.optimizer import register_optimizer_step_post_hook

            # A hook must not remove itself.
            self._hooks.callback(register_optimizer_step_post_hook(lambda *_: self._let_through()).remove)

    def reaches_training(self, output: str = "") -> None:
        """Note that this command trains, and where its output goes. The guard stays."""
        self.reads.stop()
        if self._first_start:
            self._first_start.stop(output)
        if self._began_ns and (folder := os.environ.get(SAVES_FOLDER)):
            with contextlib.suppress(OSError), open(self._mark(folder), "a", encoding="utf-8"):
                note_start_up(folder, self._began_ns)
        self._began_ns = 0

    def hand_over(self) -> None:
        """Leave the guard to a `Session`, which ends it once the process holds its rank."""
        self._is_guarded = False
        self._hooks.close()

    def end(self) -> None:
        """Let the script's writes through."""
        self.reads.stop()
        self._let_through()
        self._hooks.close()

    def _let_through(self) -> None:
        self._began_ns = 0
        if self._first_start:
            self._first_start.stop()
        if self._is_guarded:
            from .output_guard import OUTPUTS

            self._is_guarded = False
            OUTPUTS.release()

    def _guard(self, folder: str) -> None:
        import atexit

        from .output_guard import OUTPUTS, Protected

        self._is_guarded = True
        OUTPUTS.hold(Protected.EXISTING, StartUpTimes(folder).has_written if folder else None)
        if folder:
            self._start_up_in(folder).replay()
        if "torch" in sys.modules:
            self.torch_is_loaded()
        atexit.register(self._say_what_was_spared)

    def _say_what_was_spared(self) -> None:
        from .output_guard import OUTPUTS
        from .report import say

        if self._is_guarded and (paths := OUTPUTS.spared_paths()):
            names = ", ".join(paths[:_NAMED_MAX]) + (" and more" if len(paths) > _NAMED_MAX else "")
            say(f"this process was to continue the job, but has not trained. It has not changed {names}")

    def _start_up_in(self, folder: str) -> FirstStart:
        from .first_start import FirstStart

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


def _has_state(folder: str) -> bool:
    """Return whether gridctl will give this process a later step to continue from."""
    if os.environ.get(RESUME) == "1":
        return True
    if not folder:
        return False
    from .saves import can_resume

    return can_resume(folder, from_own=os.environ.get(LEVEL) == CHECKPOINT)


START_UP = StartUp()
have_one_copy(__name__)
