"""Move the attributes of objects that have no `state_dict`: callbacks, trainers, progress counters.

An attribute moves once it differs from its value at start-up. An unchanged one keeps the new process's value,
since it may be specific to that process: a process id, a device, an open file.
"""

import contextlib
import random
import sys
from argparse import Namespace
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, MutableMapping
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn

from gridagent.train.state.inventory import StateError
from gridagent.train.state.packing import PackError, pack, put_back, unpack
from gridagent.train.step.undo import SavedObject

PLAIN = frozenset((bool, int, float, str, bytes, type(None)))
#: A container with more at start-up is data. It counts as unchanged while it keeps its length.
_ITEMS_MAX = 64
_TORCH_ATTRIBUTES = frozenset(vars(nn.Module()))
_ABSENT = object()


def is_user_defined(kind: type) -> bool:
    """Return whether the script, rather than an installed library, defines this class."""
    return kind.__module__ in sys.modules and is_user_module(sys.modules[kind.__module__])


def is_user_module(module: ModuleType) -> bool:
    """Return whether this module is part of the script rather than of an installed library."""
    return _is_user_file(module.__name__, vars(module).get("__file__"))


@cache
def _is_user_file(name: str, file: str | None) -> bool:
    if name == "__main__":
        return True
    if file is None or name.partition(".")[0] in (*sys.stdlib_module_names, "gridagent"):
        return False
    return not {"site-packages", "dist-packages"} & set(Path(file).parts)


def _accessors(value: Any) -> tuple[Callable[[], Any], Callable[[Any], object]] | None:
    """Return how to read and write an object that is restored in place; None for anything else."""
    if isinstance(value, torch.Generator):
        return value.get_state, value.set_state
    if isinstance(value, random.Random):
        return value.getstate, value.setstate
    if isinstance(value, deque):
        return lambda: list(value), partial(_refill, value, value.extend)
    if isinstance(value, set):
        return lambda: sorted(value, key=repr), partial(_refill, value, value.update)
    if hasattr(type(value), "bit_generator"):  # numpy's Generator
        bits = value.bit_generator
        return lambda: bits.state, lambda state: setattr(bits, "state", state)
    if hasattr(type(value), "state_dict") and hasattr(type(value), "load_state_dict"):
        return value.state_dict, value.load_state_dict
    own = is_user_defined(type(value)) or isinstance(value, SimpleNamespace | Namespace)
    if own and hasattr(value, "__dict__") and not isinstance(value, type):
        return lambda: vars(value), lambda state: vars(value).update(state)
    return None


def _refill(container: Any, add: Callable[[Any], None], items: list[Any]) -> None:
    container.clear()
    add(items)


@dataclass(frozen=True, slots=True)
class _Initial:
    """What an attribute was at start-up. `kept` is None where only its identity and length are watched."""

    value: Any
    length: int
    kept: SavedObject | None


