"""The walk: turn the objects that some values lead to into records, each named by the way to it.

A record is `[kind, type, attributes, items, content]`, and a value in it is a scalar or a tagged tuple.
Records refer to each other by name, so aliases and cycles survive.
"""

import functools
import hashlib
import io
import re
import types
from collections import deque
from collections.abc import Iterable
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any

import msgspec
from torch import Stream, Tensor, nn
from torch.distributed import ProcessGroup
from torch.utils.data import Dataset

from gridagent.train.common import device
from gridagent.train.state.packing import SCALARS
from gridagent.train.state.tensors import read_memory
from gridagent.train.variables import arrays, handles, kinds, process, values
from gridagent.train.variables.chunks import CHUNKED_ITEMS_MIN, Chunks
from gridagent.train.variables.handle_watch import Descriptor, HiddenChange
from gridagent.train.variables.kinds import Kind, Leaf, Surroundings

Record = list[Any]
#: Tags of values. KEPT: the process keeps its own. STUCK: so it does, but the value should have moved.
NODE, REGISTERED, GROUP, KEPT, STUCK, DELETED = "node", "registered", "group", "kept", "stuck", "deleted"
TUPLE, FROZENSET, SLICE, METHOD, PARTIAL = "tuple", "frozenset", "slice", "method", "partial"
CODE, ID, CHUNK = "code", "id", "chunk"
MAPPED = "mapped"
#: Tags of an array's values. LARGE: they travel apart. DIGEST: they have not changed, and do not travel.
INLINE, LARGE, DIGEST, VIEW = "inline", "large", "digest", "view"
#: Begins the reason of a STUCK record. Snapshots store it and readers look for it, so never reword it.
HIDDEN_POSITION = "an iterator's position cannot be read"
#: A container with more at start-up is data: it is sampled, and sent only once it has changed.
_ITEMS_MAX, _OBJECTS_MAX, _DATASET_ITEMS_MAX = 4096, 512, 64
_SAMPLES = 32
_DESCRIPTOR = re.compile(r"(^|_)(fd|fileno|descriptor)$")
#: Addresses are larger, and counters rarely.
ID_MIN = 1 << 40
#: A record holds any value of these types itself.
AS_THEY_ARE = frozenset((float, bool, type(None)))
#: Most of what a step makes anew is of these classes. They are recorded without asking what they may be.
_COMMON = {list: kinds.INSTANCE, dict: kinds.INSTANCE, Tensor: kinds.ARRAY}
_COMMON_NAMES = {kind: kinds.name_of(kind) for kind in (*_COMMON, tuple)}


@dataclass(frozen=True)
class Limits:
    """How much one variable may lead to, and which arrays are copied."""

    objects: int
    values: int
    array_bytes: int
    arrays_bytes: int
    host_bytes: int = 1 << 62  #: of an array that is not copied


#: What is saved in every step, and what is saved for a planned move.
EACH_STEP = Limits(1_000, 20_000, 1 << 20, 8 << 20, 256 << 20)
WHOLE = Limits(100_000, 5_000_000, 1 << 20, 8 << 20)
START = Limits(50_000, 5_000_000, 64 << 10, 4 << 20)


class TooLarge(Exception):
    """A variable leads to more than the limits allow."""


@dataclass
class Index:
    """What the walk has met in this process."""

    names: dict[int, str] = field(default_factory=dict)  #: of the objects of the baseline, by id
    taken: set[str] = field(default_factory=set)
    owners: dict[int, tuple[tuple[str, str], Tensor]] = field(default_factory=dict)  #: of memory, by storage
    classes: dict[str, type] = field(default_factory=dict)
    code: dict[str, Any] = field(default_factory=dict)
    handles: dict[int, Any] = field(default_factory=dict)  #: those of the start-up, by id
    streams: dict[tuple[int, int], Stream] = field(default_factory=dict)  #: the script's, by device and id
    too_large: set[str] = field(default_factory=set)  #: the variables that have exceeded the limits


def part_name(owner: str, attribute: str) -> str:
    """Return the name of an attribute, as a script would write it."""
    return f"{owner}.{attribute}" if owner and attribute else owner or attribute


