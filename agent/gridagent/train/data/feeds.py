"""Track the loaders that a script reads through `session.batches`, and resume them after a takeover.

The new process reopens its loaders on the received state. Whether that gives the same batch and random states
as reading on depends on the loader's own code: many draw a seed when opened, some only at the first fetch,
and a state_dict may be incomplete. So a warm spare rehearses it: it reads one batch, reopens the loader at
the position before, reads again, and compares.
"""

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

from gridagent import wire
from gridagent.train.collectives.group import GroupRegistry
from gridagent.train.loaders.adapters import ReplayedLoader, describe_position, unwrapped
from gridagent.train.loaders.batch import Opaque, Sample, contents
from gridagent.train.rank.inventory import (
    RankState,
    StateEntry,
    load_object,
    object_entries,
    received_tree,
    tree_entries,
)
from gridagent.train.rank.saved_objects import Fetched, Packed, Probe, SavedObject, packed, read_loaders
from gridagent.train.state.packing import PackError
from gridagent.train.state.rng import Rng, scramble

_END = object()


class Feed:
    """A loader that is being read, and its iterator."""

    def __init__(self, loader: Any) -> None:
        self.loader = loader
        self._iterator: Iterator[Any] = iter(loader)
        self._fetched: list[Any] = []  #: the next batch, if it was prefetched
        self.draws_late = False  #: opening the loader draws random numbers only at the first fetch
        self.left_at: int | None = None  #: the step in which its loader was opened again, if unread since

    def next(self) -> Any:
        """Return the next batch. Raises `StopIteration`."""
        batch = self._fetched.pop() if self._fetched else next(self._iterator, _END)
        if batch is _END:
            raise StopIteration
        return batch

    def reopen(self) -> None:
        """Create a new iterator from the loader's current state. This may draw random numbers."""
        self._iterator = iter(self.loader)
        self._fetched = [next(self._iterator, _END)] if self.draws_late else []


