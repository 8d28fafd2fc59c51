"""Replace a function of Python's for a while, so that a script can still use it in every way."""

from __future__ import annotations

import contextlib
import functools
import pkgutil
import sys
import types
from collections.abc import Callable, Iterator
from typing import Any


class StandIn:
    """Calls `wrapper(real, ...)`. It can be pickled, as for a pool of processes, and is then the real one.

    Args:
        owner: The module or class that has the real function.
        name: Its name there.
    """

    def __init__(self, owner: Any, name: str, real: Callable[..., Any], wrapper: Callable[..., Any]) -> None:
        functools.update_wrapper(self, real, updated=())
        self._is_method = isinstance(owner, type)
        self._path = (
            f"{owner.__module__}:{owner.__name__}.{name}" if self._is_method else f"{owner.__name__}:{name}"
        )
        self._real = real
        self._wrapper = wrapper

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._wrapper(self._real, *args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        """Have the real function's attributes, such as `shutil.rmtree.avoids_symlink_attacks`."""
        return getattr(self._real, name)

    def __get__(self, instance: object, _kind: object = None) -> Any:
        return types.MethodType(self, instance) if self._is_method and instance is not None else self

    def __reduce__(self) -> tuple[Callable[[str], Any], tuple[str]]:
        return pkgutil.resolve_name, (self._path,)


@contextlib.contextmanager
def standing_in(owner: Any, name: str, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Give a module or a class a `StandIn` for one of its functions, within the block."""
    real = getattr(owner, name)
    stand_in = StandIn(owner, name, real, wrapper)
    setattr(owner, name, stand_in)
    try:
        yield
    finally:
        if vars(owner).get(name) is stand_in:  # or else somebody has wrapped it again
            setattr(owner, name, real)


def calling_frame(passes_on: Callable[[str], bool]) -> types.FrameType:
    """Return the innermost frame whose module does not just pass a call on; or else the outermost."""
    frame = sys._getframe(1)
    while frame.f_back and passes_on(frame.f_globals.get("__name__") or ""):
        frame = frame.f_back
    return frame


def is_injected(module: str) -> bool:
    """Return whether a module's name is of this package."""
    return module.startswith("gridagent.inject.")
