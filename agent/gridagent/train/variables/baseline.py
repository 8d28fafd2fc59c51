"""The objects as they were after the process's first step, and what has changed in them since.

Most never change. A `ContainerWatch` finds those that do, and only they are read in each step.
"""

import contextlib
import hashlib
import weakref
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from functools import partial
from itertools import compress
from operator import attrgetter, is_, ne
from typing import Any

import msgspec
from torch import Tensor, nn

from gridagent.train.common import device
from gridagent.train.state.packing import SCALARS
from gridagent.train.variables import arrays, encoding, kinds
from gridagent.train.variables.chunks import Chunks
from gridagent.train.variables.container_watch import ContainerWatch
from gridagent.train.variables.encoding import (
    AS_THEY_ARE,
    DELETED,
    INLINE,
    VIEW,
    Encoder,
    Index,
    Limits,
    Record,
)
from gridagent.train.variables.kinds import Registered, Surroundings
from gridagent.train.variables.nodes import GONE
from gridagent.train.variables.nodes import Node as Node
from gridagent.train.variables.process import Process
from gridagent.train.variables.quick_changes import QuickChanges
from gridagent.train.variables.records import CONTENT, ROOT, Links, reachable
from gridagent.train.variables.scopes import Scope

#: Of a larger container no copy is kept, so that a change is found only in its samples.
_COPIED_ITEMS_MAX = 200_000
_version = attrgetter("_version")
_layout = attrgetter("shape", "dtype")
encode = msgspec.msgpack.Encoder(enc_hook=arrays.to_bytes).encode


@dataclass
class Snapshot:
    """How the objects differ from the baseline at one moment. A record without a kind has only changes."""

    changes: dict[str, Record] = field(default_factory=dict)
    objects: dict[str, Any] = field(default_factory=dict)  #: those that are new
    large: dict[str, Tensor] = field(default_factory=dict)  #: not copied
    blobs: dict[str, bytes] = field(default_factory=dict)
    chunk_items: dict[str, list[Any]] = field(default_factory=dict)
    failure: str = ""  #: why it is empty


