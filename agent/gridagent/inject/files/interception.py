"""Replace the functions through which Python code reaches files. No other module of the guards patches any.

A guard enters a phase with a handler for each kind of `Call`. A function is replaced only while some phase
has a rule for what it does. A handler is called as `handler(proceed, *args, **kwargs)`, where `proceed` is
the next phase's handler or the function itself.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import importlib
import pathlib
import sys
import threading
import types
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from gridagent.inject.files.rules import RULES, Action, FilePhase, Operation
from gridagent.inject.patching import StandIn

if TYPE_CHECKING:
    Handlers = Mapping["Call", Callable[..., Any]]


class Call(enum.Enum):
    """A group of functions that one handler serves."""

    OPEN = enum.auto()
    OPEN_DESCRIPTOR = enum.auto()
    TRUNCATE = enum.auto()
    MOVE = enum.auto()
    MOVE_TREE = enum.auto()  #: may move into a folder, and then calls a `MOVE`
    REMOVE = enum.auto()
    REMOVE_TREE = enum.auto()
    MKDIR = enum.auto()
    LINK = enum.auto()
    TORCH_SAVE = enum.auto()
    SAFETENSORS_SAVE = enum.auto()
    SAFETENSORS_OPEN = enum.auto()
    SYSTEM = enum.auto()
    POPEN = enum.auto()
    EXISTS = enum.auto()  #: may be asked about a folder
    SEARCH = enum.auto()  #: returns a bool or a list
    SEARCH_LAZILY = enum.auto()
    SEARCH_FOLDER = enum.auto()  #: likewise, as a method of the folder
    LISTDIR = enum.auto()
    SCANDIR = enum.auto()


#: For each call: its operations, and its functions as MODULE:NAME. tarfile and bz2 have bound `open` at their
#: import, and each module of safetensors its native functions.
_CALLS = {
    Call.OPEN: ("READ WRITE CREATE SCRATCH", "builtins:open io:open tarfile:bltn_open bz2:_builtin_open"),
    Call.OPEN_DESCRIPTOR: ("WRITE SCRATCH", "os:open"),
    Call.TRUNCATE: ("WRITE", "os:truncate"),
    Call.MOVE: ("REMOVE WRITE", "os:rename os:replace"),
    Call.MOVE_TREE: ("REMOVE WRITE", "shutil:move"),
    Call.REMOVE: ("REMOVE", "os:remove os:unlink os:rmdir"),
    Call.REMOVE_TREE: ("REMOVE", "shutil:rmtree"),
    Call.MKDIR: ("MKDIR", "os:mkdir"),
    Call.LINK: ("SCRATCH", "os:symlink os:link"),
    Call.TORCH_SAVE: ("WRITE CREATE SAVE", "torch:save"),
    Call.SAFETENSORS_SAVE: (
        "WRITE CREATE",
        "safetensors:serialize_file safetensors.torch:serialize_file safetensors.numpy:serialize_file"
        " safetensors.paddle:serialize_file",
    ),
    Call.SAFETENSORS_OPEN: ("READ", "safetensors:safe_open safetensors.torch:safe_open"),
    Call.SYSTEM: ("WRITE REMOVE", "os:system"),
    Call.POPEN: ("WRITE REMOVE", "subprocess:Popen.__init__"),
    Call.EXISTS: ("LOOK", "os.path:exists os.path:isdir pathlib:Path.exists pathlib:Path.is_dir"),
    Call.SEARCH: ("LOOK", "os.path:isfile pathlib:Path.is_file glob:glob"),
    Call.SEARCH_LAZILY: ("LOOK", "glob:iglob"),
    Call.SEARCH_FOLDER: ("LOOK", "pathlib:Path.glob pathlib:Path.rglob pathlib:Path.iterdir"),
    Call.LISTDIR: ("LOOK", "os:listdir"),
    Call.SCANDIR: ("LOOK", "os:scandir"),
}
#: These must have bound and examined the real functions before any is replaced.
_IMPORTED_FIRST = ("glob", "shutil", "subprocess")


class _Target(NamedTuple):
    """A name under which a function is found."""

    call: Call
    module: str
    path: str  #: within the module, with dots

    def find(self) -> tuple[Any, str, Any]:
        """Return the function's owner, its name there, and itself. That is None until it is imported."""
        *outer, name = self.path.split(".")
        owner: Any = sys.modules.get(self.module)
        for part in outer:
            owner = getattr(owner, part, None)
        if isinstance(owner, types.ModuleType):  # its `__getattr__` may import something
            return owner, name, vars(owner).get(name)
        return owner, name, getattr(owner, name, None)


