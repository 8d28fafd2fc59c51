"""Small state as bytes, without pickle: scalars, strings, lists, tuples, dicts, tensors, arrays.

`pack` encodes a tree as msgpack and moves its tensors into a list; `unpack` is the inverse, and `put_back`
loads the values into an existing dict. Other types are refused by name, so that the receiver never runs
received code. A subclass (a namedtuple, an IntEnum, a defaultdict) is sent as its plain value and type name;
the receiver rebuilds it with its own type of that name. A wrapper (`tensors.py`) is sent as its parts, and
rebuilt by its class's `__tensor_unflatten__`.
"""

import ctypes
import dataclasses
import sys
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Mapping, MutableMapping, Sequence
from enum import Enum
from itertools import islice
from typing import Any

import msgspec
import torch
from torch import nn

from gridagent.errors import GridagentError
from gridagent.train.common.device import selected
from gridagent.train.injected import NOTHING, is_name_of_nothing
from gridagent.train.state.tensors import StateError, describe_unreadable, flatten, is_wrapper, shard_of

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode

_NATIVE_TYPES = frozenset({type(None), bool, float, str, bytes})
_KEY_TYPES = (str, int, float, tuple)
_FEW_ITEMS = 16
_INT_MIN, _INT_MAX = -(1 << 63), (1 << 64) - 1
#: Converts a subclass's value to the plain type, even if the subclass overrides `str()` and the like.
_SCALARS: tuple[tuple[type, Callable[[Any], Any]], ...] = (
    (int, int.__int__),
    (float, float.__float__),
    (str, str.__str__),
    (bytes, lambda value: bytes(memoryview(value))),
)
#: Types seen in this process's own trees, by name; None where two have the same name.
_types: dict[str, type | None] = {}
#: Mappings that can be created if the receiver has none yet.
_MAPPINGS: dict[str, Callable[[dict[Any, Any]], Any]] = {
    "collections.OrderedDict": OrderedDict,
    "collections.Counter": Counter,
}


#: What damaged bytes make msgspec, Python, torch and numpy raise (numpy parses the name of a dtype).
_DECODE_ERRORS = (
    msgspec.MsgspecError, LookupError, TypeError, ValueError, AttributeError, RuntimeError, ArithmeticError,
    SyntaxError,
)  # fmt: skip
SCALARS: frozenset[type] = frozenset((bool, int, float, str, bytes, type(None)))


class PackError(GridagentError):
    """A value of a type that is not moved between nodes; the message gives its path."""


class Prepacked:
    """A tree without tensors that is encoded once. Within another tree, it gives the same bytes as itself."""

    def __init__(self, packed: bytes) -> None:
        self.encoded = msgspec.Raw(packed)


def pack(tree: Any, tensors: list[torch.Tensor], path: str = "") -> bytes:
    """Encode `tree`, and append its tensors to `tensors` in order of appearance.

    The bytes are canonical: trees of equal values and types give equal bytes (dicts keep their order).
    Raises `PackError`.
    """
    try:
        return _encode(_to_plain(tree, tensors, path))
    except UnicodeEncodeError as error:
        raise PackError(f"{path or 'state'}: contains a string that is not valid Unicode: {error}") from None


def repacked_first(data: bytes, change: Callable[[bytes], bytes]) -> bytes:
    """Change the bytes with which a packed tuple begins. Raises `msgspec.MsgspecError` and `ValueError`."""
    tag, (first, *rest) = msgspec.msgpack.decode(data, type=tuple[str, list[msgspec.Raw]])
    return _encode([tag, [change(msgspec.msgpack.decode(first, type=bytes)), *rest]])


def unpack(data: bytes, tensors: list[torch.Tensor]) -> Any:
    """Decode a tree. `tensors` are those that `pack` moved out, in the same order.

    A value is returned as its plain type if this process does not know its type, or would need an existing
    instance to fill. Raises `PackError`.
    """
    return _read(data, _Reader(tensors), None, "")


def unpack_on_host(data: bytes, tensors: list[torch.Tensor]) -> Any:
    """Like `unpack`, but leave the tensors as they are: this machine may lack their device."""
    return _read(data, _HostReader(tensors), None, "")


def put_back(
    data: bytes,
    tensors: list[torch.Tensor],
    target: dict[Any, Any],
    path: str,
    *,
    fill: bool,
    landed: frozenset[int] = frozenset(),
) -> None:
    """Load a packed tree into `target` in place, so that references to its containers and tensors stay valid.

    Args:
        fill: copy the tensors into the target's. Otherwise `tensors` replace those, unless they already
            share memory.
        landed: addresses of storages that already have their values (parameters) and are not written to.

    Raises:
        PackError: the target lacks an object or type that is needed.
    """
    reader = _Reader(tensors, strict=True, fill=fill, landed=landed)
    if _read(data, reader, target, path) is not target:
        raise PackError(f"{path}: the received value is not a {type(target).__name__}")


