"""Follow the passes of a script over its `DataLoader`s, however it wraps their iterators.

A loader whose pass is open between two steps is registered, and a new process replays that pass. All other
loaders, such as an evaluation's, keep torch's own iterators.
"""

import os
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from torch.utils.data import DataLoader

from gridagent.train.loaders import worker_rng
from gridagent.train.loaders.adapters import END, ReplayedLoader
from gridagent.train.state.rng import Rng
from gridagent.train.variables.kinds import WORKERS_STARTED

_Open = Callable[[Any], Iterator[Any]]
#: The values of a loader's attribute `WORKERS_STARTED`.
_STARTED, _DRAWING = "started", "drawing"


class _Position(ReplayedLoader):
    """Where one pass is."""

    def __init__(self, loader: Any, open_pass: _Open) -> None:
        super().__init__(loader)
        self._open_pass = open_pass
        self.own: Any = None  #: torch's iterator

    def open(self, skipped: int) -> Iterator[Any]:
        self.own = own = self._open_pass(self.wrapped)
        return own

    def close(self) -> None:
        self.own = None
        super().close()


class Pass:
    """What the script gets in place of torch's iterator."""

    def __init__(self, position: _Position, thread: int, object_to: Callable[[str], None]) -> None:
        self.position = position
        self.is_left_out = False  #: a save has had a later pass over the same loader
        self._object_to = object_to
        self._thread = thread  #: that trains

    def __iter__(self) -> "Pass":
        return self

    def __next__(self) -> Any:
        if self.is_left_out:
            self._object_to("the script reads two passes over one DataLoader at the same time")
        if threading.get_ident() != self._thread:
            self._object_to("another thread reads a DataLoader ahead of the training")
        if (batch := self.position.fetch()) is END:
            raise StopIteration
        return batch

    def __len__(self) -> int:
        return len(self.position.wrapped)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self)["position"].own, name)

    def __del__(self) -> None:
        self.position.close()  # which ends its workers, as without gridagent


class LoaderWatch:
    """Stands in for `DataLoader.__iter__`. Create it in the training thread."""

    def __init__(self) -> None:
        self.is_on = True
        self.objection = ""  #: why a save would lack a place in the data
        self.doubt = ""  #: why this process may read other samples than the last one would have
        self._names: dict[int, str] | None = None  #: of the registered loaders, by id
        self._loaders: list[Any] = []  #: keeps those ids
        self._passes: list[weakref.ref[Pass]] = []  #: the oldest first
        self._inherited: weakref.WeakSet[Any] = weakref.WeakSet()  #: their workers began in another process
        self._pid = os.getpid()
        self._thread = threading.get_ident()

    def iterate(self, open_pass: _Open, loader: Any) -> Iterator[Any]:
        """Begin a pass."""
        if not self.is_on or os.getpid() != self._pid:
            return open_pass(loader)
        if self._names is not None and id(loader) not in self._names:
            return self._unregistered_pass(open_pass, loader)
        position = _Position(loader, open_pass)
        position.begin()
        opened = Pass(position, self._thread, self._object)
        self._passes = [*(one for one in self._passes if one() is not None), weakref.ref(opened)]
        if loader.persistent_workers:
            vars(loader)[WORKERS_STARTED] = _STARTED
        return opened

    def register(self) -> dict[str, ReplayedLoader]:
        """Register the loaders that have an open pass now, and return the passes by name."""
        loaders = {id(one.position.wrapped): one.position.wrapped for one in self._alive()}
        self._loaders = list(loaders.values())
        self._names = {number: f"loader{index or ''}" for index, number in enumerate(loaders)}
        return self.open_passes()

    def open_passes(self) -> dict[str, ReplayedLoader]:
        """Return the newest pass over each registered loader, if the script still holds it."""
        assert self._names is not None
        newest: dict[str, ReplayedLoader] = {}
        for one in reversed(self._alive()):
            name = self._names[id(one.position.wrapped)]
            one.is_left_out = one.is_left_out or name in newest
            if not one.is_left_out:
                newest[name] = one.position
        return {name: newest[name] for name in self._names.values() if name in newest}

    def _alive(self) -> list[Pass]:
        return [one for reference in self._passes if (one := reference()) is not None]

    def _object(self, why: str) -> None:
        self.objection = self.objection or why

    def _unregistered_pass(self, open_pass: _Open, loader: DataLoader[Any]) -> Iterator[Any]:
        """Persistent workers draw a seed only as they start. So the loader notes whether they have."""
        if not (loader.persistent_workers and loader.num_workers):
            return open_pass(loader)
        attributes = vars(loader)
        attributes.setdefault("_iterator", None)  # a loaded state has `WORKERS_STARTED` in its place
        if not attributes.get(WORKERS_STARTED):
            loader._iterator = None  # they have started in a warm-up, but not in the job
        elif loader._iterator is None:
            before = Rng.read({"loader": loader.generator} if loader.generator is not None else {})
            open_pass(loader)
            before.put_back()
            self._inherited.add(loader)
        opened = open_pass(loader)
        is_drawing = attributes.get(WORKERS_STARTED) == _DRAWING or bool(worker_rng.read(loader))
        attributes[WORKERS_STARTED] = _DRAWING if is_drawing else _STARTED
        if is_drawing and loader in self._inherited:
            self.doubt = "the persistent workers of a loader outside of the steps draw other random numbers"
        return opened
