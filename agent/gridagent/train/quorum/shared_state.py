"""The state that all replicas have in common, for one that is behind or new."""

import threading
from copy import copy as shallow_copy

import msgspec
from torch import Tensor

from gridagent.train.common import device
from gridagent.train.quorum.gradients import HostTensor
from gridagent.train.quorum.reading import Positions
from gridagent.train.rank.inventory import RankState, StateEntry, StateError

#: These stay as they are from the beginning of a step until it is committed, so they need no copy.
_STEADY = ("parameters", "optimizer")
_WAIT_S = 0.5


class Copy(msgspec.Struct):
    """The state at the beginning of `step`."""

    step: int
    samples: int
    positions: Positions
    entries: list[tuple[str, str, HostTensor | bytes]]


class SharedState:
    """Gives the state away from other threads, while the training thread computes a gradient."""

    def __init__(self, state: RankState) -> None:
        self._state = shallow_copy(state)
        self._state.loaders = {}
        parts = (part for module in state.modules.values() for part in module.modules())
        self._sharded = [part for part in parts if hasattr(part, "_get_fsdp_state")]
        self._changed = threading.Condition()
        self._offered: tuple[int, int, Positions, list[StateEntry]] | None = None

    def entries(self, *, variables: bool = False) -> list[StateEntry]:
        """Return the state without loaders and random states, which follow from the step."""
        for module in self._sharded:  # an evaluation leaves the root's parameters gathered
            module.reshard()  # type: ignore[operator]
        return [entry for entry in self._state.inventory(variables=variables) if entry.category != "rng"]

    def offer(self, step: int, samples: int, positions: Positions) -> list[StateEntry]:
        """Serve the present state until `withdraw`, and return it."""
        entries = [
            StateEntry(e.name, e.category, e.data.clone())
            if isinstance(e.data, Tensor) and e.category not in _STEADY
            else e
            for e in self.entries(variables=True)
        ]
        device.synchronize()
        with self._changed:
            self._offered = (step, samples, positions, entries)
            self._changed.notify_all()
        return entries

    def withdraw(self) -> None:
        """Call this before the parameters change. It waits for a copy in memory, never for the network."""
        with self._changed:
            self._offered = None

    def serve(self, least_step: int) -> bytes:
        """Return an encoded `Copy` of at least this step; empty if there is none soon."""
        with self._changed:
            self._changed.wait_for(lambda: self._offered and self._offered[0] >= least_step, _WAIT_S)
            if not self._offered or self._offered[0] < least_step:
                return b""
            step, samples, positions, entries = self._offered
            with device.after(None):
                packed = [
                    (e.name, e.category, e.data if isinstance(e.data, bytes) else HostTensor.of(e.data))
                    for e in entries
                ]
            return msgspec.msgpack.encode(Copy(step, samples, positions, packed))

    def load(self, copy: Copy) -> None:
        """Replace the state. Raises `StateError`."""
        own = {entry.name: entry for entry in self.entries() if entry.category != "other"}
        received, misfits = {}, []
        for name, category, packed in copy.entries:
            entry = StateEntry(name, category, packed if isinstance(packed, bytes) else packed.tensor())
            live = own.pop(name, None)
            if live and (live.dtype, live.shape) == (entry.dtype, entry.shape):
                if isinstance(live.data, Tensor) and isinstance(entry.data, Tensor):
                    live.data.copy_(entry.data)
                    entry = live
            else:
                misfits.append(entry)
            received[name] = entry
        for entry in (*misfits, *own.values()):
            if entry.category in ("parameters", "buffers") and "#extra" not in entry.name:
                raise StateError(f"{entry.name} differs from the job's: build the same model on all ranks")
        self._state.apply(received, changes_only=True)
