"""`gridagent.train` at the level `restart`, where the real one cannot be loaded or has failed.

A script with a `Session` then trains as it would without one, and none of gridagent's other code runs in it.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist


class _OwnBackends:
    """What the backend "grid" stands for. It is looked up late: the script may still choose its GPUs."""

    def __get__(self, *_: object) -> str:
        return "cpu:gloo,cuda:nccl" if torch.cuda.is_available() and dist.is_nccl_available() else "gloo"


dist.Backend.GRID = _OwnBackends()  # type: ignore[attr-defined]  # `Backend(name)` reads this attribute


class SessionError(Exception):
    """Never raised here, like the other errors."""


class StateError(Exception):
    """See `SessionError`."""


class GroupError(Exception):
    """See `SessionError`."""


class StepAborted(BaseException):
    """See `SessionError`."""


def enable() -> None:
    """Do nothing: this level has no adapters."""


class Session:
    """Counts steps. The real `Session` documents the methods."""

    is_owner = True
    generation = 0

    def __init__(self, model: Any = None, /, **objects: Any) -> None:
        self._objects = objects if model is None else {"model": model, **objects}
        self.rank = int(os.environ.get("RANK", "0"))
        self.world_size = int(os.environ.get("WORLD_SIZE", "1"))
        self.ranks = [self.rank]
        self.step = 0
        self.micro = 0
        self._batches_taken = 0

    def epochs(self, stop: int, *, start: int = 0) -> Iterator[int]:
        yield from range(start, stop)

    def steps(self, stop: int) -> Iterator[int]:
        while self.step < stop:
            yield self.step

    def batches(self, loader: Any) -> Iterator[Any]:
        for batch in loader:
            self.micro = self._batches_taken
            self._batches_taken += 1
            yield batch

    @contextlib.contextmanager
    def attempt(self, *, end_step: bool = False) -> Iterator[None]:
        engine = self._objects.get("model")
        steps_before = getattr(engine, "global_steps", None)  # DeepSpeed's, which accumulates by itself
        yield
        if end_step and (steps_before is None or steps_before != getattr(engine, "global_steps", None)):
            self.end_step()

    def end_step(self, loss: Any = None, grad_norm: Any = None) -> None:
        self.step += 1
        self._batches_taken = 0

    def accumulation(self, at_full_size: int = 1) -> int:
        return at_full_size

    def shares(self, batch: Any, loader_of: Callable[[int], Any]) -> Iterator[Any]:
        yield batch

    def portion(self, micro_batches: Sequence[Any]) -> Iterator[tuple[Any, float]]:
        each, rest = divmod(len(micro_batches), self.world_size)
        first = self.rank * each + min(self.rank, rest)
        last = first + each if self.rank < rest else first + each - 1
        weight = self.world_size / len(micro_batches)
        replicas = [one for one in self._objects.values() if hasattr(one, "no_sync")]
        for index in range(first, last):
            with contextlib.ExitStack() as unreduced:
                for replica in replicas:
                    unreduced.enter_context(replica.no_sync())
                yield micro_batches[index], weight
        yield micro_batches[last], weight

    def on_takeover(self, callback: Callable[[], None]) -> None:
        pass

    def weigh(self, samples: int) -> None:
        pass

    def saved(self, path: str | os.PathLike[str], size_bytes: int | None = None) -> None:
        pass

    def close(self) -> dict[str, str]:
        return {}


class AccelerateSession(Session):
    """Ends a step whenever the accelerator's first optimizer has stepped."""

    def __init__(self, accelerator: Any, *, loader: Any = None, **objects: Any) -> None:
        super().__init__(**objects)
        for prepared in getattr(accelerator, "_optimizers", [])[:1]:
            prepared.optimizer.register_step_post_hook(lambda *_: Session.end_step(self))

    def end_step(self, loss: Any = None, grad_norm: Any = None) -> None:
        pass
