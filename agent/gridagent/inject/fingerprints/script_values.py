"""Read the plain values, tensors, open files and data sets that a script's variables lead to.

It changes nothing, and runs none of the script's code: no property, no `__getitem__`, no `__len__`.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import functools
import itertools
import os
import random
import sys
import sysconfig
import time
import types
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import DataLoader, Dataset

from gridagent.inject.fingerprints import checksums, open_files

_SCALARS = (bool, int, float, str, bytes, type(None))
_NAMESPACES = (types.SimpleNamespace, argparse.Namespace)
_SEQUENCES = (list, tuple, collections.deque)
#: Of a longer container only so many items are read, evenly spread. A dict may hold a copy of the weights.
_ITEMS_MAX, _DICT_ITEMS_MAX = 32, 2048
_OBJECTS_MAX = 20_000
_PATH_MAX = 1024
#: A monotonic clock shows less only on a machine that has just started, while a loss may show anything below.
_CLOCK_S_MIN = 100.0
_YEAR_S = 365 * 86_400.0
_OF_MODULES = frozenset(vars(torch.nn.Module())) - {"training", "_modules", "_parameters", "_buffers"}
_MODULE_HOOKS = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks")
_TENSOR_HOOKS = ("_backward_hooks", "_post_accumulate_grad_hooks")
_LIBRARIES = ("gridagent", "torch", "transformers", "lightning", "pytorch_lightning")


class Values:
    """What one walk has found, by the names that the script's author would use.

    Args:
        roots: Where the walk begins. It enters these objects even if their classes are a library's.
        skipped: The ids of objects that are checked in another way or belong to the process, and the
            addresses of such tensors.
        own_attributes: Attributes that belong to the process, by their owner's id.
        only: The walk visits only these names, as `ways_to` gives them. None: all.
    """

    def __init__(
        self,
        roots: Mapping[str, object],
        skipped: Collection[int] = (),
        own_attributes: Mapping[int, Collection[str]] | None = None,
        only: Collection[str] | None = None,
    ) -> None:
        self.plain: dict[str, object] = {}  #: a tensor or a random generator is there as its checksum
        self.owners: dict[str, str] = {}  #: for each of those, the object that holds it
        self._holders: dict[str, str] = {}  #: the same for objects and open files
        self.elements: dict[str, int] = {}  #: of the tensors of floats
        self.objects: set[str] = set()
        self.stateful_loaders: set[str] = set()  #: the objects among them that restore their own position
        self.skipped: dict[str, int] = {}  #: the ids of the skipped objects that it has met
        self.files: dict[str, open_files.Place] = {}
        self.data: dict[str, object] = {}  #: loaders and data sets
        self._own_attributes = own_attributes or {}
        self._samples: dict[str, torch.Tensor] = {}
        self._skipped_ids = set(skipped)
        self._seen = set(skipped)
        self._todo = collections.deque(pair for pair in roots.items() if only is None or pair[0] in only)
        self._seen.update(map(id, roots.values()))
        while self._todo and len(self.objects) < _OBJECTS_MAX:
            owner, value = self._todo.popleft()
            self.objects.add(owner)
            if hasattr(type(value), "load_state_dict") and hasattr(type(value), "__iter__"):
                self.stateful_loaders.add(owner)
            with contextlib.suppress(RuntimeError):  # another thread is changing it
                for suffix, part in self._parts_of(value):
                    name = owner + suffix if owner else suffix.lstrip(".")
                    if only is None or name in only:
                        self._visit(owner, name, part)
        self.plain.update(checksums.of_tensors(self._samples))

    def ways_to(self, names: Iterable[str]) -> set[str]:
        """Return these names of values or open files, and those of the objects that lead to them."""
        found: set[str] = set()
        for leaf in names:
            name: str | None = leaf
            while name is not None and name not in found:
                found.add(name)
                name = self.owners.get(name, self._holders.get(name))
        return found

    def _visit(self, owner: str, name: str, value: Any) -> None:
        kind = type(value)
        if kind in _SCALARS or (
            kind.__module__ == "numpy" and kind.__name__ != "ndarray" and _is_number(value)
        ):
            self.plain[name], self.owners[name] = value, owner
        elif id(value) in self._skipped_ids:
            self.skipped[name] = id(value)
        elif id(value) in self._seen:
            return
        elif issubclass(kind, torch.Tensor):
            self._visit_tensor(owner, name, value)
        elif (content := _content_of(value)) is not None:
            self.plain[name], self.owners[name] = checksums.of_text(content), owner
        elif open_files.is_being_read(value):
            if place := open_files.place_of(value):
                self.files[name] = place
                self._holders[name] = owner
        else:
            self._seen.add(id(value))
            if _is_data(kind):
                self.data[name] = value
            if self._enters(kind, value):
                self._todo.append((name, value))
                self._holders[name] = owner

    def _visit_tensor(self, owner: str, name: str, tensor: Any) -> None:
        is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter)
        is_readable = is_plain and tensor.grad_fn is None and checksums.is_readable(tensor)
        if is_readable and tensor.data_ptr() not in self._seen:
            self._samples[name], self.owners[name] = checksums.sample_of(tensor), owner
            self.elements[name] = tensor.numel() if tensor.is_floating_point() else 0

    def _enters(self, kind: type, value: Any) -> bool:
        if kind is types.FunctionType:
            return _is_script(str(value.__module__))
        if issubclass(kind, (torch.nn.Module, *_NAMESPACES)):
            return True
        if issubclass(kind, (type, types.ModuleType, torch.optim.Optimizer, DataLoader)):
            return False
        return kind.__module__ in ("builtins", "collections") or _is_script(kind.__module__)

    def _parts_of(self, value: Any) -> Iterator[tuple[str, Any]]:
        kind = type(value)
        if kind is types.FunctionType:
            for name, cell in zip(value.__code__.co_freevars, value.__closure__ or ()):
                with contextlib.suppress(ValueError):  # it is not assigned yet
                    yield f".{name}", cell.cell_contents
            return
        yield from _items_of(value)
        if _is_script(kind.__module__) and id(kind) not in self._seen:  # its attributes, and its closures
            self._seen.add(id(kind))
            yield from ((f".{name}", part) for name, part in sorted(vars(kind).items()) if name[:2] != "__")
        own = self._own_attributes.get(id(value), ())
        is_module = issubclass(kind, torch.nn.Module)
        hides_private = is_module and not _is_script(kind.__module__)
        if is_module:
            yield "(hooks)", _hooks_of(value)
        for name, part in sorted(_attributes_of(value).items()):
            if is_module and name in ("_modules", "_parameters", "_buffers"):
                yield from ((f".{key}", item) for key, item in part.items())
            elif not (
                name in own or (is_module and name in _OF_MODULES) or (hides_private and name[0] == "_")
            ):
                yield f".{name}", part


class _DataValues(Values):
    """Enters the loaders and data sets of any library, but no sampler, and no model that a collator holds."""

    def _enters(self, kind: type, value: Any) -> bool:
        is_container = issubclass(kind, (dict, *_SEQUENCES))
        return is_container or _is_data(kind) or (_is_script(kind.__module__) and not callable(value))

    def _parts_of(self, value: Any) -> Iterator[tuple[str, Any]]:
        if isinstance(value, DataLoader):
            yield "", getattr(value, "base_dataloader", value).dataset
        elif type(value).__module__ == "datasets.arrow_dataset":
            for table in filter(None, (value.data, value._indices)):
                for row in _spread(table.num_rows):
                    yield f"[{row} of {table.num_rows}]", repr(table.slice(row, 1).to_pylist())
        else:
            yield from _items_of(value)
            # A number may be a seed that each process draws for its augmentation.
            parts = sorted(_attributes_of(value).items())
            yield from ((f".{name}", part) for name, part in parts if _may_hold_data(part))

    def _visit(self, owner: str, name: str, value: Any) -> None:
        if isinstance(value, (str, os.PathLike)) and _is_file(value):  # each node may have a copy of its own
            with contextlib.suppress(OSError):
                value = checksums.of_file(os.fspath(value))
        if not (isinstance(value, (random.Random, torch.Generator)) or _is_numpy_generator(value)):
            super()._visit(owner, name, value)


def checksum_of_data(source: object) -> str:
    """Return the checksum of some rows of a loader or data set, and of the files that it names."""
    values = _DataValues({"": [source]})
    return checksums.of_text(repr([*values.plain.values()]))


def is_clock(value: object) -> bool:
    """Return whether a number looks like a reading of a clock, or like a deadline by one."""
    if not isinstance(value, (int, float)) or value < _CLOCK_S_MIN:
        return False
    is_monotonic = isinstance(value, float) and abs(value - time.monotonic()) < time.monotonic()
    return is_monotonic or any(abs(value / scale - time.time()) < _YEAR_S for scale in (1, 1e3, 1e9))


def _spread(count: int) -> list[int]:
    if count <= _ITEMS_MAX:
        return list(range(count))
    return [at * (count - 1) // (_ITEMS_MAX - 1) for at in range(_ITEMS_MAX)]


def _items_of(value: Any) -> Iterator[tuple[str, Any]]:
    if issubclass(type(value), dict):
        yield "(length)", dict.__len__(value)
        items = list(itertools.islice(dict.items(value), _DICT_ITEMS_MAX))
        # Other keys may be addresses, which differ between processes.
        yield from ((f"[{key!r}]", item) for key, item in items if type(key) in (str, int))
    elif base := next((one for one in _SEQUENCES if issubclass(type(value), one)), None):
        count = base.__len__(value)
        yield "(length)", count
        yield from ((f"[{at}]", base.__getitem__(value, at)) for at in _spread(count))
    elif type(value) is set:
        yield "(length)", len(value)


def _hooks_of(module: Any) -> str:
    """Return the names of the script's hooks on a module and on its own parameters."""
    attributes = _attributes_of(module)
    tables = [attributes.get(name) for name in _MODULE_HOOKS]
    for parameter in attributes.get("_parameters", {}).values():
        tables += [getattr(parameter, name, None) for name in _TENSOR_HOOKS]
    hooks = (hook for table in filter(None, tables) for hook in list(table.values()))
    functions = (hook for hook in hooks if type(hook) in (types.FunctionType, types.MethodType))
    return " ".join(one.__name__ for one in functions if _is_script(str(one.__module__)))


