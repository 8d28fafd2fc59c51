"""What a sampler or a stream changes in itself as it begins a pass: a generator, a counter, a shuffled list.

Its order then depends on all its earlier passes. So a replay needs those values as they were.
"""

import contextlib
import random
import sys
from collections.abc import Iterable, Iterator, Mapping
from pathlib import PurePath
from typing import Any

import torch
from torch.utils.data import IterableDataset

from gridagent.train.loaders.parts import EPOCH_NAMES, parts_of
from gridagent.train.state.packing import PackError, memory_of, pack, unpack

#: A longer list or array is not copied. A replay then gives other batches, and says so.
_ITEMS_MAX = 4_000_000
#: A stream's longer list is its data, and not the names of its files.
_STREAM_ITEMS_MAX = 20_000
_DATA = ("dataset", "data_source")


@contextlib.contextmanager
def noting_changes(roots: list[Any]) -> Iterator[dict[str, bytes]]:
    """Yield a dict that afterwards has, by path, the earlier value of each attribute that has changed."""
    before = [(path, held, key, held[key], _encode(held[key])) for path, held, key in _attributes(roots)]
    changed: dict[str, bytes] = {}
    yield changed
    for path, held, key, value, encoded in before:
        # An object that the sampler has made anew needs no earlier value.
        is_kept = held.get(key) is value or type(value) is int
        if encoded and is_kept and _encode(held.get(key)) != encoded:
            changed[path] = encoded


def read_small(roots: list[Any], paths: Iterable[str]) -> dict[str, bytes]:
    """Return the generators and counters among `paths`, which the script may also use for other things."""
    wanted = set(paths)
    if not wanted:
        return {}
    values = {path: held[key] for path, held, key in _attributes(roots) if path in wanted}
    return {path: _encode(value) for path, value in values.items() if not hasattr(value, "__len__")}


def put_back(roots: list[Any], values: Mapping[str, bytes]) -> None:
    """Set the attributes from `noting_changes` or `read_small`."""
    for path, held, key in _attributes(roots) if values else ():
        if values.get(path):
            held[key] = _decode_into(held[key], unpack(values[path], []))


def _attributes(roots: list[Any]) -> Iterator[tuple[str, dict[str, Any], str]]:
    """Yield the path, the owner's attributes and the key of all that `LoaderSettings` does not keep."""
    for path, part in parts_of(roots):
        held = getattr(part, "__dict__", {})
        if path.endswith("sampler"):
            kept_elsewhere = {*_DATA, *(EPOCH_NAMES if hasattr(type(part), "set_epoch") else ())}
            if isinstance(held.get("generator"), torch.Generator):
                kept_elsewhere.add("generator")
            yield from ((f"{path}.{key}", held, key) for key in list(held) if key not in kept_elsewhere)
        elif path.endswith("sampler.dataset"):  # Lightning's wrapper hides the script's sampler there
            inner = getattr(held.get("_sampler"), "__dict__", {})
            yield from ((f"{path}._sampler.{key}", inner, key) for key in list(inner) if key not in _DATA)
        elif isinstance(part, IterableDataset) and not hasattr(type(part), "state_dict"):
            yield from ((f"{path}.{key}", held, key) for key in _keys_of_stream(part))


def _keys_of_stream(stream: Any) -> list[str]:
    kept_elsewhere = {*_DATA, *(EPOCH_NAMES if hasattr(type(stream), "set_epoch") else ())}
    return [
        key
        for key, value in getattr(stream, "__dict__", {}).items()
        if key not in kept_elsewhere and not (key == "generator" and isinstance(value, torch.Generator))
        if type(value) is not list or len(value) <= _STREAM_ITEMS_MAX
    ]


def _encode(value: Any) -> bytes:
    """Return nothing for a value of another kind."""
    state = _state_of(value)
    try:
        return b"" if state is None else pack(state, [])
    except PackError:
        return b""


def _state_of(value: Any) -> Any:
    if type(value) is int:
        return value
    if type(value) is list and _are_names(value):
        return list(map(str, value))
    if type(value) is list:
        return value if len(value) <= _ITEMS_MAX and all(map(_is_indices, value)) else None
    if type(value) is random.Random:
        return value.getstate()
    if isinstance(value, torch.Generator):
        return bytes(memory_of(value.get_state()))
    numpy = sys.modules.get("numpy")
    if numpy is None:
        return None
    if isinstance(value, numpy.random.Generator):
        return value.bit_generator.state
    if isinstance(value, numpy.random.RandomState):
        return value.get_state()
    is_indices = type(value) is numpy.ndarray and value.dtype.kind in "iu" and value.size <= _ITEMS_MAX
    return value if is_indices else None


def _are_names(items: list[Any]) -> bool:
    return 0 < len(items) <= _STREAM_ITEMS_MAX and all(isinstance(item, str | PurePath) for item in items)


def _is_indices(item: Any) -> bool:
    return type(item) is int or (type(item) is list and all(type(index) is int for index in item))


def _decode_into(value: Any, state: Any) -> Any:
    """Return the attribute's new value. Objects keep their identity, since iterators may hold them."""
    if type(state) is int:
        return state
    if isinstance(value, random.Random):
        value.setstate(state)
    elif isinstance(value, torch.Generator):
        value.set_state(torch.frombuffer(bytearray(state), dtype=torch.uint8))
    elif hasattr(value, "bit_generator"):
        value.bit_generator.state = state
    elif hasattr(value, "set_state"):
        value.set_state(state)
    elif type(value) is list and _are_names(value):
        paths = {str(item): item for item in value}
        value[:] = [paths.get(name, name) for name in state]
    elif type(value) is type(state) and getattr(value, "shape", ()) == getattr(state, "shape", ()):
        value[:] = state
    return value