def _read(data: bytes, reader: "_Reader", own: Any, path: str) -> Any:
    try:
        return reader.read(_decode(data), own, path)
    except _DECODE_ERRORS as error:
        raise PackError(f"{path + ': ' if path else ''}not a packed tree: {error}") from None


# ------------------------------------------------------------------------------------------------ packing


def _name(kind: type) -> str:
    """Return the name by which another process knows the type, and remember the type."""
    name = f"{kind.__module__}.{kind.__qualname__}"
    if _types.setdefault(name, kind) is not kind:
        _types[name] = None
    return name


_name(torch.Size)  # known in every process
_PARAMETER = _name(nn.Parameter)


def _to_plain(value: Any, tensors: list[torch.Tensor], path: str) -> Any:
    kind = type(value)
    if kind is dict:  # the commonest kinds come first, and take no slow `isinstance`
        pairs: list[Any] = []
        for key, item in value.items():
            if type(key) is not str:
                return ["d", _pairs(value, tensors, path, pairs)]
            if type(item) in _NATIVE_TYPES or (type(item) is int and _INT_MIN <= item <= _INT_MAX):
                pairs.append((key, item))
            else:
                pairs.append((key, _to_plain(item, tensors, f"{path}.{key}")))
        return ["d", pairs]
    if kind is list or kind is tuple:
        if _NATIVE_TYPES.issuperset(map(type, value)):
            return ["l" if kind is list else "t", value]
        return ["l" if kind is list else "t", _items(value, tensors, path)]
    if kind in _NATIVE_TYPES or (kind is int and _INT_MIN <= value <= _INT_MAX):
        return value
    if kind is int:
        return ["i", str(value)]
    if kind is Prepacked:
        return value.encoded
    if isinstance(value, torch.Tensor):
        return _tensor_to_plain(value, tensors, path)
    numpy = sys.modules.get("numpy")
    if numpy is not None and isinstance(value, numpy.generic | numpy.ndarray):  # first: float64 is a float
        return _array_to_plain(value, path)
    return _subclass_to_plain(value, tensors, path)


def _subclass_to_plain(value: Any, tensors: list[torch.Tensor], path: str) -> Any:
    kind = type(value)
    if isinstance(value, list):
        return ["l", _items(value, tensors, path), _name(kind)]
    if isinstance(value, tuple):
        return ["t", _items(value, tensors, path), _name(kind)]
    if isinstance(value, Mapping):
        return ["d", _pairs(value, tensors, path, []), _name(kind)]
    for base, plain in _SCALARS:
        if isinstance(value, base):
            inside = value.value if isinstance(value, Enum) else plain(value)
            return ["c", _to_plain(inside, tensors, path), _name(kind)]
    raise PackError(
        f"{path or 'state'}: {kind.__name__} cannot be moved. Registered state may hold tensors, "
        "numpy arrays, bytes, int, float, str, bool, None, and lists, tuples and dicts of these"
    )


def _items(values: Sequence[Any], tensors: list[torch.Tensor], path: str) -> Sequence[Any]:
    if len(values) > _FEW_ITEMS and type(values) in (list, tuple) and _are_native(values):
        return values
    return [
        item if _is_native(item) else _to_plain(item, tensors, f"{path}[{at}]")
        for at, item in enumerate(values)
    ]


def _are_native(values: Sequence[Any]) -> bool:
    """Like `_is_native` of each, without a call for each: Python's random state has 625 numbers."""
    kinds = set(map(type, values))
    return kinds <= _NATIVE_TYPES or (kinds == {int} and _is_native(min(values)) and _is_native(max(values)))


def _is_native(value: Any) -> bool:
    return type(value) in _NATIVE_TYPES or (type(value) is int and _INT_MIN <= value <= _INT_MAX)


def _pairs(value: Mapping[Any, Any], tensors: list[torch.Tensor], path: str, pairs: list[Any]) -> list[Any]:
    """Add those that `pairs` does not have yet."""
    for key, item in islice(value.items(), len(pairs), None):
        if not isinstance(key, _KEY_TYPES):
            raise PackError(f"{path}: a key of type {type(key).__name__} cannot be moved; use strings")
        plain_key = key if type(key) is str else _to_plain(key, tensors, path)
        is_native = type(item) in _NATIVE_TYPES or _is_native(item)
        pairs.append([plain_key, item if is_native else _to_plain(item, tensors, f"{path}.{key}")])
    return pairs


