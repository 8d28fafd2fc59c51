"""Write a graph of plain objects as MessagePack, and read it back with the same types and sharing.

Unlike a pickle, the data can name no function and imports nothing. It can only fill the classes of
`_PACKAGES`, which hold data and have no effects. The graph must have no cycle.
"""

import sys
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from functools import cache
from itertools import chain
from typing import Any

import msgspec
from msgspec.msgpack import Ext

_PACKAGES = (
    "gridagent.wire.",
    "gridctl.assess.",
    "gridctl.detect.",
    "gridctl.journal.",
    "gridctl.model.",
    "gridctl.notify.schedule",
    "gridctl.runbook.engine.",
)
#: MessagePack's extension codes: an object, one that is used again later, and such a later use.
_OBJECT, _SHARED, _REFERENCE = range(3)
_SCALARS = frozenset({type(None), bool, float, str, bytes})
_INT_RANGE = range(-(1 << 63), 1 << 64)
_FACTORIES: dict[str, Any] = {factory.__name__: factory for factory in (list, set, dict, int, float)}

_Builder = Callable[[list[Any]], Any]


def encode(root: Any) -> bytes:
    """Return the graph as bytes. Raises `TypeError` for an object that is not plain data."""
    writer = _Writer()
    writer.count_uses(root)
    return msgspec.msgpack.encode(writer.encodable(root))


def decode(data: bytes | memoryview) -> Any:
    """Return the graph that `encode` was given. Raises `TypeError` for a class that is not allowed."""
    shared: list[Any] = []

    def read_extension(code: int, content: memoryview) -> Any:
        if code == _REFERENCE:
            return shared[read(content)]
        name, parts = read(content)
        value = _builder(name)(parts)
        if code == _SHARED:
            shared.append(value)
        return value

    read = msgspec.msgpack.Decoder(ext_hook=read_extension).decode
    return read(data)


class _Writer:
    """Turns objects into what MessagePack can hold. It counts first, to know which objects are shared."""

    def __init__(self) -> None:
        self._uses: Counter[int] = Counter()
        self._numbers: dict[int, int] = {}  #: of the shared objects, in the order in which they are built

    def count_uses(self, value: Any) -> None:
        self._uses[id(value)] += 1
        if self._uses[id(value)] == 1:
            _builder(_class_name(value))  # refuse now what could not be read later
            for part in _parts(value):
                if not _is_scalar(part):
                    self.count_uses(part)

    def encodable(self, value: Any) -> Any:
        if id(value) in self._numbers:
            return Ext(_REFERENCE, msgspec.msgpack.encode(self._numbers[id(value)]))
        parts = [part if _is_scalar(part) else self.encodable(part) for part in _parts(value)]
        if self._uses[id(value)] > 1:
            self._numbers[id(value)] = len(self._numbers)
            code = _SHARED
        elif type(value) is list:
            return parts
        elif type(value) is dict and all(map(_is_scalar, value)):
            return _paired(parts)
        else:
            code = _OBJECT
        return Ext(code, msgspec.msgpack.encode((_class_name(value), parts)))


def _class_name(value: Any) -> str:
    return f"{type(value).__module__}:{type(value).__qualname__}"


def _is_scalar(value: Any) -> bool:
    return type(value) in _SCALARS or (type(value) is int and value in _INT_RANGE)


def _parts(value: Any) -> list[Any]:
    """Return what `_builder` needs to build the value again."""
    if isinstance(value, msgspec.Struct):
        return list(msgspec.structs.astuple(value))
    if isinstance(value, list | tuple | set | frozenset):
        return list(value)
    if isinstance(value, defaultdict):
        if value.default_factory not in _FACTORIES.values():
            raise TypeError(f"a defaultdict of {value.default_factory!r} is not plain data")
        return [getattr(value.default_factory, "__name__", ""), *chain.from_iterable(value.items())]
    if isinstance(value, dict):
        return list(chain.from_iterable(value.items()))
    if isinstance(value, deque):
        return [value.maxlen, *value]
    if isinstance(value, int):
        return [hex(value)]
    slots = [name for base in type(value).__mro__ for name in vars(base).get("__slots__", ())]
    names = [*slots, *getattr(value, "__dict__", ())]
    return [part for name in names for part in (name, getattr(value, name))]


def _paired(parts: list[Any]) -> dict[Any, Any]:
    return dict(zip(parts[::2], parts[1::2], strict=True))


_BUILT_IN: dict[str, _Builder] = {
    "builtins:list": list,
    "builtins:tuple": tuple,
    "builtins:set": set,
    "builtins:frozenset": frozenset,
    "builtins:dict": _paired,
    "builtins:int": lambda parts: int(parts[0], 16),
    "collections:Counter": lambda parts: Counter(_paired(parts)),
    "collections:defaultdict": lambda parts: defaultdict(_FACTORIES[parts[0]], _paired(parts[1:])),
    "collections:deque": lambda parts: deque(parts[1:], parts[0]),
}


@cache
def _builder(name: str) -> _Builder:
    """Return the function that builds an object of this class from its parts. Raises `TypeError`."""
    if name in _BUILT_IN:
        return _BUILT_IN[name]
    module, _, class_name = name.partition(":")
    found: Any = getattr(sys.modules.get(module), class_name, None)
    if not (isinstance(found, type) and found.__module__.startswith(_PACKAGES)):
        raise TypeError(f"{name} is not plain data")
    if issubclass(found, msgspec.Struct):
        fields = found.__struct_fields__
        if found.__match_args__ == fields:  # none is keyword-only
            return lambda parts: found(*parts)
        return lambda parts: found(**dict(zip(fields, parts, strict=True)))
    if issubclass(found, tuple):
        return lambda parts: tuple.__new__(found, parts)
    if issubclass(found, str | int | list | dict | set):
        raise TypeError(f"{name} extends a built-in type")

    def build(parts: list[Any]) -> Any:
        built: Any = object.__new__(found)
        for attribute, value in _paired(parts).items():
            object.__setattr__(built, attribute, value)
        return built

    return build
