"""Follow calls into the functions of the script."""

import abc
import ast
import functools
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from types import CodeType, FunctionType
from typing import Any, NamedTuple

from gridagent.train.script import iterables, source
from gridagent.train.script.expressions import Arguments, Closure, Expressions
from gridagent.train.script.memory import Memory, Store
from gridagent.train.script.values import (
    CLEAN,
    Reach,
    Scope,
    Value,
)

_DEPTH_MAX = 12


class Frame(NamedTuple):
    """A frame of the script at the boundary."""

    code: CodeType
    globals: dict[str, Any]
    locals: Mapping[str, Any]
    path: list[ast.AST]  #: see `source.path_to_call`


@dataclass
class Jumps:
    """The stores with which a loop is left or continued."""

    node: source.Loop
    breaks: list[Store] = field(default_factory=list)
    continues: list[Store] = field(default_factory=list)


@dataclass
class Call:
    """A function that is being followed."""

    node: ast.AST
    loops: list[Jumps] = field(default_factory=list)
    returns: list[Store] = field(default_factory=list)
    result: Value | None = None
    jumps: int = 0  #: `break`, `continue` and `return` so far


@dataclass(eq=False)
class _Alias(Scope):
    """A free variable of one function, whose cell other functions share."""

    target: Scope | None = None

    def owner(self, name: str) -> Scope:
        return self.target if self.target and name in self.names else super().owner(name)


class Calls(Expressions):
    """Gives each function the scope that Python would, and binds its arguments."""

    def __init__(self, memory: Memory, session: object, packages: Set[str]) -> None:
        super().__init__(memory, session, packages)
        self._live: list[tuple[Frame, Scope]] = []
        self._calls: list[Call] = []
        self._scopes: dict[Any, Scope] = {}
        self._followed: set[ast.AST] = set()

    @abc.abstractmethod
    def _block(self, statements: Sequence[ast.stmt]) -> bool:
        """Follow statements, and return whether the code after them is reached."""

    def _defining(self, code: CodeType) -> Scope | None:
        """Return the scope of the function on the stack in which `code` is defined."""
        return next(
            (scope for f, scope in reversed(self._live) if code in f.code.co_consts and scope.code), None
        )

    def closure_of(self, function: FunctionType) -> Closure:
        code, node = function.__code__, source.definition(function.__code__)
        if function not in self._scopes:
            scope = self._defining(code)
            if scope is None:
                scope = self.module_scope(function.__globals__)
                for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
                    shared = self._scopes.setdefault(id(cell), Scope(frozenset([name]), scope, cell=cell))
                    scope = _Alias(frozenset([name]), scope, target=shared)
            self._scopes[function] = scope
        assert not isinstance(node, ast.Module)
        return Closure(node, self._scopes[function], code.co_filename)

    def run_function(self, function: Closure, arguments: Arguments) -> Value:
        memory, node = self.memory, function.node
        given = memory.sources(*arguments.all)
        if any(call.node is node for call in self._calls[1:]):
            return Value(given)  # recursion: its body is being followed
        if len(self._calls) > _DEPTH_MAX:
            memory.reach(given | memory.timing, Reach.UNCLEAR)
            return Value(given)
        self._followed.add(node)
        outer = self.scope, memory.position, memory.control
        key = (function, arguments.node)
        self.scope = self._scopes.setdefault(key, Scope(source.local_names(node), function.scope))
        memory.position = (function.file, node.lineno)
        for name, value in self._bound(node.args, arguments):
            memory.store[self.scope, name] = value
        self._calls.append(call := Call(node))
        result = self._finish(self._block(source.body_of(node)))
        self._calls.pop()
        if not isinstance(result.obj, Closure):
            for name in self.scope.names:
                memory.store.pop((self.scope, name), None)
        self.scope, memory.position, memory.control = outer
        if call.result is not None and _is_generator(node):
            return Value(memory.sources(result), iterables.describe_generator(node))
        return result

    def _bound(self, parameters: ast.arguments, arguments: Arguments) -> Iterator[tuple[str, Value]]:
        names = [parameter.arg for parameter in (*parameters.posonlyargs, *parameters.args)]
        given = dict(arguments.named)
        given.update(zip(names, arguments.positional, strict=False))
        names += [parameter.arg for parameter in parameters.kwonlyargs]
        yield from ((name, given.get(name) or given.get(None, CLEAN)) for name in names)
        rest = [*arguments.positional[len(names) :], *(v for k, v in given.items() if k not in names)]
        for parameter in filter(None, (parameters.vararg, parameters.kwarg)):
            yield (
                parameter.arg,
                Value(self.memory.sources(*rest), refs=frozenset().union(*(v.refs for v in rest))),
            )

    def _finish(self, reached: bool) -> Value:
        """Merge the exits of the current function, and return its result."""
        memory, call = self.memory, self._calls[-1]
        memory.store = memory.merged([self._after(reached), *call.returns]) or memory.store
        return call.result or CLEAN

    def _after(self, reached: bool) -> Store | None:
        return self.memory.store if reached else None


@functools.cache
def _is_generator(node: source.Function) -> bool:
    return any(isinstance(inner, ast.Yield | ast.YieldFrom) for inner in source.own_nodes(node))