def item_name(owner: str, key: Any, index: int) -> str:
    """Return the name of an item. A key that is an object or an address differs between processes."""
    is_stable = type(key) is str or (type(key) is int and abs(key) < ID_MIN)
    return f"{owner}[{key!a:.60}]" if is_stable else f"{owner}[#{index}]"


def sampled(count: int) -> slice:
    """Return the items of a long list that its `sample` has."""
    return slice(-1, None, -max(1, count // _SAMPLES))


def sample(container: Any) -> list[Any]:
    """Return the length and a few values of a large container."""
    count, base = kinds.count_items(container), kinds.container_class(type(container))
    if base is list:
        return [count, *list.__getitem__(container, sampled(count))]
    ends = (
        (base.values(container) if issubclass(base, dict) else container) if base is not set and count else ()
    )
    return [count, *(next(way(ends)) for way in (iter, reversed) if ends)]


def sample_digest(container: Any) -> str:
    """Return what another process compares its own large container with."""
    plain = [item for item in sample(container) if type(item) in SCALARS and values.is_native(item)]
    return hashlib.sha256(msgspec.msgpack.encode(plain)).hexdigest()[:16]


class Encoder:
    """One walk. It stops at the objects of `index`, unless it `is_start` and so makes them."""

    def __init__(
        self, around: Surroundings, index: Index, chunks: Chunks, limits: Limits, *, is_start: bool = False
    ) -> None:
        self.records: dict[str, Record] = {}
        self.objects: dict[str, Any] = {}
        self.large: dict[str, Tensor] = {}
        self.blobs: dict[str, bytes] = {}
        self.chunk_items: dict[str, list[Any]] = {}
        self._around, self._index, self._chunks, self._limits = around, index, chunks, limits
        self._is_start = is_start
        self._names: dict[int, str] = {}
        self._owners = index.owners if is_start else {}
        self._queue: deque[tuple[str, Any, Kind, bool]] = deque()
        self._in_dataset = self._has_waited = False
        self._objects_left = self._values_left = 0
        self._bytes_left = limits.arrays_bytes

    def walk(self, encode: Any, *args: Any) -> Any:
        """Call one of the methods below, and record what that leads to. Raises `TooLarge`, and forgets it."""
        self._objects_left, self._values_left = self._limits.objects, self._limits.values
        count = len(self.objects)
        try:
            encoded = encode(*args)
            while self._queue:
                self._record_next()
        except TooLarge:
            self._queue.clear()
            for name in list(self.objects)[count:]:
                del self._names[id(self.objects.pop(name))]
                self.records.pop(name, None)
                self.large.pop(name, None)
            self._owners = {at: owner for at, owner in self._owners.items() if owner[0][1] in self.objects}
            raise
        return encoded

    def within_limits(self, name: str, owner: Any, encode: Any, *args: Any) -> Any:
        """Like `walk`, for a change in `owner`, an object of the baseline. What is too large is `STUCK`."""
        if self._limits is not EACH_STEP or name not in self._index.too_large:
            self._in_dataset = issubclass(type(owner), Dataset)
            try:
                return self.walk(encode, *args)
            except TooLarge:
                self._index.too_large.add(name)
        each_step = " in every step" if self._limits is EACH_STEP else ""
        return (STUCK, f"it is too large to be sent{each_step}")

    def changed(self, owner_name: str, owner: Any, key: str, value: Any) -> Any:
        """Encode the new value of an attribute of one of the baseline's objects."""
        name = f"{owner_name}.{key}" if owner_name and key else owner_name or key
        return self.within_limits(name, owner, self.value, value, name)

    def _record_next(self) -> None:
        name, value, kind, self._in_dataset = self._queue.popleft()
        own = type(value)
        if (
            own not in _COMMON
            or self._is_start
            or kind is not _COMMON[own]
            or (own is Tensor and vars(value))
        ):
            self._in_dataset |= issubclass(own, Dataset)
            self._index.classes.setdefault(kinds.name_of(own), own)
            self.records[name] = self.record(name, value, kind)
            return
        self._index.classes.setdefault(type_name := _COMMON_NAMES[own], own)
        if own is Tensor:
            self.records[name] = [kind.tag, type_name, {}, None, self.array(name, value)]
        else:
            self.records[name] = [kind.tag, type_name, {}, self.items(name, value), None]

    def record(self, name: str, value: Any, kind: Kind) -> Record:
        """Describe a whole object."""
        attributes, container = kind.attributes(value, self._around), kind.items(value)
        encoded = {key: self.attribute(name, key, item) for key, item in attributes.items()}
        content = self.array(name, value) if kind is kinds.ARRAY else kind.content(value)
        is_data = container is not None and self._is_start and self._is_data(container)
        items = (
            sample_digest(container)
            if is_data
            else None
            if container is None
            else self.items(name, container)
        )
        return [kind.tag, kind.type_name(value), encoded, items, content]

    def _is_data(self, container: Any) -> bool:
        count = kinds.count_items(container)
        if self._in_dataset or count <= _OBJECTS_MAX or issubclass(type(container), dict):
            return count > (_DATASET_ITEMS_MAX if self._in_dataset else _ITEMS_MAX)
        first = next(kinds.container_class(type(container)).__iter__(container))
        return count > _ITEMS_MAX or not (
            type(first) in SCALARS or id(first) in self._around.registered.names
        )

    def attribute(self, owner: str, key: str, value: Any) -> Any:
        """Encode an attribute's value."""
        if self._is_start and process.may_be_secret(key, value):
            return (KEPT,)
        if self._is_start and type(value) is int and _DESCRIPTOR.search(key) and not self._in_dataset:
            self._around.handle_watch.add(part_name(owner, key), Descriptor(value))
        return self.value(value, "" if type(value) in SCALARS else part_name(owner, key))

    def items(self, name: str, container: Any) -> Any:
        """Encode all that a container holds."""
        is_short = type(container) is list and len(container) < min(CHUNKED_ITEMS_MIN, self._values_left)
        if is_short and AS_THEY_ARE.issuperset(map(type, items := container.copy())):
            self._values_left -= len(items)
            return items
        items = container.copy() if type(container) is dict else kinds.copy_items(container)
        if isinstance(items, dict):
            return self.pairs(name, enumerate(items.items()))
        encoded, done = self._chunks.split(container, items, self._index.names, flat_only=self._is_start)
        found: list[Any] = []
        for start, stop, digest in (*encoded, (done, len(items), "")):
            if digest:
                found.append((CHUNK, digest))
                self.blobs[digest], self.chunk_items[digest] = self._chunks.blob(container, digest)
            else:
                found += [self.value(items[index], f"{name}[{index}]") for index in range(start, stop)]
        return found

    def pairs(self, name: str, numbered: Iterable[tuple[int, tuple[Any, Any]]]) -> dict[Any, Any]:
        """Encode some items of a dict."""
        found: dict[Any, Any] = {}
        for index, (key, item) in numbered:
            if type(item) is float and type(key) is str and key.isascii() and not self._is_start:
                self._values_left -= 2  # most of a history's entries, which are read in every step
                found[key] = item
                continue
            is_secret = self._is_start and process.may_be_secret(key, item)
            where = "" if type(item) in SCALARS and type(key) is str else item_name(name, key, index)
            found[self.value(key, f"{where} key")] = (KEPT,) if is_secret else self.value(item, where)
        if self._values_left < 0:
            raise TooLarge
        return found

    def value(self, value: Any, name: str) -> Any:
        """Encode a value. An object is only named here, and recorded later."""
        self._values_left -= 1
        if self._values_left < 0:
            raise TooLarge
        kind = type(value)
        if kind in SCALARS and values.is_native(value):
            return (ID, found) if kind is int and value > ID_MIN and (found := self._name(value)) else value
        address, registered = id(value), self._around.registered
        is_known = address in registered.names or address in self._index.names or address in self._names
        if is_known and (found := self._name(address)):
            return found
        if address in registered.left_alone:
            return (KEPT,)
        if kind is list or (kind is dict and "__builtins__" not in value):
            return self._new_node(value, name, kinds.INSTANCE)
        if kind is Tensor and not self._is_start and (at := arrays.address_if_tiny(value)):
            return (KEPT,) if at in registered.moved_memory else self._new_node(value, name, kinds.ARRAY)
        if kind is tuple and not value:
            self._index.classes.setdefault(_COMMON_NAMES[tuple], tuple)
            return (TUPLE, _COMMON_NAMES[tuple])
        return values.encode(value) or self._composite(value, name) or self._object(value, name)

    def _name(self, address: int) -> tuple[str, str] | None:
        if name := self._around.registered.names.get(address):
            return (REGISTERED, name)
        name = self._index.names.get(address) or self._names.get(address)
        return None if name is None else (NODE, name)

    def _composite(self, value: Any, name: str) -> tuple[Any, ...] | None:
        """Encode what cannot change itself, but may hold what can."""
        kind = type(value)
        if issubclass(kind, tuple):
            if self._is_start and tuple.__len__(value) > _OBJECTS_MAX:
                return (KEPT,)
            self._index.classes.setdefault(kinds.name_of(kind), kind)
            return (TUPLE, kinds.name_of(kind), *self._parts(tuple.__iter__(value), name))
        if kind is frozenset:
            return (KEPT,) if len(value) > _OBJECTS_MAX else (FROZENSET, "", *self._parts(value, name))
        if kind is HiddenChange:
            changed = f"training has changed this {value.type_name}"
            return (STUCK, f"{HIDDEN_POSITION} ({value.type_name})" if value.is_place else changed)
        if kind is slice:
            return (SLICE, "", *self._parts((value.start, value.stop, value.step), name))
        if kind is functools.partial:
            return (PARTIAL, "", *self._parts((value.func, value.args, value.keywords), name))
        if kind in (types.MethodType, types.BuiltinMethodType, types.MethodWrapperType):
            owner, function = value.__self__, getattr(value, "__func__", None)
            if owner is not None and not issubclass(type(owner), types.ModuleType):
                parts = self._parts((owner, function)[: 1 + (type(function) is types.FunctionType)], name)
                return (METHOD, getattr(value, "__name__", ""), *parts)
        return (GROUP, value.group_name) if issubclass(kind, ProcessGroup) and hasattr(value, "key") else None

    def _parts(self, parts: Iterable[Any], name: str) -> list[Any]:
        return [self.value(part, f"{name}[{index}]") for index, part in enumerate(parts)]

    def _object(self, value: Any, name: str) -> tuple[Any, ...]:
        kind = Leaf.HANDLE if self._note_stream(value) else kinds.kind_of(value, self._around.stack)
        if kind is Leaf.HANDLE:
            return self._handle(value, name)
        if kind is Leaf.CODE:
            self._index.code.setdefault(code := kinds.name_of(value), value)
            return (CODE, code)
        if isinstance(kind, Leaf):
            if hasattr(type(value), "__next__"):
                return (STUCK, f"{HIDDEN_POSITION} ({type(value).__name__})")
            return self._cannot_move(f"a {type(value).__name__} cannot be sent")
        if kind is kinds.WRAPPER and not self._is_start:  # a new process can fill one, but not make one
            return (STUCK, f"such a {type(value).__name__} cannot be sent")
        if kind is kinds.ARRAY and (refused := self._refuse_array(value)):
            return refused
        return self._new_node(value, kind.own_name(value) or name, kind)

    def _new_node(self, value: Any, name: str, kind: Kind) -> tuple[Any, ...]:
        self._objects_left -= 1
        if self._objects_left < 0 and not self._is_start:
            raise TooLarge
        if self._objects_left < 0:
            return (STUCK, "the script has too many objects to follow them all")
        while name in self._index.taken or name in self.objects:
            name += "'"
        self._names[id(value)], self.objects[name] = name, value
        if kind is kinds.QUEUE and self._is_start:
            self._around.handle_watch.add(name, value)
        self._queue.append((name, value, kind, self._in_dataset))
        return (NODE, name)

    def _handle(self, value: Any, name: str) -> tuple[Any, ...]:
        """A new process makes the handles of its start-up itself, and those of a data set as it reads."""
        if self._in_dataset:
            return (KEPT,)
        is_harmless = handles.is_harmless(value)
        if self._is_start and not (is_harmless or isinstance(value, io.IOBase | Future)):
            self._index.handles[id(value)] = value
        if is_harmless or id(value) in self._index.handles:
            if self._is_start:
                self._around.handle_watch.add(name, value)
            return (KEPT,)
        if handles.is_reader(value):
            return (STUCK, f"{HIDDEN_POSITION} ({type(value).__name__})")
        return (STUCK, f"the script has made this {type(value).__name__} after its first step")

    def _note_stream(self, value: Any) -> bool:
        if is_stream := issubclass(type(value), Stream):
            self._index.streams[value.device_index, value.stream_id] = value
        return is_stream

    def _cannot_move(self, why: str) -> tuple[Any, ...]:
        """What was there at start-up is the same in a new process."""
        return (KEPT,) if self._is_start else (STUCK, why)

    def _refuse_array(self, value: Any) -> tuple[Any, ...] | None:
        if (data := arrays.memory(value)) is None:
            if not self._is_start and (place := arrays.place_in_file(value)):
                return (MAPPED, place)
            return self._cannot_move(f"such a {type(value).__name__} cannot be sent")
        if data.data_ptr() in self._around.registered.moved_memory:
            return (KEPT,)
        is_large = data.nbytes > self._limits.array_bytes
        if arrays.is_activation(value) and (self._is_start or (is_large and self._limits is EACH_STEP)):
            return self._cannot_move("keeping it would take too much memory")
        if data.is_cpu and data.nbytes > self._limits.host_bytes and not self._view(value, data):
            return self._cannot_move("it is too large to be checked in every step")
        return None

    def array(self, name: str, value: Any, is_old: bool = False) -> list[Any]:
        """Encode an array's content. `is_old`: it is of the baseline, and changes in place."""
        if type(value) is Tensor and not self._is_start and (at := arrays.address_if_tiny(value)):
            size_bytes = value.nbytes
            may_be_view = not is_old and (at in self._index.owners or at in self._owners)
            if size_bytes <= self._bytes_left and not may_be_view:
                self._bytes_left -= size_bytes
                if not is_old:
                    self._owners[at] = (NODE, name), value
                needs_gradient = value.requires_grad and value.grad_fn is None
                dtype = arrays.USUAL_DTYPES[value.dtype]
                described = ("tensor", dtype, tuple(value.shape), (), False, needs_gradient)
                return [described, INLINE, read_memory(at, size_bytes)]
        data = arrays.memory(value)
        if data is None:
            raise TooLarge
        if not (data.is_cpu or self._has_waited):  # a prefetcher may still be uploading it
            self._has_waited = True
            device.follow(self._index.streams.values())
        if self._limits is WHOLE:
            device.wait_for_pinned((data,))
        layout = arrays.layout_of(value, data)
        if not is_old and (view := self._view(value, data)):
            return [layout, VIEW, view]
        if data.is_contiguous() and data.nbytes and not is_old:
            self._owners.setdefault(data.untyped_storage().data_ptr(), ((NODE, name), data))
        if data.nbytes <= min(self._bytes_left, (START if is_old else self._limits).array_bytes):
            self._bytes_left -= data.nbytes
            return [layout, INLINE, device.prefetched(data.clone())]
        if self._is_start:
            return [layout, DIGEST, arrays.digest(data)]
        if data.is_cpu and data.nbytes > self._limits.host_bytes:
            raise TooLarge
        self.large[name] = data
        return [layout, LARGE, None]

    def _view(self, value: Any, data: Tensor) -> tuple[Any, ...] | None:
        """Return where an array lies in the memory of another."""
        storage = data.untyped_storage().data_ptr()
        owner, whole = self._index.owners.get(storage) or self._owners.get(storage) or (None, data)
        if owner is None or whole.dtype != data.dtype or not data.nbytes or isinstance(value, nn.Parameter):
            return None
        (first, last), (start, stop) = arrays.span(whole), arrays.span(data)
        is_within = first <= start and stop <= last and not hasattr(value, "_local_tensor")
        return (owner, data.stride(), (start - first) // data.element_size()) if is_within else None
