"""Detect whether a value of any type has changed, even one that cannot be transferred or compared directly.

Plain values and arrays are compared by content, random generators by state, containers and objects
recursively. Opaque values (functions, classes, objects of C libraries) are compared by identity. Large
tensors are compared by identity and version, as elsewhere, so a write through `.data` is not detected.
"""

import hashlib
import io
import itertools
import logging
import random
import sys
import threading
import types
import weakref
from collections import OrderedDict, deque
from collections.abc import Callable, Set
from dataclasses import dataclass
from enum import Enum
from pathlib import PurePath
from typing import Any

import torch
from torch import Tensor

from gridagent.train.state.packing import memory_of

#: Most parts read of one value; enough for a vocabulary of 90,000 words.
_PARTS_MAX = 200_000
_DEPTH_MAX = 100
_SMALL_BYTES = 64 << 10
_LARGE_BYTES = 256 << 20
#: Limits for a sampled value: parts in total, and items at each end of a container or array.
_SAMPLED_PARTS = 2_000
_SAMPLED_EACH = 64
_BY_IDENTITY = (
    type,
    types.FunctionType,
    types.ModuleType,
    logging.Logger,
    logging.Handler,
    io.IOBase,
    threading.Thread,
)
#: Internals of these packages are not the script's state: their counters change at each step.
_INTERNAL_PACKAGES = (
    "torch._",
    "torch.distributed.",
    "gridagent.",
    "accelerate.state.",
    "accelerate.accelerator.",
)
_TEXT = (float, complex, PurePath, torch.dtype, torch.device, torch.layout, torch.memory_format)


class _TooLarge(Exception):
    """The value is too large or too deep to read."""


@dataclass(frozen=True, slots=True)
class ValueDigest:
    """The digest of a value at one moment."""

    digest: bytes
    identity_refs: list[
        Callable[[], Any]
    ]  #: references to the objects compared by identity; None once collected
    whole: bool  #: the whole value was read

    def same(self, other: "ValueDigest") -> bool:
        """Return whether no change is detectable."""
        return (self.digest, self.whole, len(self.identity_refs)) == (
            other.digest, other.whole, len(other.identity_refs)
        ) and all(
            a() is not None and a() is b()
            for a, b in zip(self.identity_refs, other.identity_refs, strict=True)
        )  # fmt: skip


def digest_value(value: Any, known: Set[int] = frozenset(), *, sampled: bool = False) -> ValueDigest:
    """Return the digest of `value` as it is now.

    Args:
        known: ids of objects that are transferred separately; they are compared by identity.
        sampled: read only a few parts of large values, so that a data set takes milliseconds.
    """
    reader = _Sampler(known) if sampled else _Reader(known)
    try:
        reader.read(value)
    except (_TooLarge, RuntimeError, RecursionError):  # RuntimeError: another thread is changing it
        return ValueDigest(b"", [_weak(value)], whole=False)
    return ValueDigest(reader.sum.digest(), reader.identity_refs, whole=True)


class _Reader:
    def __init__(self, known: Set[int]) -> None:
        self.sum = hashlib.blake2b(digest_size=16)
        self.identity_refs: list[Callable[[], Any]] = []
        self._known = known
        self._left = _PARTS_MAX
        self._ancestors: dict[int, int] = {}

    def read(self, value: Any) -> None:
        self._left -= 1
        if self._left < 0:
            raise _TooLarge
        self._put(f"{type(value).__module__}.{type(value).__qualname__}".encode())
        if id(value) in self._known:
            self.identity_refs.append(_weak(value))
        elif (plain := _plain(value)) is not None:
            self._put(plain)
        elif isinstance(value, Tensor):
            self._tensor(value)
        elif id(value) in self._ancestors:
            self._put(b"above %d" % (len(self._ancestors) - self._ancestors[id(value)]))
        elif (parts := _parts(value)) is None:
            self.identity_refs.append(_weak(value))
        elif len(self._ancestors) >= _DEPTH_MAX:
            raise _TooLarge
        else:
            self._ancestors[id(value)] = len(self._ancestors)
            self._put(b"%d" % len(parts))
            for part in parts:
                self.read(part)
            del self._ancestors[id(value)]

    def _put(self, data: bytes | memoryview) -> None:
        self.sum.update(b"%d " % len(data))
        self.sum.update(data)

    def _tensor(self, tensor: Tensor) -> None:
        local = getattr(tensor, "_local_tensor", tensor)
        self._put(f"{tensor.dtype} {tuple(tensor.shape)} {tensor.requires_grad} {tensor.device}".encode())
        try:
            if local.numel() * local.element_size() <= _SMALL_BYTES:
                self._put(memory_of(local.detach().cpu().contiguous()))
                return
            version = local._version
        except (RuntimeError, TypeError):  # sparse, meta or inference tensors
            version = 0
        self._put(b"%d" % version)
        self.identity_refs.append(_weak(tensor))


class _Sampler(_Reader):
    def read(self, value: Any) -> None:
        if _PARTS_MAX - self._left < _SAMPLED_PARTS and len(self._ancestors) < _DEPTH_MAX:
            super().read(value if id(value) in self._known else _sample(value))


