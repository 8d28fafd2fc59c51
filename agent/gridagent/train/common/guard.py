"""Keep an error in gridagent's own work from reaching the script."""

import contextlib
import inspect
import itertools
import logging
import traceback
from collections.abc import Callable
from types import FrameType, TracebackType

from gridagent.train.common import trace
from gridagent.train.errors import SessionError

_log = logging.getLogger("gridagent.train")


class ErrorBoundary:
    """A context manager around one kind of our work, such as snapshots. An error ends only the block.

    These pass: `SessionError`, which is about a misuse; what the script's signal handlers raise; and all that
    is no `Exception`, such as `StepAborted`. No guarded block may leave out a collective that others await.

    Args:
        work: the subject of "... has failed".
        on_error: gets the text of each error, to turn the work off or to report it as failing.
        logs: log the first error. Otherwise `on_error` does.
    """

    def __init__(
        self, work: str, on_error: Callable[[str], object] | None = None, *, logs: bool = True
    ) -> None:
        self.failure = ""  #: the first error, as a sentence
        self._work = work
        self._on_error = on_error
        self._logs = logs

    def around(self, work: Callable[[], object]) -> Callable[..., None]:
        """Return a hook that ignores its arguments, and does `work` within this guard."""

        def hook(*_: object) -> None:
            with self:
                work()

        return hook

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, stack: TracebackType | None) -> bool:
        if not isinstance(error, Exception) or isinstance(error, SessionError) or _is_from_handler(stack):
            return False
        text = _text_of(error)
        if not self.failure:
            self.failure = f"{self._work} has failed with {type(error).__name__}: {text}"
            if self._logs:  # without a traceback, which readers of the log would take for a crash
                _log.warning("gridagent's %s; training continues", self.failure)
            trace.debug("%s", self.failure, exc_info=True)
        if self._on_error is not None:
            with contextlib.suppress(Exception):
                self._on_error(text)
        return True


def _text_of(error: Exception) -> str:
    with contextlib.suppress(Exception):  # the `__str__` of a script's own class
        if text := str(error):
            return text
    return type(error).__name__


def _is_from_handler(stack: TracebackType | None) -> bool:
    """Return whether a signal's handler has raised the error. Python runs those amid any code."""
    frames = (frame for frame, _ in traceback.walk_tb(stack))
    return any(_is_handler(frame, caller) for caller, frame in itertools.pairwise(frames))


def _is_handler(frame: FrameType, caller: FrameType) -> bool:
    """A handler is known by its arguments: a number, and then the frame that it has interrupted."""
    found = inspect.getargvalues(frame)
    arguments = [found.locals.get(name) for name in found.args]
    if found.varargs and type(more := found.locals.get(found.varargs)) is tuple:
        arguments += more
    return any(isinstance(first, int) and second is caller for first, second in itertools.pairwise(arguments))