class Feeds:
    """All loaders that a script reads through `session.batches`."""

    def __init__(self, state: RankState, registry: GroupRegistry) -> None:
        self._state, self._registry = state, registry
        self._open: list[Feed] = []
        self._read: set[str] = set()  #: names of the registered loaders among them
        self.used = False
        self.unregistered_type = ""  #: type name of an unregistered loader that was read
        #: (code, text, fatal): what a rehearsal has found.
        self.rehearsal_blockers: list[tuple[str, str, bool]] = []
        self.known_to_differ: dict[str, None] = {}  #: why a new process would read other batches
        self.probes: dict[str, Probe] = {}
        self._step = 0
        self._unread: dict[Feed, str] = {}  #: stateful feeds that have given no batch in this step
        self._wanted: dict[str, Packed | None] = {}  #: requested probes: loader -> its state at the boundary
        self._communicates = ""

    def open(self, loader: Any) -> Feed:
        """Open a feed on `loader`."""
        self.used = True
        if name := self._name(loader):
            self._read.add(name)
            loader = self._state.loaders[name]
        else:
            self.unregistered_type = type(loader).__name__
        for older in self._open:
            if older.loader is loader and older.left_at is None:
                older.left_at = self._step
        self._open.append(Feed(loader))
        return self._open[-1]

    def note_read(self, names: Iterable[str]) -> None:
        """Note that the script's passes over these loaders are followed in another way."""
        self._read.update(names)
        self.used = bool(self._read)

    def _live(self) -> list[Feed]:
        """Leave out passes that `break` has ended: they stay open while saved variables hold them."""
        newest = {id(feed.loader): feed for feed in self._open}
        return [feed for feed in self._open if feed.left_at is None or feed is newest[id(feed.loader)]]

    def all_read(self) -> bool:
        """Return whether the script has read every registered loader through the session."""
        return self._read >= self._state.loaders.keys()

    def close(self, feed: Feed) -> None:
        """Close a feed that the script has finished reading."""
        self._open.remove(feed)
        if isinstance(feed.loader, ReplayedLoader) and all(f.loader is not feed.loader for f in self._open):
            feed.loader.close()

    def next(self, feed: Feed) -> Any:
        """Return the feed's next batch. Raises `StopIteration`."""
        if feed.left_at is not None and (name := self._name(feed.loader)) in self._stateful():
            if self._step - feed.left_at > 1:  # not `zip` of two passes, but one inside the other
                text = f"{name} is read by nested loops, and only one can resume: give each its own loader"
                self.known_to_differ[text] = None
            feed.left_at = None
        name, calls = self._unread.pop(feed, ""), self._registry.calls
        before = Rng.read(self._state.generators) if name else None
        batch = feed.next()
        if self._registry.calls != calls and isinstance(feed.loader, ReplayedLoader):
            self._communicates = self._name(feed.loader)
        if before and (digest := Sample(batch).digest):
            drew = not before.same(Rng.read(self._state.generators))
            fetched = Fetched(digest, before.pack() if drew else b"")
            if state := self._wanted.pop(name, None):
                trees = {key: tree for key, tree in self._state.trees.items() if isinstance(tree, dict)}
                small = {
                    key: packed(SavedObject.of(object_entries(key, tree))) for key, tree in trees.items()
                }
                self.probes[name] = Probe(self._step, state, fetched, small)
        return batch

    def step_ended(self, step: int) -> None:
        """Prepare to record the next batches, if probes are requested."""
        self._step = step
        if self._wanted:
            self._unread = {f: name for f in self._open if (name := self._name(f.loader)) in self._stateful()}
            rng = Rng.read(self._state.generators)
            try:
                self._wanted = dict(read_loaders({name: self._state.loaders[name] for name in self._wanted}))
            except Exception:  # from the loader's own code; the plan reports it
                self._wanted = {}
            rng.put_back()

    def request_probes(self, step: int) -> None:
        """Rebuild `probes` from the next batches. Call it at a boundary."""
        self._wanted = dict.fromkeys(self._name(feed.loader) for feed in self._open)
        self._wanted = {name: None for name in self._wanted if name in self._stateful()}
        self.step_ended(step)

    def position(self) -> str:
        """Return in words where the loaders are that the script reads. It never raises."""
        rng = Rng.read(self._state.generators)
        found = []
        for name in sorted(self._read):
            with contextlib.suppress(Exception):  # from the loader's own code
                found.append(describe_position(name, self._state.loaders[name]))
        rng.put_back()
        return "; ".join(filter(None, found))

    def replayed(self) -> dict[str, ReplayedLoader]:
        """Return the registered loaders that are resumed by skipping batches."""
        return {
            name: loader for name, loader in self._state.loaders.items() if isinstance(loader, ReplayedLoader)
        }

    def _stateful(self) -> set[str]:
        return self._read - self.replayed().keys()

    def follow(self, parts: dict[str, StateEntry]) -> None:
        """Skip to the positions in a rank's state ahead of time, to keep that out of the pause."""
        for name, loader in self.replayed().items():
            if not loader.differs:
                loader.load_state_dict(received_tree(name, parts))

    def check(self, positions: Mapping[str, Packed], probes: Mapping[str, Probe]) -> wire.Joined:
        """In a spare: skip to the positions, try the probes, and return what that has shown."""
        for name, loader in self.replayed().items():
            if name in positions:
                loader.load_state_dict(positions[name].value())
        found = self.findings()
        for feed in self._live():
            if (name := self._name(feed.loader)) not in self._stateful():
                continue
            if name not in probes:
                found.unverified.append(f"the batches of {name}: no batch from the rank to compare with")
            elif self._passes_probe(feed, probes[name]):
                found.verified.append(f"a batch of {name}")
            else:
                found.differs.append(
                    f"{name}, restored from its state_dict on a spare, gives a different batch than on the"
                    " rank: its state_dict must hold everything that determines its next batch, such as the"
                    " epoch"
                )
        scramble(self._state.generators)
        return found

    def findings(self) -> wire.Joined:
        """Return what skipping to the rank's positions has shown so far."""
        found = wire.Joined([], [], [])
        for name, loader in self.replayed().items():
            if loader.differs:
                found.differs.append(f"{name}: {loader.differs}")
            elif loader.unverified:
                found.unverified.append(f"{name}: {loader.unverified}")
            elif loader.compared:
                found.verified.append(f"a batch of {name}")
        return found

    def _passes_probe(self, feed: Feed, probe: Probe) -> bool:
        for name, tree in self._state.trees.items():
            if isinstance(tree, dict) and (sent := probe.trees.get(name)) and not sent.large:
                with contextlib.suppress(PackError):
                    load_object(name, tree, sent.data, [p.tensor() for p in sent.tensors if p], fill=True)
        feed.loader.load_state_dict(probe.state.value())
        feed.reopen()
        if probe.fetched.rng:
            replace(Rng.unpack(probe.fetched.rng), generators=self._state.generators).put_back()
        try:
            return Sample(feed.next()).digest == probe.fetched.digest
        except StopIteration:
            return False

    def reopen(self) -> None:
        """Reopen all feeds. Call it before restoring the random states, since it may draw from them."""
        for feed in self._live():
            feed.reopen()

    def blockers(self) -> list[tuple[str, str, bool]]:
        """Return (code, text, fatal) for what forbids a swap or breaks bit identity."""
        differing = [*self.known_to_differ, *self.findings().differs]
        found = [
            *self.rehearsal_blockers,
            *(("next-batch", text, False) for text in dict.fromkeys(differing)),
        ]
        if self._communicates:
            text = (
                f"{self._communicates} gets its batches by collectives, which a spare cannot replay: let each"
                " rank read its own (Accelerate and Trainer: dispatch_batches=False)"
            )
            found.append(("loader-communicates", text, True))
        if self.unregistered_type:
            text = (
                f"session.batches() reads an unregistered {self.unregistered_type}, so a new process would"
                " read different data: pass the same loader to Session and batches(), and transform its"
                " batches inside the loop or inside the loader"
            )
            found.append(("unregistered-loader", text, True))
        for name, loader in self._state.loaders.items():
            if name not in self._read and hasattr(loader, "__iter__"):
                text = (
                    f"{name} is registered but not read through session.batches(): if the script holds an"
                    " iterator over it, a new process continues at a different position"
                )
                found.append(("loader-beside", text, False))
        return found

    def rehearse(self) -> bool:
        """Check that each open loader continues identically when reopened, and set `rehearsal_blockers`.

        For a warm spare only: it invalidates loader positions and random states. Returns False if a loader
        was exhausted instead, in which case a step later may show more.
        """
        self.rehearsal_blockers = []
        conclusive = True
        for feed in self._live():
            if (name := self._name(feed.loader)) in self._stateful():
                try:
                    conclusive &= self._rehearse(name, feed)
                except Exception as error:  # from the loader's own code
                    text = f"{name} cannot be reopened: {type(error).__name__}: {error}"
                    self.rehearsal_blockers.append(("loader-reopened", text, True))
        return conclusive

    def rehearse_now(self) -> None:
        """Run `rehearse` when no further step follows: an exhausted loader is restarted."""
        if not self.rehearse():
            self.reopen()
            self.rehearse()

    def _rehearse(self, name: str, feed: Feed) -> bool:
        begin = _Rehearsal(name, feed.loader, self._state)
        try:
            has_batch = begin.read_next(feed)
            feed.draws_late = False
            if not begin.matches_after_reopen(feed):
                feed.draws_late = True
                if not begin.matches_after_reopen(feed):
                    self._note(name, "gives a different batch or draws different random numbers")
        except Opaque as error:
            self._note(name, f"gives batches that cannot be compared ({error})")
            return True
        return has_batch

    def _note(self, name: str, problem: str) -> None:
        text = (
            f"{name} {problem} when reopened from its own state_dict instead of read without interruption:"
            " later losses would differ. Its state_dict must hold everything that determines its next batch,"
            " and the batch must not depend on random numbers drawn when the loader is opened"
        )
        self.rehearsal_blockers.append(("loader-reopened", text, False))

    def _name(self, loader: Any) -> str:
        named = self._state.loaders.items()
        return next(
            (name for name, registered in named if registered is loader or unwrapped(registered) is loader),
            "",
        )


