"""Find the containers whose items have changed, among thousands that never change."""

from collections.abc import Collection, Hashable, Iterable
from dataclasses import dataclass
from itertools import chain
from operator import is_
from typing import Any, Generic, TypeVar

from gridagent.train.variables import interpreter

_Owner = TypeVar("_Owner", bound=Hashable)


@dataclass(slots=True)
class _Watched(Generic[_Owner]):
    owner: _Owner
    view: Collection[Any]  #: it also keeps the memory of `counter` alive
    seen: list[Any]
    counter: Any  #: see `interpreter.write_counter`

    def has_changed(self) -> bool:
        return len(self.view) != len(self.seen) or not all(map(is_, self.view, self.seen))


class ContainerWatch(Generic[_Owner]):
    """Compares containers with what they held at first, by the identity of their items.

    Most containers are the attributes of a model's modules. Where CPython counts the writes to a dict, only
    the dicts that were written to are compared, so that a deep model costs hardly more than a shallow one.

    Args:
        views: Pairs of an owner and one of its containers, or a live view of a dict.
    """

    def __init__(self, views: Iterable[tuple[_Owner, Collection[Any]]]) -> None:
        self._watch(
            [_Watched(owner, view, list(view), interpreter.write_counter(view)) for owner, view in views]
        )

    def _watch(self, watched: list[_Watched[_Owner]]) -> None:
        self._watched = watched
        self._counted = [one for one in watched if one.counter is not None]
        self._counters = [one.counter for one in self._counted]
        self._counts = b""  # so the next look compares all: another thread may have written meanwhile
        others = [one for one in watched if one.counter is None]
        self._views = [one.view for one in others]
        self._lengths = [len(one.seen) for one in others]
        self._items = [item for one in others for item in one.seen]

    def take_changed(self) -> list[_Owner]:
        """Return the owners of the containers that have changed, and stop watching those owners."""
        if not (any(map(_Watched.has_changed, self._written_dicts())) or self._have_others_changed()):
            return []
        changed = dict.fromkeys(one.owner for one in self._watched if one.has_changed())
        self._watch([one for one in self._watched if one.owner not in changed])
        return list(changed)

    def _written_dicts(self) -> list[_Watched[_Owner]]:
        before = self._counts
        self._counts = b"".join(self._counters)
        if self._counts == before:
            return []
        if not before:
            return self._counted
        counts = zip(self._counted, _numbers(before), _numbers(self._counts), strict=True)
        return [one for one, old, new in counts if old != new]

    def _have_others_changed(self) -> bool:
        if list(map(len, self._views)) != self._lengths:
            return True
        return not all(map(is_, chain.from_iterable(self._views), self._items))


def _numbers(counts: bytes) -> Iterable[int]:
    return memoryview(counts).cast("q")