def _tensor_to_plain(tensor: torch.Tensor, tensors: list[torch.Tensor], path: str) -> list[Any]:
    if not is_wrapper(shard := shard_of(tensor)):
        tensors.append(tensor)
        return ["T", len(tensors) - 1, *_tensor_metadata(tensor)]
    try:
        inner, context = flatten(shard)
    except StateError as error:
        raise PackError(f"{path or 'state'}: {error}") from error
    encoded = {key: _to_plain(part, tensors, f"{path}.{key}") for key, part in inner.items()}
    outer = [list(shard.shape), list(shard.stride()), shard.requires_grad and shard.is_leaf]
    return ["W", _name(type(shard)), encoded, _context_to_plain(context, path), *outer]


def _context_to_plain(value: Any, path: str) -> Any:
    """Encode what a wrapper is made of besides tensors: plain values, dtypes, enums and records of these."""
    kind = type(value)
    if kind in _NATIVE_TYPES or kind is int:
        return value
    if isinstance(value, torch.dtype):
        return ["dtype", str(value).removeprefix("torch.")]
    if isinstance(value, torch.device):
        return ["device", value.type]
    if isinstance(value, Enum):
        return ["enum", value.name, _name(kind)]
    if isinstance(value, list | tuple):
        return ["sequence", [_context_to_plain(item, path) for item in value], _name(kind)]
    if kind is dict:
        return ["dict", [[_context_to_plain(one, path) for one in pair] for pair in value.items()]]
    if dataclasses.is_dataclass(kind):
        fields = {field.name: getattr(value, field.name) for field in dataclasses.fields(kind)}
        return ["record", _context_to_plain(fields, path), _name(kind)]
    raise PackError(f"{path or 'state'}: a tensor subclass that holds a {kind.__name__} cannot be moved")


def _tensor_metadata(tensor: torch.Tensor) -> tuple[Any, ...]:
    """Return (type name, is a leaf that requires grad, device); () for a plain CPU tensor."""
    kind, grad = type(tensor), tensor.requires_grad and tensor.is_leaf
    if kind is torch.Tensor and not grad and tensor.is_cpu:
        return ()
    return "" if kind is torch.Tensor else _name(kind), grad, tensor.device.type


def _array_to_plain(value: Any, path: str) -> list[Any]:
    numpy = sys.modules["numpy"]
    if value.dtype.hasobject:
        raise PackError(f"{path}: a numpy array of Python objects cannot be moved")
    if value.dtype.names is not None:
        raise PackError(f"{path}: a numpy array with named fields cannot be moved; use one array per field")
    if isinstance(value, numpy.generic):
        return ["s", value.dtype.str, value.tobytes()]
    name = () if type(value) is numpy.ndarray else (_name(type(value)),)
    return ["n", value.dtype.str, list(value.shape), value.tobytes(), *name]


# ------------------------------------------------------------------------------------------------ reading