def _all_targets() -> list[_Target]:
    for module in _IMPORTED_FIRST:
        importlib.import_module(module)
    targets = [
        _Target(call, *name.split(":")) for call, (_, names) in _CALLS.items() for name in names.split()
    ]
    # Before Python 3.11, pathlib has bound the functions of `os` and `io` at its import, to this object.
    accessor = getattr(pathlib, "_normal_accessor", None)
    changing = [one for one in targets if one.module in ("os", "io") and _CALLS[one.call][0] != "LOOK"]
    bound = {
        _Target(target.call, "pathlib", f"_normal_accessor.{name}")
        for name in (dir(accessor) if accessor else ())
        for target in changing
        if getattr(accessor, name) is target.find()[2]
    }
    return [*targets, *bound]


class _Hook(StandIn):
    """Takes the place of one function, and calls the handlers that there are at that moment.

    So one that a script has bound, as by `from os import remove`, follows all later phases too.

    Args:
        buried: Earlier hooks that `original` may call, since a library has wrapped them. They must not
            handle the same call again.
    """

    def __init__(self, target: _Target, original: Callable[..., Any], buried: list[_Hook]) -> None:
        is_method = isinstance(target.find()[0], type)
        super().__init__(f"{target.module}:{target.path}", original, self._handle, is_method=is_method)
        self.original = original
        self._call = target.call
        self._buried = buried
        self._thread = threading.local()

    def _handle(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if getattr(self._thread, "is_handled", False):
            return original(*args, **kwargs)
        proceed = self._call_past_buried if self._buried else original
        for handler in reversed(INTERCEPTOR.handlers_of(self._call)):
            proceed = functools.partial(handler, proceed)
        return proceed(*args, **kwargs)

    def _call_past_buried(self, /, *args: Any, **kwargs: Any) -> Any:
        with contextlib.ExitStack() as stack:
            for thread in (hook._thread for hook in self._buried):
                stack.callback(setattr, thread, "is_handled", getattr(thread, "is_handled", False))
                thread.is_handled = True
            return self.original(*args, **kwargs)


class Interceptor:
    """The phases that a process is in, and the functions that are replaced for them. One per process."""

    def __init__(self) -> None:
        self._targets = _all_targets()
        self._phases: dict[object, tuple[FilePhase, Handlers]] = {}  #: by guard
        self._handlers: dict[Call, list[Callable[..., Any]]] = {}
        self._hooks: dict[_Target, list[_Hook]] = {}  #: those that have not been taken back

    def enter(self, guard: object, phase: FilePhase, handlers: Handlers) -> None:
        """Send calls to a guard's handlers, in place of those of its previous phase."""
        self._phases[guard] = phase, handlers
        self.refresh()

    def leave(self, guard: object) -> None:
        """End a guard's phase, if it is in one."""
        if self._phases.pop(guard, None):
            self.refresh()

    def handlers_of(self, call: Call) -> list[Callable[..., Any]]:
        """Return the present handlers of a call, the outermost first."""
        return self._handlers.get(call, [])

    def refresh(self) -> None:
        """Replace and restore functions as the phases need. Call it after a library has been imported."""
        phases = sorted(self._phases.values(), key=lambda entry: list(RULES).index(entry[0]))
        self._handlers = {
            call: [
                handlers[call] for phase, handlers in phases if call in handlers and _has_rule(phase, call)
            ]
            for call in Call
        }
        for target in self._targets:
            owner, name, function = target.find()
            is_replaced = isinstance(function, _Hook)
            hooks = self._hooks.setdefault(target, [])
            if self._handlers[target.call] and function is not None and not is_replaced:
                hooks.append(_Hook(target, function, list(hooks)))
                setattr(owner, name, hooks[-1])
            elif is_replaced and not self._handlers[target.call]:
                setattr(owner, name, function.original)
                if function in hooks:
                    hooks.remove(function)


def _has_rule(phase: FilePhase, call: Call) -> bool:
    return any(RULES[phase][Operation[name]] is not Action.PASS for name in _CALLS[call][0].split())


def unguarded(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the function that this one has replaced, or itself."""
    return function.original if isinstance(function, _Hook) else function


INTERCEPTOR = Interceptor()
