"""Find this process's object for each record of another's. Nothing is changed here."""

import contextlib
import sys
import types
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from gridagent.train.variables import arrays, encoding, kinds, values
from gridagent.train.variables.baseline import Baseline
from gridagent.train.variables.encoding import DIGEST, KEPT, LARGE, NODE, STUCK, VIEW, Record
from gridagent.train.variables.kinds import Surroundings
from gridagent.train.variables.records import ROOT, Records, is_tagged, tagged_values

ABSENT: Any = object()
_COMPOSITES = (encoding.TUPLE, encoding.PARTIAL, encoding.METHOD)
_ONLY_BY_STEADY_WAYS = (kinds.ARRAY.tag, kinds.GENERATOR.tag, kinds.ITERATOR.tag)


def by_start(theirs: Records, baseline: Baseline, own_changes: Records) -> dict[str, Any]:
    """Pair the objects that were in the same places after the two processes' first steps.

    A variable that the script assigns again and again may have named a row of its data, another one in each
    process. So a container or an array is paired only by a way that this process has not changed.
    The same holds for an iterator, which this process may have read to its end.
    """
    paired: dict[str, str] = {}
    used: set[str] = set()
    steady, changed = deque([(ROOT, ROOT)]), deque[tuple[str, str]]()
    while steady or changed:
        is_steady = bool(steady)
        name, own = (steady or changed).popleft()
        record, own_record = theirs.get(name), baseline.records[own]
        if record is None or name in paired or own in used or record[:2] != own_record[:2]:
            continue
        if not is_steady and (record[0] in _ONLY_BY_STEADY_WAYS or record[1].startswith("builtins:")):
            continue
        paired[name] = own
        used.add(own)
        change = own_changes.get(own) or ["", "", {}, None, None]
        for key, encoded in record[2].items():
            (changed if key in change[2] else steady).extend(_pairs(encoded, own_record[2].get(key)))
        for key, encoded, own_encoded in _same_items(record[3], own_record[3]):
            is_new = change[3] is not None and (
                not isinstance(change[3], dict) or change[4] or key in change[3]
            )
            (changed if is_new else steady).extend(_pairs(encoded, own_encoded))
    return {name: baseline.nodes[own].value for name, own in paired.items() if own in baseline.nodes}


def _same_items(theirs: Any, ours: Any) -> Iterator[tuple[Any, Any, Any]]:
    if isinstance(theirs, dict) and isinstance(ours, dict):
        yield from ((key, item, ours.get(key)) for key, item in theirs.items())
    elif isinstance(theirs, list) and isinstance(ours, list):
        yield from ((None, *pair) for pair in zip(theirs, ours, strict=False))


def _pairs(theirs: Any, ours: Any) -> Iterator[tuple[str, str]]:
    if type(theirs) in (tuple, list) and is_tagged(ours, theirs[0]):
        if theirs[0] == NODE:
            yield theirs[1], ours[1]
        for pair in zip(theirs[2:], ours[2:], strict=False) if theirs[0] in _COMPOSITES else ():
            yield from _pairs(*pair)


def parts_of(value: Any) -> tuple[Any, ...]:
    """Return what `Encoder` sees in a tuple, a partial or a method; nothing for any other value."""
    if issubclass(type(value), tuple):
        return tuple(tuple.__iter__(value))
    if type(value).__name__ == "partial":
        return value.func, value.args, value.keywords
    is_method = type(value).__module__ == "builtins" and hasattr(type(value), "__self__")
    if not is_method or value.__self__ is None or issubclass(type(value.__self__), types.ModuleType):
        return ()
    return value.__self__, getattr(value, "__func__", None)


