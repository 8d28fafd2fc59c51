"""Replace a library's methods, for good or for a while."""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

_ABSENT = object()


def wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace `owner.name(...)` by `wrapper(original, ...)`. For a class, `self` follows `original`."""
    setattr(owner, name, _calling(getattr(owner, name), wrapper))


def wrapped(owner: Any, name: str, wrapper: Callable[..., Any]) -> contextlib.AbstractContextManager[None]:
    """Like `wrap`, for the duration of a block."""
    return replaced(owner, name, _calling(getattr(owner, name), wrapper))


@contextlib.contextmanager
def replaced(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Replace an attribute for the duration of the block."""
    own = vars(owner).get(name, _ABSENT)
    setattr(owner, name, value)
    try:
        yield
    finally:
        if own is not _ABSENT:
            setattr(owner, name, own)
        elif name in vars(owner):
            delattr(owner, name)


def _calling(original: Callable[..., Any], wrapper: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def call(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    call.__module__ = __name__  # so that a plan does not take it for the script's
    return call
