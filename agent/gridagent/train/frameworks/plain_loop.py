"""Wait for a script's first update, find its loop, and end a step whenever that is back at its top.

The watcher is only ever a guest. Whatever goes wrong here, the script trains on, and the job is restarted
from the script's own checkpoints.
"""

import atexit
import contextlib
import os
import sys
import threading
import time
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.data import DataLoader

from gridagent.runner.reports import RUNNER_SOCKET
from gridagent.train.collectives import no_compile
from gridagent.train.common.guard import ErrorBoundary
from gridagent.train.common.support import NOTICES
from gridagent.train.common.wrapping import wrap, wrapped
from gridagent.train.errors import SessionError
from gridagent.train.frameworks.run import is_warming, session_blocker
from gridagent.train.injected import (
    FILE_GUARD,
    FRAMEWORK_SAVES,
    START_UP,
    FilePhase,
    exit_for_requeue,
    say,
    tell_runner,
)
from gridagent.train.rank.context import CONTEXT
from gridagent.train.variables import interpreter
from gridagent.train.watcher import loop_top
from gridagent.train.watcher.loop_session import SKIPPED_MAX, LoopSession, Refusal
from gridagent.train.watcher.loop_top import LoopTop, TracedByOthers, TrainingLoop
from gridagent.train.watcher.passes import LoaderWatch
from gridagent.wire.rehearsal import FOLDER_VARIABLE

#: A script that has computed gradients so often, and for so long, has no update that the watcher can see.
_BACKWARDS_MAX, _BACKWARDS_S = 256, 30.0