class RecordMatcher:
    """Which records get an object that exists. The others get a new one, unless they are `unmakeable`.

    A new object is safer, since an existing one may be part of something that the walk does not follow.
    `stays` tells, by a record's name and the object in its place, whether that object must be used anyway.
    """

    def __init__(
        self,
        records: Records,
        known: Mapping[str, Any],
        large: Mapping[str, Any],
        around: Surroundings,
        stays: Callable[[str, Any], bool] = lambda _name, _candidate: False,
    ) -> None:
        self._records, self._around = records, around
        self._stays = stays
        self.objects = {
            name: known[name] for name in records if name in known and self._fits(name, known[name])
        }
        self.unmakeable: set[str] = set()
        self._tied: set[str] = set()
        for name, record in records.items():
            if (
                name not in self.objects
                and (found := _by_name(record)) is not None
                and self._fits(name, found)
            ):
                self.objects[name] = found
        self._judge(large)
        self._used = {id(value) for value in self.objects.values()}
        self._seen: set[tuple[str, int]] = set()
        self._todo: deque[tuple[str, Any, bool]] = deque([(ROOT, ABSENT, False)])
        while self._todo:
            self._visit(*self._todo.popleft())
        self._judge(large)

    def _judge(self, large: Mapping[str, Any]) -> None:
        """Find the records that need an existing object, themselves or for one that they hold."""
        holders: dict[str, list[str]] = {}
        self.unmakeable, self._tied = set(), set()
        for name, record in self._records.items():
            if name in self.objects:
                continue
            tags = set()
            for _, encoded in tagged_values(record):
                tags.add(encoded[0])
                holders.setdefault(encoded[1] if encoded[0] == NODE else ROOT, []).append(name)
            if kinds.BY_TAG[record[0]].is_tied:
                self._tied.add(name)
            if tags & {KEPT, STUCK} or _lacks_content(name, record, large):
                self.unmakeable.add(name)
        for names in (self.unmakeable, self._tied):
            todo = list(names)
            while todo:
                new = set(holders.get(todo.pop(), ())) - names
                names |= new
                todo += new

    def _fits(self, name: str, value: Any) -> bool:
        tag, type_name, _, _, content = self._records[name]
        if tag == kinds.FILE.tag and kinds.name_of(type(value)) == type_name and value.closed:
            return True  # this process has read it to its end
        kind = kinds.kind_of(value, self._around.stack)
        if not isinstance(kind, kinds.Kind) or (kind.tag, kind.type_name(value)) != (tag, type_name):
            return False
        return kind is not kinds.ARRAY or arrays.fits(value, arrays.Layout(*content[0]))

    def _visit(self, name: str, candidate: Any, is_fixed: bool) -> None:
        """`candidate` is what this process has in the place of a reference. `is_fixed`: it stays."""
        if name not in self._records:
            return
        own = self.objects.get(name, ABSENT)
        is_needed = name in self.unmakeable or name in self._tied or self._stays(name, candidate)
        is_wanted = is_fixed or (own is ABSENT and is_needed)
        is_free = id(candidate) not in self._used and id(candidate) not in self._around.registered.names
        if is_wanted and is_free and candidate is not ABSENT and self._fits(name, candidate):
            self._used.discard(id(own))
            self._used.add(id(candidate))
            self.objects[name] = own = candidate
        if own is not ABSENT and (name, id(own)) not in self._seen:
            self._seen.add((name, id(own)))
            self._descend(self._records[name], own)

    def _descend(self, record: Record, own: Any) -> None:
        kind = kinds.BY_TAG[record[0]]
        attributes = kind.attributes(own, self._around)
        for key, encoded in record[2].items():
            self._follow(encoded, attributes.get(key, ABSENT), kinds.is_fixed(key))
        if record[3] and not isinstance(record[3], str):
            items = kinds.copy_items(own)
            lookup = items if isinstance(items, dict) else dict(enumerate(items))
            for key, encoded in record[3].items() if isinstance(record[3], dict) else enumerate(record[3]):
                self._follow(encoded, lookup.get(key, ABSENT), False)

    def _follow(self, encoded: Any, candidate: Any, is_fixed: bool) -> None:
        if is_tagged(encoded, NODE):
            self._todo.append((encoded[1], candidate, is_fixed))
        elif type(encoded) in (tuple, list) and encoded[0] in _COMPOSITES:
            parts = parts_of(candidate)
            for index, part in enumerate(encoded[2:]):
                self._follow(part, parts[index] if index < len(parts) else ABSENT, is_fixed)


def _by_name(record: Record) -> Any:
    """Return a class or a module of the script, which no way through the objects needs to lead to."""
    with contextlib.suppress(LookupError, TypeError):
        if record[0] == kinds.CLASS.tag:
            return values.find(record[1])
        if record[0] in (kinds.GLOBALS.tag, kinds.IMPORT.tag):
            return vars(sys.modules[record[1]]) if record[0] == kinds.GLOBALS.tag else sys.modules[record[1]]
    return None


def _lacks_content(name: str, record: Record, large: Mapping[str, Any]) -> bool:
    if record[0] != kinds.ARRAY.tag:
        return isinstance(record[3], str)
    layout, how, _ = record[4]
    return how != VIEW and (how == DIGEST or layout[0] == "sharded" or (how == LARGE and name not in large))
