"""Values that never change and hold no others, as plain data. Only the listed classes are called."""

import builtins
import datetime
import decimal
import enum
import fractions
import math
import operator
import os
import pathlib
import sys
from collections.abc import Callable, Mapping
from typing import Any

import torch

from gridagent.train.common import device
from gridagent.train.injected import NOTHING, is_name_of_nothing
from gridagent.train.variables.kinds import name_of

#: Tag -> class, its arguments, and what makes one of them.
_SIMPLE: dict[str, tuple[type, Callable[[Any], tuple[Any, ...]], Callable[..., Any]]] = {
    "int": (int, lambda value: (hex(value),), lambda text: int(text, 16)),
    "str": (str, lambda value: (os.fsencode(value),), os.fsdecode),
    "complex": (complex, lambda value: (value.real, value.imag), complex),
    "range": (range, lambda value: (value.start, value.stop, value.step), range),
    "path": (
        pathlib.PosixPath,
        lambda value: (os.fsencode(value),),
        lambda data: pathlib.Path(os.fsdecode(data)),
    ),
    "datetime": (datetime.datetime, lambda value: (value.isoformat(),), datetime.datetime.fromisoformat),
    "date": (datetime.date, lambda value: (value.isoformat(),), datetime.date.fromisoformat),
    "timedelta": (
        datetime.timedelta,
        operator.attrgetter("days", "seconds", "microseconds"),
        datetime.timedelta,
    ),
    "decimal": (decimal.Decimal, lambda value: (str(value),), decimal.Decimal),
    "fraction": (fractions.Fraction, lambda value: (str(value),), fractions.Fraction),
    "dtype": (
        torch.dtype,
        lambda value: (str(value).removeprefix("torch."),),
        lambda name: dtype_named(name),
    ),
    "device": (torch.device, lambda value: (value.type, value.index is None), lambda *parts: _device(*parts)),
    "size": (torch.Size, tuple, lambda *sizes: torch.Size(sizes)),
}
_TAGS = {kind: tag for tag, (kind, _, _) in _SIMPLE.items()}
TAGS = frozenset((*_SIMPLE, "enum", "numpy", "subclass"))
_BASES: tuple[type[Any], ...] = (int, float, str, bytes)
#: Library code that a variable may come to name although no variable of this process does yet.
_HARMLESS = {
    f"{'builtins' if module is builtins else module.__name__}:{name}": getattr(module, name)
    for module, names in (
        (builtins, "int float str bool list dict set tuple min max sum abs"),
        (math, "cos sin exp sqrt log"),
    )
    for name in names.split()
}


def is_native(value: Any) -> bool:
    """Return whether msgpack takes a number or a string as it is."""
    if type(value) is int:
        return -(1 << 63) <= value < 1 << 64
    return type(value) is not str or value.isascii() or not any("\ud800" <= c <= "\udfff" for c in value)


def encode(value: Any) -> tuple[Any, ...] | None:
    """Return a value's tag and parts; None if it is none of these."""
    kind = type(value)
    if tag := _TAGS.get(kind):
        return (tag, *_SIMPLE[tag][1](value))
    if issubclass(kind, enum.Enum):
        return ("enum", name_of(kind), value._name_)
    numpy = sys.modules.get("numpy")
    if numpy is not None and issubclass(kind, numpy.generic) and not value.dtype.hasobject:
        return ("numpy", value.dtype.str, value.tobytes())
    for base in _BASES:
        if issubclass(kind, base) and is_native(plain := base.__getnewargs__(value)[0]):
            return ("subclass", name_of(kind), plain)
    return None


def decode(encoded: Any, classes: Mapping[str, type]) -> Any:
    """Undo `encode`. Raises `LookupError`, `TypeError` and `ValueError`."""
    tag, *parts = encoded
    if tag in _SIMPLE:
        return _SIMPLE[tag][2](*parts)
    if tag == "numpy":
        return sys.modules["numpy"].frombuffer(parts[1], dtype=parts[0])[0]
    if is_name_of_nothing(parts[0]):
        return NOTHING
    kind: Any = find_class(parts[0], classes)
    return kind.__members__[parts[1]] if tag == "enum" else type(parts[1]).__new__(kind, parts[1])


def dtype_named(name: str) -> torch.dtype:
    """Raises `ValueError`."""
    if not isinstance(found := vars(torch).get(name), torch.dtype):
        raise ValueError(f"unknown dtype {name}")
    return found


def _device(kind: str, is_any: bool) -> torch.device:
    """Another process has another GPU."""
    if kind == "cpu":
        return torch.device(kind) if is_any else torch.device(kind, 0)
    own = device.current()
    return own if own and own.type == kind and not is_any else torch.device(kind)


def find(name: str) -> Any:
    """Return what a module that is already imported defines under a `name_of`. Raises `LookupError`."""
    module, _, path = name.partition(":")
    found: Any = sys.modules[module]
    for part in path.split("."):
        found = vars(found)[part]
    return found


def find_class(name: str, classes: Mapping[str, type]) -> type:
    """Return a class of this process. `classes` has those that are local to a function."""
    if not isinstance(found := classes.get(name) or find(name), type):
        raise TypeError(f"{name} is no class")
    return found


def find_code(name: str, seen: Mapping[str, Any]) -> Any:
    """Return library code that this process's variables have named, or that only computes."""
    if name.startswith(("torch.nn.", "torch.optim.", "collections:")):
        found = find(name)
        return found.__func__ if isinstance(found, staticmethod) else found  # as the class would give it
    if name.startswith("torch:_VariableFunctionsClass."):
        return getattr(torch._C._VariableFunctions, name.rpartition(".")[2])
    return seen.get(name) or _HARMLESS[name]