class _Reader:
    """Decodes the output of `_to_plain`. `own` is always the receiver's value at that path, or None."""

    def __init__(
        self,
        tensors: list[torch.Tensor],
        *,
        strict: bool = False,
        fill: bool = False,
        landed: frozenset[int] = frozenset(),
    ) -> None:
        self._tensors = tensors
        self._strict = strict
        self._fill = fill
        self._landed = landed
        self._taken: dict[int, tuple[Any, Any]] = {}  #: by id: what was filled, and with what

    def read(self, encoded: Any, own: Any, path: str) -> Any:
        if not isinstance(encoded, list):
            return encoded
        kind = encoded[0]
        if kind == "i":
            return int(encoded[1])
        if kind == "T":
            return self._tensor(encoded[1], encoded[2:], own, path)
        if kind == "W":
            return self._wrapper(encoded, own, path)
        if kind == "s":
            import numpy

            return numpy.frombuffer(encoded[2], dtype=encoded[1])[0]
        if kind == "n":
            return self._array(encoded, own, path)
        name = encoded[2] if len(encoded) > 2 else ""
        if kind == "l":
            return self._list(encoded[1], name, own, path)
        if kind == "t":
            return self._tuple(encoded[1], name, own, path)
        if kind == "d":
            return self._dict(encoded[1], name, own, path)
        if kind == "c":
            return self._typed(self.read(encoded[1], None, path), name, own, path)
        raise ValueError(f"unknown kind {kind!r}")

    def _list(self, encoded: list[Any], name: str, own: Any, path: str) -> Any:
        fits = _fits(own, name, list) and self._can_fill(own, encoded)
        existing = own if fits else []
        items = [self.read(item, _at(existing, i), f"{path}[{i}]") for i, item in enumerate(encoded)]
        if fits:
            own[:] = items
            return own
        return self._unknown(items, name, path) if name else items

    def _can_fill(self, own: Any, encoded: Any) -> bool:
        """Return whether `own` can be filled: not if it also occurs at a path that got other values."""
        before = self._taken.setdefault(id(own), (own, encoded))[1]
        return before is encoded or (isinstance(encoded, list) and before == encoded)

    def _tuple(self, encoded: list[Any], name: str, own: Any, path: str) -> Any:
        existing = own if _fits(own, name, tuple) else ()
        items = [self.read(item, _at(existing, i), f"{path}[{i}]") for i, item in enumerate(encoded)]
        if existing and len(existing) == len(items) and all(map(_is, existing, items)):
            return own
        return self._typed(tuple(items), name, own, path) if name else tuple(items)

    def _dict(self, encoded: list[Any], name: str, own: Any, path: str) -> Any:
        fits = _fits(own, name, dict) and isinstance(own, MutableMapping) and self._can_fill(own, encoded)
        made = {}
        for packed_key, item in encoded:
            key = self.read(packed_key, None, path)
            made[key] = self.read(item, _existing_value(own, key, item) if fits else None, f"{path}.{key}")
        if fits:
            own.clear()
            for key, value in made.items():  # not update(): a Counter's adds
                own[key] = value
            return own
        if not name:
            return made
        return _MAPPINGS[name](made) if name in _MAPPINGS else self._unknown(made, name, path)

    def _tensor(self, index: int, more: list[Any], own: Any, path: str) -> torch.Tensor:
        given = self._tensors[index]
        name, grad, device = more or ("", False, "cpu")
        if _fits(own, name, torch.Tensor) and (own.is_leaf or not grad) and self._filled(own, given, device):
            if own.is_leaf and own.requires_grad != grad:
                own.requires_grad_(grad)
            result: torch.Tensor = own
            return result
        if not more:
            return given
        with selected():  # a script need not make its device the current one
            made = given.detach().to(device)
        if name == _PARAMETER:
            return nn.Parameter(made, grad)
        made.requires_grad_(grad)
        return self._unknown(made, name, path) if name else made

    def _wrapper(self, encoded: list[Any], own: Any, path: str) -> Any:
        _, name, inner, context, shape, stride, grad = encoded
        shard = shard_of(own) if isinstance(own, torch.Tensor) else None
        own_inner, own_context = flatten(shard) if _fits(shard, name, torch.Tensor) else ({}, None)
        made = {key: self.read(part, own_inner.get(key), f"{path}.{key}") for key, part in inner.items()}
        is_filled = made.keys() == own_inner.keys() and all(made[key] is own_inner[key] for key in made)
        if made and is_filled and _context_to_plain(own_context, path) == context:
            return own
        if shard is not own and shard is not None:
            raise PackError(f"{path}: received a {name}, which does not fit the sharded tensor here")
        kind = _class_named(name, torch.Tensor)
        try:
            wrapper = kind.__tensor_unflatten__(made, _context(context), torch.Size(shape), tuple(stride))
        except Exception as error:  # the subclass's own code may raise anything
            raise PackError(f"{path}: {name} cannot be rebuilt: {type(error).__name__}: {error}") from error
        return wrapper.requires_grad_() if grad else wrapper

    def _filled(self, own: torch.Tensor, given: torch.Tensor, device: str) -> bool:
        """Fill `own` if it matches and may be written to. Return whether it now holds the value."""
        inner = getattr(own, "_local_tensor", own)  # a DTensor's
        if describe_unreadable(inner):
            return False
        if (inner.shape, inner.dtype, inner.device.type) != (given.shape, given.dtype, device):
            return False
        if (inner.data_ptr(), inner.stride()) == (given.data_ptr(), given.stride()):
            return True
        if not self._fill:
            return False
        if not self._can_fill(own, given) or inner.untyped_storage().data_ptr() in self._landed:
            return torch.equal(inner, given.to(inner.device))
        with torch.inference_mode(inner.is_inference()), torch.no_grad():
            inner.copy_(given)
        return True

    def _array(self, encoded: list[Any], own: Any, path: str) -> Any:
        import numpy

        name = encoded[4] if len(encoded) > 4 else ""
        array = numpy.frombuffer(encoded[3], dtype=encoded[1]).reshape(encoded[2])
        fits = _fits(own, name, numpy.ndarray) and (own.dtype, own.shape) == (array.dtype, array.shape)
        if fits and own.flags.writeable and self._can_fill(own, encoded):
            own[...] = array
            return own
        return self._unknown(array.copy(), name, path) if name else array.copy()

    def _typed(self, plain: Any, name: str, own: Any, path: str) -> Any:
        """Convert an immutable plain value to the named type."""
        kind = type(own) if _fits(own, name, object) else _types.get(name)
        if kind is None or not issubclass(kind, (type(plain), Enum)):
            return self._unknown(plain, name, path)
        make = getattr(kind, "_make", kind) if isinstance(plain, tuple) else kind
        try:
            return make(plain)
        except Exception as error:  # the script's own type may raise anything
            raise PackError(f"{path}: {name} cannot be rebuilt: {type(error).__name__}: {error}") from error

    def _unknown(self, plain: Any, name: str, path: str) -> Any:
        if is_name_of_nothing(name):
            return NOTHING
        if self._strict:
            raise PackError(
                f"{path}: received a {name}, but this process has none to load it into: put one there before"
                " the Session is created, or use a plain value"
            )
        return plain


