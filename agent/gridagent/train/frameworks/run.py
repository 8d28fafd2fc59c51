"""What the adapters of trainers share: a session, held-back callbacks, and the start of a new process."""

import contextlib
import functools
import logging
import os
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import torch.distributed as dist
from torch import nn

from gridagent.train.collectives.fake_group import FakeGroup
from gridagent.train.collectives.group import ForwardingGroup
from gridagent.train.context import CONTEXT
from gridagent.train.data.loaders import generators_of
from gridagent.train.frameworks import start_hooks
from gridagent.train.frameworks.object_state import ObjectState, is_user_defined
from gridagent.train.frameworks.support import NOTICES, version_of
from gridagent.train.frameworks.variables import Unmoved, Variables
from gridagent.train.output_guard import OUTPUTS
from gridagent.train.quorum.eligibility import refuse
from gridagent.train.session import Session
from gridagent.train.state.attributes import unwrap
from gridagent.train.state.instances import instances
from gridagent.train.state.rng import Rng
from gridagent.train.unsupported import unsupported
from gridagent.wire.quorum import is_wanted

_log = logging.getLogger("gridagent.train")


class Restart(BaseException):
    """The rank's state was replaced, so the loop's local variables are stale: enter it again."""


def wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace `owner.name(...)` by `wrapper(original, ...)`. For a class, `self` follows `original`."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def call(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    call.__module__ = __name__  # so that a plan does not take it for the script's
    setattr(owner, name, call)


