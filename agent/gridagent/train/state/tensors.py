"""Find the memory that holds a tensor's values, and refuse tensors whose memory cannot be read.

A *wrapper* is a tensor subclass without memory of its own, such as torchao's 8-bit optimizer state or a
quantised weight. Its values are in the plain tensors that its `__tensor_flatten__` names, its *parts*.
"""

import ctypes
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from gridagent.errors import GridagentError

#: In a name, between a wrapper and the attribute that holds a part.
PART_MARK = "@"
_PLAIN_TYPES = (Tensor, nn.Parameter)
#: Returns so many bytes from an address. Unlike `ctypes.string_at`, it runs no Python.
read_memory: Callable[[int, int], bytes] = ctypes.PYFUNCTYPE(
    ctypes.py_object, ctypes.c_void_p, ctypes.c_ssize_t
)(("PyBytes_FromStringAndSize", ctypes.pythonapi))


class StateError(GridagentError):
    """The state cannot be captured or restored; the message says which part and why."""


def shard_of(tensor: Tensor) -> Tensor:
    """Return this rank's shard of a DTensor or of ZeRO-3, or any other tensor itself."""
    inner: Any = getattr(tensor, "ds_tensor", getattr(tensor, "_local_tensor", tensor))
    shard: Tensor = inner.wait() if type(inner).__name__ == "AsyncCollectiveTensor" else inner
    return shard


def _is_ordinary(tensor: Tensor) -> bool:
    """Return whether a tensor simply has its values in its memory. A quick test for the usual case."""
    return (
        type(tensor) in _PLAIN_TYPES
        and not (hasattr(tensor, "ds_tensor") or hasattr(tensor, "_local_tensor"))
        and not describe_unreadable(tensor)
    )


def is_wrapper(shard: Tensor) -> bool:
    """Return whether a result of `shard_of` keeps its values in parts."""
    return _has_own_kernels(shard) and hasattr(shard, "__tensor_flatten__") and not shard.is_nested


def flatten(wrapper: Any) -> tuple[dict[str, Tensor], Any]:
    """Return a wrapper's inner tensors by attribute, and all else that it is made of. Raises `StateError`."""
    try:
        attributes, context = wrapper.__tensor_flatten__()
        inner = {attribute: getattr(wrapper, attribute) for attribute in attributes}
    except Exception as error:  # the subclass's own code may raise anything
        why = f"{type(error).__name__}: {error}"
        raise StateError(f"a {type(wrapper).__name__} cannot be taken apart ({why})") from error
    if not all(isinstance(value, Tensor) for value in inner.values()):
        raise StateError(f"a {type(wrapper).__name__} has a part that is no tensor")
    return inner, context


def parts(tensor: Tensor, name: str = "") -> dict[str, Tensor]:
    """Return the plain tensors that hold this rank's values, detached and sharing memory, by name.

    A wrapper's are named `NAME@attribute`. But its first part of its own shape and dtype stands for it, and
    keeps `name`: so a float8 layer's master weight is resharded and exported like any other weight.

    Raises `StateError` if the values cannot be read.
    """
    if _is_ordinary(tensor):
        return {name: tensor.detach()}
    shard = shard_of(tensor)
    if not is_wrapper(shard):
        return {name: plain(shard, name)}
    found: dict[str, Tensor] = {}
    for attribute, inner in flatten(shard)[0].items():
        stands_for_it = name not in found and (inner.shape, inner.dtype) == (shard.shape, shard.dtype)
        if stands_for_it and not is_wrapper(shard_of(inner)):
            found |= parts(inner, name)
        else:
            found |= parts(inner, f"{name}{PART_MARK}{attribute}")
    return found


def plain(tensor: Tensor, name: str = "") -> Tensor:
    """Return this rank's shard, detached and sharing memory. Raises `StateError` unless it has memory."""
    shard = shard_of(tensor)
    if what := describe_unreadable(shard):
        raise StateError(f"{name or 'a tensor of the state'} is {what}, which cannot be moved")
    return shard.detach()


def local(tensor: Tensor) -> Tensor:
    """Like `plain`, but also return a wrapper whose parts can be read. Only torch may compute with that."""
    shard = shard_of(tensor)
    if not is_wrapper(shard):
        return plain(shard)
    parts(shard)
    return shard.detach() if shard.requires_grad else shard  # a frozen one need not implement `detach`


def describe_unreadable(tensor: Tensor) -> str:
    """Return what a tensor is if its values are not at its `data_ptr()`; "" if they are."""
    if tensor.is_nested:
        return "a nested tensor"
    if type(tensor) not in _PLAIN_TYPES and (_has_own_kernels(tensor) or nn.parameter.is_lazy(tensor)):
        return f"a tensor of the class {type(tensor).__name__}"
    if tensor.layout != torch.strided:
        return f"a tensor with layout {tensor.layout}"
    if tensor.is_quantized:
        return f"a tensor of {tensor.dtype}"
    if tensor.is_meta:
        return "a tensor on the meta device"
    try:
        storage = tensor.untyped_storage()
        has_memory = storage.nbytes() and storage.data_ptr()
    except RuntimeError:  # inside vmap, for one
        has_memory = False
    # FSDP frees the storage of a gathered parameter, and keeps the tensor.
    return "" if has_memory or not tensor.numel() else "a tensor without memory"


def computable(tensor: Tensor) -> Tensor:
    """Return the values in a dtype that can be summed and compared: torch only stores floats of 8 bits."""
    if not tensor.is_floating_point() or tensor.element_size() > 1:
        return tensor
    if "float4" in str(tensor.dtype):  # pairs of numbers, which are always finite
        return tensor.view(torch.uint8)
    return tensor.to(torch.bfloat16)


def _has_own_kernels(tensor: Tensor) -> bool:
    """Other subclasses, such as FSDP's flat parameter, keep their values where a plain tensor does."""
    kind = type(tensor)
    return kind not in _PLAIN_TYPES and kind.__torch_dispatch__ is not Tensor.__torch_dispatch__
