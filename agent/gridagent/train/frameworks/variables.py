"""State that a framework script keeps outside its objects: globals, class attributes and closures.

Small values move like a callback's attributes. The rest is data or a cache of it, too large to send in every
step, so it is only watched: a change makes the plan "unverified".
"""

import functools
import random
import sys
import types
from argparse import Namespace
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping, MutableMapping
from pathlib import PurePath
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, IterableDataset

from gridagent.train.frameworks.object_state import PLAIN, ObjectState, is_user_defined, is_user_module
from gridagent.train.state.change_detection import ValueDigest, digest_value
from gridagent.train.step.undo import SMALL_BYTES

#: A nested value with more parts is data: at start-up, and once it has grown.
_FIRST_PARTS_MAX, _PARTS_MAX = 256, 4096
_CONTAINERS = (list, tuple, set, deque, dict)
_CODE = (types.FunctionType, types.MethodType, classmethod, staticmethod, property, functools.partial, type)


class _Names(MutableMapping[str, Any]):
    """Some attributes of a module or a class; without `names`, all."""

    def __init__(self, owner: Any, names: set[str] | None = None) -> None:
        self._owner, self.names = owner, names

    def __iter__(self) -> Iterator[str]:
        found = vars(self._owner)
        names = list(found) if self.names is None else sorted(self.names & found.keys())
        return (name for name in names if not name.startswith("__"))

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __getitem__(self, name: str) -> Any:
        return vars(self._owner)[name]

    def __setitem__(self, name: str, value: Any) -> None:
        setattr(self._owner, name, value)

    def __delitem__(self, name: str) -> None:
        delattr(self._owner, name)


class _Cells(MutableMapping[str, Any]):
    """The variables of a closure."""

    def __init__(self, cells: dict[str, types.CellType]) -> None:
        self._cells = cells

    def __iter__(self) -> Iterator[str]:
        return (name for name in self._cells if name in self)

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __getitem__(self, name: str) -> Any:
        try:
            return self._cells[name].cell_contents
        except ValueError:  # not assigned yet
            raise KeyError(name) from None

    def __setitem__(self, name: str, value: Any) -> None:
        self._cells[name].cell_contents = value

    def __delitem__(self, name: str) -> None:
        del self._cells[name].cell_contents


class _Search:
    """Follows the script's functions and classes to the variables that they name."""

    def __init__(self) -> None:
        self.found: dict[str, MutableMapping[str, Any]] = {}
        self._seen: dict[int, Any] = {}
        self._modules: dict[str, set[str]] = {}

    def follow(self, value: Any) -> None:
        """Note what `value` can reach, if it is code of the script or holds some."""
        if type(value) in PLAIN or not self._is_new(value):
            return
        if is_a(value, types.FunctionType):
            self._function(value)
        elif is_a(value, type):
            self._class(value)
        elif is_a(value, _CODE):
            for name in ("__func__", "fget", "func"):
                self.follow(getattr(value, name, None))
        elif is_a(value, _CONTAINERS):
            for item in _items(value) if len(value) <= 64 else ():
                if is_a(item, _CODE):
                    self.follow(item)
        else:
            self.follow(type(value))

    def _is_new(self, value: Any) -> bool:
        new = id(value) not in self._seen
        self._seen[id(value)] = value
        return new

    def _class(self, kind: type) -> None:
        if not is_user_defined(kind) or issubclass(kind, Dataset):  # batches are compared before a commit
            return
        self._add(f"class {kind.__qualname__}", _Names(kind))
        for part in (*kind.__bases__, *vars(kind).values()):
            self.follow(part)

    def _function(self, function: types.FunctionType) -> None:
        self.follow(vars(function).get("__wrapped__"))
        module = sys.modules.get(function.__globals__.get("__name__", ""))
        if module is None or not is_user_module(module):
            return
        cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        closure = _Cells({name: cell for name, cell in cells if self._is_new(cell)})
        if function.__closure__:
            self._add(f"closure {function.__qualname__}", closure)
        for value in closure.values():
            self.follow(value)
        self._module(module, set(_names_in(function.__code__)), set())

    def _module(self, module: types.ModuleType, names: set[str], passed: set[str]) -> None:
        if module.__name__ not in self._modules:
            self._add(module.__name__, _Names(module, self._modules.setdefault(module.__name__, set())))
        self._modules[module.__name__] |= names
        passed.add(module.__name__)
        for name in sorted(names & vars(module).keys()):
            value = vars(module)[name]
            if not is_a(value, types.ModuleType):
                self.follow(value)
            elif is_user_module(value) and value.__name__ not in passed:  # `utils.counter += 1`
                self._module(value, names, passed)

    def _add(self, name: str, variables: MutableMapping[str, Any]) -> None:
        while name in self.found:
            name += "'"
        self.found[name] = variables


