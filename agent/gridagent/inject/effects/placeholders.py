"""What a script gets from a call that was left out."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from gridagent.inject.effects.guard import EFFECT_GUARD


class _Nothing(str):
    """An empty text, as is each of its attributes and results: `log_artifact(...).wait().name` works."""

    __slots__ = ()

    def __getattr__(self, name: str) -> _Nothing:
        if name.startswith("__"):
            raise AttributeError(name)
        return self

    def __call__(self, *_args: Any, **_kwargs: Any) -> _Nothing:
        return self

    def __reduce__(self) -> tuple[type[str], tuple[()]]:
        """The script's own checkpoints must load without gridagent."""
        return str, ()


NOTHING = _Nothing()


def drop(real: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Make the call, unless effects are held."""
    return NOTHING if EFFECT_GUARD.held else real(*args, **kwargs)


def is_name_of_nothing(name: str) -> bool:
    """Return whether a stored class name is that of `NOTHING`, in whichever module a release has had it."""
    return name.startswith("gridagent") and name.endswith((":_Nothing", "._Nothing"))
