"""The content of tensors and numpy arrays."""

import hashlib
import os
import sys
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from gridagent.train.common import device
from gridagent.train.state.fingerprint import checksum
from gridagent.train.state.packing import memory_of
from gridagent.train.state.tensors import describe_unreadable
from gridagent.train.variables.values import dtype_named

#: Up to this size a change is found for certain. Beyond it, only if it bumps the version or hits a sample.
_WHOLE_BYTES_MAX = 1 << 20
_SAMPLES = 4096
_COMPARED_BYTES = 16 << 20
_TINY_BYTES_MAX = 16 << 10
#: With their names. None of them is complex or quantised.
USUAL_DTYPES = {
    getattr(torch, name): name
    for name in ("float64", "float32", "float16", "bfloat16", "int64", "int32", "uint8", "bool")
}


class Layout(NamedTuple):
    """All of an array but its values."""

    form: str  #: tensor, parameter, sharded or numpy
    dtype: str
    shape: tuple[int, ...]
    strides: tuple[int, ...]  #: kernels are chosen by them; () if it is contiguous
    is_on_device: bool
    requires_grad: bool


def memory(value: Any) -> Tensor | None:
    """Return a plain tensor that shares the value's memory; None if there can be none."""
    if not isinstance(value, Tensor):
        return _numpy_memory(value)
    if type(value).__name__ == "AsyncCollectiveTensor":
        value = value.wait()  # type: ignore[attr-defined]
    inner: Tensor = getattr(value, "_local_tensor", value)
    if type(inner) not in (Tensor, nn.Parameter) or describe_unreadable(inner) or inner.is_conj():
        return None
    return inner.detach()


def address_if_tiny(tensor: Tensor) -> int:
    """Return the address of a small `Tensor` of no subclass, if that simply fills its memory; else 0."""
    try:
        if (
            not (tensor.is_cpu and tensor.dtype in USUAL_DTYPES and tensor.is_contiguous())
            or tensor.is_nested
        ):
            return 0
        address, storage = tensor.data_ptr(), tensor.untyped_storage()
        # That also rules out a lazy sign, which only the imaginary part of a complex tensor gets.
        fills = address == storage.data_ptr() and 0 < tensor.nbytes == storage.nbytes() <= _TINY_BYTES_MAX
    except RuntimeError:  # such as a sparse one
        return 0
    return address if fills and not (device.current() and tensor.is_pinned()) else 0


def _numpy_memory(array: Any) -> Tensor | None:
    if not array.flags.writeable or type(array).__name__ not in ("ndarray", "memmap"):
        return None
    try:
        return torch.from_numpy(array)
    except (TypeError, ValueError):  # strings, objects, negative strides
        return None


def place_in_file(value: Any) -> list[Any] | None:
    """Return the arguments of `mapped` for a read-only `numpy.memmap`, or for a part of one."""
    if type(value).__name__ != "memmap" or value.filename is None or value.dtype.fields:
        return None
    whole = value
    while type(whole.base) is type(value):
        whole = whole.base
    offset_bytes = whole.offset + value.ctypes.data - whole.ctypes.data
    return [os.fsencode(value.filename), offset_bytes, value.dtype.str, value.shape, value.strides]


def mapped(path: bytes, offset_bytes: int, dtype: str, shape: list[int], strides: list[int]) -> Any:
    """Map a part of a file for reading. Raises `OSError`, `TypeError` and `ValueError`."""
    numpy = sys.modules["numpy"]
    if numpy.dtype(dtype).hasobject:
        raise TypeError("a file cannot hold objects")
    file = numpy.memmap(os.fsdecode(path), mode="r")
    part = numpy.ndarray.__new__(numpy.memmap, shape, dtype, file, offset_bytes, strides)
    part.__array_finalize__(file)
    return part


def layout_of(value: Any, data: Tensor) -> Layout:
    """Describe an array. `data` is its `memory`."""
    is_tensor = isinstance(value, Tensor)
    form = "parameter" if isinstance(value, nn.Parameter) else "tensor" if is_tensor else "numpy"
    return Layout(
        "sharded" if hasattr(value, "_local_tensor") else form,
        str(data.dtype).removeprefix("torch."),
        tuple(data.shape),
        () if data.is_contiguous() else torch.empty_like(data, device="meta").stride(),
        not data.is_cpu,
        is_tensor and value.requires_grad and value.grad_fn is None,
    )


