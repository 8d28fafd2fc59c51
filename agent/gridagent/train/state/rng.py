"""The random states of a process as one value that can be read, compared, restored and packed.

Only this module defines which random states belong to a rank; `inventory.rng_entries_of` converts them to
entries for a transfer.
"""

import _random
import ctypes
import os
import random
import sys
from dataclasses import dataclass
from typing import Any

import msgspec
import torch
from torch import Tensor

from gridagent.train.common import device
from gridagent.train.state.packing import memory_of
from gridagent.train.state.tensors import read_memory

#: Without an index, because the rank's next process may have another. No registered name has a colon.
DEVICE_RNG = "rng/torch:device"
#: 624 words and the position in them.
_MT19937_BYTES = 625 * 4
_encode = msgspec.msgpack.Encoder().encode


class _Packed(msgspec.Struct, frozen=True, array_like=True):
    """The wire form of `Rng`."""

    names: list[str]
    tensors: list[bytes]
    python: tuple[int, tuple[int, ...], float | None]
    numpy: tuple[str, bytes, int, int, float] | None


_decode = msgspec.msgpack.Decoder(_Packed).decode


@dataclass(frozen=True, slots=True)
class Rng:
    """Every random state that is part of a rank."""

    generators: dict[str, torch.Generator]  #: the registered ones
    tensors: dict[str, Tensor]  #: entry name -> random state
    python: tuple[Any, ...]
    numpy: tuple[Any, ...] | None

    @classmethod
    def read(cls, generators: dict[str, torch.Generator]) -> "Rng":
        """Read the current random states; `generators` are those that the script has registered."""
        tensors = {"rng/torch": torch.default_generator.get_state()}
        if own := device.current():
            tensors[DEVICE_RNG] = torch.get_device_module(own).get_rng_state(own)
        for name, generator in generators.items():
            tensors[f"rng/{name}"] = generator.get_state()
        return cls(generators, tensors, _python_state(), _numpy_state())

    @classmethod
    def read_on_host(cls) -> "Rng":
        """Read those that a loader's worker has. It must not touch its rank's GPU."""
        return cls({}, {"rng/torch": torch.get_rng_state()}, _python_state(), _numpy_state())

    def same(self, other: "Rng") -> bool:
        """Return whether no random number was drawn between the two."""
        if self.tensors.keys() != other.tensors.keys():
            return False
        for name, value in self.tensors.items():
            if _bytes(value) != _bytes(other.tensors[name]):
                return False
        is_python_same = self.python is other.python or self.python == other.python
        return is_python_same and (self.numpy is other.numpy or _plain(self.numpy) == _plain(other.numpy))

    def put_back(self) -> None:
        """Restore every random state of the process."""
        torch.set_rng_state(self.tensors["rng/torch"])
        if DEVICE_RNG in self.tensors and (own := device.current()):
            torch.get_device_module(own).set_rng_state(self.tensors[DEVICE_RNG], own)
        for name, generator in self.generators.items():
            generator.set_state(self.tensors[f"rng/{name}"])
        random.setstate(self.python)
        if self.numpy is not None:
            _numpy_seen.clear()
            sys.modules["numpy"].random.set_state(self.numpy)

    def pack(self) -> bytes:
        """Encode the states, for `unpack` in another process of the same job."""
        tensors = [bytes(memory_of(value)) for value in self.tensors.values()]
        return _encode(_Packed(list(self.tensors), tensors, self.python, _plain(self.numpy)))

    @classmethod
    def unpack(cls, packed: bytes) -> "Rng":
        """Decode the result of `pack`. It has no `generators`, so `put_back` would not restore those.

        Raises `msgspec.MsgspecError` for damaged bytes.
        """
        decoded = _decode(packed)
        tensors = {
            name: torch.frombuffer(bytearray(data), dtype=torch.uint8)
            for name, data in zip(decoded.names, decoded.tensors, strict=True)
        }
        numpy_state: tuple[Any, ...] | None = None
        if decoded.numpy is not None:
            import numpy

            key = numpy.frombuffer(decoded.numpy[1], dtype=numpy.uint32).copy()
            numpy_state = (decoded.numpy[0], key, *decoded.numpy[2:])
        return cls({}, tensors, decoded.python, numpy_state)


def scramble(generators: dict[str, torch.Generator]) -> None:
    """Reseed the process's random states and these generators with unpredictable seeds."""
    torch.manual_seed(_seed())
    random.seed(_seed())
    for generator in generators.values():
        generator.manual_seed(_seed())
    if (numpy := sys.modules.get("numpy")) is not None:
        _numpy_seen.clear()
        numpy.random.seed(_seed() % (1 << 32))


def _bytes(state: Tensor) -> bytes:
    """Comparing bytes takes a tenth of `torch.equal`'s time, and each batch is checked."""
    return read_memory(state.data_ptr(), state.nbytes)


def _seed() -> int:
    return int.from_bytes(os.urandom(7))


_PYTHON: Any = getattr(random.getstate, "__self__", None)
#: The part of that object which its base class in C has: the generator's words, and the position in them.
_PYTHON_WORDS = (ctypes.c_char * (_random.Random.__basicsize__ - object.__basicsize__)).from_address(
    id(_PYTHON) + object.__basicsize__
)
#: The last read: those bytes with the cached Gaussian, and the whole state.
_python_seen: tuple[Any, tuple[Any, ...]] = (None, ())


def _python_state() -> tuple[Any, ...]:
    """Return the state of `random`. If it is unchanged, that saves making 625 numbers, and comparing them."""
    global _python_seen
    if type(_PYTHON) is not random.Random:
        return random.getstate()
    seen, key = _python_seen, (_PYTHON_WORDS.raw, vars(_PYTHON)["gauss_next"])
    if seen[0] != key:
        seen = key, random.getstate()
        if _PYTHON_WORDS.raw == key[0]:  # else another thread has drawn meanwhile
            _python_seen = seen
    return seen[1]


#: Cache of the last read: the raw bytes of numpy's generator -> its whole state.
_numpy_seen: dict[bytes, tuple[Any, ...]] = {}
#: That generator, and the address of those bytes.
_numpy_place: tuple[Any, int] = (None, 0)


def _numpy_state() -> tuple[Any, ...] | None:
    """Return numpy's global random state. Reading it takes 50 us; checking that it is unchanged, 1 us."""
    numpy = sys.modules.get("numpy")
    if numpy is None:
        return None
    legacy: Any = numpy.random
    generator: Any = legacy.get_bit_generator() if hasattr(legacy, "get_bit_generator") else None
    if type(generator).__name__ != "MT19937":
        return tuple(legacy.get_state())
    global _numpy_place
    if _numpy_place[0] is not generator:
        _numpy_place = generator, generator.ctypes.state_address
    data = read_memory(_numpy_place[1], _MT19937_BYTES)
    state = _numpy_seen.get(data)
    # A cached second Gaussian is stored outside the generator's bytes, so its use would not show in them.
    if state is None or state[3]:
        state = tuple(legacy.get_state())
        _numpy_seen.clear()
        _numpy_seen[data] = state
    return state


def _plain(numpy: tuple[Any, ...] | None) -> tuple[Any, ...] | None:
    return None if numpy is None else (numpy[0], numpy[1].tobytes(), *numpy[2:])
