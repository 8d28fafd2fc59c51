"""Make this process's objects what some records describe.

No code of the records' origin runs: objects are made blank, from classes that this process has imported.
"""

import collections
import functools
import os
import types
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from pathlib import PurePath
from typing import Any

from torch import Tensor
from torch.distributed import ProcessGroup
from torch.distributed import distributed_c10d as c10d

from gridagent.train.state.packing import SCALARS
from gridagent.train.variables import arrays, chunks, encoding, interpreter, kinds, process, values
from gridagent.train.variables.baseline import Baseline
from gridagent.train.variables.bytecode import nested_codes
from gridagent.train.variables.encoding import CHUNK, DIGEST, INLINE, KEPT, LARGE, NODE, STUCK, VIEW, Record
from gridagent.train.variables.kinds import Leaf, Surroundings
from gridagent.train.variables.matching import ABSENT, RecordMatcher, parts_of
from gridagent.train.variables.process import Process
from gridagent.train.variables.records import Records, Stuck, is_tagged, reachable, tagged_values
from gridagent.train.variables.scopes import LOOP, Frame

BUILT_DIFFERENTLY = "it is large, and the script built it differently in this process"
#: What a value is decoded to if the process keeps its own.
_KEEP: Any = object()
_ERRORS = (OSError, LookupError, TypeError, ValueError, AttributeError, RuntimeError, BufferError)


@dataclass
class RestoreTarget:
    """The objects of a rank at one moment."""

    start: Records
    changes: Records
    large: Mapping[str, Tensor] = field(default_factory=dict)
    blobs: Mapping[str, bytes] = field(default_factory=dict)
    chunk_items: Mapping[str, list[Any]] = field(default_factory=dict)
    origin: Process | None = None  #: None: this process
    changes_only: bool = False  #: the process keeps its own start-up values
    all_arrays: bool = False  #: despite `changes_only`
    overwritten: Collection[
        tuple[int, str]
    ] = ()  #: likewise: whole numbers, by their owner's id and their key
    is_after_hooks: bool = False  #: the state is loaded again, after the hooks with which a run starts