def is_activation(value: Any) -> bool:
    """Return whether it is part of a step's graph."""
    return isinstance(value, Tensor) and value.grad_fn is not None


def version_of(value: Any) -> int:
    """Return a number that rises when torch writes to the tensor; -1 if there is none."""
    return value._version if isinstance(value, Tensor) and not value.is_inference() else -1


def digest(data: Tensor) -> str:
    """Return a digest of the values, or of a sample of them."""
    if data.nbytes > _WHOLE_BYTES_MAX:
        sample = data.view(-1) if data.is_contiguous() else data[(0,) * (data.dim() - 1)]
        data = sample[:: max(1, len(sample) // _SAMPLES) | 1]
    return hashlib.sha256(checksum(data).encode()).hexdigest()[:16]


def to_bytes(data: Tensor) -> bytes:
    """Return a tensor's values."""
    return bytes(memory_of(device.on_host(data).contiguous()))


def from_bytes(layout: Layout, values: bytes | Tensor) -> Tensor:
    """Undo `to_bytes`."""
    if isinstance(values, Tensor):
        return values
    data = torch.empty(layout.shape, dtype=dtype_named(layout.dtype), device="cpu")
    memory_of(data)[:] = values
    return data


def make(layout: Layout) -> Any:
    """Return an array with undefined values. Raises `TypeError`."""
    if layout.form == "sharded":
        raise TypeError("this process has no such DTensor")
    where = (device.current() or device.accelerator_type()) if layout.is_on_device else "cpu"
    data = torch.empty(layout.shape, dtype=dtype_named(layout.dtype), device=where)
    return dressed(data.new_empty_strided(layout.shape, layout.strides) if layout.strides else data, layout)


def dressed(data: Tensor, layout: Layout) -> Any:
    """Return what has `data` as its `memory`."""
    if layout.form == "numpy" and "numpy" in sys.modules:
        return data.numpy()
    return (
        nn.Parameter(data, layout.requires_grad)
        if layout.form == "parameter"
        else data.requires_grad_(layout.requires_grad)
    )


def fits(value: Any, layout: Layout) -> bool:
    """Return whether values of this layout can be copied into an array."""
    if (data := memory(value)) is None:
        return False
    own = layout_of(value, data)
    return (*own[:3], own.is_on_device) == (*layout[:2], tuple(layout.shape), layout.is_on_device)


def fill(value: Any, layout: Layout, values: Tensor) -> None:
    """Set an array that `fits`. An equal one is not written to: a batch's version is watched."""
    data = memory(value)
    assert data is not None
    if data.data_ptr() != values.data_ptr() and not _has_same_bits(data, values):
        with torch.inference_mode(data.is_inference()):
            data.copy_(values)
    if isinstance(value, Tensor) and value.grad_fn is None and value.requires_grad != layout.requires_grad:
        value.requires_grad_(layout.requires_grad)


def _has_same_bits(data: Tensor, values: Tensor) -> bool:
    """Compare piece by piece: the device may have no room for a second copy."""
    pieces = (torch.atleast_1d(one).chunk(data.nbytes // _COMPARED_BYTES + 1) for one in (data, values))
    return all(
        torch.equal(_bits(ours), _bits(theirs).to(data.device)) for ours, theirs in zip(*pieces, strict=True)
    )


def _bits(data: Tensor) -> Tensor:
    flat = data.resolve_conj().resolve_neg().contiguous()
    return flat.as_strided((flat.numel(),), (1,)).view(torch.uint8)  # one element may have any stride


def span(data: Tensor) -> tuple[int, int]:
    """Return the addresses of a tensor's first byte, and of the byte after its last."""
    last = sum((size - 1) * stride for size, stride in zip(data.shape, data.stride(), strict=True))
    return data.data_ptr(), data.data_ptr() + (last + 1) * data.element_size()
