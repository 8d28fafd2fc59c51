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
        path: Where the real function is found, as MODULE:NAME.
        is_method: It belongs to a class, and so is bound to that class's objects.
    """

    def __init__(
        self, path: str, real: Callable[..., Any], wrapper: Callable[..., Any], *, is_method: bool
    ) -> None:
        functools.update_wrapper(self, real, updated=())
        self._is_method = is_method
        self._path = path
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
def standing_in(owner: type, name: str, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Give a class a `StandIn` for one of its methods, within the block."""
    real = getattr(owner, name)
    stand_in = StandIn(f"{owner.__module__}:{owner.__name__}.{name}", real, wrapper, is_method=True)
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