def warn_on_train(trainer_class: type, method: str, why: str) -> None:
    """Leave a framework unchanged, except for a warning when its training begins."""

    def warn(train: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        NOTICES.warn_no_handover(why)
        return train(*args, **kwargs)

    wrap(trainer_class, method, warn)


def is_warming() -> bool:
    """Return whether this process runs the script without holding a rank."""
    session = CONTEXT.session
    return not session.is_owner if session else CONTEXT.registry.fake_group_factory is not None


def session_blocker() -> str:
    """Return why this process cannot have a session now; "" if it can."""
    if CONTEXT.session is not None:
        return "the script has its own Session"
    if Run.count:
        return "only a script's first training run is supported, since a spare starts at the first line"
    if not dist.is_initialized():
        return "the training is not distributed, so there is no process group"
    if not isinstance(dist.group.WORLD, ForwardingGroup):
        return "the process group was created before gridagent was enabled, or uses neither gloo nor nccl"
    return unsupported()


class Run:
    """One training run of a framework. A subclass wraps the loop and calls `begin`, `end_step`, `close`."""

    count = 0  #: runs of this process so far

    def __init__(
        self,
        package: str,
        model: nn.Module,
        objects: Mapping[str, Any],
        *,
        callbacks: ObjectState,
        step: int,
        module_internals: Collection[str] = (),
        holders: Mapping[str, Any] | None = None,
    ) -> None:
        """Make the session.

        Args:
            package: the framework, for the notice.
            model: with its DDP wrapper.
            objects: what `Session` gets beside the model and the callbacks.
            callbacks: their state. A new process gets it after it has started them.
            step: steps done before this run.
            module_internals: attributes that the framework keeps on modules, and that need not move.
            holders: objects of the script that hold data besides their state, by name.
        """
        if is_wanted(os.environ):
            refuse(package, "use Session in a loop of your own")
        Run.count += 1
        self.muted = False  #: suppress side effects that the rank has already had
        self._callbacks = callbacks
        known = {id(part) for part in (*model.modules(), *model.parameters(), *model.buffers())}
        callbacks.known |= known.union(id(value) for value in objects.values() if value is not None)
        own = {path: part for path, part in unwrap(model).named_modules() if self.keeps_state(part)}
        modules = ObjectState(own, known=callbacks.known, skip=module_internals)
        states = [callbacks, *(value for value in objects.values() if isinstance(value, ObjectState))]
        owners = [*(owner for state in states for owner in state.owners()), *own.values()]
        # A loader's generators move with its position.
        loaders = generators_of(instances("torch.utils.data", "DataLoader")).values()
        known = callbacks.known.union(map(id, (*owners, *loaders, *(holders or {}).values())))
        self._globals = Variables([*owners, *model.modules()], known, holders)
        generators = self._globals.generators()
        self._globals.known.update(map(id, generators.values()))
        self.session = session = Session(
            model=model,
            **objects,
            **generators,
            modules=modules,
            callbacks=callbacks,
            globals=self._globals,
            start_hooks=start_hooks.OBSERVED,
        )
        self._states, self._modules = [*states, self._globals], modules
        self._unmoved: Unmoved | None = None
        session.unverified = lambda: self._unmoved.changed() if self._unmoved else []

        def covered() -> set[str]:
            internals = [(path, key) for path, _ in unwrap(model).named_modules() for key in module_internals]
            places = (*modules.covered(), *self._globals.covered(), *internals)
            return {f"model/{f'{path}.{key}'.lstrip('.')}" for path, key in places}

        session.state.moved_otherwise = covered
        session.attempts.restarts = True
        session.starting = self._take_over
        self._takeovers = session.takeovers
        callbacks.deferred = self._globals.deferred = self.muted = not session.is_owner
        if session.is_owner:
            session.step = step
            place = f"rank {session.rank} of {session.job}"
            NOTICES.show(
                f"handover enabled for {package} {version_of(package)} on {dist.get_backend()}:"
                f" {place} can move"
            )

    def keeps_state(self, module: nn.Module) -> bool:
        """Return whether this module might keep lists or tensors besides its parameters and buffers."""
        return any(map(is_user_defined, type(module).__mro__))

    def training_loaders(self) -> list[Any]:
        """Return the loaders whose collators and data sets are to be watched."""
        return []

    @contextlib.contextmanager
    def without_effects(self) -> Iterator[None]:
        """Undo the random draws and attribute changes of hooks that the rank has already run."""
        rng = Rng.read(self.session.state.generators)
        with self._modules.unchanged(), self._globals.unchanged():
            yield
        rng.put_back()

    def start_callbacks(self) -> None:
        """In a new process: call the hooks with which a run begins, which were held back."""

    def unmute(self) -> None:
        """Stop suppressing side effects."""
        if self.muted and self.session.is_owner:
            self.muted = False
            OUTPUTS.release()

    def end_step(self, loss: Any) -> None:
        """End the step. Raises `Restart` if the rank's state was replaced meanwhile."""
        if self._unmoved is None and self.session.is_owner:  # a spare repeats what the first step sets up
            self._unmoved = Unmoved(self._states, self._globals.known, self.training_loaders())
            self._unmoved.record_baseline()
        self.session.end_step(loss=loss)
        if self.session.takeovers != self._takeovers:
            raise Restart

    def was_restored(self) -> bool:
        """Return, once, whether the state was replaced, so that the code after a step must run."""
        restored, self._takeovers = self.session.takeovers != self._takeovers, self.session.takeovers
        return restored

    def _take_over(self) -> None:
        try:
            with start_hooks.undone(self.session.state), _local_collectives():
                self.start_callbacks()
        except Exception:  # this process already holds the rank
            _log.exception("a callback failed to start on rank %s; training continues", self.session.rank)
        self._callbacks.apply()
        self._globals.apply()
        if not self.session.runtime.repeats_effects:
            self.unmute()


@contextlib.contextmanager
def _local_collectives() -> Iterator[None]:
    """Temporarily answer collectives locally: the other ranks completed them long ago."""
    registry = CONTEXT.registry
    real = {group: group.inner for group in registry.groups()}
    registry.fake_group_factory = FakeGroup
    for group in real:
        group.inner = FakeGroup(group.rank(), group.size())
    try:
        yield
    finally:
        registry.fake_group_factory = None
        for group, inner in real.items():
            group.inner = inner
