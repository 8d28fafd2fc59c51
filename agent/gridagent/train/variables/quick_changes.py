"""Read the hot nodes of a baseline by a plan, so that one comparison finds the attributes that have changed.

The plan decides once what `baseline.py` finds out anew each time, and leaves to that module whatever it has
not foreseen.
"""

from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain, compress
from operator import call, is_, is_not
from typing import Any, NamedTuple

from gridagent.train.variables import encoding, kinds
from gridagent.train.variables.encoding import AS_THEY_ARE, ID_MIN, Encoder, Record
from gridagent.train.variables.kinds import Surroundings
from gridagent.train.variables.nodes import GONE, Node

_Read = Callable[[], dict[Any, Any]]


class _Row(NamedTuple):
    """How one node is read."""

    read: _Read
    keys: list[Any]  #: of the result
    expected: list[Any]  #: its values while nothing has changed. Only the node's own are kept.
    #: For each key: the node and the attribute. None: it does not count. Without an attribute: read the node.
    places: list[tuple[Node, str | None] | None]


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
        self._objects = [node.value for node in self._nodes]
        self._plan()

    def _plan(self) -> None:
        rows = [_row_of(node, self._around) for node in self._nodes]
        self._classes = list(map(type, self._objects))
        self._reads = [row.read for row in rows]
        self._lengths = [len(row.keys) for row in rows]
        self._keys = [key for row in rows for key in row.keys]
        self._expected = [value for row in rows for value in row.expected]
        self._places = [place for row in rows for place in row.places]

    def read(self, encoder: Encoder) -> dict[str, Record]:
        """Return the records of the nodes that have changed."""
        differing: Iterable[tuple[tuple[Node, str | None] | None, Any]]
        tables = list(map(dict.copy, map(call, self._reads)))  # another thread may write to them
        if (
            list(map(len, tables)) == self._lengths
            and list(chain.from_iterable(tables)) == self._keys
            and list(map(type, self._objects)) == self._classes
        ):
            values = list(chain.from_iterable(map(dict.values, tables)))
            differing = compress(zip(self._places, values, strict=True), map(is_not, values, self._expected))
        else:
            self._plan()
            differing = (((node, None), None) for node in self._nodes)
        changes: dict[str, Record] = {}
        for place, item in differing:
            if place is None:
                continue
            node, key = place
            if key is None:
                if record := self._changes_of(node, encoder):
                    changes[node.name] = record
                continue
            if not (type(item) in AS_THEY_ARE or (type(item) is int and 0 <= item <= ID_MIN)):
                item = encoder.changed(node.name, node.value, key, item)
            if node.name in changes:
                changes[node.name][2][key] = item
            else:
                changes[node.name] = ["", "", {key: item}, None, None]
        return changes


def _row_of(node: Node, around: Surroundings) -> _Row:
    value, before = node.value, node.attributes
    if node.kind not in (kinds.VALUES, kinds.INSTANCE, kinds.MODULE, kinds.OPTIMIZER, kinds.GLOBALS):
        return _judged_by(node, bool)
    attributes = value.read if node.kind is kinds.VALUES else partial(node.kind.attributes, value, around)
    if node.sample is not None and type(value) is list:
        return _judged_by(node, partial(_has_same_sample, node, encoding.sampled(node.sample[0])))
    if node.kind.items(value) is not None:
        is_empty = type(value) in kinds.MAPPINGS and node.items == {}
        return _judged_by(node, partial(_is_still_empty, node, attributes) if is_empty else bool)
    read = attributes
    if kinds.shows_by_name(value, node.kind):
        read = partial(object.__getattribute__, value, "__dict__")
    keys, shown = list(read()), attributes()
    # Such as "(class)", which the plan compares too.
    are_others_same = all(shown[key] is before.get(key, GONE) for key in shown.keys() - keys)
    if not (before.keys() <= shown.keys() and are_others_same and list(read()) == keys):
        return _judged_by(node, bool)
    expected = [before.get(key, GONE) for key in keys]
    return _Row(read, keys, expected, [(node, key) if key in shown else None for key in keys])


def _judged_by(node: Node, is_unchanged: Callable[[], bool]) -> _Row:
    """Return a row that has the whole node read, unless it `is_unchanged`."""
    read: _Read = {"": False}.copy if is_unchanged is bool else lambda: {"": is_unchanged()}
    return _Row(read, [""], [True], [(node, None)])


def _has_same_sample(node: Node, sampled: slice) -> bool:
    assert node.sample is not None
    is_as_long = not node.has_changed and len(node.value) == node.sample[0]
    return is_as_long and all(map(is_, node.value[sampled], node.sample[1:]))


def _is_still_empty(node: Node, attributes: _Read) -> bool:
    now, before = attributes(), node.attributes
    return not node.value and list(now) == list(before) and all(map(is_, now.values(), before.values()))