class Baseline:
    """All methods but `start` need the script's stack to be entered."""

    def __init__(self, root: Scope, around: Surroundings) -> None:
        self._around, self._chunks, self.index = around, Chunks(), Index()
        self._note_registered()
        device.synchronize_all()  # the script's streams are not known yet
        encoder = Encoder(around, self.index, Chunks(), encoding.START, is_start=True)
        encoder.walk(encoder.value, root, ROOT)
        self.records, self.blobs = encoder.records, encoder.blobs
        self.links = Links(self.records)
        self.chunk_items = encoder.chunk_items
        self.nodes = {name: self._node(name, encoder.objects[name]) for name in self.records}
        self.index.names = {id(node.value): name for name, node in self.nodes.items()}
        self.index.taken = set(self.nodes)
        self.misses = 0  #: counts the changes that scans had missed
        self._start: tuple[str, bytes] | None = None
        #: With the number of hot nodes and the registered objects for which it was made.
        self._quick: tuple[QuickChanges, int, weakref.ref[Registered]] | None = None
        self._sort(())

    def start(self) -> tuple[str, bytes]:
        """Return the digest and the bytes of the records, which have the start-up values."""
        if self._start is None:
            data = encode((Process.this(), self.records, self.blobs))
            self._start = hashlib.blake2b(data, digest_size=12).hexdigest(), data
        return self._start

    def send_parameters(self) -> None:
        """Treat the large parameters as changed, so that they travel."""
        for name, node in self.nodes.items():
            if isinstance(node.value, nn.Parameter) and self.records[name][4][1] == encoding.DIGEST:
                node.has_changed, self._hot[node] = True, None

    def node_of(self, value: Any) -> Node | None:
        """Return the node of an object; None if it is newer than the baseline."""
        return self.nodes.get(self.index.names.get(id(value), "?"))

    def count_as_changed(
        self, node: Node, attributes: Iterable[str], items: Iterable[Any], *, content: bool = False
    ) -> None:
        """Have these parts of an object appear in every snapshot, also while they are as in the baseline."""
        self._quick = None
        held: Any
        key: Any
        for held, keys in ((node.attributes, attributes), (node.items, items if node.sample is None else ())):
            for key in keys:
                if isinstance(held, list):
                    held[key : key + 1] = [GONE]
                elif key in held:
                    held[key] = GONE
                self._hot[node] = None
        if content:
            self._hot[node] = None
            if node.kind is kinds.ARRAY:
                node.has_changed = bool(node.content)
            else:
                node.content = GONE

    def differing_scalars(self, node: Node) -> dict[str, Any]:
        """Return the attributes that are plain values, and others than in the baseline."""
        if node not in self._hot:
            return {}
        return {
            key: item
            for key, item in node.kind.attributes(node.value, self._around).items()
            if type(item) in SCALARS and (before := node.attributes.get(key, GONE)) is not GONE
            if before is not item
        }

    def _note_registered(self) -> None:
        owners = {at: owner for at, owner in self.index.owners.items() if owner[0][0] == encoding.NODE}
        for name, value in self._around.registered.objects.items():
            if (
                isinstance(value, Tensor)
                and (data := arrays.memory(value)) is not None
                and data.is_contiguous()
            ):
                owners.setdefault(data.untyped_storage().data_ptr(), ((encoding.REGISTERED, name), data))
        self.index.owners = owners
        self._noted_places = self._registered_places()

    def _is_registered_as_noted(self) -> bool:
        return self._noted_places is not None and self._noted_places == self._registered_places()

    def _registered_places(self) -> list[Any] | None:
        """Return a list that changes with the registered tensors' memory; None if that is not so simple."""
        objects = self._around.registered.objects
        tensors = [value for value in objects.values() if isinstance(value, Tensor)]
        if {Tensor, nn.Parameter}.issuperset(map(type, tensors)):
            with contextlib.suppress(RuntimeError):  # a sparse one has no address
                return [*objects, *map(Tensor.data_ptr, tensors), *map(_layout, tensors)]
        return None

    def _node(self, name: str, value: Any) -> Node:
        tag, _, _, items, content = self.records[name]
        kind = kinds.BY_TAG[tag]
        attributes, container = kind.attributes(value, self._around), kind.items(value)
        node = Node(name, value, kind, attributes, None, content)
        if container is not None and kinds.count_items(container) <= _COPIED_ITEMS_MAX:
            node.items = kinds.copy_items(container)
        if isinstance(items, str):
            node.sample = encoding.sample(container)
        if kind is kinds.ARRAY:
            node.content = None if content[1] == VIEW else _digest(value)
        for held in (attributes, node.items):  # holding an activation would keep its memory for good
            for key, item in _pairs(held) if node.sample is None else ():
                if issubclass(type(item), Tensor) and arrays.is_activation(item):
                    held[key] = GONE
        return node

    # ---------------------------------------------------------------------------------------- scanning

    def _sort(self, hot: Collection[Node]) -> None:
        """Sort the nodes into those that are compared in one pass, and the hot ones, which are read."""
        self._hot = dict.fromkeys(hot)
        self._quick = None
        cold: list[tuple[Node, Collection[Any]]] = []
        for node in self.nodes.values():
            views = None if node.sample is not None else node.kind.views(node.value)
            is_small_numpy = (
                not isinstance(node.value, Tensor)
                and node.kind is kinds.ARRAY
                and _is_inline(self.records[node.name])
            )
            if views is None or node.has_changed or is_small_numpy or self._holds_gone(node):
                self._hot[node] = None
            elif node not in self._hot:
                cold += [(node, view) for view in views]
        self._cold = ContainerWatch(cold)
        arrays_ = (
            n for n in self.nodes.values() if n.kind is kinds.ARRAY and n.content and not n.has_changed
        )
        self._versioned = [node for node in arrays_ if arrays.version_of(node.value) >= 0]
        self._tensors = [node.value for node in self._versioned]
        self._versions = list(map(_version, self._tensors))

    def _holds_gone(self, node: Node) -> bool:
        return any(item is GONE for held in (node.attributes, node.items) for _, item in _pairs(held))

    def scan(self) -> None:
        """Make each node hot in which something has changed."""
        for node in self._cold.take_changed():
            self._hot[node] = None
        if (versions := list(map(_version, self._tensors))) != self._versions:
            for node in compress(self._versioned, map(ne, versions, self._versions)):
                node.has_changed, self._hot[node] = True, None
            self._versions = versions

    def hidden_writes(self) -> list[str]:
        """Return the arrays that were overwritten without a new version, as through `.data` or NumPy.

        Within a step, a sharded model's tensors may be gathered or freed. That is no write.
        """
        self.scan()
        return [
            node.name
            for node, digest in self._unnoticed()
            if digest.rpartition(" ")[0] == node.content.rpartition(" ")[0]
        ]

    def note_hidden_writes(self, kind: type = object) -> None:
        """Have the arrays of this kind travel from now on, if their values have changed unnoticed."""
        self.scan()
        for node, _ in self._unnoticed(kind):
            node.has_changed, self._hot[node] = True, None
            self.misses += 1

    def unchanged_arrays(self) -> dict[str, Any]:
        """Return the arrays that do not travel, since they count as unchanged, by name."""
        return {
            node.name: node.value
            for node in self.nodes.values()
            if node.kind is kinds.ARRAY and node.content and not node.has_changed and node not in self._hot
        }

    def check_containers(self) -> None:
        """Find the changes in long lists and large containers, which a scan only samples."""
        self.misses += self._chunks.check()
        for node in self.nodes.values():
            if node.sample is not None and node.items is not None and not node.has_changed:
                node.has_changed = not _identical(kinds.copy_items(node.value), node.items)
                self.misses += node.has_changed

    def _unnoticed(self, kind: type = object) -> list[tuple[Node, str]]:
        """Return the arrays that count as unchanged and are not, each with its present digest."""
        return [
            (node, digest)
            for node in self.nodes.values()
            if node.kind is kinds.ARRAY and node.content and not node.has_changed
            if issubclass(type(node.value), kind) and (digest := _digest(node.value)) != node.content
        ]

    def look_closely(self) -> Snapshot:
        """Find what a scan misses, such as writes through `.data`."""
        self.note_hidden_writes()
        if not self._is_registered_as_noted():
            self._note_registered()
        self.check_containers()
        self.index.too_large.clear()
        snapshot = self.capture(encoding.WHOLE, self.nodes.values())
        changed = self._changed_nodes(snapshot)
        self.misses += any(node not in self._hot for node in changed)
        self._hot.update(dict.fromkeys(changed))
        return snapshot

    def reachable(self, snapshot: Snapshot, roots: Iterable[str] = (ROOT,)) -> dict[str, Record]:
        """Return the records of the objects that the script holds at a snapshot, nearest first."""
        return reachable(self.records, snapshot.changes, roots, self.links)

    def tidy_up(self, snapshot: Snapshot) -> None:
        """After `look_closely`: forget what the script has let go, and sort the nodes anew."""
        # A function that is not running now may be called again, with the same arguments.
        roots = [name for name, node in self.nodes.items() if node.kind is kinds.VALUES]
        self._forget(self.nodes.keys() - self.reachable(snapshot, roots).keys())
        self._sort(self._changed_nodes(snapshot))

    def _changed_nodes(self, snapshot: Snapshot) -> list[Node]:
        return [node for name, node in self.nodes.items() if name in snapshot.changes]

    def _forget(self, names: set[str]) -> None:
        """Drop nodes that nothing leads to any more, such as the first batch."""
        gone = {id(self.nodes.pop(name).value) for name in names}
        self.index.names = {
            address: name for address, name in self.index.names.items() if address not in gone
        }
        self.index.owners = {at: owner for at, owner in self.index.owners.items() if owner[0][1] not in names}
        held: Any
        for node in self.nodes.values() if gone else ():
            for held in (node.attributes, node.items if node.sample is None else None):
                for key in [key for key, item in _pairs(held) if _leads_to(item, gone)]:
                    held[key] = GONE

    # --------------------------------------------------------------------------------------- capturing

    def capture(self, limits: Limits, nodes: Collection[Node] = (), *, by_plan: bool = False) -> Snapshot:
        """Return what has changed in these nodes; by default, in those in which a scan finds a change.

        `by_plan`: the result is the same, and comes sooner if the call is repeated in each step.
        """
        self.scan()
        stream_count = len(self.index.streams)
        encoder = Encoder(self._around, self.index, self._chunks, limits)
        if by_plan and not nodes:
            quick, registered = self._quick, self._around.registered
            if quick is None or quick[1] != len(self._hot) or quick[2]() is not registered:
                plan = QuickChanges(self._hot, self._around, partial(_changes_of, self.records, self._around))
                quick = self._quick = plan, len(self._hot), weakref.ref(registered)
            changes = quick[0].read(encoder)
        else:
            found = (_changes_of(self.records, self._around, node, encoder) for node in nodes or self._hot)
            changes = {node.name: one for node, one in zip(nodes or self._hot, found, strict=True) if one}
        if len(self.index.streams) > stream_count:  # the copies have not waited for a new one
            return self.capture(limits, nodes)
        self._chunks.forget_unused()
        return Snapshot(
            changes | encoder.records, encoder.objects, encoder.large, encoder.blobs, encoder.chunk_items
        )


