"""Read and set what CPython offers no API for: a frame's variables and loops, and an iterator's position.

The offsets are those of 64-bit CPython 3.11 to 3.13. `is_supported` tries each on objects of its own first.
"""

import ctypes
import functools
import gc
import inspect
import itertools
import operator
import sys
from collections.abc import Callable, Mapping, Sequence
from types import FrameType
from typing import Any

from gridagent.train.variables.bytecode import Loop, position_in

_WORD_BYTES, _HEAD_BYTES = 8, 16
#: `PyFrameObject.f_frame`, and `_PyInterpreterFrame.localsplus`.
_FRAME_DATA_BYTES, _LOCALS_BYTES = 24, 72
#: `PyDictObject.ma_version_tag` (PEP 509). From Python 3.13 on, setting an attribute may leave it as it is.
_DICT_VERSION_BYTES = 24
_DICT_VIEWS: tuple[type, ...] = (type({0: 0}.keys()), type({0: 0}.values()))
RANGE_ITERATOR: type = type(iter(range(0)))
_SEQUENCE_ITERATORS: tuple[type, ...] = (type(iter([])), type(iter(())), type(reversed([])))
#: Where these keep their counters.
_COUNTERS: dict[type, tuple[int, ...]] = {
    enumerate: (16,),
    itertools.count: (16,),
    itertools.islice: (24, 48),
}
#: The iterators that `position_of` and `sources_of` describe in full.
ITERATORS = (RANGE_ITERATOR, *_SEQUENCE_ITERATORS, *_COUNTERS, zip, map, filter)


@functools.cache
def is_supported() -> bool:
    """Return whether this interpreter has the expected layout."""
    known = sys.implementation.name == "cpython" and sys.version_info[:2] <= (3, 13)
    if not known or object.__basicsize__ != _HEAD_BYTES or sys.maxsize < 1 << 32:
        return False
    samples = (enumerate(range(9), 7), itertools.count(8), itertools.islice(range(9), 1, 9, 3))
    for _ in (ours := zip(*samples, strict=False)):
        frame = sys._getframe()
        (loop,) = position_in(frame.f_code, frame.f_lasti).loops
        counters = [[_word(it, at).value for at in _COUNTERS[type(it)]] for it in samples]
        return _address(frame, loop) == id(ours) and counters == [[8], [9], [4, 2]]
    return False


def variables_of(frame: FrameType) -> dict[str, Any]:
    """Return a copy of a function's variables."""
    shared = frame.f_locals
    found = dict(shared)
    _forget(frame, shared)
    return found


def set_variables(frame: FrameType, values: Mapping[str, Any]) -> None:
    """Assign to a frame's variables."""
    shared: Any = frame.f_locals
    for name, value in values.items():
        shared[name] = value
    if sys.version_info < (3, 13):
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))
    _forget(frame, shared)


def call_from_line(function: Any, line: int, values: Mapping[str, Any]) -> Any:
    """Call a function so that it begins at `line` with these variables, as a debugger's `jump` does.

    The line must not be within a `for` or a `with`.
    """
    code, earlier = function.__code__, sys.gettrace()

    def jump(frame: FrameType, event: str, _argument: Any) -> Any:
        if frame.f_code is not code or event == "call":
            return jump if frame.f_code is code else None
        sys.settrace(earlier)
        set_variables(frame, {**dict.fromkeys(code.co_varnames), **values})  # Python 3.12 warns of unset ones
        frame.f_lineno = line  # type: ignore[misc]
        frame.f_trace = None
        return None

    sys.settrace(jump)
    try:
        return function(**dict.fromkeys(code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]))
    finally:
        if sys.gettrace() is jump:
            sys.settrace(earlier)


def _forget(frame: FrameType, shared: Any) -> None:
    """Before Python 3.13 a frame keeps the copy that `f_locals` made, and with it a step's tensors."""
    if type(shared) is dict and frame.f_code.co_flags & inspect.CO_OPTIMIZED:
        for name in shared.keys() & {*frame.f_code.co_varnames, *frame.f_code.co_cellvars}:
            del shared[name]


