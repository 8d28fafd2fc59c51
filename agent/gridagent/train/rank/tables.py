"""Read the tables in which modules and optimizers keep their tensors, and notice a new structure."""

from collections.abc import Callable, Iterable
from itertools import chain, compress
from operator import is_, itemgetter, ne
from typing import Any

from torch import nn
from torch.optim import Optimizer

from gridagent.train.variables import interpreter

_tables_of = itemgetter("_parameters", "_buffers", "_modules")
_members = itemgetter("params")


class StructureChanged(Exception):
    """A tensor of a module or an optimizer has come, gone, or got another shape."""


class Tables:
    """It keeps no table of an optimizer: the script may want that memory back.

    Args:
        modules: With all their children.
        optimizers: Their state may hold any values.
    """

    def __init__(self, modules: Iterable[nn.Module], optimizers: Iterable[Optimizer]) -> None:
        self._modules = list(modules)
        self._optimizers = list(optimizers)
        self._dicts: list[Any] | None = None  #: the modules' attributes, and then their tables
        self._read_counts: Callable[[], tuple[int, ...]] = tuple
        self._counts: tuple[int, ...] = ()
        self._filled: list[Any] = []  #: the modules' tables that are not empty
        self._of_modules = self._read_modules()
        self._of_optimizers: list[Any] | None = None
        self._addresses: list[int] = []
        self._different_count = 0
        self.read()

    def read(self) -> list[Any]:
        """Return the values of all tables. Raises `StructureChanged`."""
        counts = self._read_counts()
        is_counted = counts and all(map(is_, map(vars, self._modules), self._attributes))
        if is_counted and (counts == self._counts or not self._has_written_table(counts)):
            self._counts = counts
        elif self._read_modules() != self._of_modules:
            self._read_counts = tuple  # so that the next call raises too
            raise StructureChanged
        values = list(chain.from_iterable(map(dict.values, self._filled)))
        structure: list[Any] = []
        for optimizer in self._optimizers:
            tables = list(optimizer.state.values())
            groups = list(map(_members, optimizer.param_groups))
            values += chain.from_iterable(map(dict.values, tables))
            structure += (
                list(chain.from_iterable(tables)),
                list(map(len, chain(tables, groups))),
                list(map(id, chain(optimizer.state, *groups))),
            )
        structure.append(list(map(type, values)))
        if (addresses := list(map(id, values))) != self._addresses:
            self._addresses = addresses
            self._different_count = len(set(addresses))  # fewer if weights are tied
        structure.append(self._different_count)
        if self._of_optimizers is None:
            self._of_optimizers = structure
        if structure != self._of_optimizers:
            raise StructureChanged
        return values

    def _has_written_table(self, counts: tuple[int, ...]) -> bool:
        """Most writes only set a module's attribute, such as `training`."""
        for at in compress(range(len(counts)), map(ne, counts, self._counts)):
            if at >= len(self._attributes) or not all(
                map(is_, _tables_of(self._attributes[at]), self._own[at])
            ):
                return True
        return False

    def _read_modules(self) -> list[Any]:
        """Return something that is equal while the modules' tables mean the same."""
        attributes = list(map(vars, self._modules))
        own = list(map(_tables_of, attributes))
        dicts = [*attributes, *chain.from_iterable(own)]
        if self._dicts is None or list(map(id, dicts)) != list(map(id, self._dicts)):
            self._dicts = dicts
            self._attributes = attributes
            self._own = own
            are_counted = all(interpreter.counted_dict(one) is one for one in dicts)
            self._read_counts = interpreter.write_counters(dicts if are_counted else [])
        self._counts = self._read_counts()
        tables = [*map(itemgetter(0), own), *map(itemgetter(1), own)]
        self._filled = list(filter(None, tables))
        children = chain.from_iterable(map(dict.values, map(itemgetter(2), own)))
        return [list(chain.from_iterable(tables)), list(map(len, tables)), list(map(id, children))]