def _changes_of(
    start: dict[str, Record], around: Surroundings, node: Node, encoder: Encoder
) -> Record | None:
    value, before, name = node.value, node.attributes, node.name
    now = node.kind.attributes(value, around)
    attributes = {}
    for key, item in now.items():
        if before.get(key, GONE) is not item:
            attributes[key] = item if type(item) in AS_THEY_ARE else encoder.changed(name, value, key, item)
    if len(now) - len(attributes) != len(before):
        attributes |= {key: (DELETED,) for key in before if key not in now}
    items = content = None
    if node.kind is kinds.ARRAY:
        if not (node.has_changed or isinstance(value, Tensor)) and node.content and _is_inline(start[name]):
            node.has_changed = _digest(value) != node.content
        if node.has_changed:
            content = encoder.within_limits(name, value, encoder.array, name, value, True)
    elif node.kind.items(value) is not None:
        items, content = _changed_items(node, encoder)
    elif (found := node.kind.content(value)) != node.content:
        content = [found]
    if type(items) is tuple or type(content) is tuple:  # a refusal
        attributes[CONTENT] = items if type(items) is tuple else content
        items = content = None
    return ["", "", attributes, items, content] if attributes or items is not None or content else None


def _changed_items(node: Node, encoder: Encoder) -> tuple[Any, Any]:
    """Return the items, and True if they are all of a dict's."""
    name, value = node.name, node.value
    if node.sample is not None:
        now = encoding.sample(value)
        node.has_changed |= now[0] != node.sample[0] or not _identical(now[1:], node.sample[1:])
        if not node.has_changed:
            return None, None
        return encoder.within_limits(name, value, encoder.items, name, value), True
    now, before = kinds.copy_items(value), node.items
    if _identical(now, before):
        return None, None
    if isinstance(now, list) or len(now) < len(before) or not all(map(_is_same_key, now, before)):
        return encoder.within_limits(name, value, encoder.items, name, value), True
    changed = ((at, pair) for at, pair in enumerate(now.items()) if before.get(pair[0], GONE) is not pair[1])
    return encoder.within_limits(name, value, encoder.pairs, name, changed), None


def _is_inline(array: Record) -> bool:
    return bool(array[4][1] == INLINE)


def _pairs(held: Any) -> list[tuple[Any, Any]]:
    return list(held.items() if isinstance(held, dict) else enumerate(held or ()))


def _leads_to(value: Any, addresses: set[int]) -> bool:
    return id(value) in addresses or (
        type(value) is tuple and any(_leads_to(part, addresses) for part in value)
    )


def _digest(value: Any) -> str:
    data = arrays.memory(value)
    return "freed" if data is None else f"{tuple(data.shape)} {arrays.digest(data)}"


def _is_same_key(key: Any, other: Any) -> bool:
    return key is other or (type(key) in SCALARS and type(key) is type(other) and key == other)


def _identical(items: Any, others: Any) -> bool:
    if len(items) != len(others):
        return False
    if isinstance(items, dict):
        return all(map(is_, items.values(), others.values())) and all(map(_is_same_key, items, others))
    return all(map(is_, items, others))