def iterator_of(frame: FrameType, loop: Loop) -> Any:
    """Return the iterator of a loop that is under way in a frame of this thread. Needs `is_supported`."""
    return ctypes.cast(address, ctypes.py_object).value if (address := _address(frame, loop)) else None


def _address(frame: FrameType, loop: Loop) -> int:
    code = frame.f_code
    variables = len({*code.co_varnames, *code.co_cellvars}) + len(code.co_freevars)
    slot = _word(frame, _FRAME_DATA_BYTES).value + _LOCALS_BYTES + _WORD_BYTES * (variables + loop.slot)
    return ctypes.c_size_t.from_address(slot).value


def _word(owner: object, offset_bytes: int) -> ctypes.c_ssize_t:
    return ctypes.c_ssize_t.from_address(id(owner) + offset_bytes)


def counted_dict(view: object) -> dict[Any, Any] | None:
    """Return a dict, or the one behind a view, if `write_counters` works for it."""
    if sys.version_info >= (3, 13) or not is_supported():
        return None
    if type(view) in _DICT_VIEWS:
        (view,) = gc.get_referents(view)
        return view if isinstance(view, dict) else None
    return view if type(view) is dict else None


def write_counters(dicts: Sequence[dict[Any, Any]]) -> Callable[[], tuple[int, ...]]:
    """Return a function that reads, for each `counted_dict`, a number that changes with it.

    The numbers are part of the dicts, so the caller must keep those for as long as it calls the function.
    """
    addresses = [id(one) + _DICT_VERSION_BYTES for one in dicts]
    if len(addresses) < 2:  # `itemgetter` would give no tuple
        return lambda: tuple(ctypes.c_ssize_t.from_address(address).value for address in addresses)
    first = min(addresses)
    span = (ctypes.c_char * (max(addresses) + _WORD_BYTES - first)).from_address(first)
    pick = operator.itemgetter(*((address - first) // _WORD_BYTES for address in addresses))
    return functools.partial(pick, memoryview(span).cast("B").cast("q"))


def has_position(iterator: Any) -> bool:
    """Return whether `position_of` works for one of `ITERATORS`. `count(0, 2)` keeps its number elsewhere."""
    is_count = type(iterator) is itertools.count
    return is_supported() and not (is_count and _word(iterator, _HEAD_BYTES).value == sys.maxsize)


def position_of(iterator: Any) -> list[int]:
    """Return the numbers that advance as an iterator is read."""
    kind = type(iterator)
    if kind is RANGE_ITERATOR:
        _, (whole,), index = iterator.__reduce__()
        return [whole.start + whole.step * (index or 0), whole.stop, whole.step]
    if kind in _SEQUENCE_ITERATORS:
        return list(iterator.__reduce__()[2:])
    return [_word(iterator, at).value for at in _COUNTERS.get(kind, ())]


def set_position(iterator: Any, position: list[int]) -> None:
    """Undo or skip reads, in place: a `for` statement holds the object itself."""
    kind = type(iterator)
    if kind is RANGE_ITERATOR:
        if type(wanted := iter(range(*position))) is not kind:
            raise ValueError("the range is too long")
        ctypes.memmove(id(iterator) + _HEAD_BYTES, id(wanted) + _HEAD_BYTES, kind.__basicsize__ - _HEAD_BYTES)
    elif kind in _SEQUENCE_ITERATORS:
        iterator.__setstate__(position[0] if position else sys.maxsize)
    for at, number in zip(_COUNTERS.get(kind, ()), position, strict=False):
        _word(iterator, at).value = min(number, sys.maxsize - 1)


def sources_of(iterator: Any) -> list[Any]:
    """Return what an iterator reads from."""
    kind = type(iterator)
    if kind in (enumerate, itertools.islice):
        return [part for part in gc.get_referents(iterator) if hasattr(type(part), "__next__")]
    return [] if kind in (RANGE_ITERATOR, itertools.count) else list(iterator.__reduce__()[1])
