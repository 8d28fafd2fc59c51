"""List a rank's state again and again, without walking its modules and optimizers each time."""

from collections.abc import Iterable
from itertools import chain
from operator import attrgetter
from typing import Any

from torch import Tensor, nn

from gridagent.train.rank.inventory import (
    RankState,
    StateEntry,
    extra_state_entries,
    optimizer_settings_entries,
    optimizer_state_entries,
    rng_entries_of,
)
from gridagent.train.state.modules import unwrap, with_extra_state
from gridagent.train.state.optimizers import indexed
from gridagent.train.state.packing import Prepacked
from gridagent.train.state.rng import Rng
from gridagent.train.state.tensors import is_wrapper, shard_of

_PLAIN_TYPES = frozenset((Tensor, nn.Parameter))
_layout = attrgetter("shape", "dtype")
_requires_grad = attrgetter("requires_grad")


class StructureChanged(Exception):
    """A tensor of a module or an optimizer has come, gone, or got another shape."""


class QuickInventory:
    """The entries of `partial.live_inventory`, for as long as the state keeps its structure.

    The *residents* are the tensors that modules and optimizers keep in their tables. They are looked up in
    those tables for each `read`, and never kept: the script may replace them, or want their memory back.
    All other entries are read as usual. Unusual residents, such as an engine's, make `read` walk the state.

    Args:
        state: The rank's.
        residents: Its entries of that kind, from an inventory that was taken just now.
    """

    def __init__(self, state: RankState, residents: Iterable[StateEntry]) -> None:
        self._state = state
        tensors = {entry.name: entry.data for entry in residents if isinstance(entry.data, Tensor)}
        self.names = list(tensors)
        self._layouts = list(map(_layout, tensors.values()))
        self._modules = [part for module in state.modules.values() for part in unwrap(module).modules()]
        self._extra = {name: list(with_extra_state(unwrap(one))) for name, one in state.modules.items()}
        self._parameters = [parameter for one in state.modules.values() for parameter in one.parameters()]
        self._states: dict[str, Prepacked] = {}
        self._members = {name: state.changed_members(name) for name in state.optimizers}
        values, self._structure = self._read_tables()
        self._places = self._find_places(values)
        self._trained_flags = list(map(_requires_grad, self._parameters))
        self._has_shards = not _PLAIN_TYPES.issuperset(type(values[at]) for at in self._places or ())

    def read(self) -> tuple[list[Tensor], list[StateEntry]]:
        """Return the residents in the order of `names`, and all other entries.

        Raises `StructureChanged`, `StateError`, and whatever a registered object raises.
        """
        rng = Rng.read(self._state.generators)
        try:
            residents, others = self._walk() if self._places is None else self._look_up(self._places)
        finally:
            if not rng.same(Rng.read(self._state.generators)):  # reading a loader's state may draw numbers
                rng.put_back()
        is_alike = list(map(_layout, residents)) == self._layouts
        if not is_alike or list(map(_requires_grad, self._parameters)) != self._trained_flags:
            raise StructureChanged
        return residents, [*others, *rng_entries_of(rng)]

    def _look_up(self, places: list[int]) -> tuple[list[Tensor], list[StateEntry]]:
        state = self._state
        values, structure = self._read_tables()
        if structure != self._structure:
            raise StructureChanged
        residents = list(map(values.__getitem__, places))
        others = state.marker_entries()
        for name, children in self._extra.items():
            others += extra_state_entries(name, children)
        for name, optimizer in state.optimizers.items():
            others += optimizer_settings_entries(name, optimizer, self._states[name], self._members[name])
        others += state.object_entries(loaders=True, variables=True)
        return list(map(shard_of, residents)) if self._has_shards else residents, others

    def _walk(self) -> tuple[list[Tensor], list[StateEntry]]:
        entries = {entry.name: entry for entry in self._state.inventory(variables=True)}
        residents: list[Any] = [entries.pop(name).data for name in self.names if name in entries]
        others = [entry for entry in entries.values() if entry.category != "rng"]
        return residents, others

    def _read_tables(self) -> tuple[list[Any], list[Any]]:
        """Return the values of all tables, and something that is equal while they mean the same."""
        optimizers = self._state.optimizers.values()
        attributes = list(map(vars, self._modules))
        tables = [one[key] for key in ("_parameters", "_buffers") for one in attributes]
        tables += chain.from_iterable(optimizer.state.values() for optimizer in optimizers)
        values = list(chain.from_iterable(map(dict.values, tables)))
        owners = chain(
            chain.from_iterable(one["_modules"].values() for one in attributes),
            *(optimizer.state for optimizer in optimizers),
            *(group["params"] for optimizer in optimizers for group in optimizer.param_groups),
        )
        structure = [
            list(chain.from_iterable(tables)),
            list(map(len, tables)),
            list(map(type, values)),
            len(set(map(id, values))),  # fewer if weights are tied
            list(map(id, owners)),
            [len(group["params"]) for optimizer in optimizers for group in optimizer.param_groups],
        ]
        return values, structure

    def _find_places(self, values: list[Any]) -> list[int] | None:
        """Return where each resident is among the tables' values; None unless all are simply there."""
        state = self._state
        named: dict[str, Any] = {}
        for name, module in state.modules.items():
            tensors = chain(unwrap(module).named_parameters(), unwrap(module).named_buffers())
            named |= {f"{name}/{key}": tensor for key, tensor in tensors}
        for name, optimizer in state.optimizers.items():
            for index, parameter in enumerate(indexed(optimizer)):
                own = optimizer.state.get(parameter, {})
                named |= {f"{name}/{index}/{key}": value for key, value in own.items()}
        places = {id(value): at for at, value in enumerate(values)}
        are_simple = all(
            isinstance(value, Tensor) and id(value) in places and not is_wrapper(shard_of(value))
            for value in named.values()
        )
        if state.engines or named.keys() != set(self.names) or not are_simple:
            return None
        for name, optimizer in state.optimizers.items():
            self._states[name] = Prepacked(optimizer_state_entries(name, optimizer)[1])
        return [places[id(named[name])] for name in self.names]
