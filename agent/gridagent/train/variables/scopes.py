"""Variables that are no object's attributes: those of the script's frames, and a few of the process."""

import functools
import inspect
import os
import sys
from collections.abc import Mapping, Sequence
from itertools import chain, compress, dropwhile
from operator import attrgetter
from types import CodeType, FrameType
from typing import Any

from torch import Tensor

from gridagent.train.state.packing import SCALARS
from gridagent.train.variables import interpreter
from gridagent.train.variables.bytecode import Loop, Position, is_in_loop, position_in
from gridagent.train.variables.process import PROGRESS_BARS, is_script, package_of

#: How the name of a loop's iterator begins. No variable's name has a space.
LOOP = "for "

#: Their loops are moved by a session, or only pass items on.
_NO_LOOPS = ("gridagent", *PROGRESS_BARS)
_requires_grad = attrgetter("requires_grad")
_identity, _offset = attrgetter("f_code", "f_globals"), attrgetter("f_lasti")


class Scope:
    """Named values."""

    def read(self) -> dict[str, Any]:
        raise NotImplementedError

    def write(self, values: Mapping[str, Any]) -> None:
        raise NotImplementedError


class UnreadableLoop:
    """Takes the place of a loop's iterator in an interpreter whose frames cannot be read."""

    def __next__(self) -> None:
        raise StopIteration


def frame_slots(
    frame: FrameType, position: Position | None = None, *, loops_only: bool = False
) -> dict[str, Any]:
    """Return a frame's loops, and its variables except objects that it will not read again."""
    dead, loops = position or position_in(frame.f_code, frame.f_lasti)
    is_function = frame.f_code.co_flags & inspect.CO_OPTIMIZED and not loops_only
    found = interpreter.variables_of(frame) if is_function else {}
    for name in dead.intersection(found):
        if type(found[name]) not in SCALARS:
            del found[name]
    for loop in loops:
        iterator = interpreter.iterator_of(frame, loop) if interpreter.is_supported() else UnreadableLoop()
        name, line_name, line = _loop_names(frame.f_code.co_filename, loop)
        found[name], found[line_name] = iterator, line
    return found


@functools.cache
def _loop_names(file: str, loop: Loop) -> tuple[str, str, str]:
    name = f"{LOOP}{loop.number + 1}"
    return name, f"({name})", f"{os.path.basename(file)}:{loop.line}"


class Frame(Scope):
    """The running call of one of the script's functions, or of the script itself."""

    frame: FrameType | None = None
    position: Position | None = None

    def read(self) -> dict[str, Any]:
        return frame_slots(self.frame, self.position) if self.frame else {}

    def write(self, values: Mapping[str, Any]) -> None:
        assert self.frame is not None
        interpreter.set_variables(self.frame, values)


