"""Copy many small host tensors into a slot as plain memory. Torch takes longer to begin than this to end."""

from collections.abc import Callable, Sequence
from ctypes import c_char
from itertools import repeat
from operator import attrgetter, setitem

from torch import Tensor, nn

from gridagent.train.slots.slot_format import Placed
from gridagent.train.state.tensors import describe_unreadable
from gridagent.train.variables.arrays import USUAL_DTYPES

#: Torch copies a larger tensor with several threads, and lets other threads run meanwhile.
_TENSOR_BYTES_MAX = 128 << 10
_WHOLE = slice(None)
_nbytes = attrgetter("nbytes")
_set_item: Callable[..., None] = setitem


class DirectCopy:
    """It has views of the tensors' memory, which do not keep it. They hold while the addresses are the same.

    Args:
        slots: The memory of each.
        places: Those of the tensors. A copy may leave out the last ones. Shapes and dtypes must stay.
    """

    def __init__(self, slots: Sequence[memoryview], places: Sequence[Placed]) -> None:
        self._targets = [[slot[at : at + entry.nbytes] for entry, at in places] for slot in slots]
        self._addresses: list[int] = []  #: at the last call
        self._sources: list[memoryview] | None = None  #: None: not made yet; empty: there can be none

    def copy(self, index: int, tensors: list[Tensor]) -> bool:
        """Copy the tensors into a slot, if that is possible. Return whether it was."""
        try:
            addresses = list(map(Tensor.data_ptr, tensors))
        except RuntimeError:  # it has no memory of its own
            return False
        if addresses != self._addresses:  # views would not pay for tensors that each step replaces
            self._addresses = addresses
            self._sources = None
            return False
        if self._sources is None:
            self._sources = self._views_of(tensors)
        if not self._sources or not all(map(Tensor.is_contiguous, tensors)):
            return False
        any(map(_set_item, self._targets[index], repeat(_WHOLE), self._sources))
        return True

    def _views_of(self, tensors: list[Tensor]) -> list[memoryview]:
        sizes_bytes = list(map(len, self._targets[0][: len(tensors)]))
        if not all(map(_is_plain, tensors)) or list(map(_nbytes, tensors)) != sizes_bytes:
            return []
        pairs = zip(self._addresses, sizes_bytes, strict=True)
        return [memoryview((c_char * size).from_address(address)).cast("B") for address, size in pairs]


def _is_plain(tensor: Tensor) -> bool:
    is_usual = type(tensor) in (Tensor, nn.Parameter) and tensor.is_cpu and tensor.dtype in USUAL_DTYPES
    is_readable = is_usual and not describe_unreadable(tensor) and not tensor.is_neg()
    return is_readable and 0 < tensor.nbytes <= _TENSOR_BYTES_MAX
