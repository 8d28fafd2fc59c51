"""What a running function still needs: its live variables, and where the iterators of its loops are. Pure."""

import bisect
import dis
import enum
import functools
import inspect
import sys
from collections.abc import Callable, Iterable, Iterator
from types import CodeType
from typing import Any, NamedTuple

_NO_NEXT = ("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE", "JUMP_FORWARD", "JUMP_BACKWARD")
_WITHOUT_EFFECT = frozenset(("POP_TOP", "NOP", "LOAD_CONST", "PRECALL", "SWAP", "EXTENDED_ARG"))
_JUMPS = frozenset((*dis.hasjrel, *dis.hasjabs))
#: With these, code can read any variable.
_DYNAMIC = frozenset(("locals", "globals", "vars"))
_SUSPENDS = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR


class Next(enum.Enum):
    """What a function does after a call."""

    END_OF_BLOCK = enum.auto()  #: it leaves a `with` block
    RETURN = enum.auto()
    STATEMENT = enum.auto()


class Loop(NamedTuple):
    """A `for` statement that is under way."""

    number: int  #: among those of its function
    line: int
    slot: int  #: of its iterator, on the frame's value stack


class LoopBody(NamedTuple):
    """A `for` or a `while` statement."""

    top: int  #: the offset of the instruction with which each of its iterations begins
    line: int
    offsets: frozenset[int]  #: all that `f_lasti` can be within it


class Position(NamedTuple):
    """One instruction of a function."""

    dead: frozenset[str]  #: variables that are written before they are next read
    loops: tuple[Loop, ...]


def position_in(code: CodeType, offset: int) -> Position:
    """Describe a frame that waits in, or just before, the instruction at `offset`."""
    return _flow(code).position(offset)


@functools.lru_cache(maxsize=256)
def is_in_loop(code: CodeType, offset: int) -> bool:
    """Return whether an instruction is within a `for` or a `while`."""
    return any(op.opcode in _JUMPS and op.argval <= offset < op.offset for op in dis.get_instructions(code))


def loop_around(code: CodeType, *offsets: int) -> LoopBody | None:
    """Return the innermost loop that has all these instructions."""
    around = (body for body in _flow(code).loop_bodies() if body.offsets.issuperset(offsets))
    return min(around, key=lambda body: len(body.offsets), default=None)


def after_call(code: CodeType, offset: int) -> Next:
    """Return what follows the call at `offset`."""
    following = (op for op in dis.get_instructions(code) if op.offset > offset)
    target = 0
    for op in following:
        if op.opname == "JUMP_FORWARD" and op.offset >= target:
            target = op.argval
        elif op.offset >= target and op.opname not in _WITHOUT_EFFECT:
            if op.opname == "CALL":  # nothing to call has been loaded, so it is `__exit__`
                return Next.END_OF_BLOCK
            return Next.RETURN if op.opname.startswith("RETURN_") else Next.STATEMENT
    return Next.STATEMENT


@functools.lru_cache(maxsize=256)
def _flow(code: CodeType) -> "_Flow":
    return _Flow(code)


def nested_codes(code: CodeType) -> Iterator[CodeType]:
    """Yield the functions, classes and comprehensions that `code` defines, at any depth."""
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from nested_codes(constant)


