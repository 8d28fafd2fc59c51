"""Follow values through the script's expressions and calls."""

import abc
import ast
import functools
import inspect
import math
import os
import sys
from collections.abc import Iterator, Set
from dataclasses import dataclass
from types import FunctionType, MethodType
from typing import Any

from gridagent.train.script import iterables, library, source
from gridagent.train.script.library import Effect
from gridagent.train.script.memory import Memory
from gridagent.train.script.values import (
    CLEAN,
    MICRO,
    NONE,
    REGISTERED,
    SCALARS,
    STATE,
    STEP,
    UNKNOWN,
    Limit,
    Marker,
    Place,
    Reach,
    Scope,
    Sources,
    Value,
    either,
    part_of,
)

#: Expressions that are followed before the analysis gives up: about a second.
_BUDGET = 150_000
_CACHED = type(functools.cache(len))


@dataclass(frozen=True)
class Closure(Marker):
    """A function of the script, with the scope that it was defined in."""

    node: source.Function
    scope: Scope
    file: str


@dataclass(frozen=True)
class Instance(Marker):
    """An object of a class of the script that is made after the boundary."""

    kind: type


@dataclass
class Arguments:
    """The arguments of a call."""

    node: ast.AST
    positional: list[Value]
    named: dict[str | None, Value]  #: None: all that comes from `*` and `**`

    @property
    def all(self) -> list[Value]:
        """Return every argument."""
        return [*self.positional, *self.named.values()]

    def after(self, *first: Value) -> "Arguments":
        """Return the arguments with others before them."""
        return Arguments(self.node, [*first, *self.positional], self.named)


