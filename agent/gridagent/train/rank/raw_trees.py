"""Let a slot keep plain trees as they are, and leave their packing to whoever reads it."""

import msgspec

from gridagent.train.rank.inventory import (
    VARIABLES,
    StateEntry,
    Tree,
    packed_object,
    tree_entries,
)
from gridagent.train.state import plain_trees
from gridagent.train.state.packing import Prepacked, repacked_first
from gridagent.train.variables.variables import Sent

_RAW = "(raw trees)"
#: The entry with the variables' baseline, which is large and never changes.
START = f"{VARIABLES} (start)"
#: Follows the name of an optimizer's tree, in the entry with the part that never changes.
STATES = " (states)"


class RawTrees:
    """Remembers which trees have held other values, such as tensors. Those are packed at once.

    Args:
        objects: The names of the trees for `packed_object`.
        states: The entries whose names end in `STATES`.
    """

    def __init__(self, objects: list[str], states: dict[str, StateEntry]) -> None:
        self._objects = objects
        self._states = states
        self._others: set[str] = set()

    def entries(self, trees: list[Tree]) -> list[StateEntry]:
        """Return entries that `completed` turns into those of the trees. Raises `StateError`."""
        raw = [tree for tree in trees if tree[0] not in self._others] if self._others else trees
        if (encoded := plain_trees.encode([self._objects, *raw])) is None:
            culprits = [tree[0] for tree in raw if plain_trees.encode([tree]) is None]
            self._others.update(culprits or (tree[0] for tree in raw))  # they may be too large together
            return self.entries(trees)
        entries = [StateEntry(_RAW, "other", encoded)]
        for tree in trees if self._others else ():
            if tree[0] in self._others:
                entries += _entries_of(tree, self._objects, self._states)
        return entries


def _entries_of(tree: Tree, objects: list[str], parts: dict[str, StateEntry]) -> list[StateEntry]:
    name, category, value = tree
    if name in objects:
        return packed_object(name, value)
    if (states := parts.get(name + STATES)) is not None:
        value = {**value, "state": Prepacked(_bytes_of(states))}
    return tree_entries(name, category, value)


def completed(entries: dict[str, StateEntry]) -> dict[str, StateEntry]:
    """Return the usual entries for those of a slot. Raises `StateError` and `ValueError`."""
    if (raw := entries.pop(_RAW, None)) is None:
        return entries
    try:
        objects, *trees = plain_trees.decode(_bytes_of(raw))
        for tree in trees:
            entries |= {entry.name: entry for entry in _entries_of(tree, objects, entries)}
        if (start := entries.pop(START, None)) is not None:
            entries[VARIABLES] = _with_start(entries[VARIABLES], _bytes_of(start))
    except (LookupError, TypeError, msgspec.MsgspecError) as error:
        raise ValueError(f"its trees cannot be read: {error!r}") from error
    return {name: entry for name, entry in entries.items() if not name.endswith(f"#scalars{STATES}")}


def _with_start(variables: StateEntry, start: bytes) -> StateEntry:
    def add_start(encoded: bytes) -> bytes:
        sent = msgspec.msgpack.decode(encoded, type=Sent)
        sent.blobs[sent.start] = start
        return msgspec.msgpack.encode(sent)

    return StateEntry(VARIABLES, variables.category, repacked_first(_bytes_of(variables), add_start))


def _bytes_of(entry: StateEntry) -> bytes:
    if not isinstance(entry.data, bytes):
        raise TypeError(f"{entry.name} should be packed")
    return entry.data
