"""What the adapters of trainers share: a session, held-back callbacks, and the start of a new process."""

import contextlib
import functools
import inspect
import logging
import os
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

import torch.distributed as dist
from torch import nn

from gridagent.train.checkpoint import runs
from gridagent.train.collectives.fake_group import FakeGroup
from gridagent.train.collectives.group import ForwardingGroup
from gridagent.train.common.support import NOTICES, untested
from gridagent.train.common.wrapping import wrap, wrapped
from gridagent.train.data.resizing import Resizing
from gridagent.train.frameworks import start_hooks
from gridagent.train.injected import (
    FILE_GUARD,
    FRAMEWORK_SAVES,
    START_UP,
    exit_for_requeue,
    fall_back_to_callback,
    tell_runner,
    trainer_parts,
)
from gridagent.train.quorum.eligibility import refuse
from gridagent.train.rank.context import CONTEXT
from gridagent.train.session import Session
from gridagent.train.state import earlier
from gridagent.train.state.modules import unwrap
from gridagent.train.state.packing import SCALARS
from gridagent.train.state.rng import Rng
from gridagent.train.variables.bytecode import nested_codes
from gridagent.train.variables.process import TRACKERS, package_of
from gridagent.wire.levels import CHECKPOINT, LEVEL
from gridagent.wire.quorum import is_wanted

_log = logging.getLogger("gridagent.train")
_NO_GROUP = "the training is not distributed, so there is no process group"
_FOREIGN_GROUP = "the process group was created before gridagent was enabled, or uses neither gloo nor nccl"


class Restart(BaseException):
    """The rank's state was replaced, so the loop's local variables are stale: enter it again."""


def train_without_handover(why: str) -> None:
    """Say why the run that begins has no session, and have it take checkpoints if it can.

    After a run with a session, a new process would have to load checkpoints of two levels.
    """
    has_had_session = CONTEXT.session is not None or CONTEXT.link is not None or CONTEXT.last_run is not None
    if CONTEXT.waits_for_checkpoint and not has_had_session:
        exit_for_requeue(f"its state is in gridctl's checkpoint, which this run cannot load: {why}")
    if not (has_had_session or is_warming()):
        fall_back_to_callback(why)
    START_UP.end()
    NOTICES.warn_no_handover(why)


