"""Find the containers whose items have changed, among thousands that never change."""

from collections.abc import Collection, Hashable, Iterable
from dataclasses import dataclass
from itertools import chain, compress
from operator import is_, ne
from typing import Any, Generic, TypeVar

from gridagent.train.variables import interpreter

_Owner = TypeVar("_Owner", bound=Hashable)


@dataclass(slots=True)
class _Watched(Generic[_Owner]):
    owner: _Owner
    view: Collection[Any]
    seen: list[Any]
    counted: dict[Any, Any] | None  #: see `interpreter.counted_dict`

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
            [_Watched(owner, view, list(view), interpreter.counted_dict(view)) for owner, view in views]
        )

    def _watch(self, watched: list[_Watched[_Owner]]) -> None:
        self._watched = watched
        self._counted = [one for one in watched if one.counted is not None]
        dicts = [one.counted for one in watched if one.counted is not None]
        self._read_counts = interpreter.write_counters(dicts)
        #: So the next look compares all: another thread may have written meanwhile.
        self._counts = (-1,) * len(dicts)
        others = [one for one in watched if one.counted is None]
        self._views = [one.view for one in others]
        self._lengths = [len(one.seen) for one in others]
        self._items = [item for one in others for item in one.seen]

    def take_changed(self) -> list[_Owner]:
        """Return the owners of the containers that have changed, and stop watching those owners."""
        before, self._counts = self._counts, self._read_counts()
        written = () if self._counts == before else compress(self._counted, map(ne, before, self._counts))
        if (
            not any(map(_Watched.has_changed, written))
            and list(map(len, self._views)) == self._lengths
            and all(map(is_, chain.from_iterable(self._views), self._items))
        ):
            return []
        changed = dict.fromkeys(one.owner for one in self._watched if one.has_changed())
        self._watch([one for one in self._watched if one.owner not in changed])
        return list(changed)