class Expressions(abc.ABC):
    """Evaluates expressions to what they depend on. Runs none of the script's code."""

    def __init__(self, memory: Memory, session: object, packages: Set[str]) -> None:
        self.memory = memory
        self.scope = Scope()
        self.returned: dict[ast.AST, Value] = {}  #: results of the calls that are under way at the boundary
        self.consumed = NONE  #: iterators that were advanced, and so may have raised StopIteration
        self._session = session
        self._packages = packages
        self._modules: dict[int, Scope] = {}
        self._budget = _BUDGET

    @abc.abstractmethod
    def run_function(self, function: Closure, arguments: Arguments) -> Value:
        """Follow a call of a function of the script."""

    @abc.abstractmethod
    def closure_of(self, function: FunctionType) -> Closure:
        """Return a function of the script with its scope. Raises `AnalysisError`."""

    @abc.abstractmethod
    def end_step(self) -> None:
        """Follow a later step boundary."""

    @abc.abstractmethod
    def exit(self) -> None:
        """Follow a call that ends the process."""

    def module_scope(self, namespace: dict[str, Any]) -> Scope:
        """Return the scope of the module with these globals."""
        return self._modules.setdefault(id(namespace), Scope(live=namespace))

    def value(self, node: ast.AST | None) -> Value:
        """Return what an expression depends on. Raises `AnalysisError`."""
        self._budget -= 1
        if self._budget < 0:
            raise source.AnalysisError("the training loop is too large to analyse")
        match node:
            case ast.Name():
                return self.memory.read(self.scope, node.id)
            case ast.Constant():
                return Value(obj=node.value, linear=True)
            case ast.Attribute():
                return self._attribute(self.value(node.value), node.attr, node)
            case ast.Call():
                return self.returned.pop(node) if node in self.returned else self._call(node)
            case ast.Subscript():
                return self._item(node)
            case ast.BinOp():
                return self.combined(self.value(node.left), node.op, self.value(node.right), node)
            case ast.Compare():
                return self._compared([self.value(side) for side in (node.left, *node.comparators)])
            case ast.IfExp():
                return self._conditional([node.test], [node.body, node.orelse])
            case ast.BoolOp():
                return self._conditional(node.values, [])
        return self._other_value(node)

    def _other_value(self, node: ast.AST | None) -> Value:
        match node:
            case ast.NamedExpr():
                self.assign(node.target, value := self.value(node.value))
                return value
            case ast.Lambda():
                return Value(obj=Closure(node, self.scope, self.memory.position[0]))
            case None:
                return CLEAN
        return self._comprehension(node) if isinstance(node, source.Comprehension) else self._built(node)

    def sources(self, node: ast.AST | None) -> Sources:
        """Return all that the content of an expression depends on."""
        return self.memory.sources(self.value(node))

    def assign(self, target: ast.AST, value: Value) -> None:
        """Follow an assignment."""
        memory = self.memory
        match target:
            case ast.Name():
                memory.write(self.scope, target.id, value)
            case ast.Tuple() | ast.List():
                paired = value.items is not None and len(value.items) == len(target.elts)
                for index, inner in enumerate(target.elts):
                    self.assign(inner, value.items[index] if value.items and paired else self.element(value))
            case ast.Starred():
                self.assign(target.value, value)
            case ast.Attribute():
                owner = self.value(target.value)
                if not inspect.ismodule(owner.obj):
                    memory.write_part(owner, True, target.attr, value)
                elif self._is_script_module(owner.obj):
                    memory.write(self.module_scope(vars(owner.obj)), target.attr, value)
                else:
                    memory.reach(memory.sources(value) | memory.timing, Reach.UNCLEAR)
            case ast.Subscript(slice=ast.Constant(value=key)):
                memory.write_part(self.value(target.value), False, key, value)
            case ast.Subscript():
                memory.change(self.value(target.value), memory.sources(value) | self.sources(target.slice))

    def element(self, container: Value) -> Value:
        """Return any one of a container's elements."""
        return Value(self.memory.sources(container), refs=container.refs)

    def advance(self, iterable: Value) -> Value:
        """Return the next item of an iterable."""
        if iterable.place is not None and issubclass(type(iterable.obj), Iterator):
            self.memory.flows.consumed.add(iterable.place)
            if iterables.describe_object(iterable.obj).kind == "doubtful":
                self.memory.flows.doubtful.add(iterable.place)
        return self.element(iterable)

    def combined(self, left: Value, operator: ast.operator, right: Value, node: ast.AST) -> Value:
        """Return the result of a binary operation."""
        sources = self.memory.sources(left)
        if isinstance(operator, ast.Mod) and left.linear and type(right.obj) is int and right.obj > 0:
            # `(i + 1) % accumulation` is the same at every boundary, although `i` is not.
            sources = frozenset(s._replace(modulus=right.obj) if isinstance(s, Place) else s for s in sources)
        linear = isinstance(operator, ast.Add | ast.Sub) and left.linear and right.linear
        return Value(sources | self.memory.sources(right), refs=frozenset([node]), linear=linear)

    def _built(self, node: ast.AST) -> Value:
        """Return a display, a formatted string, or anything else that is made of its operands."""
        parts = [self.value(child) for child in ast.iter_child_nodes(node) if isinstance(child, ast.expr)]
        refs = frozenset([node]).union(*(part.refs for part in parts if not isinstance(node, ast.Dict)))
        plain = isinstance(node, ast.Tuple) and not any(isinstance(part, ast.Starred) for part in node.elts)
        return Value(self.memory.sources(*parts), refs=refs, items=tuple(parts) if plain else None)

    def _compared(self, sides: list[Value]) -> Value:
        sources = self.memory.sources(*sides)
        for step, bound in (sides[:2], sides[1::-1]):
            if STEP in step.sources and step.linear:
                known = -1 if bound.obj is None else bound.obj if type(bound.obj) in (int, float) else None
                sources |= {Limit(known)}
        return Value(sources)

    def _conditional(self, tests: list[ast.expr], branches: list[ast.expr]) -> Value:
        """Return the result of `and`, `or` or a conditional expression: later parts run or do not."""
        memory, outer, decided = self.memory, self.memory.control, NONE
        results = []
        for test in tests:
            results.append(self.value(test))
            decided |= memory.sources(results[-1])
            memory.control = outer | decided
        results = [self.value(branch) for branch in branches] or results
        memory.control = outer
        return functools.reduce(either, results).depending(decided)

    def _comprehension(self, node: source.Comprehension) -> Value:
        targets = (name for part in node.generators for name in ast.walk(part.target))
        outer, control = self.scope, self.memory.control
        self.scope = Scope(frozenset(name.id for name in targets if isinstance(name, ast.Name)), outer)
        for part in node.generators:
            self.assign(part.target, item := self.advance(self.value(part.iter)))
            self.memory.control |= item.sources.union(*map(self.sources, part.ifs))
        parts = [node.key, node.value] if isinstance(node, ast.DictComp) else [node.elt]
        sources = (self.memory.control - control).union(*map(self.sources, parts))
        for name in self.scope.names:
            self.memory.store.pop((self.scope, name), None)
        self.scope, self.memory.control = outer, control
        return Value(sources, refs=frozenset([node]))

    def _item(self, node: ast.Subscript) -> Value:
        owner = self.value(node.value)
        if isinstance(node.slice, ast.Constant):
            if REGISTERED in owner.refs:
                return self._registered_part(owner, False, node.slice.value)
            if (part := self.memory.read_part(owner, False, node.slice.value)) is not None:
                return part
        return self.element(owner).depending(self.sources(node.slice))

    def _registered_part(self, owner: Value, named: bool, key: Any) -> Value:
        obj = part_of(owner.obj, named, key)
        counts_steps = type(obj) is int and any(word in str(key) for word in ("step", "iter"))
        sources = owner.sources | {STEP if counts_steps else STATE}
        if issubclass(type(obj), SCALARS):
            return Value(sources, linear=True)
        return Value(sources, UNKNOWN if inspect.isdatadescriptor(obj) else obj, owner.refs)

    def _attribute(self, owner: Value, name: str, node: ast.AST) -> Value:
        obj = owner.obj
        if obj is self._session:
            return Value(frozenset({"step": [STEP], "micro": [MICRO]}.get(name, [])), linear=True)
        if inspect.ismodule(obj):
            if self._is_script_module(obj):
                return self.memory.read(self.module_scope(vars(obj)), name)
            return Value(obj=vars(obj).get(name, sys.modules.get(f"{obj.__name__}.{name}", UNKNOWN)))
        member = _member(obj, name)
        if isinstance(member, property) and self._function(member.fget):
            return self._invoke(Value(obj=member.fget), name, Arguments(node, [owner], {}))
        if REGISTERED in owner.refs:
            return self._registered_part(owner, True, name)
        if inspect.isfunction(member) and not inspect.isclass(obj):
            return Value(owner.sources - {owner.place}, MethodType(member, obj), items=(owner,))
        return self.memory.read_part(owner, True, name) or self.element(owner)

    def _call(self, node: ast.Call) -> Value:
        receiver = self.value(node.func.value) if isinstance(node.func, ast.Attribute) else None
        arguments = Arguments(node, [], {})
        for argument in (*node.args, *node.keywords):
            if isinstance(argument, ast.keyword) and argument.arg:
                arguments.named[argument.arg] = self.value(argument.value)
            elif isinstance(argument, ast.keyword | ast.Starred):
                spread = self.element(self.value(argument.value))
                arguments.named[None] = either(spread, arguments.named.get(None, spread))
            else:
                arguments.positional.append(self.value(argument))
        name = source.called_name(node)
        if receiver is not None and receiver.obj is super:
            return self._call_parent(name, arguments)
        if receiver is None and name == "super":
            return Value(obj=super)
        if receiver is None:
            return self._invoke(self.value(node.func), name, arguments)
        return self.call_method(receiver, name, arguments)

    def call_method(self, receiver: Value, name: str, arguments: Arguments) -> Value:
        """Follow a call of an attribute."""
        obj = receiver.obj
        if obj is self._session:
            return self._call_session(name, arguments)
        member = _member(obj, name)
        if isinstance(member, staticmethod | classmethod) and self._function(member.__func__):
            first = [Value(obj=type(obj))] if isinstance(member, classmethod) else []
            return self._invoke(Value(obj=member.__func__), name, arguments.after(*first))
        if self._function(member) and not inspect.isclass(obj) and name != "forward":
            return self._invoke(Value(obj=member), name, arguments.after(receiver))
        # A method that a library has wrapped, as a scheduler does `optimizer.step`, is still that method.
        held = part_of(obj, True, name) if member is UNKNOWN else UNKNOWN
        own = held is not UNKNOWN and (not hasattr(type(obj), name) or self._function(held))
        if inspect.ismodule(obj) or inspect.isclass(obj) or own:
            callee = self._attribute(receiver, name, arguments.node)
            if callee.obj is not UNKNOWN or not inspect.ismodule(obj):
                return self._invoke(callee, name, arguments)
            effect = library.function_effect(obj.__name__, name, given_state=_has_state(arguments))
            return self._apply(effect, name, None, arguments)
        is_state, given_state = REGISTERED in receiver.refs, _has_state(arguments)
        effect = library.method_effect(
            obj, name, self.memory.registered, is_state=is_state, given_state=given_state
        )
        return self._apply(effect, name, receiver, arguments)

    def _call_parent(self, name: str, arguments: Arguments) -> Value:
        """Follow `super().name(...)` into every definition that is not being followed already."""
        own = self.memory.read(self.scope, "self")
        kind = own.obj.kind if isinstance(own.obj, Instance) else type(own.obj)
        functions = filter(None, (self._function(vars(base).get(name)) for base in kind.__mro__))
        results = [self.run_function(function, arguments.after(own)) for function in functions]
        return Value(self.memory.sources(*results, *arguments.all))

    def _invoke(self, callee: Value, name: str, arguments: Arguments) -> Value:
        obj, memory = callee.obj, self.memory
        if closure := self._function(obj):
            memory.reach(callee.sources, Reach.UNCLEAR)
            return self.run_function(closure, arguments)
        if type(obj) is MethodType:
            bound = callee.place and callee.place._replace(path=(*callee.place.path, (True, "__self__")))
            owner = callee.items[0] if callee.items else memory.value_of(obj.__self__, bound)
            if _member(owner.obj, obj.__name__) is obj.__func__:
                return self.call_method(owner, obj.__name__, arguments)
        if type(obj) is functools.partial:
            given = [memory.value_of(value).depending(callee.sources) for value in obj.args]
            merged = Arguments(arguments.node, [*given, *arguments.positional], dict(arguments.named))
            for key, value in obj.keywords.items():
                merged.named.setdefault(key, memory.value_of(value).depending(callee.sources))
            return self._invoke(memory.value_of(obj.func), name, merged)
        if inspect.isclass(obj) and self._function(constructor := part_of(obj, True, "__init__")):
            made = Value(obj=Instance(obj), refs=frozenset([arguments.node]))
            self._invoke(Value(obj=constructor), name, arguments.after(made))
            return made
        if obj is not UNKNOWN and not inspect.isroutine(obj) and not inspect.isclass(obj):
            if type(obj).__name__ != "Quitter":  # `exit` and `quit`
                return self.call_method(callee, "__call__", arguments)
            obj = sys.exit
        if (result := self._call_builtin(obj, name, arguments)) is not None:
            return result
        name = getattr(obj, "__name__", name)
        effect = library.function_effect(
            library.module_of(obj, UNKNOWN), name, given_state=_has_state(arguments)
        )
        return self._apply(effect, name, None, arguments).depending(callee.sources)

    def _call_builtin(self, function: Any, name: str, arguments: Arguments) -> Value | None:
        """Follow the library functions that the analysis knows more of; None for any other."""
        given = arguments.positional
        if function is sys.exit or function is os._exit:
            self.exit()
            return CLEAN
        if function is next and given:
            self.consumed |= (item := self.advance(given[0])).sources
            return item.depending(self.memory.sources(*given[1:]))
        if function is len and given and hasattr(type(given[0].obj), "_get_iterator"):
            return CLEAN  # of a DataLoader, whatever its position
        if function is math.isnan or function is math.isfinite or function is math.isinf:
            return CLEAN  # a guard against divergence, which a warm-up's loss passes like the job's
        iteration = iterables.describe_call(function, [self.iterated(value) for value in given])
        if iteration is None:
            return None
        used = given[:1] if name in ("tqdm", "track") else given
        refs = frozenset().union(*(value.refs for value in used))
        return Value(NONE.union(*(self.advance(value).sources for value in used)), iteration, refs)

    def iterated(self, value: Value) -> Any:
        """Return the object of a value for `iterables`. The session reports on registered loaders itself."""
        return (
            iterables.Iteration("batches") if id(value.obj) in self.memory.registered.loaders else value.obj
        )

    def _call_session(self, name: str, arguments: Arguments) -> Value:
        sources = self.memory.sources(*arguments.all)
        if name == "batches":  # which of several loaders is read
            self.memory.reach(sources, Reach.TRAINING, always=True)
        if name in iterables.SESSION_ITERATORS:
            return Value(NONE if name == "batches" else sources, iterables.Iteration(name))
        if name == "end_step":
            self.end_step()
        return Value(sources)

    def _apply(self, effect: Effect, name: str, receiver: Value | None, arguments: Arguments) -> Value:
        """Record what a library call does, and return its result."""
        memory, given = self.memory, self.memory.sources(*arguments.all)
        target = receiver or next(iter(arguments.positional), CLEAN)
        if name in ("fill_", "zero_", "copy_", "clear"):
            memory.overwrite(target)
        sources = given | memory.sources(receiver or CLEAN)
        if effect in (Effect.COLLECTIVE, Effect.BACKWARD):
            memory.reach(memory.timing, Reach.COLLECTIVE)
        if effect in (Effect.TRAINS, Effect.BACKWARD):
            memory.reach(sources | memory.timing, Reach.TRAINING)
        elif effect is Effect.RANDOM and "generator" not in arguments.named:
            memory.reach(memory.timing, Reach.TRAINING)
        elif effect is Effect.FORWARD:  # it may draw random numbers or update a BatchNorm
            memory.reach(memory.timing, Reach.UNCLEAR)
        elif effect is Effect.UNCLEAR:
            memory.reach(sources | memory.timing, Reach.UNCLEAR)
        elif effect is Effect.OUTPUT:
            memory.reach(given | memory.timing, Reach.OUTPUT)
        elif effect is Effect.CHANGES or (effect is Effect.COLLECTIVE and receiver is None):
            memory.change(target if name != "save" else CLEAN, given)
        if "generator" in arguments.named:
            memory.change(arguments.named["generator"], NONE)
        if name in ("isnan", "isfinite", "isinf"):
            return CLEAN
        shared = target.refs if library.VIEWS.fullmatch(name) else frozenset()
        return Value(sources, refs=shared | {arguments.node})

    def _function(self, obj: Any) -> Closure | None:
        """Return the script's function behind an object and its decorators; None for anything else."""
        if type(obj) is Closure:
            return obj
        while type(obj) is FunctionType or type(obj) is _CACHED:
            if type(obj) is FunctionType and source.is_script(
                obj.__code__.co_filename, obj.__globals__, self._packages
            ):
                if obj.__code__.co_filename == "<string>":  # generated, as a dataclass's methods are
                    return None
                return self.closure_of(obj)
            obj = vars(obj).get("__wrapped__")
        return None

    def _is_script_module(self, module: Any) -> bool:
        file = vars(module).get("__file__")
        return isinstance(file, str) and source.is_script(file, vars(module), self._packages)


def _member(obj: Any, name: str) -> Any:
    """Return what an object's class defines under a name."""
    if isinstance(obj, Instance):
        return part_of(obj.kind, True, name)
    if obj is UNKNOWN or isinstance(obj, Marker):
        return UNKNOWN
    if not inspect.isclass(obj) and name in (vars(obj) if type(obj).__dictoffset__ else ()):
        return UNKNOWN  # the object's own attribute hides it
    kinds = obj.__mro__ if inspect.isclass(obj) else type(obj).__mro__
    return next((vars(kind)[name] for kind in kinds if name in vars(kind)), UNKNOWN)


def _has_state(arguments: Arguments) -> bool:
    return any(REGISTERED in value.refs for value in arguments.all)