def warn_on_train(trainer_class: type, method: str, why: str) -> None:
    """Leave a framework unchanged, except for a warning when its training begins."""

    def warn(train: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        train_without_handover(why)
        return train(*args, **kwargs)

    wrap(trainer_class, method, warn)


def is_warming() -> bool:
    """Return whether this process runs the script without holding a rank."""
    session = CONTEXT.session
    if session is not None:
        return not session.runtime.is_owner
    return CONTEXT.is_catching_up or CONTEXT.registry.fake_group_factory is not None


def gets_state_from_gridctl() -> bool:
    """Return whether whatever this process loads now will be replaced by a rank's state."""
    return is_warming() or CONTEXT.waits_for_checkpoint


def is_lost(checkpoint: object) -> bool:
    """Return whether the script resumes from a path that has gone, and that this process can do without.

    The job may have rotated it away long ago. A process that gets its state from gridctl does not need it.
    """
    is_local = isinstance(checkpoint, str | os.PathLike) and ":" not in os.fspath(checkpoint)
    return gets_state_from_gridctl() and is_local and not os.path.exists(str(checkpoint))


def session_blocker() -> str:
    """Return why this process cannot have a session now; "" if it can."""
    if os.environ.get(FRAMEWORK_SAVES):
        return "an earlier training run has left the saves to the framework"
    if CONTEXT.session is not None and CONTEXT.session.is_adapted:
        return "an earlier training run of the script has not come to its end"
    if CONTEXT.session is not None:
        return "the script has its own Session"
    if CONTEXT.link is not None and CONTEXT.link.is_closed:
        return "a spare could not skip the script's earlier training run"
    if CONTEXT.last_run and CONTEXT.last_run.absent:
        return "the job has shrunk in an earlier training run"
    if dist.is_initialized():
        is_ours = isinstance(dist.group.WORLD, ForwardingGroup)
        return "" if is_ours else without_moves(_FOREIGN_GROUP)
    return without_moves(_NO_GROUP) if os.environ.get("WORLD_SIZE", "1") == "1" else _NO_GROUP


def without_moves(why: str) -> str:
    """Go on at the level `checkpoint`, if this process's launcher has levels. Otherwise return `why`."""
    if CONTEXT.is_live and (LEVEL not in os.environ or CONTEXT.spare):
        return why
    if CONTEXT.is_live:
        CONTEXT.level = os.environ[LEVEL] = CHECKPOINT
        tell_runner(why=why)
    return ""


def is_shadowing() -> bool:
    """Return whether this process computes a rank's steps beside it, for a proof."""
    session = CONTEXT.session
    return session is not None and not session.runtime.is_owner and session.proofs.is_replaying


def uses_tracker(callback: Any) -> bool:
    """Return whether a callback's code names a tracker or a client, whose calls cannot be held back."""
    functions = (f for kind in type(callback).__mro__ for f in vars(kind).values() if inspect.isfunction(f))
    for function in functions:
        for name in (
            name for code in (function.__code__, *nested_codes(function.__code__)) for name in code.co_names
        ):
            found = function.__globals__.get(name, name)
            origin = found.__name__ if inspect.ismodule(found) else getattr(found, "__module__", name)
            if package_of(origin) in (*TRACKERS, "subprocess") or str(origin).startswith(
                "torch.utils.tensorboard"
            ):
                return True
    return any(
        package_of(type(value).__module__) in TRACKERS for value in getattr(callback, "__dict__", {}).values()
    )


class Counters:
    """All numbers, flags and strings of several objects, as one registered object: a loop's position."""

    def __init__(self, objects: Mapping[str, Any], skip: Collection[str] = ()) -> None:
        self._objects, self._skip = objects, skip

    def state_dict(self) -> dict[str, dict[str, Any]]:
        return {
            name: {
                key: value
                for key, value in sorted(vars(owner).items())
                if (type(value) in SCALARS or isinstance(value, float)) and key not in self._skip
            }
            for name, owner in self._objects.items()
        }

    def load_state_dict(self, state: dict[str, dict[str, Any]]) -> None:
        for name, values in state.items():
            vars(self._objects[name]).update(values)


class _AdaptedSession(Session):
    is_adapted = True

    def __init__(self, resizing: Resizing, /, **objects: Any) -> None:
        self._resizing = resizing
        super().__init__(**objects)

    def _follow_script(self) -> None:
        trainer = self.state.variables.roots.get("trainer")
        self.state.checked_objects = trainer_parts.callbacks_of(trainer)
        self.state.variables.hooked = [
            *self.state.checked_objects.values(),
            *trainer_parts.hooked_in(trainer),
        ]
        self.state.data_sources = trainer_parts.data_of(trainer)
        super()._follow_script()

    def _make_resizing(self) -> Resizing:
        return self._resizing  # the framework has measured its loader already


class Run:
    """One training run of a framework. A subclass wraps the loop, and calls `end_step` and `close`."""

    def __init__(
        self, package: str, model: nn.Module, objects: Mapping[str, Any], *, step: int, resizing: Resizing
    ) -> None:
        """Make the session.

        Args:
            package: the framework, for the notice.
            model: with its DDP wrapper.
            objects: what `Session` gets beside the model: optimizers, the loop's position, and the trainer.
            step: steps done before this run, as the framework counts them.
            resizing: has adopted the loader and the accumulation, or knows why it could not.
        """
        if is_wanted(os.environ):
            refuse(package, "use Session in a loop of your own")
        self.session = session = _AdaptedSession(
            resizing, model=model, **objects, start_hooks=start_hooks.OBSERVED
        )
        tell_runner(framework=package)
        runs.join_later_run(session.state)
        self.muted = not session.is_owner  #: suppress side effects that the rank has already had
        self._is_started = session.is_owner
        session.state.earlier_entries |= {
            "modules": functools.partial(earlier.set_objects, dict(unwrap(model).named_modules())),
            "globals": lambda changed: earlier.set_globals(session.state.variables.objects(), changed),
        }
        session.attempts.adapter_repeats_step = True
        session.restored, session.starting = self._on_restore, self._take_over
        self._takeovers = session.takeovers
        self._wrapped = contextlib.ExitStack()
        doubt = session.runtime.untested = untested(package) or session.runtime.untested
        if session.is_owner:
            session.step = max(step, session.step)
        if session.is_owner and CONTEXT.is_live:
            NOTICES.enabled(package, f" on {dist.get_backend()}", session.rank, session.job, doubt)
        NOTICES.given |= not CONTEXT.is_live  # the launcher names the level

    def wrap(self, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
        """Wrap a method until the run is closed."""
        self._wrapped.enter_context(wrapped(owner, name, wrapper))

    def finish(self) -> None:
        """Note that the last step and what follows it are done."""
        self.session.attempts.stop()
        if self.session.resuming is not None:
            self.session.resuming.closing()
        self.unmute()

    def close(self) -> None:
        """End the session, and give the framework its own methods back."""
        self._wrapped.close()
        self.session.close()

    def end(self, outcome: Any = None) -> None:
        """Like `close`, but another run may follow. A new process gets `outcome` in place of this one."""
        self._wrapped.close()
        if not runs.has_ended():
            self.session.close()
            if not self.session.is_owner:  # what follows in the script would save its untrained model
                sys.exit("training has ended within this process's warm-up")
        self.session.end_run()
        if self.session.is_owner:
            runs.note_outcome(outcome)

    def end_in_error(self, error: Exception) -> None:
        """Like `end`, after an error on which the framework starts the training again.

        Raises `SkipRun` in a process that has met the error in its warm-up, as the job had before it.
        """
        if self.session.resuming is not None:
            self.session.resuming.wait_for_later_run()
        self.end({runs.ERROR: str(error)})

    @contextlib.contextmanager
    def without_effects(self) -> Iterator[None]:
        """Undo the random draws and changes of hooks that the rank has already run."""
        state = self.session.state
        rng, variables = Rng.read(state.generators), state.variables.capture(whole=True)
        yield
        state.variables.restore(variables)
        rng.put_back()

    def hold_back(self, callbacks: Iterable[Any]) -> None:
        """Note the script's callbacks that do not run in shadow steps."""
        if names := ", ".join(type(callback).__name__ for callback in callbacks):
            self.session.proofs.replaying.held_back = (
                f"a spare does not run {names}, since that reports to a tracker"
            )

    @contextlib.contextmanager
    def guarding_proof(self) -> Iterator[None]:
        """Enclose a call of callbacks. In shadow steps one may fail for want of a tracker or a checkpoint."""
        try:
            yield
        except Exception as error:
            if not is_shadowing():
                raise
            self.session.proofs.replaying.stop(
                f"a callback raised {type(error).__name__} on the spare: {error}"
            )

    def start_callbacks(self, *, reporting: bool) -> None:
        """In a new process: call the hooks with which a run begins, which were held back.

        `reporting`: those of the callbacks that save or report, which wait until it holds the rank.
        """

    def unmute(self) -> None:
        """Stop suppressing side effects."""
        if self.muted and self.session.is_owner:
            self.muted = False
            FILE_GUARD.release()

    def end_step(self, loss: Any) -> None:
        """End the step. Raises `Restart` if the rank's state was replaced meanwhile."""
        self.session.end_step(loss=loss)
        if self.session.takeovers != self._takeovers:
            raise Restart

    def was_restored(self) -> bool:
        """Return, once, whether the state was replaced, so that the code after a step must run."""
        restored, self._takeovers = self.session.takeovers != self._takeovers, self.session.takeovers
        return restored

    def _on_restore(self) -> None:
        if not (self._is_started or self.session.resuming):
            self._start(reporting=False)

    def _take_over(self) -> None:
        if not self._is_started:
            self._start(reporting=False)
        self._start(reporting=True)
        self.unmute()

    def _start(self, *, reporting: bool) -> None:
        self._is_started = True
        with start_hooks.undone(self.session.state), CONTEXT.registry.answering_locally(FakeGroup):
            try:
                self.start_callbacks(reporting=reporting)
            except Exception:  # the rank's own has started
                _log.exception("a callback failed to start on rank %s; training continues", self.session.rank)