class Stack:
    """The script's frames beneath the caller, by names that are equal in all processes."""

    def __init__(self) -> None:
        self.are_inner_calls_over = False  #: so a rank that has left its `attempt` block need not be in them
        self.packages: set[str] = set()  #: installed, but they have the training loop
        self.dead: dict[int, frozenset[str]] = {}  #: by the id of a running module's globals
        self._frames: dict[str, Frame] = {}
        self._libraries: dict[int, dict[str, Any]] = {}  #: the globals of other modules, by id
        #: Where the frames were at the last `enter`, and what followed from that.
        self._way: list[int] = []
        self._identities: list[Any] = []  #: keeps the objects whose ids are in `_way`
        self._are_scripts: list[bool] = []
        self._offsets: list[int] | None = None
        self._scopes: list[Frame] = []
        self._found: dict[str, Any] = {}
        self._dead: dict[int, frozenset[str]] = {}

    def is_script(self, namespace: Mapping[str, Any]) -> bool:
        return is_script(namespace) or package_of(namespace.get("__name__")) in self.packages

    def adopt_caller(self) -> None:
        """Count the package that has called gridagent as the script, even if it is installed."""
        callers = (package_of(frame.f_globals.get("__name__")) for frame in _callers())
        self.packages.add(next(name for name in callers if name != "gridagent"))
        self._libraries = {}
        self._way = []

    def enter(self) -> dict[str, Any]:
        """Return the frames and their modules. Call `leave` afterwards: a frame holds a step's tensors."""
        callers = []
        frame: FrameType | None = sys._getframe(1)
        while frame is not None:
            callers.append(frame)
            frame = frame.f_back
        if (way := list(map(id, chain.from_iterable(map(_identity, callers))))) != self._way:
            self._judge(callers)
            self._way = way
        frames = list(compress(callers, self._are_scripts))
        if (offsets := list(map(_offset, frames))) != self._offsets:
            self._name(frames)
            self._offsets = offsets
        for scope, frame in zip(self._scopes, frames, strict=True):
            scope.frame = frame
        self.dead = self._dead
        return self._found

    def _judge(self, callers: list[FrameType]) -> None:
        self._way = []
        self._offsets = None
        self._identities = list(map(_identity, callers))
        self._are_scripts = []
        for frame in callers:
            namespace = frame.f_globals
            is_script_ = id(namespace) not in self._libraries and self.is_script(namespace)
            self._are_scripts.append(is_script_)
            if not is_script_:
                self._libraries[id(namespace)] = namespace
            if _is_first(frame):
                break

    def _name(self, frames: list[FrameType]) -> None:
        self._offsets = None
        self._scopes = []
        self._found = {}
        self._dead = {}
        for frame in reversed(frames):
            code, module = frame.f_code, str(frame.f_globals.get("__name__"))
            name = f"{code.co_qualname}()"
            while name in self._found:
                name += "'"
            self._found[name] = scope = self._frames.setdefault(name, Frame())
            scope.position = position_in(code, frame.f_lasti)
            if not code.co_flags & inspect.CO_OPTIMIZED:
                self._dead[id(frame.f_globals)] = scope.position.dead
            self._scopes.insert(0, scope)
            self._found.setdefault(module, frame.f_globals)

    def library_loops(self) -> list[str]:
        """Return the file and line of each loop of a library that has called the script back."""
        frames = dropwhile(lambda frame: not self.is_script(frame.f_globals), _callers())
        return [
            f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
            for frame in frames
            if not self.is_script(frame.f_globals)
            and package_of(frame.f_globals.get("__name__")) not in _NO_LOOPS
            if is_in_loop(frame.f_code, frame.f_lasti)
        ]

    def codes(self) -> list[CodeType]:
        """Return the code of the frames."""
        return [scope.frame.f_code for scope in self._frames.values() if scope.frame]

    def leave(self) -> None:
        self.dead = {}
        for scope in self._frames.values():
            scope.frame = None


def _callers() -> list[FrameType]:
    return frames_from(sys._getframe(1).f_back)  # the caller's own would hold this list, and never be freed


def frames_from(frame: FrameType | None) -> list[FrameType]:
    """Return a frame and its callers up to the script's first. A spare is launched differently."""
    found = []
    while frame is not None:
        found.append(frame)
        if _is_first(frame):
            break
        frame = frame.f_back
    return found


def _is_first(frame: FrameType) -> bool:
    return frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") == "__main__"


class WorkingDirectory(Scope):
    """Hydra, for one, changes into a folder that is named by the start time."""

    def __init__(self) -> None:
        self._path = ""

    def read(self) -> dict[str, Any]:
        try:
            path = os.getcwd()
        except OSError:  # it was deleted
            return {}
        self._path = self._path if path == self._path else path  # changes are found by identity
        return {"path": self._path}

    def write(self, values: Mapping[str, Any]) -> None:
        if os.path.isdir(values["path"]):
            os.chdir(values["path"])


class TrainedFlags(Scope):
    """Which of a registered module's parameters require a gradient."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters, self._flags = parameters, b""

    def read(self) -> dict[str, Any]:
        flags = bytes(map(_requires_grad, self._parameters))
        self._flags = self._flags if flags == self._flags else flags
        return {"flags": self._flags}

    def write(self, values: Mapping[str, Any]) -> None:
        for parameter, flag in zip(self._parameters, values["flags"], strict=True):
            if parameter.requires_grad != flag:
                parameter.requires_grad_(bool(flag))
