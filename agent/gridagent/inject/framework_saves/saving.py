"""What the callbacks for Trainer and Lightning share: when the ranks save, and what follows a notice.

Every few seconds the ranks *meet*, in one small all-reduce between two steps. So all of them save at the
same step, whichever of them has got a signal or has found that a save is due.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import shutil
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from gridagent.inject.constants import (
    CHECKPOINT,
    RESTART,
    SAVE_EVERY,
    SAVE_SIGNAL,
    SAVE_SPACE,
    SAVES_ARE_CARRIED,
    SAVES_ARE_LOCAL,
    SAVES_FOLDER,
)
from gridagent.inject.files.guard import FILE_GUARD
from gridagent.inject.files.repeated_steps import RepeatedSteps, repeating_s
from gridagent.inject.framework_saves import pace
from gridagent.inject.framework_saves.saves import RunSaves
from gridagent.inject.report import EXIT_REQUEUE, one_line, say, say_size, size_text, tell_runner, tell_step
from gridagent.inject.resume import resume_check
from gridagent.inject.signals import HeldSignals, flush_files

#: Ranks that have saved for a restart train on after this long, if it is called off.
_PAUSE_S = 30.0
#: A signal takes its course if no step ends within this time, or within a few steps' time.
_PATIENCE_S, _PATIENCE_STEPS = 30.0, 3
#: Between two meetings, the runner hears of the step this often.
_TELL_S = 0.5
#: A save is made only if this many of its size fit, so that the script's own next one does too.
_ROOM_FOR_SAVES = 3
_POLL_S = 0.02
_outputs: list[str] = []  #: of the runs that this process has begun


class Unprotected(Exception):
    """A run cannot take checkpoints for gridctl. The message says why."""


def begin_run(output: str) -> tuple[RunSaves, bool]:
    """Return the saves of a new run, and whether it is this process's first. Raises `Unprotected`."""
    folder = os.environ.get(SAVES_FOLDER, "")
    if not folder:
        raise Unprotected(
            "only a job of `gridctl launch` with a folder of its own has a place for checkpoints"
        )
    if os.environ.get(SAVES_ARE_LOCAL) and not os.environ.get(SAVES_ARE_CARRIED):
        raise Unprotected("its nodes share no folder for the framework's checkpoints")
    if not os.access(folder, os.W_OK):
        raise Unprotected(f"its ranks cannot write to {folder}")
    if getattr(getattr(sys.modules.get("gridagent.train"), "CONTEXT", None), "session", None) is not None:
        raise Unprotected("")  # the script's own Session takes them
    saves = RunSaves(folder, output)
    is_repeat = os.path.abspath(output) in _outputs
    _outputs.append(os.path.abspath(output))
    if is_repeat and os.environ.get("RANK", "0") == "0":
        saves.forget()
    if is_repeat or saves.is_ambiguous():
        raise Unprotected("several training runs have the same output folder, and cannot be told apart")
    return saves, len(_outputs) == 1


def count_bytes(model: Any, optimizers: Sequence[Any], *, only_trained: bool = False) -> int:
    """Return the size of a model's weights and of its optimizers' state, over all ranks."""
    weights = [one for one in model.parameters() if one.requires_grad or not only_trained]
    size_bytes: int = sum(getattr(one, "ds_numel", one.numel()) * one.element_size() for one in weights)
    slots = (slots for one in optimizers for slots in getattr(one, "state", {}).values())
    state = [
        value for one in slots if isinstance(one, dict) for value in one.values() if hasattr(value, "numel")
    ]
    size_bytes += sum(value.numel() * value.element_size() for value in state)
    return size_bytes


def _why_not_finite() -> str:
    check = resume_check.of_running_run()
    name = check.diverged_weight() if check else ""
    return name and f"{name} has become NaN, so the last finite save is kept"


def forget_runs() -> None:
    """Begin as a new process would, for the self-test."""
    _outputs.clear()


def give_up(error: Exception) -> None:
    """Tell the runner why the script trains without gridctl's checkpoints."""
    why = str(error) if isinstance(error, Unprotected) else f"gridagent's callback fails ({one_line(error)})"
    if why:
        tell_runner(level=RESTART, why=why, is_busy=False)


