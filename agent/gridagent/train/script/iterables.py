"""Describe what a loop iterates, as far as it decides whether a new process continues at the right item."""

import ast
import contextlib
import inspect
import itertools
from dataclasses import dataclass
from types import GeneratorType
from typing import Any

from gridagent.train.script import source
from gridagent.train.script.values import Marker, part_of

SESSION_ITERATORS = ("batches", "epochs", "steps")


@dataclass(frozen=True)
class Iteration(Marker):
    """An iterable.

    Kinds: "batches", "epochs" and "steps" are continued by the session; "stateless" has no position;
    "numbers" and "data" have one; "doubtful" reads through the session but keeps more; "zip" has `parts`.
    """

    kind: str
    finite: bool = False  #: it runs out after a number of items that a new process would count again
    length: int | None = None
    parts: tuple["Iteration", ...] = ()

    @property
    def resumes(self) -> bool:
        """Return whether a new process gets the right items."""
        return self.kind in (*SESSION_ITERATORS, "stateless")


DATA = Iteration("data", finite=True)
INDEX = Iteration("numbers")


def describe_object(obj: Any) -> Iteration:
    """Describe an object of the running script."""
    kind = type(obj)
    if kind is Iteration:
        found: Iteration = obj
        return found
    if kind is range:
        return Iteration("numbers", True, (obj.stop - obj.start) // obj.step)
    if kind is itertools.count:
        return INDEX
    if kind is GeneratorType:
        if obj.gi_frame is not None and source.package_of(obj.gi_frame.f_globals) == "gridagent":
            return Iteration(next((k for k in ("epochs", "steps") if k in obj.__name__), "batches"))
        with contextlib.suppress(source.AnalysisError):
            return describe_generator(source.definition(obj.gi_code))
    if kind in (enumerate, zip):
        inner = [describe_object(part) for part in obj.__reduce__()[1] if not isinstance(part, int)]
        return Iteration("zip", parts=(INDEX, *inner) if kind is enumerate else tuple(inner))
    if str(kind.__module__).startswith("tqdm") and (wrapped := part_of(obj, True, "iterable")) is not None:
        return describe_object(wrapped)
    return (
        Iteration("batches")
        if str(kind.__module__).startswith("gridagent.train") and hasattr(kind, "__next__")
        else DATA
    )


def describe_generator(function: ast.AST) -> Iteration:
    """Describe a generator by its source: does it keep anything from one item to the next?"""
    nodes = source.own_nodes(function)
    read = [node.iter for node in nodes if isinstance(node, ast.For) and _yields(node)]
    read += [node.value for node in nodes if isinstance(node, ast.YieldFrom)]
    ours = [isinstance(node, ast.Call) and source.called_name(node) in SESSION_ITERATORS for node in read]
    endless = any(isinstance(node, ast.While) and isinstance(node.test, ast.Constant) for node in nodes)
    stores = any(isinstance(node, ast.AugAssign | ast.Assign) for node in nodes)
    draws = not ours and any(isinstance(node, ast.Call) and _draws(node) for node in nodes)
    if all(ours) and not stores and not draws and (ours or endless):
        return Iteration("stateless")
    return Iteration("doubtful") if any(ours) else Iteration("data", finite=not endless)


def _yields(node: ast.AST) -> bool:
    return any(isinstance(inner, ast.Yield | ast.YieldFrom) for inner in ast.walk(node))


def _draws(call: ast.Call) -> bool:
    """Return whether a call may advance something other than the global random states, which move."""
    return not ast.unparse(call.func).startswith(("torch.", "random.", "np.random.")) or bool(call.keywords)


def describe_call(function: Any, arguments: list[Any]) -> Iteration | None:
    """Describe what a builtin or a progress bar makes of `arguments`; None for any other function."""
    if not (inspect.isroutine(function) or inspect.isclass(function)):
        return None
    package, name = (
        str(getattr(function, "__module__", "")).partition(".")[0],
        getattr(function, "__name__", ""),
    )
    inner = [describe_object(argument) for argument in arguments]
    if function is range or (package, name) == ("tqdm", "trange"):
        if 1 <= len(arguments) <= 2 and all(type(argument) is int for argument in arguments):
            return describe_object(range(*arguments))
        return Iteration("numbers", True)
    if function is itertools.count:
        return INDEX
    if not arguments:
        return None
    if function is enumerate or function is zip:
        return Iteration("zip", parts=(INDEX, inner[0]) if function is enumerate else tuple(inner))
    if function is itertools.cycle:
        return Iteration("data")
    if function is itertools.islice:
        unbounded = arguments[-1] is None
        return inner[0] if unbounded else Iteration(inner[0].kind, True, None, inner[0].parts)
    bar = (package == "tqdm" and "tqdm" in name) or (package, name) == ("rich", "track")
    return inner[0] if function is iter or bar else None
