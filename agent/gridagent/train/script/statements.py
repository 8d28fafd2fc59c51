"""Follow the script from a step boundary onwards, as a process that took over there would run it.

Each variable starts out depending on its own value at the boundary. The result says which of these values
can reach training, a collective or the end of a loop before they are overwritten. Both sides of every
branch are followed, and loops until they reach a fixed point.
"""

import ast
import functools
import inspect
import sys
from collections.abc import Callable, Sequence, Set
from typing import Any

from gridagent.train.script import iterables, source
from gridagent.train.script.calls import Call, Calls, Frame, Jumps
from gridagent.train.script.expressions import Closure
from gridagent.train.script.iterables import Iteration
from gridagent.train.script.library import Registered
from gridagent.train.script.memory import Memory, Store
from gridagent.train.script.values import (
    CLEAN,
    MICRO,
    NONE,
    STATE,
    STEP,
    Flows,
    Limit,
    LoopCounter,
    Place,
    Reach,
    Scope,
    Sources,
    Value,
    either,
)

_UNROLLED_MAX = 8


def follow(frames: Sequence[Frame], registered: Registered, session: object, packages: Set[str]) -> Flows:
    """Return where the script's variables flow. `frames`: outermost first. Raises `AnalysisError`."""
    return _Statements(Memory(registered), session, packages).resume(frames)