def _attributes_of(value: Any) -> dict[str, Any]:
    with contextlib.suppress(AttributeError, TypeError):
        found = object.__getattribute__(value, "__dict__")
        return {name: part for name, part in list(found.items()) if type(name) is str and name[:2] != "__"}
    return {}


def _content_of(value: Any) -> str | None:
    """Return the text of a NumPy array's sample, or of a random generator's state."""
    numpy = sys.modules.get("numpy")
    if numpy and issubclass(type(value), numpy.ndarray) and not value.dtype.hasobject:
        return f"{value.shape} {checksums.sample_of(value).tobytes().hex()}"
    if type(value) is random.Random:
        return repr(value.getstate())
    if type(value) is torch.Generator:
        return checksums.of_tensors({"": value.get_state()})[""]
    if _is_numpy_generator(value):
        state = value.get_state(legacy=False) if hasattr(value, "get_state") else value.bit_generator.state
        return repr([getattr(part, "tolist", part.__repr__)() for part in state["state"].values()])
    return None


def _is_numpy_generator(value: Any) -> bool:
    kind = type(value)
    return str(kind.__module__).startswith("numpy.random.") and kind.__name__ in ("Generator", "RandomState")


def _is_number(value: Any) -> bool:
    return issubclass(type(value), sys.modules["numpy"].number)


def _is_data(kind: type) -> bool:
    return issubclass(kind, (Dataset, DataLoader)) or kind.__module__ == "datasets.arrow_dataset"


def _is_file(path: Any) -> bool:
    return len(str(path)) < _PATH_MAX and os.path.isfile(path)


def _may_hold_data(value: Any) -> bool:
    return _is_file(value) if type(value) is str else type(value) not in _SCALARS


@functools.lru_cache(maxsize=None)
def _is_script(module: str) -> bool:
    """Return whether a module is the user's, and not an installed library's."""
    file = getattr(sys.modules.get(module), "__file__", None) or ""
    is_installed = "-packages/" in file or file.startswith(sysconfig.get_path("stdlib"))
    is_library = is_installed or not file or str(module).partition(".")[0] in _LIBRARIES
    return module == "__main__" or not is_library
