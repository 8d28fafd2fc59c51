"""Loop counters that move with a rank: `session.epochs(n)` and `session.steps(n)`.

A process takes over a rank in the middle of its own loops. These iterators then continue at the rank's
position, and the script's loop variables are set to it, since the rest of the loop's body may read them.
"""

import dis
import inspect
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from types import FrameType

from gridagent.train.errors import SessionError
from gridagent.train.variables.interpreter import set_variables, variables_of


@dataclass
class _Loop:
    """A running `for` statement of the script."""

    frame: FrameType | None
    variable: str
    line: int
    value: int = 0


class Loops:
    """The counted loops of one script. As a registered object it holds the epoch."""

    def __init__(self) -> None:
        self._epochs: _Loop | None = None
        self._steps: _Loop | None = None
        self._loaded: dict[str, int] | None = None
        self._aborted = False

    @property
    def counts_steps(self) -> bool:
        """Whether the script is inside `steps`."""
        return self._steps is not None

    def epochs(self, start: int, stop: int) -> Iterator[int]:
        """Yield `start` to `stop - 1`, continuing at the rank's epoch after a take-over."""
        if self._epochs is not None:
            raise SessionError("session.epochs() inside session.epochs(): only one loop can count the epochs")
        loop = self._epochs = _calling_loop()
        loop.value = start
        try:
            while loop.value < stop:
                yield loop.value
                loop.value, self._loaded = loop.value + 1, None
        finally:
            self._epochs = None

    def steps(self, step: Callable[[], int], stop: int) -> Iterator[int]:
        """Yield the index of each remaining step; that of an aborted step is yielded again."""
        loop = self._steps = _calling_loop()
        try:
            while step() < stop:
                loop.value, self._aborted = step(), False
                yield loop.value
                if step() == loop.value and not self._aborted:
                    raise SessionError(
                        f"step {loop.value} of session.steps() has not ended: call session.end_step() once in"
                        " each iteration of the loop"
                    )
        finally:
            self._steps = None

    def resume(self, step: int) -> None:
        """Set the loop variables as they were when the step before `step` had just ended.

        Call it beneath the script's frames, once the state has been replaced.
        """
        loaded, self._loaded, self._aborted = self._loaded, None, True
        if loaded and self._epochs:
            _assign(self._epochs, loaded["epoch"])
        if self._steps:
            _assign(self._steps, step - 1)

    def reassign(self) -> None:
        """Set the loop variables again, after the script's variables have gone back to the first step."""
        for loop in (self._epochs, self._steps):
            if loop and loop.frame:
                value, loop.value = loop.value, variables_of(loop.frame).get(loop.variable, loop.value)
                _assign(loop, value)

    def state_dict(self) -> dict[str, int]:
        loop = self._epochs
        return self._loaded or {"epoch": loop.value if loop else -1, "line": loop.line if loop else 0}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._loaded = None
        if (here := self.state_dict()["line"]) != state["line"]:
            raise SessionError(
                f"the rank is in the session.epochs() loop at line {state['line']}, but this process is in"
                f" the one at line {here} (0 means no loop): use one loop for all phases of the training"
            )
        self._loaded = state


def _frames() -> Iterator[FrameType]:
    """Yield the callers outside this package, the nearest first."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if not frame.f_globals.get("__name__", "").startswith("gridagent."):
            yield frame
        frame = frame.f_back


def _calling_loop() -> _Loop:
    """Find the `for` statement that asks for the next value, past generators such as tqdm's."""
    for frame in _frames():
        if frame.f_code.co_flags & inspect.CO_GENERATOR:
            continue
        code = (op for op in dis.get_instructions(frame.f_code) if op.offset >= frame.f_lasti)
        at, after, *_ = (op for op in [*code, None, None] if op is None or op.opname != "EXTENDED_ARG")
        if at and after and at.opname == "FOR_ITER" and after.opname.startswith("STORE_"):
            name = after.argval[0] if isinstance(after.argval, tuple) else after.argval
            return _Loop(frame, name, frame.f_lineno)
        return _Loop(None, "", 1)
    return _Loop(None, "", 1)


def _assign(loop: _Loop, value: int) -> None:
    """Set the loop's variable, also in the functions that it was passed to under the same name."""
    before, loop.value = loop.value, value
    for frame in _frames() if loop.frame and before != value else ():
        held = variables_of(frame)
        if type(held.get(loop.variable)) is int and held[loop.variable] == before:
            set_variables(frame, {loop.variable: value})
        if frame is loop.frame:
            return