class _Flow:
    """The control flow graph of one code object."""

    def __init__(self, code: CodeType) -> None:
        self._code, self._ops = code, list(dis.get_instructions(code))
        self._offsets = [op.offset for op in self._ops]
        self._index = {offset: index for index, offset in enumerate(self._offsets)}
        #: Instruction -> its exception handler, and the depth of the stack there.
        self._handlers: dict[int, tuple[int, int]] = {}
        bytecode: Any = dis.Bytecode(code)
        for entry in bytecode.exception_entries:
            for index in range(self._index[entry.start], bisect.bisect_left(self._offsets, entry.end)):
                self._handlers[index] = self._index[entry.target], entry.depth + 1 + entry.lasti
        self._loops = self._find_loops()
        self._accesses = [_accesses(op) for op in self._ops]
        self._positions: dict[int, Position] = {}

    def position(self, offset: int) -> Position:
        if offset not in self._positions:
            index = bisect.bisect_right(self._offsets, offset) - 1  # it may point into an inline cache
            index = max(index, 0)
            while self._ops[index].opname == "EXTENDED_ARG":  # the top of a long loop
                index += 1
            # A frame that is stopped at the top of a loop has yet to run that instruction.
            dead = self._dead(index).difference(self._accesses[index][0])
            is_dynamic = not _DYNAMIC.isdisjoint(self._accesses[index][0])
            self._positions[offset] = Position(
                frozenset() if is_dynamic else dead, self._loops.get(index, ())
            )
        return self._positions[offset]

    def loop_bodies(self) -> list[LoopBody]:
        """Return the loops. Not every jump backwards makes one: handlers of exceptions lie at the end."""
        before: dict[int, list[int]] = {}
        for index in range(len(self._ops)):
            for after in self._followers(index):
                before.setdefault(after, []).append(index)
        bodies: dict[int, set[int]] = {}
        for top in sorted(top for top, sources in before.items() if max(sources) >= top):
            outside = _reached([0], self._followers, besides=top)
            if ends := [source for source in before[top] if source not in outside]:
                bodies[top] = {top} | _reached(ends, lambda index: before.get(index, ()), besides=top)
        # Python copies the test of a `while` to its end. Only `continue` jumps to the test at its beginning.
        for test in [top for top in bodies if self._ops[top].opname not in ("FOR_ITER", "EXTENDED_ARG")]:
            first = next((at for at in range(test, len(self._ops)) if self._line(at) != self._line(test)), -1)
            if first in bodies and first in bodies[test] and self._ops[first].opname != "FOR_ITER":
                bodies[first] = bodies.pop(test)
        ends_of = [*self._offsets[1:], len(self._code.co_code)]
        return [
            LoopBody(
                self._offsets[top],
                min(filter(None, map(self._line, body)), default=0),
                frozenset(offset for at in body for offset in range(self._offsets[at], ends_of[at], 2)),
            )
            for top, body in bodies.items()
        ]

    def _line(self, index: int) -> int | None:
        positions = self._ops[index].positions
        return positions.lineno if positions else None

    def _next(self, index: int) -> Iterator[tuple[int, bool]]:
        """Yield the instructions that may follow without an exception, and whether by a jump."""
        op = self._ops[index]
        if op.opcode in _JUMPS:
            yield self._index[op.argval], True
        if not op.opname.startswith(_NO_NEXT) and index + 1 < len(self._ops):
            yield index + 1, False

    def _find_loops(self) -> dict[int, tuple[Loop, ...]]:
        fors = [index for index, op in enumerate(self._ops) if op.opname == "FOR_ITER"]
        found: dict[int, tuple[Loop, ...]] = {}
        first_depth = int(bool(self._code.co_flags & _SUSPENDS) and sys.version_info < (3, 13))
        todo: list[tuple[int, int, tuple[Loop, ...]]] = [(0, first_depth, ())]
        while todo:
            index, depth, loops = todo.pop()
            if index in found:
                continue
            op, loops = self._ops[index], tuple(loop for loop in loops if loop.slot < depth)
            if op.opname == "FOR_ITER":
                line = op.positions and op.positions.lineno
                loops = (*loops, Loop(fors.index(index), line or 0, depth - 1))
            found[index] = loops
            if index in self._handlers:
                handler, kept = self._handlers[index]
                todo.append((handler, kept, tuple(loop for loop in loops if loop.slot < kept - 1)))
            for after, jump in self._next(index):
                todo.append((after, depth + dis.stack_effect(op.opcode, op.arg, jump=jump), loops))
        return found

    def _dead(self, index: int) -> frozenset[str]:
        code = self._code
        written = {name for _, writes in self._accesses for name in writes}
        candidates = written.union(code.co_varnames).difference(code.co_cellvars, code.co_freevars)
        if not code.co_flags & inspect.CO_OPTIMIZED:  # a module, whose functions read its variables too
            for inner in nested_codes(code):
                if "globals" in inner.co_names:
                    return frozenset()
                candidates -= {name for op in dis.get_instructions(inner) for name in _globals_read(op)}
        unread = {after: set(candidates) for after in self._followers(index)}
        todo, live = list(unread), set()
        while todo:  # carry each variable along all paths, until it is read or written
            reads, writes = self._accesses[at := todo.pop()]
            if not _DYNAMIC.isdisjoint(reads):
                return frozenset()
            live |= unread[at].intersection(reads)
            passed = unread[at].difference(writes, live)
            for after in self._followers(at):
                if not passed <= unread.setdefault(after, set()):
                    unread[after] |= passed
                    todo.append(after)
        return frozenset(candidates - live)

    def _followers(self, index: int) -> list[int]:
        return [*(after for after, _ in self._next(index)), *self._handlers.get(index, ())[:1]]


def _reached(starts: list[int], following: Callable[[int], Iterable[int]], *, besides: int) -> set[int]:
    """Return the instructions that these lead to without passing one of them."""
    found = set(starts) - {besides}
    todo = list(found)
    while todo:
        new = set(following(todo.pop())) - found - {besides}
        found |= new
        todo += new
    return found


def _globals_read(op: dis.Instruction) -> tuple[str, ...]:
    return (op.argval,) if op.opname in ("LOAD_GLOBAL", "LOAD_NAME") else ()


def _accesses(op: dis.Instruction) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the variables that an instruction reads, and those that it writes."""
    names = op.argval if isinstance(op.argval, tuple) else (op.argval,)
    if op.opname == "STORE_FAST_LOAD_FAST":
        return () if names[0] == names[1] else names[1:], names[:1]
    if op.opname.startswith(("LOAD_FAST", "LOAD_NAME", "LOAD_GLOBAL")):
        return names, ()
    return (), names if op.opname.startswith(("STORE_FAST", "STORE_NAME", "STORE_GLOBAL")) else ()
