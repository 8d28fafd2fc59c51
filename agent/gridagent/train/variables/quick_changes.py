"""Read the hot nodes of a baseline by a plan, which leaves only comparisons to each step.

A slot runs with cold caches, so it pays for each function that it calls. The plan therefore decides once what
`baseline.py` finds out anew each time, and leaves to that module whatever it has not foreseen.
"""

from collections.abc import Callable, Collection, Iterable
from functools import partial
from operator import is_
from typing import Any, NamedTuple

from gridagent.train.variables import encoding, kinds
from gridagent.train.variables.encoding import Encoder, Record
from gridagent.train.variables.kinds import Surroundings
from gridagent.train.variables.nodes import GONE, Node

_attribute = object.__getattribute__


class _Row(NamedTuple):
    """How one node is read."""

    node: Node
    kind: type
    #: Returns its attributes; None: they are those of its `__dict__`, which has `keys`, without `hidden`.
    read: Callable[[], dict[str, Any]] | None
    keys: list[str] = []
    hidden: Collection[str] = ()
    sampled: slice | None = None  #: of a large list
    is_container: bool = False


class QuickChanges:
    """The plan. It holds as long as the hot nodes and the registered objects stay the same.

    Args:
        changes_of: Reads any node.
    """

    def __init__(
        self, hot: Iterable[Node], around: Surroundings, changes_of: Callable[[Node, Encoder], Record | None]
    ) -> None:
        self._around = around
        self._changes_of = changes_of
        self._nodes = list(hot)
        self._rows = [_row_of(node, around) for node in self._nodes]

    def read(self, encoder: Encoder) -> dict[str, Record]:
        """Return the records of the nodes that have changed."""
        changes = {}
        for at, row in enumerate(self._rows):
            if row is not None:
                node, kind, read, keys, hidden, sampled, is_container = row
                value, before = node.value, node.attributes
                now = _attribute(value, "__dict__").copy() if read is None else read()
                is_foreseen = list(now) == keys if read is None else before.keys() <= now.keys()
                if sampled is not None:
                    is_foreseen &= not node.has_changed and _has_same_sample(node, sampled)
                elif is_container:
                    is_foreseen &= not (value or node.items)
                if is_foreseen and type(value) is kind:
                    attributes = {}
                    for key, item in now.items():
                        if before.get(key, GONE) is not item and key not in hidden:
                            is_plain = type(item) in encoding.AS_THEY_ARE or (
                                type(item) is int and 0 <= item <= encoding.ID_MIN
                            )
                            attributes[key] = item if is_plain else encoder.changed(node.name, value, key, item)
                    if attributes:
                        changes[node.name] = ["", "", attributes, None, None]
                    continue
                self._rows[at] = _row_of(node, self._around)
            node = self._nodes[at]
            if record := self._changes_of(node, encoder):
                changes[node.name] = record
        return changes


def _has_same_sample(node: Node, sampled: slice) -> bool:
    assert node.sample is not None
    return len(node.value) == node.sample[0] and all(map(is_, node.value[sampled], node.sample[1:]))


def _row_of(node: Node, around: Surroundings) -> _Row | None:
    """Return None if more than its attributes may have changed."""
    value, kind = node.value, type(node.value)
    if node.kind is kinds.VALUES:
        return _Row(node, kind, value.read)
    if node.kind not in (kinds.INSTANCE, kinds.MODULE, kinds.OPTIMIZER, kinds.GLOBALS, kinds.CELL):
        return None
    read = partial(node.kind.attributes, value, around)
    if node.sample is not None:
        is_foreseen = kind is list and not node.has_changed
        return _Row(node, kind, dict, sampled=encoding.sampled(node.sample[0])) if is_foreseen else None
    if node.kind.items(value) is not None:
        is_empty = kind in kinds.MAPPINGS and not value and node.items == {}
        return _Row(node, kind, read, is_container=True) if is_empty else None
    if node.content is not None:
        return None
    if not kinds.shows_by_name(value, node.kind):
        return _Row(node, kind, read)
    keys, shown = list(_attribute(value, "__dict__")), read()
    is_whole = node.attributes.keys() <= shown.keys() and list(_attribute(value, "__dict__")) == keys
    if not is_whole or any(shown[key] is not node.attributes.get(key) for key in shown.keys() - keys):
        return None
    return _Row(node, kind, None, keys, frozenset(keys) - shown.keys())
