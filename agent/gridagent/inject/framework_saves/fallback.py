"""Leave a run's saves to its framework, when an adapter cannot serve that run.

That shows only once the run has begun. So beside an adapter, each run has its callback ready, but not
attached.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Iterator
from typing import TypeVar

from gridagent.inject.constants import CHECKPOINT, FRAMEWORK_SAVES, LEVEL, RESUME, SAVES_FOLDER
from gridagent.inject.framework_saves.saves import RunSaves, has_saves
from gridagent.inject.framework_saves.saving import Unprotected, begin_run, give_up
from gridagent.inject.framework_saves.shield import changed
from gridagent.inject.levels import choosing
from gridagent.inject.report import exit_for_requeue, one_line, say, tell_runner
from gridagent.inject.resume.resume_check import ResumeCheck
from gridagent.inject.start_up import START_UP

_Resumed = TypeVar("_Resumed")
_attachers: list[Callable[[], bool]] = []  #: of the runs that are under way, the innermost last


def _has_adapter() -> bool:
    """Return whether the adapters come first in this process."""
    return not os.environ.get(FRAMEWORK_SAVES)


@contextlib.contextmanager
def with_callback(
    output: str,
    check: Callable[[], None],
    resume: Callable[[RunSaves, bool], _Resumed],
    attach: Callable[[RunSaves, _Resumed | None], None],
    start_hooks: tuple[object, str],
    make_check: Callable[[RunSaves], ResumeCheck],
) -> Iterator[None]:
    """Enclose a run, and attach its callback: at once, or beside an adapter only if the run steps down.

    Args:
        output: The run's folder.
        check: Raises `Unprotected` if gridctl must neither save nor resume this run.
        resume: Has the run resume from the newest of these saves. Is told whether it is the process's first.
        attach: Attaches the callback, which gets what `resume` has returned.
        start_hooks: The object and its method that call the last hooks before the first step.
        make_check: Returns the run's check. It is called once `resume` has been.
    """

    @functools.lru_cache(maxsize=None)
    def begin() -> tuple[RunSaves, bool]:
        check()
        return begin_run(output)

    def try_to_attach(*, may_resume: bool = False) -> bool:
        try:
            saves, is_first_run = begin()
            attach(saves, resume(saves, is_first_run) if may_resume else None)
        except Exception as error:
            give_up(error)
            return False
        return True

    START_UP.reaches_training(output)
    waits_for_checkpoint = os.environ.get(RESUME) == "1"
    if not _has_adapter():
        if waits_for_checkpoint:
            exit_for_requeue("its state is in gridctl's checkpoint, and this Python cannot load gridagent")
        # A run that is left to the script stays watched, in case that it begins again.
        is_left_to_script = not try_to_attach(may_resume=True) or begin()[0].why_left_to_script()
        stays_watched = is_left_to_script and START_UP.is_watched
        guard = contextlib.nullcontext() if stays_watched else _guarding_start_hooks(*start_hooks)
        with guard, _checking(output, make_check, *start_hooks):
            yield
        return
    try:
        saves, is_first_run = begin()
        # gridctl may have no checkpoint yet, or no room for one. The script's own is then the newest state.
        continues = START_UP.take_continuation() and not waits_for_checkpoint
        if continues and not has_saves(os.environ[SAVES_FOLDER]):
            resume(saves, is_first_run)
    except Unprotected:
        pass  # the adapter may serve the run all the same
    except Exception as error:  # the script then begins as it would without gridctl
        say(f"cannot resume from the script's checkpoint: {one_line(error)}")
    _attachers.append(try_to_attach)
    try:
        guard = contextlib.nullcontext() if waits_for_checkpoint else _guarding_start_hooks(*start_hooks)
        with guard, _checking(output, make_check, *start_hooks):
            yield
    finally:
        _attachers.pop()


@contextlib.contextmanager
def _checking(
    output: str, make_check: Callable[[RunSaves], ResumeCheck], owner: object, name: str
) -> Iterator[None]:
    """Have the run's resume checked after its start hooks. A spare gets its state from a rank."""
    folder = os.environ.get(SAVES_FOLDER, "")
    call_hooks = getattr(owner, name, None)
    if not (call_hooks and os.access(folder, os.W_OK)):
        yield
        return
    check = make_check(RunSaves(folder, output))
    if os.environ.get("GRIDAGENT_ROLE") == "spare":
        check.resumed_path = ""
        check.may_choose_path = False

    def call_and_check(*args: object, **kwargs: object) -> object:
        result = call_hooks(*args, **kwargs)
        check.after_start()
        return result

    with check.running(), changed(owner, **{name: call_and_check}):
        yield


@contextlib.contextmanager
def _guarding_start_hooks(owner: object, name: str) -> Iterator[None]:
    """End the guard of the start-up. In a run that resumes, it also covers the hooks that open logs."""
    call_hooks = getattr(owner, name, None)
    if not (START_UP.is_resuming and call_hooks):
        START_UP.end_resuming()
        yield
        return

    def call_and_end_guard(*args: object, **kwargs: object) -> object:
        result = call_hooks(*args, **kwargs)
        if START_UP.is_resuming:
            START_UP.end_resuming()
        return result

    try:
        with changed(owner, **{name: call_and_end_guard}):
            yield
    finally:
        if START_UP.is_resuming:
            START_UP.end_resuming()


def fall_back_to_callback(why: str) -> None:
    """Have the run take checkpoints through its callback, if that can serve it.

    The process stays without an adapter, and so do the job's later processes: they must load these saves.
    """
    if not (_attachers and _has_adapter() and _attachers[-1]()):
        return
    os.environ[LEVEL] = CHECKPOINT
    os.environ[FRAMEWORK_SAVES] = "1"
    choosing.rule_out_adapter(why)
    tell_runner(why=why)