class _HostReader(_Reader):
    def _tensor(self, index: int, more: list[Any], own: Any, path: str) -> torch.Tensor:
        return self._tensors[index]

    def _wrapper(self, encoded: list[Any], own: Any, path: str) -> Any:
        """Return the parts by attribute: this machine may lack the class too."""
        return {key: self.read(part, None, path) for key, part in encoded[2].items()}


def _context(encoded: Any) -> Any:
    """Undo `_context_to_plain`."""
    match encoded:
        case ["dtype", name] if isinstance(dtype := vars(torch).get(name), torch.dtype):
            return dtype
        case ["device", kind]:
            with selected():
                return torch.empty(0, device=kind).device
        case ["enum", member, name]:
            return _class_named(name, Enum)[member]
        case ["sequence", items, name]:
            kind = _class_named(name, (list, tuple))
            return getattr(kind, "_make", kind)([_context(item) for item in items])
        case ["dict", pairs]:
            return {_context(key): _context(item) for key, item in pairs}
        case ["record", fields, name] if dataclasses.is_dataclass(kind := _class_named(name, object)):
            record = object.__new__(_class_named(name, object))
            for key, item in _context(fields).items():
                object.__setattr__(record, key, item)  # it may be frozen
            return record
        case list():
            raise ValueError(f"unknown value {encoded[:1]}")
    return encoded


def _class_named(name: str, bases: type | tuple[type, ...]) -> Any:
    """Return the class with this `_name`, which this process need not have packed. Imports nothing."""
    found: Any = _types.get(name)
    words = name.split(".")
    for count in range(len(words) - 1, 0, -1):  # where the module's name ends is not recorded
        if not isinstance(found, type):
            found = sys.modules.get(".".join(words[:count]))
            for word in words[count:]:
                found = getattr(found, "__dict__", {}).get(word)
    if not (isinstance(found, type) and issubclass(found, bases)):
        raise PackError(f"received a {name}, but this process has not imported that class")
    return found


def _fits(own: Any, name: str, plain: type) -> bool:
    """Return whether `own` has the named type; "" names `plain` itself."""
    return _name(type(own)) == name if name else type(own) is plain


def _is(left: Any, other: Any) -> bool:
    return left is other


def _at(existing: Any, index: int) -> Any:
    return existing[index] if index < len(existing) else None


def _existing_value(own: Any, key: Any, encoded: Any) -> Any:
    """Return the dict's value for `key`, or a defaultdict's new default if a container is being loaded."""
    if key in own:
        return own[key]
    container = isinstance(encoded, list) and encoded[0] in ("l", "d")
    if container and isinstance(own, defaultdict) and own.default_factory is not None:
        return own.default_factory()
    return None


def memory_of(tensor: torch.Tensor) -> memoryview:
    """Return a writable byte view of a contiguous CPU tensor (torch offers none without numpy).

    Raises `StateError` or `PackError` for any other: reading at its address would crash the process.
    """
    if what := describe_unreadable(tensor):
        raise StateError(f"{what} cannot be read as bytes")
    count = tensor.numel() * tensor.element_size()
    if count == 0:
        return memoryview(bytearray())
    if not tensor.is_cpu:
        raise PackError(f"expected a tensor in host memory, not on {tensor.device}")
    if tensor.storage_offset() * tensor.element_size() + count > tensor.untyped_storage().nbytes():
        raise StateError("a tensor that is larger than its memory cannot be read as bytes")
    array = (ctypes.c_char * count).from_address(tensor.data_ptr())
    array.owner = tensor  # type: ignore[attr-defined]  # the view keeps the memory alive
    return memoryview(array).cast("B")