class FrameworkSaver:
    """Decides for one run of one rank when to save. A callback calls it between steps, on every rank.

    An error in its own code must neither reach the script nor keep a rank from a meeting. So it is noted, and
    at the next meeting all ranks stop saving together.

    Args:
        framework: Its name, for the runner.
        saves: Those of the run.
        device: Where the tensors of the process group's collectives must be.
        size_bytes: Returns how large a save is, as long as none has shown that.
        step: How many steps were done before this process began.
    """

    def __init__(
        self, framework: str, saves: RunSaves, device: Any, size_bytes: Callable[[], int], step: int
    ) -> None:
        self.saves = saves
        self.is_on = True
        self.is_due = False  #: all ranks have agreed to save as soon as they can
        self._device = device
        self._rank = int(os.environ.get("RANK", "0"))
        self._is_alone = os.environ.get("WORLD_SIZE", "1") == "1"  #: it may meet out of turn
        self._told_s = 0.0
        self._setting = os.environ.get(SAVE_EVERY, "")
        self._count_bytes = size_bytes
        self._size_bytes = 0  #: known after the first step, when the optimizer has its state
        self._save_s = 0.0  #: the first save comes early, and is timed
        self.saved_owners: tuple[str, ...] = ()  #: see `ResumeCheck.copy_of_weights`
        self._saved_s = self._met_s = time.monotonic()
        self._ours_s = self._saved_s  #: as `_saved_s`, without the script's saves
        self._is_behind_script = False  #: the script's last save has yet to be followed
        self._saved_step = self._met_step = step
        self._began_s = 0.0  #: of the save that is under way
        self._gap = 1  #: steps from the last meeting to the next
        self._step_s = 0.0
        self._error: Exception | None = None
        self._trouble = ""  #: why the last save was not made
        self._is_asked = False
        self._pauses = False  #: after the save that is due, since some rank was asked or signalled
        self._notice = 0  #: the signal that this rank holds back
        self._signals: HeldSignals | None = None
        self._repeats_until_s = 0.0  #: while the run may be repeating steps that the job has lost
        with self.guard():
            self._hold_signals()
            can_be_asked = signal.getsignal(SAVE_SIGNAL) == self._on_request
            tell_runner(step=step, first_step=step)
            tell_runner(
                level=CHECKPOINT, framework=framework, framework_saves=True, saves_when_asked=can_be_asked
            )
            if why := saves.why_left_to_script():
                self.refuse(why)
            if saved_unix_s := saves.saved_unix_s(step):
                self._repeats_until_s = time.monotonic() + repeating_s(saved_unix_s)
                FILE_GUARD.ignore_errors_from(RepeatedSteps(saved_unix_s))

    @contextlib.contextmanager
    def guard(self) -> Iterator[None]:
        """Enclose code that has no collective."""
        try:
            yield
        except Exception as error:
            self._error = self._error or error

    def _look_for_copy_of_weights(self) -> None:
        """Leave the run to the script if that keeps one, such as an EMA. Raises `OSError`."""
        check = resume_check.of_running_run()
        if check and (name := check.copy_of_weights(self.saved_owners)):
            why = f"`{name}` is a changing copy of the weights, which the framework's saves lack"
            self.refuse(why)
            if self._rank == 0:
                self.saves.leave_to_script(why)

    def refuse(self, why: str) -> None:
        """Have all ranks stop saving at their next meeting."""
        self._error = self._error or Unprotected(why)

    def step_ended(self, step: int, loss: float | None = None) -> None:
        """Meet the other ranks if that is due, and set `is_due`."""
        if self.is_due:
            return
        is_urgent = self._is_asked or bool(self._notice)
        if not self.is_on or (step < self._met_step + self._gap and not (is_urgent and self._is_alone)):
            if time.monotonic() - self._told_s > _TELL_S:  # a fault's cost is counted from this step
                self._told_s = time.monotonic()
                tell_step(step, loss if loss is not None and math.isfinite(loss) else None)
            return
        wants_save = False
        gap = 1
        with self.guard():
            if not self._size_bytes:
                self._size_bytes = self._count_bytes()
                self._look_for_copy_of_weights()  # a later look finds what has changed since
                if self._rank == 0 and self._setting != "off":
                    say_size(self._size_bytes, 1)
            now_s = time.monotonic()
            self._step_s = (now_s - self._met_s) / max(1, step - self._met_step)
            self._met_s = now_s
            steps = step - self._saved_step
            gap = pace.steps_to_meeting(self._setting, steps, self._step_s, self._gap)
            wants_save = pace.is_due(self._setting, steps, now_s - self._saved_s, self._save_s)
            wants_save = wants_save or self._may_follow()
            if wants_save or is_urgent:
                self._look_for_copy_of_weights()
            self._hold_signals()
            if now_s > self._repeats_until_s:
                self._end_repeats()
            is_finite = loss is not None and math.isfinite(loss)
            tell_runner(step=step, has_stepped=True, loss=loss if is_finite else None, is_busy=False)
        has_failed, pauses, saves, least_gap = self._meet(bool(self._error), is_urgent, wants_save, -gap)
        self._met_step = step
        self._gap = -least_gap
        self._pauses = bool(pauses)
        self.is_due = bool(saves or pauses) and not has_failed
        if has_failed:
            self.close()
            give_up(self._error or Unprotected("gridagent's callback fails on another rank"))

    def begin_save(self, step: int, *, must_wait: bool = False) -> bool:
        """Return whether the framework is to save now. If so, call `end_save` afterwards.

        If any rank `must_wait`, the save stays due.
        """
        if any(self._meet(must_wait)):
            return False
        self.is_due = False
        self._began_s = time.monotonic()
        lack = ""
        with self.guard():
            tell_runner(is_busy=True)
            lack = _why_not_finite() or (self._lack_of_room() if self._rank == 0 else "")
        if any(self._meet(bool(lack or self._error))):
            self._after_save(step, lack or f"{self.saves.new_path()} has too little room, or cannot be used")
            return False
        return True

    def _lack_of_room(self) -> str:
        """Return why a save is left out; "" if it fits. Raises `OSError`."""
        os.makedirs(self.saves.new_path(), exist_ok=True)
        if shutil.disk_usage(self.saves.new_path()).free < _ROOM_FOR_SAVES * self._size_bytes:
            return f"{self.saves.new_path()} has too little room"
        if 0 < (space_bytes := int(os.environ.get(SAVE_SPACE) or 0)) < 2 * self._size_bytes:
            return (
                f"two saves take {size_text(2 * self._size_bytes)}, but gridctl takes only"
                f" {size_text(space_bytes)} unasked: set checkpoint_space_gb in policy.toml"
            )
        return ""

    def end_save(self, step: int, path: str, error: BaseException | None) -> None:
        """Record the save once all ranks have written their part. `error`: this rank could not."""
        trouble = one_line(error) if error else ""
        if any(self._meet(bool(error))):
            trouble = trouble or "another rank could not write it"
        elif self._rank == 0:
            try:
                self._size_bytes = _flush(path)
                self.saves.add_ours(step, path)
            except Exception as failure:
                trouble = one_line(failure)
        if any(self._meet(bool(trouble))):  # also keeps the others from exiting before it is recorded
            trouble = trouble or "rank 0 could not record it"
            if self._rank == 0:
                shutil.rmtree(path, ignore_errors=True)
        self._save_s = time.monotonic() - self._began_s
        self._after_save(step, trouble)

    def script_has_saved(self, step: int, path: str, folders: Sequence[str] = ()) -> None:
        """Note a complete save of the script's own. It has no collective, since not all ranks may save.

        `path` is "" if gridctl cannot resume from it. It then replaces none of gridctl's saves.
        """
        with self.guard():
            self._look_for_copy_of_weights()
            if path:
                self._saved_s = time.monotonic()
            if self._rank == 0:
                with contextlib.suppress(OSError):
                    self.saves.add_own(step, path, folders)

    def follow_scripts_save(self) -> None:
        """Have a save follow the script's, as soon as the ranks can afford it. All call this together."""
        self._is_behind_script = True
        if self.is_on and not self.is_due:
            self.is_due = not any(self._meet(not self._may_follow() or bool(self._error)))

    def _may_follow(self) -> bool:
        passed_s = time.monotonic() - self._ours_s
        return self._is_behind_script and pace.may_follow(self._setting, passed_s, self._save_s)

    def finish(self, step: int) -> None:
        """Close, at the end of the run."""
        with self.guard():
            tell_runner(step=step)
            if self._rank == 0:
                self.saves.note_finished(step)
        self.close()

    def close(self) -> None:
        """Stop saving, and let a signal that was held back take its course."""
        self.is_on = False
        self.is_due = False
        with self.guard():
            tell_runner(saves_when_asked=False, is_busy=False)
            self._end_repeats()
        with self.guard():
            if self._signals:
                self._signals.let_through()
            self._pass_notice_on()

    def _end_repeats(self) -> None:
        if self._repeats_until_s:
            self._repeats_until_s = 0.0
            FILE_GUARD.ignore_errors_from(None)

    def _meet(self, *values: int) -> list[int]:
        """Return the largest of each value over all ranks."""
        import torch
        import torch.distributed as dist

        if not (dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1):
            return list(values)
        tensor = torch.tensor(values, dtype=torch.int32, device=self._device)
        dist.all_reduce(tensor, dist.ReduceOp.MAX)
        return list(tensor.tolist())

    def _after_save(self, step: int, trouble: str) -> None:
        with self.guard():
            self._saved_s = self._ours_s = self._met_s = time.monotonic()
            self._is_behind_script = False
            self._saved_step = step
            tell_runner(
                step=step,
                is_busy=False,
                trouble=trouble,
                **({} if trouble else {"saved_unix_s": time.time()}),
            )
            if self._rank == 0 and trouble and not self._trouble:
                say(f"step {step} could not be saved for gridctl ({trouble}); training continues")
            self._trouble = trouble
            if self._pauses:
                self._pause(step)

    def _pause(self, step: int) -> None:
        """Wait for the restart, or for this rank's own signal: a further step would be repeated."""
        flush_files()
        until_s = time.monotonic() + (0.0 if self._trouble else _PAUSE_S)
        while not self._notice and time.monotonic() < until_s:
            time.sleep(_POLL_S)
        self._is_asked = False
        self._pauses = False
        if self._notice and self._signals and not self._trouble:
            why = f"it has received {signal.Signals(self._notice).name}; step {step} is saved"
            say(f"rank {self._rank}: {why}")
            if self._notice != signal.SIGTERM and not self._signals.is_handled(self._notice):
                tell_runner(
                    leaving=why
                )  # a warning of the scheduler's, which the runner would take for a crash
                os._exit(EXIT_REQUEUE)
        self._pass_notice_on()

    # Signals.

    def _hold_signals(self) -> None:
        if threading.current_thread() is not threading.main_thread():
            return
        if self._signals is None:
            self._signals = _signals_of_process()
            self._signals.report_to(self._on_notice)
            signal.signal(SAVE_SIGNAL, self._on_request)
        if not self._notice:
            self._signals.hold()

    def _on_request(self, _number: int, _frame: object) -> None:
        self._is_asked = True

    def _on_notice(self, number: int) -> None:
        """Runs in another thread."""
        if self._notice:
            return
        self._notice = number
        patience_s = max(_PATIENCE_S, _PATIENCE_STEPS * self._step_s) + 2 * max(
            self._save_s, pace.expected_save_s(self._size_bytes)
        )
        timer = threading.Timer(patience_s, self._pass_notice_on)
        timer.daemon = True
        timer.start()

    def _pass_notice_on(self) -> None:
        number = self._notice
        self._notice = 0
        if number and self._signals:
            self._signals.pass_on(number)


@functools.lru_cache(maxsize=None)
def _signals_of_process() -> HeldSignals:
    return HeldSignals({signal.SIGTERM})


def _flush(folder: str) -> int:
    """Have a save's files reach the disk, since its predecessor is deleted next. Return their size."""
    size_bytes = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with open(os.path.join(parent, name), "rb") as file:
                os.fsync(file.fileno())
                size_bytes += os.fstat(file.fileno()).st_size
    return size_bytes