class _Statements(Calls):
    """Each method that follows statements returns whether the code after them is reached."""

    def __init__(self, memory: Memory, session: object, packages: Set[str]) -> None:
        super().__init__(memory, session, packages)
        self._training: list[source.Loop] = []  #: the loops around the boundary, outermost first
        self._exits: dict[source.Loop, list[Sources]] = {}
        self._counters: dict[source.Loop, list[Place]] = {}
        self._items: dict[source.Loop, Value] = {}
        self._lengths: dict[source.Loop, Sources] = {}  #: what decides how often a loop runs
        self._at_boundary: Store | None = None

    def resume(self, frames: Sequence[Frame]) -> Flows:
        memory = self.memory
        for frame in frames:
            self._enter(frame)
        result = CLEAN
        for frame, scope in reversed(self._live):
            self.scope, self._calls = scope, [Call(frame.path[0])]
            memory.position, memory.control = (frame.code.co_filename, 0), NONE
            self.returned[frame.path[-1]] = result
            root: Any = frame.path[0]
            result = self._finish(self._resume_block(source.body_of(root), frame.path[1:]))
        self._read_in_callbacks()
        for loop, places in self._counters.items():
            for counter in (memory.flows.loops[place] for place in places):
                for exit_ in self._exits.get(loop, []):
                    limits = {limit.steps for limit in exit_ if isinstance(limit, Limit)}
                    counter.limits |= limits
                    counter.other_exit |= not limits and not any(place in exit_ for place in places)
        return memory.flows

    def _enter(self, frame: Frame) -> None:
        """Make the scope of a frame, and find out what its loops iterate."""
        root, memory = frame.path[0], self.memory
        self.scope = self.module_scope(frame.globals)
        if isinstance(root, source.Function):
            outer = self._defining(frame.code)
            names = source.local_names(root).union(() if outer else frame.code.co_freevars)
            self.scope = Scope(names, outer or self.scope, frame.locals, frame.code)
        for _, scope in self._live:  # the session sets its counters in every frame that has them
            for name in self.scope.names:
                if (scope, name) in memory.store and scope.get(name) == self.scope.get(name):
                    memory.store[self.scope, name] = memory.store[scope, name]
        self._live.append((frame, self.scope))
        self._followed.add(root)
        for loop in source.loops_on(frame.path):
            self._training.append(loop)
            if isinstance(loop, ast.For):
                memory.position, self._calls = (frame.code.co_filename, loop.lineno), [Call(root)]
                saved, memory.recording = dict(memory.store), False
                iteration = iterables.describe_object(self.iterated(self.value(loop.iter)))
                memory.store, memory.recording = saved, True
                self._items[loop] = self._next_item(loop, loop.target, iteration)
        for loop, places in self._counters.items():
            for place in places:
                memory.flows.loops[place].innermost = loop is self._training[-1]

    def _next_item(self, loop: ast.For, target: ast.expr, iteration: Iteration) -> Value:
        """Return the items of a loop that is under way, and record its position unless that moves."""
        flows, position = self.memory.flows, source.where(*self.memory.position)
        if iteration.kind == "zip":
            paired = isinstance(target, ast.Tuple) and len(target.elts) == len(iteration.parts)
            targets = (
                target.elts if isinstance(target, ast.Tuple) and paired else [target] * len(iteration.parts)
            )
            items = tuple(self._next_item(loop, *pair) for pair in zip(targets, iteration.parts, strict=True))
            if iteration.finite:
                self._next_item(loop, target, Iteration("batches", finite=True))
            return Value(self.memory.sources(*items), items=items)
        if iteration.kind in ("epochs", "steps") and target is loop.target:  # the session sets that variable
            self.assign(target, _counted(iteration))
        if iteration.resumes and not iteration.finite:
            return _counted(iteration)
        name = next((node.id for node in ast.walk(target) if isinstance(node, ast.Name)), "")
        path = ((True, target.attr),) if isinstance(target, ast.Attribute) else ()
        place = Place(self.scope.owner(name), name, path)
        flows.loops[place] = LoopCounter(
            position, iteration.kind != "numbers", False, iteration.length, finite=iteration.finite
        )
        flows.assigned.add(place)
        flows.kept.add(place)
        flows.read_at[place] = position
        flows.doubtful.update([place] if iteration.kind == "doubtful" else [])
        self._counters.setdefault(loop, []).append(place)
        return _counted(iteration) if iteration.resumes else Value(frozenset([place]), linear=True)

    def _read_in_callbacks(self) -> None:
        """Treat what hooks, `forward` methods and the like read of the script's variables as unclear."""
        self.memory.store = self._at_boundary or {}
        for frame, scope in self._live:
            for function in source.callbacks(frame.path[0]):
                for node in () if function in self._followed else source.own_nodes(function):
                    if isinstance(node, ast.Name) and node.id not in source.local_names(function):
                        self.memory.position = (frame.code.co_filename, node.lineno)
                        if isinstance(node.ctx, ast.Load) and scope.owner(node.id) is scope:
                            self.memory.reach(
                                self.memory.sources(self.memory.read(scope, node.id)), Reach.UNCLEAR
                            )

    def end_step(self) -> None:
        memory = self.memory
        memory.reach(memory.timing, Reach.COLLECTIVE)
        memory.note_boundary()
        self._at_boundary = memory.merged([self._at_boundary, memory.store])

    def exit(self) -> None:
        self._leave([jumps for call in self._calls for jumps in call.loops], self._training)

    def _leave(self, loops: list[Jumps], ended: Sequence[source.Loop] = ()) -> None:
        """Record what decides that these loops are left."""
        control = self.memory.control
        left = [jumps.node for jumps in loops if jumps.node in self._training]
        if left:
            self.memory.reach(control, Reach.END)
            # Left before the boundary by a step limit, a loop takes no step however often it begins again.
            line = getattr(self._live[-1][0].path[-1], "lineno", 0)
            early = self._calls[-1].node is self._live[-1][0].path[0] and self.memory.position[1] < line
            limited = early and any(isinstance(limit, Limit) for limit in control)
            for loop in self._training if limited else {*left, *ended}:
                self._exits.setdefault(loop, []).append(control)

    # Statements

    def _block(self, statements: Sequence[ast.stmt]) -> bool:
        return all(self._statement(statement) for statement in statements)

    def _resume_block(self, statements: list[ast.stmt], path: list[ast.AST]) -> bool:
        """Follow a block from the statement in it that `path` begins with."""
        node, memory = statements[statements.index(path[0])], self.memory  # type: ignore[arg-type]
        holder, *inner = (
            path[1:] if path[1:] and isinstance(path[1], ast.ExceptHandler | ast.match_case) else path
        )
        blocks = [getattr(holder, name, []) for name in ("body", "orelse", "finalbody")]
        block = next((block for block in blocks if inner and inner[0] in block), None)
        if not inner:  # the step ends with the body of this `for` or `with`
            reached = self._loop(node, lambda: True) if isinstance(node, ast.For) else True
        elif block is None:
            reached = self._statement(node)
        elif isinstance(node, source.Loop) and block is node.body:
            reached = self._loop(node, lambda: self._resume_block(block, inner))
        elif isinstance(node, ast.Try) and block is node.body:
            reached = self._try(node, lambda: self._resume_block(block, inner))
        else:
            reached = self._resume_block(block, inner)
        if self._training and node is self._training[0]:
            memory.set_phase(NONE)
        return reached and self._block(statements[statements.index(node) + 1 :])

    def _statement(self, node: ast.stmt) -> bool:
        memory = self.memory
        memory.position = (memory.position[0], node.lineno)
        match node:
            case ast.If():
                return self._if(node)
            case ast.For() | ast.While():
                return self._loop(node)
            case ast.Try() | ast.TryStar():
                return self._try(node, lambda: self._block(node.body))
            case ast.With():
                return self._with(node)
            case ast.Match():
                return self._branches(self.sources(node.subject), [*(case.body for case in node.cases), []])
            case ast.Return() | ast.Break() | ast.Continue() | ast.Raise():
                self._jump(node)
                return False
        self._simple(node)
        return True

    def _simple(self, node: ast.stmt) -> None:
        memory = self.memory
        match node:
            case ast.Expr(value=ast.Yield() | ast.YieldFrom() as given):
                self._add_result(self.value(given.value))
            case ast.Assign():
                value = self.value(node.value)
                for target in node.targets:
                    self.assign(target, value)
            case ast.AnnAssign(value=ast.expr()):
                self.assign(node.target, self.value(node.value))
            case ast.AugAssign():
                old, more = self.value(node.target), self.value(node.value)
                memory.change(old, memory.sources(more))
                self.assign(node.target, self.combined(old, node.op, more, node))
            case ast.FunctionDef():
                memory.write(self.scope, node.name, Value(obj=Closure(node, self.scope, memory.position[0])))
            case ast.Import() | ast.ImportFrom():
                self._import(node)
            case ast.Expr():
                self.value(node.value)

    def _with(self, node: ast.With) -> bool:
        for item in node.items:
            self.assign(item.optional_vars or node, self.element(self.value(item.context_expr)))
        reached = self._block(node.body)
        if node is self._live[-1][0].path[-1]:
            self.end_step()
        return reached

    def _add_result(self, value: Value) -> None:
        call, value = self._calls[-1], value.depending(self.memory.control)
        call.result = either(call.result or value, value)

    def _jump(self, node: ast.Return | ast.Break | ast.Continue | ast.Raise) -> None:
        call = self._calls[-1]
        if isinstance(node, ast.Raise):
            if node.exc is not None and "SystemExit" in ast.unparse(node.exc):
                self.exit()
            return
        call.jumps += 1
        if isinstance(node, ast.Return):
            self._add_result(self.value(node.value))
            self._leave(call.loops)
            call.returns.append(dict(self.memory.store))
        elif isinstance(node, ast.Break):
            self._leave(call.loops[-1:])
            call.loops[-1].breaks.append(dict(self.memory.store))
        else:
            call.loops[-1].continues.append(dict(self.memory.store))

    def _import(self, node: ast.Import | ast.ImportFrom) -> None:
        for alias in node.names:
            name = alias.asname or alias.name.partition(".")[0]
            found: Any = sys.modules.get(alias.name if alias.asname else name)
            if isinstance(node, ast.ImportFrom):
                found = getattr(sys.modules.get(node.module or ""), "__dict__", {}).get(alias.name)
            self.memory.write(self.scope, name, CLEAN if found is None else self.memory.value_of(found))

    def _test(self, node: ast.If | ast.While) -> Sources:
        sources = self.sources(node.test)
        # A spare makes the groups that are due while it warms up, and the handover compares the groups.
        return NONE if _makes_group(node) and node not in self._training else sources

    def _if(self, node: ast.If) -> bool:
        test = self._test(node)
        # `if session.micro == 0:` holds once in every step: what it assigns is not read from the step before.
        by_batch = MICRO in test or any(isinstance(place, Place) and place.modulus for place in test)
        return self._branches(test, [node.body, node.orelse], each_step=by_batch and not test & {STEP, STATE})

    def _branches(self, test: Sources, blocks: list[list[ast.stmt]], *, each_step: bool = False) -> bool:
        memory, call = self.memory, self._calls[-1]
        before, control, jumps = memory.store, memory.control, call.jumps
        after: list[Store] = []
        later = control
        for block in blocks:
            memory.store, memory.control = dict(before), control | test
            if self._block(block):
                after.append(memory.store)
            later |= memory.control
        memory.control = control if call.jumps == jumps else later
        if each_step and len(after) == len(blocks):
            after[1] = {**after[0], **{k: v for k, v in after[1].items() if v is not before.get(k)}}
        memory.store = memory.merged(after) or {}
        return bool(after)

    def _try(self, node: ast.Try | ast.TryStar, body: Callable[[], bool]) -> bool:
        memory, before, self.consumed = self.memory, dict(self.memory.store), NONE
        reached = body()
        raised, consumed = memory.merged([before, memory.store]) or {}, self.consumed
        done = self._after(reached and self._block(node.orelse))
        memory.store = raised
        stopped = any(
            "StopIteration" in ast.unparse(handler.type or node.body[0]) for handler in node.handlers
        )
        handled = self._branches(consumed if stopped else NONE, [handler.body for handler in node.handlers])
        memory.store = memory.merged([done, self._after(handled)]) or raised
        return self._block(node.finalbody) and (handled or done is not None)

    def _loop(self, node: source.Loop, rest: Callable[[], bool] | None = None) -> bool:
        """Follow a loop. `rest` follows the remainder of the iteration that is under way at the boundary."""
        memory, call, jumps = self.memory, self._calls[-1], Jumps(node)
        control, start = memory.control, self._after(reached=True)
        items = [self._items.get(node, CLEAN)]
        call.loops.append(jumps)
        if rest is not None:
            start = memory.merged([self._after(rest()), *jumps.continues])
        elif isinstance(node, ast.For):  # taken to run at least once: what it assigns is then new
            items = self._elements(node)
            start = self._iterate(jumps, items, memory.store, control)
        returns, carried = len(call.returns), NONE
        while start is not None:
            merged = memory.merged([start, self._iterate(jumps, items, start, control | carried)]) or {}
            # After a conditional `break`, further iterations depend on its condition.
            left = (jumps.breaks or len(call.returns) > returns) and node not in self._training
            more = memory.control - control if left else NONE
            if more <= carried and all(start.get(key) is value for key, value in merged.items()):
                break
            start, carried = merged, carried | more
        call.loops.pop()
        memory.control = control
        endless = isinstance(node, ast.While) and isinstance(node.test, ast.Constant) and node.test.value
        exhausted = False
        if start is not None and not endless:
            memory.store = start
            if rest is not None and node is not self._training[0]:
                counters = self._counters.get(node, [])
                memory.set_phase(frozenset(place for place in counters if memory.flows.loops[place].finite))
            exhausted = self._block(node.orelse)
        memory.store = memory.merged([self._after(exhausted), *jumps.breaks]) or memory.store
        return exhausted or bool(jumps.breaks)

    def _iterate(self, jumps: Jumps, items: list[Value], start: Store, control: Sources) -> Store | None:
        """Follow one iteration with each of `items`, and return the store with which the next begins."""
        ends, jumps.continues = [], []
        for item in items:
            self.memory.store, self.memory.control = dict(start), control
            self._begin_iteration(jumps.node, item)
            ends.append(self._after(self._block(jumps.node.body)))
            if ends[-1] is not None and jumps.node is self._live[-1][0].path[-1]:
                self.end_step()
        return self.memory.merged([*ends, *jumps.continues])

    def _begin_iteration(self, node: source.Loop, item: Value) -> None:
        memory = self.memory
        memory.position = (memory.position[0], node.lineno)
        if self._training and node is self._training[-1]:
            memory.set_phase(NONE)
        if isinstance(node, ast.For):
            self.assign(node.target, item)
            memory.control |= self._lengths.get(node, NONE)
        elif node in self._training:
            memory.reach(self._test(node), Reach.END)
        else:
            memory.control |= self._test(node)

    def _elements(self, node: ast.For) -> list[Value]:
        """Return the items of a loop that begins after the boundary, and record what decides their number."""
        iterable = self.value(node.iter)
        obj, item = iterable.obj, self.advance(iterable)
        iteration = iterables.describe_object(self.iterated(iterable))
        # How many batches a whole pass over a loader has does not depend on the passes before.
        whole_pass = iterable.place is not None and hasattr(type(obj), "_get_iterator")
        self._lengths[node] = (
            NONE if whole_pass or (node in self._items and iteration.kind != "numbers") else item.sources
        )
        if type(obj) in (list, tuple) and 0 < len(obj) <= _UNROLLED_MAX and iterable.place is not None:
            parts = [self.memory.read_part(iterable, False, index) for index in range(len(obj))]
            if all(part is not None and inspect.getattr_static(part.obj, "__dict__", None) for part in parts):
                self._lengths[node] = NONE  # callbacks, say: each is followed by its own class
                return [part for part in parts if part is not None]
        return [
            _counted(iteration).depending(item.sources) if iteration.kind in ("epochs", "steps") else item
        ]


def _counted(iteration: Iteration) -> Value:
    """Return an item of an iterator that the session continues."""
    return Value(frozenset({"steps": [STEP], "epochs": [STATE]}.get(iteration.kind, [])), linear=True)


@functools.cache
def _makes_group(node: ast.If | ast.While) -> bool:
    simple = (statement for statement in node.body if isinstance(statement, ast.Expr | ast.Assign))
    calls = (call for statement in simple for call in ast.walk(statement) if isinstance(call, ast.Call))
    return any(source.called_name(call) in ("new_group", "init_device_mesh") for call in calls)
