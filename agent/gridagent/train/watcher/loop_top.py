"""Find a script's training loop, and call a function when the loop is back at its top after an update."""

import os
import sys
import threading
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any, NamedTuple

from gridagent.train.variables import interpreter
from gridagent.train.variables.bytecode import LoopBody, loop_around
from gridagent.train.variables.scopes import frames_from

#: The ids that Python has not set aside for debuggers, coverage tools, profilers and optimizers.
_FREE_TOOL_IDS = (4, 3)


class TracedByOthers(Exception):
    """A debugger or a coverage tool has the means that the watcher would need."""


class TrainingLoop(NamedTuple):
    """A `for` or a `while` of one function."""

    code: CodeType
    body: LoopBody

    @property
    def place(self) -> str:
        """Its file and line."""
        return f"{os.path.basename(self.code.co_filename)}:{self.body.line}"

    def frame_under(self, frame: FrameType | None) -> FrameType | None:
        """Return the frame that runs this loop, among a frame and its callers."""
        while frame is not None and frame.f_code is not self.code:
            frame = frame.f_back
        return frame if frame is not None and frame.f_lasti in self.body.offsets else None


def positions_under(frame: FrameType) -> dict[tuple[int, CodeType], int]:
    """Return the running instruction of a frame and of its callers, the innermost first."""
    return {(id(one), one.f_code): one.f_lasti for one in frames_from(frame)}


def find_loop(
    at_update: dict[tuple[int, CodeType], int], at_backward: dict[tuple[int, CodeType], int]
) -> TrainingLoop | None:
    """Return the innermost loop around an update and its backward pass, given `positions_under` of each."""
    for (number, code), offset in at_update.items():
        backward_offset = at_backward.get((number, code)) if at_backward else offset
        if backward_offset is not None and (body := loop_around(code, offset, backward_offset)):
            return TrainingLoop(code, body)
    return None


class LoopTop:
    """Calls `reached` with the loop's frame, in the thread that has called `expect`."""

    def __init__(self, loop: TrainingLoop, reached: Callable[[FrameType], None]) -> None:
        self._loop = loop
        self._reached = reached

    def expect(self, frame: FrameType) -> None:
        """Have the next arrival of this frame at the top reported. Raises `TracedByOthers`."""
        raise NotImplementedError

    def close(self) -> None:
        """Report no more."""
        raise NotImplementedError


class _MonitoredTop(LoopTop):
    """From Python 3.12 on. Only the first instruction of the loop is slowed down."""

    def __init__(self, loop: TrainingLoop, reached: Callable[[FrameType], None]) -> None:
        super().__init__(loop, reached)
        self._thread = 0  #: that is expected at the top
        self._monitoring: Any = vars(sys)["monitoring"]
        free = [number for number in _FREE_TOOL_IDS if self._monitoring.get_tool(number) is None]
        if not free:
            raise TracedByOthers
        self._tool = free[0]
        event = self._monitoring.events.INSTRUCTION
        self._monitoring.use_tool_id(self._tool, "gridagent")
        self._monitoring.register_callback(self._tool, event, self._on_instruction)
        self._monitoring.set_local_events(self._tool, loop.code, event)

    def expect(self, frame: FrameType) -> None:
        self._thread = threading.get_ident()

    def close(self) -> None:
        self._thread = 0
        if self._monitoring.get_tool(self._tool) == "gridagent":
            self._monitoring.set_local_events(self._tool, self._loop.code, 0)
            self._monitoring.free_tool_id(self._tool)

    def _on_instruction(self, _code: CodeType, offset: int) -> Any:
        if offset != self._loop.body.top:
            return self._monitoring.DISABLE
        if self._thread == threading.get_ident():
            self._thread = 0
            self._reached(sys._getframe(1))
        return None


class _TracedTop(LoopTop):
    """For Python 3.11. Tracing slows all of a thread's code, so it is on only from the update to the top."""

    def __init__(self, loop: TrainingLoop, reached: Callable[[FrameType], None]) -> None:
        super().__init__(loop, reached)
        os.register_at_fork(after_in_child=self.close)  # such as the workers of an evaluation

    def expect(self, frame: FrameType) -> None:
        if sys.gettrace() not in (None, _ignore_call):
            raise TracedByOthers
        frame.f_trace = self._on_event
        sys.settrace(_ignore_call)

    def close(self) -> None:
        if sys.gettrace() is _ignore_call:
            sys.settrace(None)

    def _on_event(self, frame: FrameType, event: str, _argument: Any) -> None:
        body = self._loop.body
        is_at_top = event == "line" and frame.f_lasti == body.top
        if not (is_at_top or event == "return" or frame.f_lasti not in body.offsets):
            return
        frame.f_trace = None
        self.close()
        try:
            if is_at_top:
                self._reached(frame)
        finally:
            # Python is about to write `f_locals` back, and would delete the variables that it lacks.
            interpreter.set_variables(frame, {})


def _ignore_call(_frame: FrameType, _event: str, _argument: Any) -> None:
    """Python calls a frame's own trace function only while its thread has one too."""


def watch_top(loop: TrainingLoop, reached: Callable[[FrameType], None]) -> LoopTop:
    """Return the kind of `LoopTop` that suits this Python. Raises `TracedByOthers`."""
    return (_MonitoredTop if sys.version_info >= (3, 12) else _TracedTop)(loop, reached)