class Variables(ObjectState):
    """The variables that the code of `__main__` and of `objects` names.

    Args:
        known: as for `ObjectState`.
        holders: objects that hold data besides their state, by name. Their attributes count as variables.
    """

    def __init__(
        self, objects: Iterable[Any], known: Collection[int] = (), holders: Mapping[str, Any] | None = None
    ) -> None:
        search = _Search()
        search.found |= {name: vars(holder) for name, holder in (holders or {}).items()}
        for value in list(vars(sys.modules["__main__"]).values()):
            if is_a(value, _CODE):
                search.follow(value)
        for owner in (*objects, *(holders or {}).values()):
            for value in (owner, *vars(owner).values()):
                search.follow(value)
        self._scopes = dict(sorted(search.found.items()))
        self._large = {
            (name, key): value
            for name, scope in self._scopes.items()
            for key, value in scope.items()
            if not _is_small(value, _FIRST_PARTS_MAX)
        }
        super().__init__(self._scopes, known=known)

    def generators(self) -> dict[str, torch.Generator]:
        """Return torch's generators among them, for the session to register."""
        found = {id(v): (f"{n}.{k}", v) for n, k, v in self.everything() if is_a(v, torch.Generator)}
        return dict(found.values())

    def is_user_defined(self, name: str) -> bool:
        return True

    def _variables(self, name: str) -> MutableMapping[str, Any]:
        return self._scopes[name]

    def _attributes(self) -> Iterator[tuple[str, str, Any]]:
        for name, key, value in self.everything():
            if self._large.get((name, key), self) is value:
                continue
            if _is_small(value, _PARTS_MAX):
                yield name, key, value
            else:
                self._large[name, key] = value


class Unmoved:
    """Watches what the script's variables and objects hold that cannot move."""

    def __init__(
        self, states: Iterable[ObjectState], known: Collection[int], loaders: Iterable[Any] = ()
    ) -> None:
        self._states, self._known = list(states), frozenset(known)
        self._feeders = {id(part): part for loader in loaders for part in _feeders(loader)}
        self._first: dict[str, ValueDigest] | None = None

    def record_baseline(self) -> None:
        """Record the current values as those that a new process would have."""
        self._first = self._digests(everything=True)

    def changed(self) -> list[str]:
        """Return a text for the plan on each value that differs from what was noted."""
        first, now = self._first, self._digests(everything=False)
        return [
            f"`{place}` has changed and does not move with the rank. If it affects training, compute it from"
            " the step, or keep it in a callback as numbers, tensors or an object with state_dict()"
            for place, value in now.items()
            if first is not None and not (place in first and first[place].same(value))
        ]

    def _digests(self, *, everything: bool) -> dict[str, ValueDigest]:
        found: dict[str, list[Any]] = {}
        for place, value in self._values(everything=everything):
            found.setdefault(place, []).append(value)
        return {place: digest_value(values, self._known, sampled=True) for place, values in found.items()}

    def _values(self, *, everything: bool) -> Iterator[tuple[str, Any]]:
        for state in self._states:
            moving = set() if everything else set(state.followed())
            for name, key, value in state.everything():
                own = (state.is_user_defined(name) or is_user_defined(type(value))) and id(
                    value
                ) not in self._feeders
                if own and (name, key) not in moving and _may_hold_state(value):
                    yield f"{name}.{key}".removeprefix("__main__.").lstrip("0123456789 "), value
        # The next batch is compared, but a counter or a schedule here may change only later ones.
        for part in self._feeders.values():
            collator = is_user_defined(type(part)) and not is_a(part, Dataset)
            for key, value in list(vars(part).items()):
                if "epoch" not in key and (type(value) in PLAIN or (collator and _may_hold_state(value))):
                    yield f"{type(part).__name__}.{key}", value


def _feeders(loader: Any) -> Iterator[Any]:
    """Yield a loader's collator and map-style data set, and those that they wrap."""
    for part in (getattr(loader, "collate_fn", None), getattr(loader, "dataset", None)):
        while hasattr(part, "__dict__") and not is_a(part, (*_CODE, IterableDataset)):
            yield part
            part = vars(part).get("data_collator", vars(part).get("dataset"))


def is_a(value: Any, kinds: type | tuple[type, ...]) -> bool:
    """Check the type like `isinstance`, but without running the code of proxies and lazy modules."""
    return issubclass(type(value), kinds)


def _items(container: Any) -> Iterable[Any]:
    return list(container.values() if isinstance(container, dict) else container)


def _names_in(code: types.CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _names_in(constant)


def _is_record(value: Any) -> bool:
    if is_a(value, (types.SimpleNamespace, Namespace)):
        return True
    return (
        is_user_defined(type(value)) and hasattr(value, "__dict__") and not is_a(value, (nn.Module, Dataset))
    )


def _is_small(value: Any, parts_max: int) -> bool:
    """Return whether it is a number, a flat list of any length, or a few of those and of small tensors."""
    if type(value) in PLAIN:
        return True
    if is_a(value, _CODE):
        return False
    items = value.values() if type(value) is dict else value
    if type(value) in (list, dict) and len(value) > 64 and type(next(iter(items))) in PLAIN:
        return True
    parts = [value]
    for part in parts:
        if is_a(part, Tensor):
            # A moved tensor is a new one: an optimizer would keep the old, and a view would lose its base.
            tied = part.requires_grad or part._base is not None
            if tied or part.layout != torch.strided or part.nbytes > SMALL_BYTES:
                return False
        elif is_a(part, _CONTAINERS) or _is_record(part):
            inner = part if is_a(part, _CONTAINERS) else vars(part)
            if len(parts) + len(inner) > parts_max:
                return False
            parts += _items(inner)
        elif type(part) not in PLAIN and not is_a(part, (float, int, PurePath)):
            return False
    return True


def _may_hold_state(value: Any) -> bool:
    """Return whether to watch it. A library's tokenizer, tracker or file has its own caches and counters."""
    if type(value) in PLAIN or is_a(value, (*_CODE, Dataset)):
        return False
    kinds = (*_CONTAINERS, Tensor, nn.Module, torch.Generator, torch.optim.Optimizer, random.Random)
    package = type(value).__module__.partition(".")[0]
    iterator = package in ("builtins", "itertools") and hasattr(type(value), "__next__")
    return is_a(value, kinds) or package == "numpy" or iterator or _is_record(value)
