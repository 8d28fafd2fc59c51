"""Find out whether tensors were written to while another thread copied them."""

from collections.abc import Iterable

from torch import Tensor

from gridagent.train.rank.inventory import StateEntry
from gridagent.train.state.fingerprint import checksum_of_all


class WriteCheck:
    """Create it at the boundary, and call `written` after the copy.

    The contents decide, because a write through `.data` or NumPy leaves a tensor's version as it is. The
    versions name the tensor, and show a write that was taken back.
    """

    def __init__(self, entries: Iterable[StateEntry]) -> None:
        self._tensors = {entry.name: entry.data for entry in entries if isinstance(entry.data, Tensor)}
        self._versions = {name: tensor._version for name, tensor in self._tensors.items()}
        self._checksum = checksum_of_all(self._tensors.values())

    def written(self) -> str:
        """Return what has been written to, or ""."""
        for name, tensor in self._tensors.items():
            if tensor._version != self._versions[name]:
                return name
        is_same = checksum_of_all(self._tensors.values()) == self._checksum
        return "" if is_same else "the optimizer's state"