class _Rehearsal:
    """The start of a rehearsal: the state of a loader and of all generators, and the batch that followed."""

    def __init__(self, name: str, loader: Any, state: RankState) -> None:
        self._name = name
        self._generators = state.generators
        self._parts = {e.name: _copy(e) for e in tree_entries(name, "other", loader.state_dict())}
        self._rng = Rng.read(self._generators)
        self._batch: list[Any] = []
        self._after = self._rng

    def read_next(self, feed: Feed) -> bool:
        """Fetch the next batch; return False if the loader is exhausted. Raises `Opaque`."""
        self._batch, has_batch = self._fetch(feed)
        self._after = Rng.read(self._generators)
        return has_batch

    def matches_after_reopen(self, feed: Feed) -> bool:
        """Return whether the reopened loader gives the same batch and leaves the same random states."""
        scramble(self._generators)
        parts = {name: _copy(entry) for name, entry in self._parts.items()}
        feed.loader.load_state_dict(received_tree(self._name, parts))
        feed.reopen()
        self._rng.put_back()
        batch, _ = self._fetch(feed)
        return batch == self._batch and Rng.read(self._generators).same(self._after)

    def _fetch(self, feed: Feed) -> tuple[list[Any], bool]:
        try:
            return contents(feed.next()), True
        except StopIteration:
            return [], False


def _copy(entry: StateEntry) -> StateEntry:
    data = entry.data if isinstance(entry.data, bytes) else entry.data.clone()
    return StateEntry(entry.name, entry.category, data)