def _sample(value: Any) -> Any:
    """Return the size and a few parts of a large container or array; any other value as it is."""
    numpy, each = sys.modules.get("numpy"), _SAMPLED_EACH
    if numpy is not None and isinstance(value, numpy.ndarray) and value.size > 16 * each:
        # Both ends only, to avoid paging in the rest of a mapped file.
        return value.shape, numpy.array(value.flat[:each]), numpy.array(value.flat[-each:])
    if isinstance(value, str | bytes | bytearray) and len(value) > _SMALL_BYTES:
        return len(value), value[:each], value[-each:]
    if type(value) in (set, frozenset) and len(value) > 2 * each:
        return len(value)
    if isinstance(value, dict | list | tuple | deque) and len(value) > 2 * each:
        items: Any = value.items() if isinstance(value, dict) else value
        return len(value), list(itertools.islice(items, each)), list(itertools.islice(reversed(items), each))
    return value


def _weak(value: Any) -> Callable[[], Any]:
    try:
        return weakref.ref(value)
    except TypeError:
        return lambda: value


def _plain(value: Any) -> bytes | None:
    """Return a leaf value as bytes; None for any other."""
    if isinstance(value, Enum):
        return f"{value._name_} {value._value_!r}".encode("utf-8", "surrogatepass")
    if isinstance(value, str):
        return value.encode("utf-8", "surrogatepass")
    if isinstance(value, int):
        return b"%x" % int(value)
    if isinstance(value, bytes | bytearray):
        return bytes(value)
    if value is None or isinstance(value, _TEXT):
        return str(value).encode("utf-8", "surrogatepass")
    numpy = sys.modules.get("numpy")
    if numpy is None or not isinstance(value, numpy.ndarray | numpy.generic) or value.dtype.hasobject:
        return None
    if value.nbytes <= _LARGE_BYTES:
        content = hashlib.blake2b(numpy.ascontiguousarray(value).reshape(-1).view("u1"))
        return f"{value.dtype} {value.shape} {content.hexdigest()}".encode()
    if value.flags.writeable:
        raise _TooLarge
    return None  # e.g. a mapped file: compared by identity


def _parts(value: Any) -> list[Any] | None:
    """Return the parts of a value; None if it is compared by identity."""
    kind = type(value)
    module = f"{kind.__module__}."
    if isinstance(value, _BY_IDENTITY) or kind is object or isinstance(value, weakref.ref):
        return None
    try:
        if (state := _random_state(value)) is not None:
            return [state]
        if module.startswith(_INTERNAL_PACKAGES) and not module.startswith("torch.distributed.algorithms."):
            return None
        if isinstance(value, types.MethodType | types.BuiltinMethodType):
            return [value.__name__, value.__self__]
        if isinstance(value, types.GeneratorType):
            frame = value.gi_frame
            return [] if frame is None else [frame.f_lasti, dict(frame.f_locals)]
        return _contained(value, module.partition(".")[0])
    except Exception:  # the script's own objects may raise anything
        return None


def _random_state(value: Any) -> Any:
    if isinstance(value, random.Random):
        return value.getstate()
    if isinstance(value, torch.Generator):
        return value.get_state()
    numpy = sys.modules.get("numpy")
    if numpy is None:
        return None
    if isinstance(value, numpy.random.Generator):
        return value.bit_generator.state
    if isinstance(value, numpy.random.RandomState):
        return value.get_state(legacy=False)
    return value.state if isinstance(value, numpy.random.BitGenerator) else None


def _contained(value: Any, package: str) -> list[Any] | None:
    """Return the items and attributes of a container or object."""
    numpy = sys.modules.get("numpy")
    found: list[Any] = []
    if isinstance(value, dict):
        items: Any = OrderedDict.items if isinstance(value, OrderedDict) else dict.items
        found = [part for pair in items(value) for part in pair]
    elif isinstance(value, list | tuple):
        found = list(value)
    elif isinstance(value, deque):
        found = [value.maxlen, *value]
    elif isinstance(value, set | frozenset):
        found = sorted(value, key=lambda item: (str(type(item)), _plain(item) or b"", id(item)))
    elif numpy is not None and isinstance(value, numpy.ndarray):
        found = value.ravel().tolist()
    elif not hasattr(value, "__dict__") and package in sys.stdlib_module_names:
        return _reduced(value)
    elif not (attributes := _attributes(value)):
        return [] if hasattr(value, "__dict__") else None
    else:
        return attributes
    return found + _attributes(value)


def _reduced(value: Any) -> list[Any] | None:
    """Return a standard library object (a date, an iterator with its position) as `copy` sees it."""
    reduced = value.__reduce_ex__(4)
    return [list(part) if i > 2 and part is not None else part for i, part in enumerate(reduced)]


def _attributes(value: Any) -> list[Any]:
    """Return the names and values of an object's attributes, from `__dict__` and slots."""
    found = dict(getattr(value, "__dict__", {}))
    for kind in type(value).__mro__:
        for name, slot in vars(kind).items():
            # `__vectorcalloffset__` and the like hold addresses, which change at the first call.
            own = isinstance(slot, types.MemberDescriptorType) and not name.endswith("offset__")
            if own and hasattr(value, name):
                found[name] = slot.__get__(value)
    return [part for name in sorted(found, key=str) for part in (name, found[name])]