class VariableRestorer:
    """Restores on creation. `known` has the objects of the records that need no search."""

    def __init__(
        self, wanted: RestoreTarget, known: Mapping[str, Any], baseline: Baseline, around: Surroundings
    ) -> None:
        self.missed: list[Stuck] = []
        self.renamed: dict[str, str] = {}  #: paths of this process's start-up -> the rank's
        self._wanted, self._baseline, self._around, self._here = wanted, baseline, around, Process.this()
        self._records = reachable(wanted.start, wanted.changes)
        self._matching = RecordMatcher(self._records, known, wanted.large, around, self._is_from_start_hook)
        self._objects, self._made = self._matching.objects, set[str]()
        self.objects, self.records = self._objects, self._records  #: by the names in `wanted`
        self._views: dict[str, Any] = {}
        self._todo = collections.deque(name for name in self._records if name in self._objects)
        while self._todo:
            name = self._todo.popleft()
            try:
                self._fill(name, self._objects[name], self._records[name])
            except _ERRORS as error:
                self.missed.append(Stuck(name, str(error)))

    def _is_from_start_hook(self, name: str, candidate: Any) -> bool:
        """The rank's hook has made such an object before its first step, and so its place is not written."""
        wanted = self._wanted
        is_kept = wanted.is_after_hooks and wanted.changes_only and name in wanted.start
        return is_kept and id(candidate) not in self._baseline.index.names

    def _fill(self, name: str, own: Any, record: Record) -> None:
        tag, _, attributes, items, content = record
        kind, change = kinds.BY_TAG[tag], self._wanted.changes.get(name)
        if isinstance(own, Frame) and own.frame is None:
            if self._around.stack.are_inner_calls_over:
                return
            raise ValueError("this process is not inside that function")
        if name in self._made or (change and change[0]):
            change = record
        elif change is None:
            change = ["", "", {}, None, None]
        if items is None and kind is not kinds.ARRAY and content != kind.content(own):
            self._set_content(kind, own, content, is_new=change[4] is not None or change is record)
        self._fill_attributes(name, own, kind, attributes, change)
        if kind is kinds.ARRAY:
            self._fill_array(name, own, content, is_new=change[4] is not None)
        elif isinstance(items, str):
            self._reset_data(own, items)
        elif isinstance(items, dict):
            is_whole = change is record or (change[3] is not None and change[4])
            self._fill_dict(name, own, items, items if is_whole else change[3] or {})
        elif items is not None and (change[3] is not None or not self._wanted.changes_only):
            self._fill_list(name, own, items, is_new=change[3] is not None)

    def _set_content(self, kind: kinds.Kind, own: Any, content: Any, *, is_new: bool) -> None:
        if self._wanted.changes_only and type(own) is interpreter.RANGE_ITERATOR:
            content = [content[0], *kind.content(own)[1:]]  # a job may be resumed to train for longer
        if is_new or not self._wanted.changes_only:
            kind.set_content(own, content)

    def _fill_attributes(
        self, name: str, own: Any, kind: kinds.Kind, attributes: dict[str, Any], change: Record
    ) -> None:
        present, wanted = kind.attributes(own, self._around), {}
        for key, encoded in attributes.items():
            ours = present.get(key, ABSENT)
            is_overwritten = isinstance(encoded, int) and (id(own), key) in self._wanted.overwritten
            value = self._slot(encoded, ours, (name, key), is_new=key in change[2] or is_overwritten)
            if value is _KEEP or value is ours:
                continue
            if not kinds.is_fixed(key):
                wanted[key] = value
            elif name not in self._made and (is_tagged(encoded, NODE) or key.startswith("(source")):
                self._miss((name, key), "this process reads another object there")
        removed = [
            key
            for key in present.keys() - attributes.keys()
            if not (kinds.is_fixed(key) or self._is_own(present[key]))
            if not self._wanted.changes_only or key in change[2]
        ]
        if wanted or removed:
            kind.set_attributes(own, wanted, removed)

    def _fill_dict(self, name: str, own: Any, items: dict[Any, Any], changed: Mapping[Any, Any]) -> None:
        present, wanted = kinds.copy_items(own), {}
        for encoded_key, encoded in items.items():
            if (key := self._value(encoded_key, ABSENT, (name, None))) is _KEEP:
                continue
            ours = present.get(key, ABSENT)
            value = self._slot(encoded, ours, (name, key), is_new=encoded_key in changed)
            if (value := ours if value is _KEEP else value) is not ABSENT:
                wanted[key] = value
        keeps_all = self._wanted.changes_only and changed is not items
        for key, item in present.items():
            if key not in wanted and (keeps_all or self._is_own(key) or self._is_own(item)):
                wanted[key] = item
        if not (
            _all_same(list(wanted), list(present))
            and _all_same(list(wanted.values()), list(present.values()))
        ):
            kinds.set_items(own, wanted)

    def _fill_list(self, name: str, own: Any, items: list[Any], *, is_new: bool) -> None:
        present, wanted = kinds.copy_items(own), list[Any]()
        for encoded in items:
            if is_tagged(encoded, CHUNK):
                wanted += self._wanted.chunk_items.get(encoded[1]) or chunks.decode(
                    self._wanted.blobs[encoded[1]]
                )
                continue
            ours = present[len(wanted)] if len(wanted) < len(present) else ABSENT
            value = self._slot(encoded, ours, (name, None), is_new=is_new)
            if (value := ours if value is _KEEP else value) is not ABSENT:
                wanted.append(value)
        if not _all_same(wanted, present):
            kinds.set_items(own, wanted)

    def _reset_data(self, own: Any, digest: str) -> None:
        """A large container that the rank has not changed is not sent."""
        node = self._baseline.nodes.get(self._baseline.index.names.get(id(own), "?"))
        if node is not None and node.has_changed and node.items is not None:
            kinds.set_items(own, node.items)
        if self._compares_start and encoding.sample_digest(own) != digest:
            raise ValueError(BUILT_DIFFERENTLY)

    def _fill_array(self, name: str, own: Any, content: list[Any], *, is_new: bool) -> None:
        layout, how, payload = arrays.Layout(*content[0]), *content[1:]
        if how == INLINE and (is_new or self._wanted.all_arrays or not self._wanted.changes_only):
            arrays.fill(own, layout, arrays.from_bytes(layout, payload))
        elif how == LARGE and name not in self._wanted.large:
            raise ValueError("it is too large for another rank to keep a copy")
        elif how == LARGE:
            arrays.fill(own, layout, self._wanted.large[name])
        elif how == DIGEST and self._compares_start:
            data = arrays.memory(own)
            if data is None or arrays.digest(data) != payload:
                raise ValueError(BUILT_DIFFERENTLY)

    @property
    def _compares_start(self) -> bool:
        return self._wanted.origin is not None and not self._wanted.changes_only

    # ------------------------------------------------------------------------------------------ values

    def _is_own(self, value: Any) -> bool:
        """Return whether a value of this process must stay where it is, whatever the rank has there."""
        if type(value) in SCALARS or value is ABSENT or issubclass(type(value), ProcessGroup):
            return False
        if id(value) in self._around.registered.left_alone:
            return True
        if issubclass(type(value), tuple | frozenset | slice) or values.encode(value):
            return False
        if parts := parts_of(value):
            return self._is_own(parts[0])
        is_registered = id(value) in self._around.registered.names
        return not is_registered and kinds.kind_of(value, self._around.stack) is Leaf.HANDLE

    def _slot(self, encoded: Any, ours: Any, place: tuple[str, Any], *, is_new: bool) -> Any:
        """Return what an attribute or an item is to be. `is_new`: the rank has changed it since its start."""
        is_missing = ours is ABSENT or (ours is None and not isinstance(encoded, str))
        if self._wanted.changes_only and not (is_new or is_missing):
            return _KEEP
        value = self._value(encoded, ours, place)
        if value is _KEEP or value is ours or ours is ABSENT:
            return value
        if _is_same(value, ours) or self._is_own(ours):
            return _KEEP
        if (origin := self._wanted.origin) is None or is_tagged(encoded, NODE):
            return value
        if process.names_a_place(place[1]) and not isinstance(ours, float):
            return _KEEP
        if not is_new and process.is_local_path(value, ours):
            return _KEEP
        value = self._here.translated(value, ours, origin)
        if (
            not is_new
            and value is not ours
            and isinstance(ours, str | PurePath)
            and isinstance(value, str | PurePath)
        ):
            self.renamed[os.fspath(ours)] = os.fspath(value)
        return value

    def _miss(self, place: tuple[str, Any], why: str) -> Any:
        name, key = place
        if isinstance(key, str) and key.startswith(LOOP):
            self.missed.append(Stuck(name, why, self._records[name][2][f"({key})"]))
        elif not isinstance(key, str) or kinds.is_fixed(key):
            self.missed.append(Stuck(name, why))
        else:
            is_item = isinstance(self._records[name][3], dict) and key not in self._records[name][2]
            self.missed.append(
                Stuck(encoding.item_name(name, key, 0) if is_item else encoding.part_name(name, key), why)
            )
        return _KEEP

    def _value(self, encoded: Any, ours: Any, place: tuple[str, Any]) -> Any:
        if type(encoded) in SCALARS:
            return encoded
        tag = encoded[0]
        try:
            if tag in (KEPT, STUCK):  # the rank has named the latter itself
                return _KEEP
            if tag in values.TAGS:
                return values.decode(encoded, self._baseline.index.classes)
            if tag in _MAKERS:
                return self._composite(encoded, ours, place)
            return self._reference(encoded, ours, place)
        except _ERRORS as error:
            why = f"this process lacks {error}" if isinstance(error, LookupError) else str(error)
            return self._miss(place, why)

    def _reference(self, encoded: Any, ours: Any, place: tuple[str, Any]) -> Any:
        tag, name = encoded
        if tag == encoding.ID:
            return _KEEP if (found := self._value(name, ABSENT, place)) is _KEEP else id(found)
        if tag == encoding.MAPPED:
            return arrays.mapped(*name)
        if tag == encoding.REGISTERED:
            return self._around.registered.objects[name]
        if tag == encoding.GROUP:
            return {group_name: group for group, group_name in c10d._world.pg_names.items()}[name]
        if tag == encoding.CODE:
            is_same = kinds.kind_of(ours, self._around.stack) is Leaf.CODE and kinds.name_of(ours) == name
            return ours if is_same else values.find_code(name, self._baseline.index.code)
        return self._object(name)

    def _composite(self, encoded: Any, ours: Any, place: tuple[str, Any]) -> Any:
        own_parts = (*parts_of(ours), *[ABSENT] * len(encoded))
        parts = [self._value(part, own, place) for part, own in zip(encoded[2:], own_parts, strict=False)]
        if encoded[0] == encoding.METHOD:  # its function is looked up, and only followed for its variables
            is_same = parts[0] is own_parts[0] and getattr(ours, "__name__", "") == encoded[1]
            return _KEEP if is_same or parts[0] is _KEEP else _method(parts[0], encoded[1])
        parts = [own if part is _KEEP else part for part, own in zip(parts, own_parts, strict=False)]
        if any(part is ABSENT for part in parts) or (parts and _all_same(parts, list(parts_of(ours)))):
            return _KEEP
        kind = values.find_class(encoded[1], self._baseline.index.classes) if encoded[1] else tuple
        return _MAKERS[encoded[0]](kind, parts)

    # ----------------------------------------------------------------------------------------- objects

    def _object(self, name: str) -> Any:
        record = self._records[name]
        if record[0] == kinds.ARRAY.tag and record[4][1] == VIEW:
            if name not in self._views:
                self._views[name] = self._view(name, record)
            return self._views[name]
        if name not in self._objects:
            if name in self._matching.unmakeable:
                return self._refuse(name, record)
            self._objects[name] = self._make(name, record)
            self._made.add(name)
            self._todo.append(name)
        return self._objects[name]

    def _refuse(self, name: str, record: Record) -> Any:
        """A writer that only a rank opens is no loss. What cannot move at all, the rank has named."""
        tags = {encoded[0] for _, encoded in tagged_values(record)}
        is_writer = name not in self._wanted.changes and record[0] == kinds.INSTANCE.tag and record[3] is None
        if STUCK in tags or is_writer:
            return _KEEP
        raise TypeError("this process has no such object, and it holds what cannot be sent")

    def _make(self, name: str, record: Record) -> Any:
        tag, type_name, attributes, _, content = record
        if tag == kinds.ARRAY.tag:
            return arrays.make(arrays.Layout(*content[0]))
        if tag == kinds.FUNCTION.tag:
            return self._function(name, type_name, attributes)
        if tag == kinds.VALUES.tag:
            raise TypeError("this process is not inside that function")
        if tag == kinds.ITERATOR.tag:
            raise TypeError("this process is not inside that loop")
        if tag in (kinds.GENERATOR.tag, kinds.GLOBALS.tag, kinds.IMPORT.tag, kinds.CLASS.tag):
            raise TypeError(f"this process has no such {tag}")
        kind = (
            types.CellType
            if tag == kinds.CELL.tag
            else values.find_class(type_name, self._baseline.index.classes)
        )
        is_told_by_class = tag not in (kinds.FILE.tag, kinds.BUFFER.tag)
        if is_told_by_class and kinds.kind_of_class(kind) is not kinds.BY_TAG[tag]:
            raise TypeError(f"{type_name} is another kind of class here")
        return kinds.BY_TAG[tag].make(kind, content)

    def _function(self, name: str, code_name: str, attributes: dict[str, Any]) -> Any:
        """Make a function from this process's own code: a lambda that the script has defined later."""
        parts = {
            key[1:-1]: self._value(item, ABSENT, (name, key))
            for key, item in attributes.items()
            if key[0] == "("
        }
        holders = [
            node.value.__code__ for node in self._baseline.nodes.values() if node.kind is kinds.FUNCTION
        ]
        holders += self._around.stack.codes()
        module = parts["globals"]["__name__"]
        codes = {kinds.code_name(module, code): code for outer in holders for code in nested_codes(outer)}
        cells = tuple(parts[f"closure {variable}"] for variable in codes[code_name].co_freevars)
        made = types.FunctionType(codes[code_name], parts["globals"], None, parts["defaults"], cells)
        made.__kwdefaults__ = parts["keywords"]
        return made

    def _view(self, name: str, record: Record) -> Any:
        layout, (owner, strides, offset) = arrays.Layout(*record[4][0]), record[4][2]
        whole = None if (found := self._value(owner, ABSENT, (name, None))) is _KEEP else arrays.memory(found)
        if whole is None:
            return _KEEP
        view = whole.as_strided(layout.shape, strides, whole.storage_offset() + offset)
        own = arrays.memory(self._objects[name]) if name in self._objects else None
        is_same = own is not None and (own.data_ptr(), own.stride()) == (view.data_ptr(), view.stride())
        return self._objects[name] if is_same else arrays.dressed(view, layout)


