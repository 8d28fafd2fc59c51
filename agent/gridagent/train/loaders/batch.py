"""Tell batches apart by their content, whatever containers hold it."""

import hashlib
import sys
import zlib
from collections.abc import Callable, Iterator, Mapping, Set
from itertools import chain
from typing import Any

import torch
from torch import Tensor

from gridagent.errors import GridagentError
from gridagent.train.common import device
from gridagent.train.state.packing import memory_of
from gridagent.train.state.tensors import read_memory

#: Immutable types.
_PLAIN = (str, bytes, int, float, complex, bool, type(None), range, slice, type)
_CONTAINERS = frozenset((dict, list, tuple))
#: Marks consist mostly of these, and asking whether something is a tensor takes long.
_DESCRIPTIONS = frozenset((str, int, tuple, torch.dtype))
_DEPTH_MAX = 32
_SAMPLE_ELEMENTS = 4096

Mark = tuple[Any, ...]


class Opaque(GridagentError):
    """A batch holds a value that cannot be compared."""


def contents(batch: Any) -> list[Mark]:
    """Return marks that are equal for batches with equal content.

    Objects are compared by their attributes. Raises `Opaque` if the batch holds what cannot be read.
    """
    return _all_marks(batch, _content_mark)


class Sample:
    """Enough of a batch to tell it from another, taken before the script can change it.

    Large tensors are sampled. Nothing waits for a device until `digest` is read.
    """

    def __init__(self, batch: Any) -> None:
        try:
            self._marks = _all_marks(batch, _sampled)
        except Opaque:
            self._marks = []
        self._digest = ""

    @property
    def digest(self) -> str:
        """Equal for equal batches; "" if the batch cannot be compared."""
        if self._digest or not self._marks:
            return self._digest
        pieces: list[bytes | memoryview] = []
        for part in chain.from_iterable(self._marks):
            if type(part) is Tensor and part.is_cpu:  # it is our own contiguous copy
                pieces.append(read_memory(part.data_ptr(), part.nbytes))
            elif type(part) not in _DESCRIPTIONS and isinstance(part, Tensor):
                pieces.append(memory_of(device.on_host(part)))
            else:
                pieces.append(ascii(part).encode())
        self._digest = hashlib.blake2b(b"".join(pieces), digest_size=12).hexdigest()
        return self._digest


def _sampled(tensor: Tensor) -> Mark:
    stride = tensor.numel() // _SAMPLE_ELEMENTS | 1  # odd: it does not stay in one channel or column
    if stride == 1 and tensor.ndim and tensor.is_contiguous() and not tensor.requires_grad:
        sample = tensor.clone()  # the same bytes, with one call in place of five
    else:
        sample = tensor.detach().reshape(-1)[::stride].clone().contiguous()
    return tensor.dtype, tuple(tensor.shape), device.prefetched(sample)


def _content_mark(tensor: Tensor) -> Mark:
    data = memory_of(tensor.detach().cpu().contiguous())
    return ("tensor", str(tensor.dtype), tuple(tensor.shape), hashlib.sha256(data).digest())


def _all_marks(batch: Any, mark_tensor: Callable[[Tensor], Mark]) -> list[Mark]:
    """Raises only `Opaque`: a batch that cannot be read must not stop the script."""
    try:
        return list(_marks(batch, 0, mark_tensor))
    except Opaque:
        raise
    except Exception as error:  # from a container's own code, or from torch
        raise Opaque(f"a value that cannot be read ({type(error).__name__}: {error})") from error


def _is_dense(tensor: Tensor) -> bool:
    """Return whether its elements lie in its own memory. A subclass that dispatches may have none."""
    dispatches = type(tensor).__torch_dispatch__ is not Tensor.__torch_dispatch__
    return tensor.layout == torch.strided and not (tensor.is_nested or tensor.is_meta or dispatches)


def _marks(value: Any, depth: int, mark_tensor: Callable[[Tensor], Mark]) -> Iterator[Mark]:
    if depth > _DEPTH_MAX:
        raise Opaque("a structure that is nested too deeply or contains itself")
    if type(value) not in _CONTAINERS:
        is_tensor = isinstance(value, Tensor)
        if is_tensor and not _is_dense(value):
            raise Opaque("a tensor that is sparse or nested, or has no memory of its own")
        if (own := mark_tensor(value) if is_tensor else _leaf_mark(value)) is not None:
            yield own
            return
    head, items = _container_parts(value)
    yield head
    for item in items:
        yield from _marks(item, depth + 1, mark_tensor)


def _leaf_mark(value: Any) -> Mark | None:
    """Return the mark of a leaf value; None for any other."""
    if isinstance(value, _PLAIN):
        return (value,)
    if isinstance(value, bytearray):
        return (bytes(value),)
    if isinstance(value, Set):
        return ("set", *sorted(map(repr, value)))
    return _array(value)


def _container_parts(value: Any) -> tuple[Mark, list[Any]]:
    """Return a container's own mark and its items."""
    if isinstance(value, (dict, Mapping)):
        return ("mapping", *map(repr, value)), list(value.values())
    if isinstance(value, list | tuple):
        return (type(value).__name__, len(value)), list(value)
    if type(value).__module__.partition(".")[0] == "pandas" and hasattr(value, "to_numpy"):
        return (type(value).__name__,), [value.to_numpy(), *getattr(value, "axes", ())]
    if (numpy := sys.modules.get("numpy")) and isinstance(value, numpy.ndarray):  # of objects
        return ("array", value.shape), value.reshape(-1).tolist()
    if attributes := _attributes(value):
        return ("object", *(name for name, _ in attributes)), [item for _, item in attributes]
    raise Opaque(f"a value of type {type(value).__module__}.{type(value).__qualname__}")


def _array(value: Any) -> Mark | None:
    numpy = sys.modules.get("numpy")
    if numpy is None:
        return None
    if isinstance(value, numpy.generic):
        return (value.dtype.str, value.tobytes())
    if not isinstance(value, numpy.ndarray) or value.dtype.hasobject:
        return None
    # A memoryview takes neither dates nor an empty array.
    content = numpy.ascontiguousarray(value).reshape(-1).view(numpy.uint8)
    return (value.dtype.str, value.shape, zlib.crc32(content))


def _attributes(value: Any) -> list[tuple[str, Any]]:
    """Return the attributes of an object with a `__dict__` or `__slots__`, such as a dataclass."""
    found = dict(getattr(value, "__dict__", {}))
    for kind in type(value).__mro__:
        slots = getattr(kind, "__slots__", ())
        for name in (slots,) if isinstance(slots, str) else slots:
            if name not in ("__dict__", "__weakref__") and hasattr(value, name):
                found[name] = getattr(value, name)
    return sorted(found.items())