class ObjectState:
    """The changed attributes of several objects, as one registered object.

    Args:
        objects: by names that are equal on all ranks.
        known: ids of objects that are transferred separately, and so are not followed.
        skip: names of attributes that never move.
        always: names of attributes that move even if they have not changed.
        deferred: `load_state_dict` only keeps the state, until `apply`.
    """

    def __init__(
        self,
        objects: Mapping[str, Any],
        *,
        known: Collection[int] = (),
        skip: Collection[str] = (),
        always: Collection[str] = (),
        deferred: bool = False,
    ) -> None:
        self.known, self.deferred = set(known) - {id(None)}, deferred
        self._objects, self._skip = dict(objects), _TORCH_ATTRIBUTES.union(skip)
        self._pending: dict[str, dict[str, Any]] | None = None
        self._immovable: dict[tuple[str, str], Any] = {}
        self._initial = {(name, key): self._record_initial(value) for name, key, value in self._attributes()}
        # A tensor may have come out of a collective or an unseeded generator.
        self._moving = {place for place, first in self._initial.items() if isinstance(first.value, Tensor)}
        self._moving |= {place for place in self._initial if place[1] in always}

    def state_dict(self) -> dict[str, dict[str, Any]]:
        if self._pending is not None:
            return self._pending
        state: dict[str, dict[str, Any]] = {}
        for name, key, value in self._attributes():
            if self._moves((name, key), value):
                state.setdefault(name, {})[key] = _read(value)
        return {name: dict(sorted(values.items())) for name, values in state.items()}

    def load_state_dict(self, state: dict[str, dict[str, Any]]) -> None:
        if missing := state.keys() - self._objects.keys():
            raise StateError(f"the rank has {', '.join(sorted(missing))}, but this process does not")
        self._pending = state
        if not self.deferred:
            self.apply()

    def apply(self) -> None:
        """Apply the loaded state, and reset all other attributes to their values at start-up."""
        state, self._pending, self.deferred = self._pending, None, False
        if state is None:
            return
        wanted = {(name, key): value for name, values in state.items() for key, value in values.items()}
        for name, key, value in list(self._attributes()):
            if (name, key) not in wanted and self._moves((name, key), value):
                self._reset(name, key)
        for (name, key), value in wanted.items():
            _write(self._variables(name), key, value)
        self._moving = set(wanted)

    @contextlib.contextmanager
    def unchanged(self) -> Iterator[None]:
        """Undo what the block does to the attributes."""
        kept = SavedObject.capture("", self.state_dict())
        yield
        if not kept.same(SavedObject.capture("", self.state_dict())):
            self.load_state_dict(unpack(kept.packed, kept.values()))

    def owners(self) -> list[Any]:
        """Return the objects."""
        return list(self._objects.values())

    def covered(self) -> Iterator[tuple[str, str]]:
        """Yield (object, attribute) for everything that moves if it changes."""
        for name, key, value in self._attributes():
            if self._is_packable((name, key), value):
                yield name, key

    def followed(self) -> Iterator[tuple[str, str]]:
        """Yield those of `covered` whose change would be noticed: not large ones that keep their length."""
        for name, key, value in self._attributes():
            first = self._initial.get((name, key))
            compared = first is None or first.kept is not None or type(value) in PLAIN
            if self._is_packable((name, key), value) and (compared or self._moves((name, key), value)):
                yield name, key

    def is_user_defined(self, name: str) -> bool:
        """Return whether the named object is an instance of one of the script's classes."""
        return any(map(is_user_defined, type(self._objects[name]).__mro__))

    def everything(self) -> Iterator[tuple[str, str, Any]]:
        """Yield (object, attribute, value) for everything that is not transferred separately."""
        for name in self._objects:
            for key, value in list(self._variables(name).items()):
                if key not in self._skip and id(value) not in self.known:
                    yield name, key, value

    def _variables(self, name: str) -> MutableMapping[str, Any]:
        variables: dict[str, Any] = vars(self._objects[name])
        return variables

    def _attributes(self) -> Iterator[tuple[str, str, Any]]:
        return self.everything()

    def _record_initial(self, value: Any) -> _Initial:
        length = len(value) if isinstance(value, list | tuple | dict | set) else -1
        if type(value) in PLAIN or length > _ITEMS_MAX:
            return _Initial(value, length, None)
        try:
            return _Initial(value, length, SavedObject.capture("", _read(value)))
        except Exception:  # it cannot move, or its own state_dict raised
            return _Initial(value, -1, None)

    def _moves(self, place: tuple[str, str], value: Any) -> bool:
        if place not in self._moving:
            first = self._initial.get(place)
            if first is not None and _unchanged(first, value):
                return False
        if not self._is_packable(place, value):
            return False
        self._moving.add(place)
        return True

    def _is_packable(self, place: tuple[str, str], value: Any) -> bool:
        if type(value) in PLAIN:
            return True
        if self._immovable.get(place, _ABSENT) is value:
            return False
        tensors: list[Tensor] = []
        try:
            pack(_read(value), tensors)
        except Exception:  # as in `_record_initial`
            tensors = []
        else:
            if not any(id(tensor) in self.known for tensor in tensors):  # a list of the model's parameters
                return True
        self._immovable[place] = value
        return False

    def _reset(self, name: str, key: str) -> None:
        attributes, first = self._variables(name), self._initial.get((name, key))
        if first is None:
            del attributes[key]
            return
        attributes[key] = first.value
        if first.kept is not None:
            _write(attributes, key, unpack(first.kept.packed, [t.clone() for t in first.kept.values()]))


class PlainValues:
    """All numbers, flags and strings of several objects, as one registered object: a framework's counters."""

    def __init__(self, objects: Mapping[str, Any], skip: Collection[str] = ()) -> None:
        self._objects, self._skip = objects, skip

    def state_dict(self) -> dict[str, dict[str, Any]]:
        return {
            name: {
                key: value
                for key, value in sorted(vars(owner).items())
                if (type(value) in PLAIN or isinstance(value, float)) and key not in self._skip
            }
            for name, owner in self._objects.items()
        }

    def load_state_dict(self, state: dict[str, dict[str, Any]]) -> None:
        for name, values in state.items():
            vars(self._objects[name]).update(values)


def _read(value: Any) -> Any:
    if type(value) in PLAIN or isinstance(value, Tensor | list | dict | tuple):
        return value
    return accessors[0]() if (accessors := _accessors(value)) else value


def _write(attributes: MutableMapping[str, Any], key: str, value: Any) -> None:
    """Set an attribute. A list or dict stays the same object, since the script may hold it too."""
    own = attributes.get(key)
    if not isinstance(own, Tensor | list | dict | tuple) and (accessors := _accessors(own)):
        accessors[1](value)
        return
    tensors: list[Tensor] = []
    data, holder = pack({key: value}, tensors), {key: own}
    try:
        put_back(data, tensors, holder, key, fill=False)
    except PackError:  # a container class that this process has no object of yet
        holder[key] = value
    if isinstance(own, dict) and holder[key] is not own and isinstance(value, dict):
        own.clear()  # a defaultdict, say, which arrives as a plain one
        own.update(value)
    else:
        attributes[key] = holder[key]


def _unchanged(first: _Initial, value: Any) -> bool:
    if type(value) in PLAIN:
        return value is first.value or (type(value) is type(first.value) and value == first.value)
    if first.kept is None:
        return value is first.value and (first.length < 0 or first.length == len(value))
    try:
        return first.kept.same(SavedObject.capture("", _read(value)))
    except Exception:  # it cannot move any more
        return False
