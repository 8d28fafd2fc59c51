"""Read the epochs and generators of loaders again and again, without walking to their parts each time."""

from collections.abc import Callable, Iterable
from operator import attrgetter, is_
from typing import Any, NamedTuple

import torch

from gridagent.train.loaders.parts import EPOCH_NAMES, parts_of
from gridagent.train.state.tensors import read_memory
from gridagent.train.variables import interpreter

#: Fabric's loader counts its passes, and gives its sampler that as the epoch.
PASSES = "_num_iter_calls"
_dict_of = attrgetter("__dict__")
Parts = Iterable[tuple[str, Any]]


def epochs_in(parts: Parts) -> dict[str, int]:
    """Return what `set_epoch` was last called with, for each part that keeps it under a usual name."""
    found = {}
    for path, part in parts:
        if PASSES in getattr(part, "__dict__", ()):
            found[path] = vars(part)[PASSES]
        elif hasattr(type(part), "set_epoch"):
            for name in EPOCH_NAMES:
                if isinstance(epoch := getattr(part, name, None), int):
                    found[path] = epoch
                    break
    return found


def generators_in(parts: Parts) -> dict[str, torch.Generator]:
    """Return the generators of these parts, by path."""
    found = {path: getattr(part, "__dict__", {}).get("generator") for path, part in parts}
    return {path: value for path, value in found.items() if isinstance(value, torch.Generator)}


class _Walk(NamedTuple):
    """It holds until one of the parts is written to."""

    roots: list[int]  #: their ids
    owners: list[Any]  #: the parts that have `dicts`
    dicts: list[Any]  #: which `read_counts` needs to be kept
    read_counts: Callable[[], tuple[int, ...]]
    counts: tuple[int, ...]
    with_epochs: list[tuple[str, Any]]
    generators: dict[str, torch.Generator]


class KnownSettings:
    """Safe in any thread."""

    def __init__(self) -> None:
        self._walk: _Walk | None = None

    def read(self, roots: list[Any]) -> dict[str, Any]:
        """Return the state of `LoaderSettings`."""
        walk = self._walk
        counts = walk.read_counts() if walk else ()
        is_known = (
            walk is not None and counts and counts == walk.counts and list(map(id, roots)) == walk.roots
        )
        if walk is None or not (is_known and all(map(is_, map(_dict_of, walk.owners), walk.dicts))):
            walk = self._walk = _walked(roots, walk, counts)
        states = {}
        for path, generator in walk.generators.items():
            state = generator.get_state()
            states[path] = read_memory(state.data_ptr(), state.nbytes)
        return {"epochs": epochs_in(walk.with_epochs), "generators": states}


def _walked(roots: list[Any], last: _Walk | None, counts: tuple[int, ...]) -> _Walk:
    """`counts` are those of the `last` walk's parts, from before this one."""
    parts = list(parts_of(roots))
    owners = [part for _, part in parts if hasattr(part, "__dict__")]
    dicts = list(map(_dict_of, owners))
    if last is not None and list(map(id, dicts)) == list(map(id, last.dicts)):
        read_counts = last.read_counts
    else:
        are_counted = all(interpreter.counted_dict(one) is one for one in dicts)
        read_counts, counts = interpreter.write_counters(dicts if are_counted else []), ()
    with_epochs = [
        (path, part)
        for path, part in parts
        if hasattr(type(part), "set_epoch") or PASSES in getattr(part, "__dict__", ())
    ]
    return _Walk(list(map(id, roots)), owners, dicts, read_counts, counts, with_epochs, generators_in(parts))