def _method(owner: Any, name: str) -> Any:
    kinds_of_method = (
        types.FunctionType,
        classmethod,
        types.MethodDescriptorType,
        types.WrapperDescriptorType,
    )
    classes = (*(owner.__mro__ if isinstance(owner, type) else ()), *type(owner).__mro__)
    if not isinstance(
        next((vars(kind)[name] for kind in classes if name in vars(kind)), None), kinds_of_method
    ):
        raise TypeError(f"{name} is no method here")
    return getattr(owner, name)


_MAKERS: dict[str, Callable[[Any, list[Any]], Any]] = {
    encoding.TUPLE: lambda kind, parts: (
        tuple.__new__(kind, parts) if hasattr(kind, "_make") else tuple(parts)
    ),
    encoding.FROZENSET: lambda _, parts: frozenset(parts),
    encoding.SLICE: lambda _, parts: slice(*parts),
    encoding.PARTIAL: lambda _, parts: _partial(*parts),
    encoding.METHOD: lambda _, parts: None,
}


def _partial(function: Any, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
    made = functools.partial(function)
    made.__setstate__((function, arguments, keywords, None))  # type: ignore[attr-defined]  # keeps the dict, which is filled later
    return made


def _is_same(value: Any, other: Any) -> bool:
    if value is other or type(value) is not type(other):
        return value is other
    if type(value) in SCALARS:
        return repr(value) == repr(other) if type(value) is float else bool(value == other)
    return (encoded := values.encode(value)) is not None and encoded == values.encode(other)


def _all_same(items: list[Any], others: list[Any]) -> bool:
    return len(items) == len(others) and all(map(_is_same, items, others))