@no_compile.untraced
class LoopWatcher:
    """One per process."""

    def __init__(self) -> None:
        self._is_on = True
        self._guard = ErrorBoundary("watch of the loop", self._give_up, logs=False)
        self._loaders = LoaderWatch()
        self._patches = contextlib.ExitStack()
        self._at_backward: dict[tuple[int, CodeType], int] = {}
        self._loss: torch.Tensor | None = None  #: of the last backward pass since the last top
        self._backwards = 0
        self._first_backward_s = 0.0
        self._loop: TrainingLoop | None = None
        self._top: LoopTop | None = None
        self._session: LoopSession | None = None
        self._stepped: dict[int, Optimizer] = {}  #: since the last top, by id
        self._updates_outside = 0  #: of the loop, since then
        self._pid = os.getpid()
        self._thread = threading.get_ident()

    def install(self) -> None:
        """Begin to watch. Call it in the training thread, before the script makes its loaders' iterators."""
        no_compile.install()
        wrap(DataLoader, "__iter__", self._iterate)
        self._patches.enter_context(wrapped(torch.autograd, "backward", self._backward))
        register_optimizer_step_pre_hook(self._before_update)  # it stays, since a hook cannot remove itself

    def _iterate(self, open_pass: Callable[[Any], Any], loader: Any) -> Any:
        if self._is_on and self._has_other_protection():
            self._stop()
        return self._loaders.iterate(open_pass, loader)

    def _has_other_protection(self) -> bool:
        """Return whether the script has a `Session`, or a trainer with an adapter."""
        has_trainer = NOTICES.is_trainer_at_work or os.environ.get(FRAMEWORK_SAVES)
        return self._loop is None and bool(has_trainer or CONTEXT.session or CONTEXT.last_run)

    def _backward(self, backward: Callable[..., None], tensors: Any, *args: Any, **kwargs: Any) -> None:
        if self._loop is None and self._is_on and threading.get_ident() == self._thread:
            self._at_backward = loop_top.positions_under(sys._getframe())
            self._backwards += 1
            self._first_backward_s = self._first_backward_s or time.monotonic()
            is_long = time.monotonic() > self._first_backward_s + _BACKWARDS_S
            if self._backwards > _BACKWARDS_MAX and is_long and not self._has_other_protection():
                self._give_up("the script calls no uncompiled step() of a torch optimizer")
        backward(tensors, *args, **kwargs)
        # Models that are updated in turns, as in a GAN, have no one loss whose rise would be a fault.
        is_loss = type(tensors) is torch.Tensor and not tensors.ndim and not self._stepped
        self._loss = tensors.detach() if is_loss else None

    def _before_update(self, optimizer: Optimizer, *_: Any) -> None:
        if not self._is_on or torch.compiler.is_compiling() or os.getpid() != self._pid:
            return
        with self._guard:
            try:
                self._note_update(optimizer, sys._getframe(1))
            except TracedByOthers:
                self._give_up("a debugger or a coverage tool traces the script")
            except Refusal as refusal:
                self._give_up(str(refusal))

    def _note_update(self, optimizer: Optimizer, caller: FrameType) -> None:
        if self._loop is None and not self._find_loop(caller):
            return
        assert self._loop is not None
        assert self._top is not None
        self._stepped[id(optimizer)] = optimizer
        if frame := self._loop.frame_under(caller):
            self._top.expect(frame)
            return
        self._updates_outside += 1
        if self._updates_outside > SKIPPED_MAX:
            raise Refusal(f"the script goes on training outside of the loop at {self._loop.place}")

    def _find_loop(self, caller: FrameType) -> bool:
        if self._has_other_protection():
            self._stop()
            return False
        if not self._backwards and _is_called_by_torch(caller):  # to give an optimizer a state to load into
            return False
        NOTICES.given = True
        START_UP.reaches_training()
        if self._awaits_state():
            START_UP.hand_over()  # else the guard of the job's files would end with this update
            FILE_GUARD.enter(FilePhase.WARM_UP)
            atexit.register(self._end_in_warm_up)
        if not interpreter.is_supported():
            raise Refusal(f"gridagent cannot read the loops of Python {sys.version.split()[0]}")
        if threading.get_ident() != self._thread:
            raise Refusal("the script trains in another thread than its first")
        if why := session_blocker():
            raise Refusal(why)
        self._loop = loop_top.find_loop(loop_top.positions_under(caller), self._at_backward)
        self._at_backward = {}
        if self._loop is None:
            raise Refusal("no loop encloses both backward() and the optimizer's step()")
        self._top = loop_top.watch_top(self._loop, self._at_top)
        return True

    def _at_top(self, frame: FrameType) -> None:
        stepped, self._stepped = list(self._stepped.values()), {}
        loss, self._loss = self._loss, None
        self._updates_outside = 0
        if not self._is_on:
            return
        assert self._loop is not None
        with self._guard:
            try:
                if self._session is None:
                    self._session = LoopSession(self._loop.place, stepped, self._loaders)
                self._session.iteration_ended(frame, stepped, loss)
            except (Refusal, SessionError) as refusal:
                self._give_up(str(refusal))

    def _give_up(self, why: str) -> None:
        if not self._is_on:
            return
        self._stop()
        NOTICES.given = True
        if self._awaits_state():
            exit_for_requeue(f"its state is in gridctl's checkpoint, which this process cannot load: {why}")
        refusal = f"its loop cannot be saved, since {why}"
        if FOLDER_VARIABLE in os.environ:  # a rehearsal has nothing left to try
            sys.exit(f"gridagent: {refusal}")
        tell_runner(refusal=refusal)
        if RUNNER_SOCKET not in os.environ:  # else the launcher says it
            say(refusal)
        if (session := CONTEXT.session) is not None:
            with ErrorBoundary("end of the loop's session"):
                session.tell_others(why)
                session.withdraw()

    def _stop(self) -> None:
        self._is_on = self._loaders.is_on = False
        self._stepped = {}
        self._patches.close()
        if self._top is not None:
            self._top.close()

    def _awaits_state(self) -> bool:
        """Return whether all that this process computes now will be replaced by a rank's state."""
        if self._session is not None:
            return not self._session.runtime.is_owner
        return is_warming() or CONTEXT.waits_for_checkpoint

    def _end_in_warm_up(self) -> None:
        """Its status must not say that the job has finished."""
        if (
            self._is_on
            and os.getpid() == self._pid
            and self._awaits_state()
            and not hasattr(sys, "last_value")
        ):
            exit_for_requeue("the script has ended within the few steps that a new process needs to warm up")


def _is_called_by_torch(step: FrameType) -> bool:
    caller = step.f_back
    return caller is not None and str(caller.f_globals.get("__name__")).startswith("torch.distributed.")
