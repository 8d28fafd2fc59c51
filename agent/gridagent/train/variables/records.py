"""Questions about the records of `encoding.py`, from this process or another. Pure."""

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from gridagent.train.variables import encoding, kinds
from gridagent.train.variables.encoding import DELETED, NODE, STUCK, VIEW, Record
from gridagent.train.variables.scopes import LOOP

#: The name of the object that leads to all others, and of an attribute that stands for what an object holds.
ROOT, CONTENT = "", "(content)"
Records = Mapping[str, Record]


class Stuck(NamedTuple):
    """Something that cannot move."""

    name: str
    why: str
    loop: str = ""  #: the file and line of the running loop that reads it


def effective(start: Record | None, change: Record | None) -> Record | None:
    """Return an object's record, given that of the baseline and that of a snapshot."""
    if change is None:
        return start
    if change[0] or start is None:
        return change if change[0] else None
    tag, type_name, attributes, items, content = start
    attributes = {key: item for key, item in (attributes | change[2]).items() if not is_tagged(item, DELETED)}
    if change[3] is not None:
        is_partial = isinstance(items, dict) and isinstance(change[3], dict) and not change[4]
        items = items | change[3] if is_partial else change[3]
    elif change[4] is not None:
        content = change[4] if tag == kinds.ARRAY.tag else change[4][0]
    return [tag, type_name, attributes, items, content]


def is_tagged(encoded: Any, tag: str) -> bool:
    """Return whether an encoded value has this tag."""
    return type(encoded) in (tuple, list) and encoded[0] == tag


def tagged_values(record: Record) -> Iterator[tuple[Any, Any]]:
    """Yield each value that is no scalar, also in tuples, with the attribute that holds it or None."""
    tag, _, attributes, items, content = record
    todo = list(attributes.items())
    if items and not isinstance(items, str):
        todo += [(None, item) for item in ((*items, *items.values()) if isinstance(items, dict) else items)]
    if tag == kinds.ARRAY.tag and content[1] == VIEW:
        todo.append((None, content[2][0]))
    for key, encoded in todo:
        if type(encoded) in (tuple, list):
            yield key, encoded
            todo += [(key, part) for part in encoded[1 if encoded[0] == encoding.ID else 2 :]]


class Links:
    """Knows what the records of one baseline refer to. A large checkout has thousands that never change."""

    def __init__(self, start: Records) -> None:
        self._start = start
        self._known: dict[str, list[tuple[Any, Any]]] = {}

    def of(self, name: str, record: Record) -> list[tuple[Any, Any]]:
        """Return those of `tagged_values` that are another object, or cannot move."""
        is_unchanged = record is self._start.get(name)
        if is_unchanged and name in self._known:
            return self._known[name]
        found = [(key, encoded) for key, encoded in tagged_values(record) if encoded[0] in (NODE, STUCK)]
        if is_unchanged:
            self._known[name] = found
        return found


def reachable(
    start: Records, changes: Records, roots: Iterable[str] = (ROOT,), links: Links | None = None
) -> dict[str, Record]:
    """Return the effective records of the objects that `roots` lead to, nearest first."""
    links = links or Links({})
    found: dict[str, Record] = {}
    todo = deque(roots)
    while todo:
        if (name := todo.popleft()) not in found and (
            record := effective(start.get(name), changes.get(name))
        ):
            found[name] = record
            todo += [encoded[1] for _, encoded in links.of(name, record) if encoded[0] == NODE]
    return found


def stuck_in(records: Records, links: Links | None = None) -> list[Stuck]:
    """Return what cannot move, given the result of `reachable`."""
    links = links or Links({})
    found, loops = [], dict[str, str]()
    for name, record in records.items():
        for key, encoded in links.of(name, record):
            is_loop = record[0] == kinds.VALUES.tag and key is not None and key.startswith(LOOP)
            loop = (
                record[2][f"({key})"]
                if is_loop
                else loops.get(name, "")
                if name in loops and key and kinds.is_fixed(key)
                else ""
            )
            if encoded[0] == NODE and loop:
                loops[encoded[1]] = loop
            elif encoded[0] == STUCK:
                place = name if key is None or kinds.is_fixed(key) else encoding.part_name(name, key)
                found.append(Stuck(place, encoded[1], loop))
    return list(dict.fromkeys(found))
