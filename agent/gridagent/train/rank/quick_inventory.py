"""List a rank's state again and again, without walking its modules and optimizers each time."""

from collections.abc import Iterable
from itertools import chain
from operator import attrgetter
from typing import Any

import msgspec
from torch import Tensor, nn

from gridagent.train.loaders.adapters import ReplayedLoader
from gridagent.train.rank.inventory import (
    VARIABLES,
    RankState,
    StateEntry,
    Tree,
    extra_state_entries,
    optimizer_settings,
    optimizer_state_entries,
    rng_entries_of,
)
from gridagent.train.rank.raw_trees import START, STATES, RawTrees, completed
from gridagent.train.rank.tables import StructureChanged as StructureChanged
from gridagent.train.rank.tables import Tables
from gridagent.train.state.modules import unwrap, with_extra_state
from gridagent.train.state.optimizers import has_stock_state_dict, indexed
from gridagent.train.state.packing import pack
from gridagent.train.state.rng import Rng
from gridagent.train.state.shares import SHARES, pack_shares
from gridagent.train.state.tensors import is_wrapper, shard_of

_PLAIN_TYPES = frozenset((Tensor, nn.Parameter))
#: The `state_dict` of their classes runs none of the script's code, so it draws no random numbers.
_TRUSTED_MODULES = ("builtins", "gridagent.train.frameworks.", "torch.optim.lr_scheduler")
_shape, _dtype, _requires_grad = attrgetter("shape"), attrgetter("dtype"), attrgetter("requires_grad")
_encode = msgspec.msgpack.Encoder().encode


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
        self._shapes = list(map(_shape, tensors.values()))
        self._dtypes = list(map(_dtype, tensors.values()))
        extra = {name: list(with_extra_state(unwrap(one))) for name, one in state.modules.items()}
        self._extra = {name: children for name, children in extra.items() if children}
        self._parameters = [parameter for one in state.modules.values() for parameter in one.parameters()]
        self._states: dict[str, StateEntry] = {}
        self._members = {name: state.changed_members(name) for name in state.optimizers}
        self._start = StateEntry(START, "other", b"")
        modules = (part for module in state.modules.values() for part in unwrap(module).modules())
        self._tables = Tables(modules, state.optimizers.values())
        values = self._tables.read()
        self._places = self._find_places(values)
        self._constants = [*state.marker_entries(), *self._states.values()]
        self._raw = RawTrees(list(state.trees), self._states)
        self._may_draw = self._places is None or bool(self._extra) or _may_draw(state)
        self._trained_flags = list(map(_requires_grad, self._parameters))
        self._has_shards = not _PLAIN_TYPES.issuperset(type(values[at]) for at in self._places or ())

    def read(self) -> tuple[list[Tensor], list[StateEntry]]:
        """Return the residents in the order of `names`, and all other entries.

        Raises `StructureChanged`, `StateError`, and whatever a registered object raises.
        """
        residents, others = self.read_for_slot([])
        return residents, list(completed({entry.name: entry for entry in others}).values())

    def read_for_slot(self, trees: list[Tree]) -> tuple[list[Tensor], list[StateEntry]]:
        """Like `read`, with these further trees, but leave `completed` to the slot's reader.

        The entries whose bytes stay the same object come first.
        """
        rng = Rng.read(self._state.generators)
        try:
            residents, others = self._walk() if self._places is None else self._look_up(self._places, trees)
        finally:
            if self._may_draw and not rng.same(Rng.read(self._state.generators)):
                rng.put_back()
        if (
            list(map(_shape, residents)) != self._shapes
            or list(map(_dtype, residents)) != self._dtypes
            or list(map(_requires_grad, self._parameters)) != self._trained_flags
        ):
            raise StructureChanged
        return residents, others + rng_entries_of(rng) + self._raw.entries(trees)

    def _look_up(self, places: list[int], trees: list[Tree]) -> tuple[list[Tensor], list[StateEntry]]:
        """Also add to `trees`."""
        state = self._state
        residents = list(map(self._tables.read().__getitem__, places))
        others = self._constants.copy()
        for name, children in self._extra.items():
            others += extra_state_entries(name, children)
        for name, optimizer in state.optimizers.items():
            tensors, settings = optimizer_settings(name, optimizer, None, self._members[name])
            others += tensors
            trees += settings
        for name, tree in state.trees.items():
            trees.append((name, "other", tree if isinstance(tree, dict) else tree.state_dict()))
        sent, start, large = state.variables.send_whole()
        trees.append((VARIABLES, "other", (_encode(sent), large)))
        if state.shares.ended:
            others.append(StateEntry(SHARES, "other", pack_shares(state.shares.ended)))
        for name, loader in state.loaders.items():
            trees.append((name, "other", loader.state_dict()))
        if start:
            if start is not self._start.data:
                self._start = StateEntry(START, "other", start)
            others.insert(0, self._start)
        return list(map(shard_of, residents)) if self._has_shards else residents, others

    def _walk(self) -> tuple[list[Tensor], list[StateEntry]]:
        entries = {entry.name: entry for entry in self._state.inventory(variables=True)}
        residents: list[Any] = [entries.pop(name).data for name in self.names if name in entries]
        others = [entry for entry in entries.values() if entry.category != "rng"]
        return residents, others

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
            key = f"{name}#scalars{STATES}"
            self._states[key] = StateEntry(
                key, "other", pack(optimizer_state_entries(name, optimizer)[1], [])
            )
        return [places[id(named[name])] for name in self.names]


def _may_draw(state: RankState) -> bool:
    """Return whether reading the state may draw random numbers, as torchdata's loaders do."""
    are_trees_trusted = all(
        type(tree).__module__.startswith(_TRUSTED_MODULES)
        and "_schedulers" not in getattr(tree, "__dict__", ())
        for tree in state.trees.values()
    )
    are_replayed = all(isinstance(loader, ReplayedLoader) for loader in state.loaders.values())
    return not (
        are_trees_trusted and are_replayed and all(map(has_stock_state_dict, state.optimizers.values()))
    )
