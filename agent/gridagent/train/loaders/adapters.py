"""Make data loaders resumable: complete a loader's own `state_dict`, or supply one if it has none.

A stock `DataLoader` is resumed by replay: its state is the random states and sampler epochs with which the
iteration began, and the number of batches since. The last batch's digest shows whether the replay was exact.
"""

import contextlib
import itertools
import math
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from fractions import Fraction
from typing import Any

import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from gridagent.runner.options import read_sizes
from gridagent.train.common.costs import GUARD_TIME
from gridagent.train.loaders import sampler_state, worker_rng
from gridagent.train.loaders.batch import Sample
from gridagent.train.loaders.full_size import sharding_of
from gridagent.train.loaders.known_settings import PASSES, KnownSettings, epochs_in, generators_in
from gridagent.train.loaders.parts import parts_of
from gridagent.train.state.rng import Rng

_COUNTERS_MAX = 4
#: Up to this many batches are read rather than jumped over.
_NEAR_BATCHES = 16
#: Workers' random states depend on every sample that they loaded, so their batches are read while that
#: takes less than this.
_REPLAY_S = 20.0
#: What `ReplayedLoader.fetch` returns after the last batch.
END = object()
#: In place of the digest of a position that was taken at another size.
_NOT_COMPARED = "of another size"
#: In the state of a job with a range of sizes: the samples in one batch of all ranks together.
_ROUND_SAMPLES = "round_samples"
#: The counts that depend on that.
_BATCH_COUNTS = ("batches", "left_out", "fetched")


def is_loader(name: str, value: Any) -> bool:
    """Return whether a registered object is a data loader. A stateless iterator cannot be reopened."""
    stateful = hasattr(value, "state_dict") and hasattr(value, "load_state_dict")
    if name == "loader":
        is_once = isinstance(value, Iterator) and not isinstance(value, Sized)  # DeepSpeed's starts anew
        return stateful or (isinstance(value, Iterable) and not (is_once or isinstance(value, Mapping | str)))
    return isinstance(value, DataLoader) or (stateful and hasattr(value, "__iter__"))


def adapt(loader: Any) -> Any:
    """Return `loader`, or a wrapper whose `state_dict` holds all that decides its next batch."""
    if isinstance(loader, ReplayedLoader | LoaderWithEpochs):
        return loader
    if hasattr(loader, "base_dataloader"):
        return PreparedLoader(loader)  # its own state_dict is a batch ahead, and lacks the epoch
    if not hasattr(loader, "state_dict"):
        return ReplayedLoader(loader)
    return LoaderWithEpochs(loader) if _epochs([loader]) else loader


def unwrapped(loader: Any) -> Any:
    """Return the object that the script registered."""
    return loader.wrapped if isinstance(loader, ReplayedLoader | LoaderWithEpochs) else loader


def _epochs(roots: Iterable[Any]) -> dict[str, int]:
    return epochs_in(parts_of(roots))


def _set_epochs(roots: Iterable[Any], epochs: dict[str, int]) -> None:
    for path, part in parts_of(roots):
        if path in epochs and PASSES in getattr(part, "__dict__", ()):
            vars(part)[PASSES] = epochs[path]
        elif path in epochs:
            part.set_epoch(epochs[path])


def describe_position(name: str, loader: Any) -> str:
    """Return how far an adapted loader has been read, for a person who looks for a batch."""
    state = loader.state_dict()
    if isinstance(loader, ReplayedLoader):
        if state["batches"] < 0:
            return f"{name} had given the last batch of a pass"
        epochs = [f"epoch {epoch}" for epoch in state["now"].get("epochs", {}).values()]
        batches = state["batches"] + state.get("left_out", 0)
        return f"{name} had given {batches} batches of {next(iter(epochs), 'its pass')}"
    own = state["loader"] if isinstance(loader, LoaderWithEpochs) else state
    counters = [f"{key}={value}" for key, value in own.items() if type(value) is int]
    return f"{name} was at {', '.join(counters[:_COUNTERS_MAX])}"[:200] if counters else ""


def copy_epochs(source: Any, loader: Any) -> None:
    """Call `set_epoch` on the parts of `loader` as it was last called on those of `source`."""
    _set_epochs([unwrapped(loader)], _epochs([unwrapped(source)]))


def reads_same_shard(own: Any, other: Any, world_size: int) -> bool:
    """Return whether two loaders are one, or their samplers pick the same rank's part."""
    own, other = unwrapped(own), unwrapped(other)
    ours, theirs = (
        {
            p.rank
            for _, p in parts_of([root])
            if isinstance(p, DistributedSampler) and p.num_replicas == world_size
        }
        for root in (own, other)
    )
    return own is other or bool(ours & theirs)


def generators_of(roots: Iterable[Any]) -> dict[str, torch.Generator]:
    """Return the generators of these loaders and of their samplers, by path."""
    return generators_in(parts_of(roots))


def with_samplers(settings: dict[str, Any], samplers: dict[str, bytes]) -> dict[str, Any]:
    """Add values of `sampler_state` to a `LoaderSettings` state. Most loaders have none."""
    return {**settings, "samplers": samplers} if samplers else settings


class LoaderWithEpochs:
    """A loader with a `state_dict` of its own, which omits what `sampler.set_epoch` has set."""

    def __init__(self, loader: Any) -> None:
        self.wrapped = loader

    def __iter__(self) -> Iterator[Any]:
        return iter(self.wrapped)

    def state_dict(self) -> dict[str, Any]:
        return {"loader": self.wrapped.state_dict(), "sampler_epochs": _epochs([self.wrapped])}

    def load_state_dict(self, state: Any) -> None:
        if isinstance(state, dict) and "sampler_epochs" in state:  # older checkpoints have none
            _set_epochs([self.wrapped], state["sampler_epochs"])
            state = state["loader"]
        self.wrapped.load_state_dict(state)


class LoaderSettings:
    """The sampler epochs and generators of loaders that are not being read, such as those of evaluations."""

    def __init__(self, loaders: list[Any]) -> None:
        self._loaders = loaders
        self._known = KnownSettings()

    def state_dict(self) -> dict[str, Any]:
        return self._known.read(self._loaders)

    def load_state_dict(self, settings: dict[str, Any]) -> None:
        _set_epochs(self._loaders, settings["epochs"])
        sampler_state.put_back(self._loaders, settings.get("samplers", {}))
        for path, generator in generators_of(self._loaders).items():
            if state := settings["generators"].get(path):
                generator.set_state(torch.frombuffer(bytearray(state), dtype=torch.uint8))


class ReplayedLoader:
    """Any re-iterable without a `state_dict`, resumed by opening it as it was opened and skipping ahead.

    After `load_state_dict` the next `iter()` continues the restored iteration. `differs` then says whether
    the replay led to another batch, and `unverified` what the comparison could not show.
    """

    def __init__(self, loader: Any) -> None:
        self.wrapped = loader
        self.differs = ""
        self.unverified = ""
        self.compared = False
        self.count_factor = Fraction(1)  #: by which `at_this_size` has last multiplied counts of batches
        self.last: Any = None  #: the most recent batch
        self._iterator: Iterator[Any] | None = None
        self._restored = False
        self._known = KnownSettings()
        #: Replaced as a whole, so that another thread can read it.
        self._position: dict[str, Any] = {"batches": -1}
        self._ranks = int(os.environ["WORLD_SIZE"]) if read_sizes(os.environ) else 0

    # What subclasses adapt.

    def roots(self) -> list[Any]:
        """Return the loaders whose samplers and generators decide the order."""
        return [self.wrapped]

    def open(self, skipped: int) -> Iterator[Any]:
        """Return a new iterator, of which `skipped` batches are left out by the sampler."""
        return iter(self.wrapped)

    def close(self) -> None:
        """End the iteration."""
        self._iterator, self._restored, self._position = None, False, {"batches": -1}
        self._known = KnownSettings()  # the script may let go of this loader's data

    # Iteration.

    def __iter__(self) -> Iterator[Any]:
        if not self._restored:
            self.begin()
        self._restored = False
        return self._batches()

    def _batches(self) -> Iterator[Any]:
        while (batch := self.fetch()) is not END:
            yield batch

    def begin(self) -> None:
        """Start a new iteration."""
        self.close()
        reused = [getattr(part, "_iterator", None) is not None for part in self._torch_loaders()]
        opened = {**self._settings(), "rng": Rng.read({}).pack(), "reused_workers": reused}
        with sampler_state.noting_changes(self.roots()) as changed:
            self._iterator = self.open(0)
        self._position = {"batches": 0, "opened": with_samplers(opened, changed), "draws": {}}

    def fetch(self) -> Any:
        """Return the next batch, or `END`."""
        if self._iterator is None:
            return END
        began_s = GUARD_TIME.now_s()
        position, before = self._position, Rng.read({})
        GUARD_TIME.count_since(began_s)
        count = position["batches"]
        if first := position.get("first"):
            batch = next(self._iterator, END)
        else:
            settings = self._settings()
            with sampler_state.noting_changes(self.roots()) as changed:
                batch = next(self._iterator, END)
            first = with_samplers(settings, changed)
            if any(workers := [worker_rng.read(part) for part in self._torch_loaders()]):
                first["workers"] = workers
        if batch is END:
            self.close()
            self._position = {"batches": -1, "exhausted": True}
            return batch
        began_s = GUARD_TIME.now_s()
        # The first fetch may draw the order. The last two decide a batch that a loader has read ahead.
        draws = {index: rng for index, rng in position["draws"].items() if index in (0, count - 1)}
        if not before.same(Rng.read({})):
            draws[count] = before.pack()
        updates = {"batches": count + 1, "first": first, "draws": draws, "digest": Sample(batch)}
        self._position = {**position, **updates}
        self.last = batch
        GUARD_TIME.count_since(began_s)
        return batch

    # State.

    def state_dict(self) -> dict[str, Any]:
        """Return the position. Safe in any thread."""
        position = self._position
        digest = position["digest"].digest if position["batches"] > 0 else ""
        now = self._known.read(roots := self.roots())
        opened, first = position.get("opened", {}), position.get("first", {})
        if paths := [*opened.get("samplers", ()), *first.get("samplers", ())]:
            now = with_samplers(now, sampler_state.read_small(roots, paths))
        return {**position, **(self._size() if self._ranks else {}), "digest": digest, "now": now}

    @property
    def follows_size(self) -> bool:
        """Whether any rank's position is every rank's, also in a job of another size."""
        return bool(self._size())

    def _size(self) -> dict[str, int]:
        sharding = sharding_of(self.roots()) if self._ranks else None
        if sharding is None:
            return {}
        return {"ranks": self._ranks, _ROUND_SAMPLES: self._ranks * sharding.batch_samples}

    def at_this_size(self, state: dict[str, Any]) -> dict[str, Any]:
        """Return the position at which the job, with its present ranks, has read as much as in `state`."""
        size = self._size()
        if not size or state.get("ranks", self._ranks) == self._ranks:
            return state
        factor = self.count_factor = Fraction(state[_ROUND_SAMPLES], size[_ROUND_SAMPLES])
        counts = {key: int(state[key] * factor) for key in _BATCH_COUNTS if state.get(key, 0) > 0}
        # Only the first fetch may draw the order. The last batch was another one than this rank's will be.
        draws = {index: rng for index, rng in state.get("draws", {}).items() if index == 0}
        # Within a pass, a sampler draws from its generator at other moments. The replay makes up for that.
        now = {**state["now"], "generators": {}} if state["batches"] > 0 else state["now"]
        return {**state, **counts, **size, "draws": draws, "digest": _NOT_COMPARED, "now": now}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Skip to the position. Changes the global random states."""
        state = self.at_this_size(state)
        self.differs = ""
        if state["batches"] < 0:
            self.close()
            self._position = {"batches": -1, **({"exhausted": True} if "exhausted" in state else {})}
        else:
            self._seek(state)
        self._apply(state["now"])
        self._restored = self._iterator is not None or "exhausted" in state

    def _seek(self, state: dict[str, Any]) -> None:
        wanted, is_resized = state["batches"], state["digest"] == _NOT_COMPARED
        digest = "" if is_resized else state["digest"]
        workers = max((part.num_workers for part in self._torch_loaders()), default=0)
        jump = (wanted - 2) // max(workers, 1) * max(workers, 1) if self._can_jump() else 0
        jump = jump if jump > _NEAR_BATCHES else 0
        here = self._position
        ahead = wanted - here["batches"]
        same_order = all(here.get(key) == state.get(key) for key in ("opened", "first"))
        tries: list[Callable[[], bool]] = []
        if same_order and ahead >= 0 and (ahead <= _NEAR_BATCHES or workers or not jump):
            tries.append(lambda: self._advance(state, math.inf))
        if jump and not workers:
            tries.append(lambda: self._replay(state, jump, math.inf))
        tries.append(lambda: self._replay(state, 0, time.monotonic() + _REPLAY_S if jump else math.inf))
        if jump and workers:
            tries.append(lambda: self._replay(state, jump, math.inf))
        if not any(done() and digest in ("", self.state_dict()["digest"]) for done in tries):
            self.differs = (
                f"skipping to batch {wanted} of the epoch gives a different batch than the rank had: the"
                " dataset, sampler or collate function keeps its own state, or draws random numbers that"
                " cannot be replayed. Seed each sample by its index and epoch, or use a loader with a"
                " state_dict"
            )
        self.compared = bool(digest)
        if wanted and not (digest or is_resized):
            self.unverified = "its batches hold objects that cannot be compared"
        if self._iterator is not None:
            self._position = {**self._position, "draws": state["draws"]}

    def _replay(self, state: dict[str, Any], jump: int, until_s: float) -> bool:
        self.close()
        opened = state["opened"]
        for part, reused in zip(self._torch_loaders(), opened["reused_workers"], strict=True):
            if not reused and part.persistent_workers:
                part._iterator = None  # new workers draw a seed, and old ones do not
            elif reused and part._iterator is None:
                iter(part)
        for part, states in zip(
            self._torch_loaders(), state.get("first", {}).get("workers", ()), strict=False
        ):
            worker_rng.give(part, states)
        self._apply(opened)
        _restore_rng(opened["rng"])
        with self._skipping(jump):
            self._iterator = self.open(jump)
            self._position = {"batches": 0, "opened": opened, "draws": {}}
            if not state["batches"]:
                return True
            self._apply(state["first"])
            if not self._advance({**state, "batches": 1}, until_s):
                return False
        self._position = {**self._position, "batches": jump + 1}
        jumped_workers = jump and any(part.num_workers for part in self._torch_loaders())
        self.unverified = (
            f"{jump} batches were skipped without loading them, so random numbers that workers draw for"
            " only a few samples may differ"
            if jumped_workers
            else ""
        )
        return self._advance(state, until_s)

    def _advance(self, state: dict[str, Any], until_s: float) -> bool:
        while (count := self._position["batches"]) < state["batches"]:
            if count in state["draws"]:
                _restore_rng(state["draws"][count])
            if time.monotonic() > until_s or self.fetch() is END:
                return False
        return True

    def _torch_loaders(self) -> list[Any]:
        return [part for _, part in parts_of(self.roots()) if issubclass(type(part), DataLoader)]

    def _can_jump(self) -> bool:
        loaders = self._torch_loaders()
        return len(loaders) == 1 and all(
            part.batch_sampler is not None
            and not (part.persistent_workers or hasattr(part, "state_dict"))
            and not isinstance(part.dataset, IterableDataset)
            for part in loaders
        )

    @contextlib.contextmanager
    def _skipping(self, count: int) -> Iterator[None]:
        """Temporarily make new iterators leave out the first `count` batches' indices."""
        if not count:
            yield
            return
        attributes = vars(self._torch_loaders()[0])  # DataLoader refuses to have its sampler set
        sampler = attributes["batch_sampler"]
        attributes["batch_sampler"] = _Skipping(sampler, count)
        try:
            yield
        finally:
            attributes["batch_sampler"] = sampler

    def _settings(self) -> dict[str, Any]:
        return self._known.read(self.roots())

    def _apply(self, settings: dict[str, Any]) -> None:
        LoaderSettings(self.roots()).load_state_dict(settings)


class PreparedLoader(ReplayedLoader):
    """What `Accelerator.prepare` makes of a DataLoader."""

    def __init__(self, loader: Any) -> None:
        super().__init__(loader)
        #: Saved because the Accelerate adapter routes the script's own `for` loop through the session.
        self._iterate = type(loader).__iter__

    def begin(self) -> None:
        # Its first fetch would broadcast rank 0's generator, which a spare cannot repeat alone.
        if types := getattr(self.wrapped, "rng_types", None):
            from accelerate.utils import synchronize_rng_states

            synchronize_rng_states(types, self.wrapped.synchronized_generator)
        super().begin()

    def open(self, skipped: int) -> Iterator[Any]:
        if not hasattr(self.wrapped, "base_dataloader"):  # a custom Trainer may return any loader
            return super().open(skipped)
        return _without_rng_sync(self.wrapped, self._iterate(self.wrapped))

    def close(self) -> None:
        if self._iterator is not None and hasattr(self.wrapped, "base_dataloader"):
            with contextlib.suppress(ValueError):  # Accelerate 1.0, if it has ended by itself
                self.wrapped.end()
        super().close()


def _without_rng_sync(loader: Any, batches: Iterator[Any]) -> Iterator[Any]:
    """Yield the `batches` of a prepared loader, without the broadcast before the first."""
    types, loader.rng_types = vars(loader).get("rng_types"), None
    try:
        first = list(itertools.islice(batches, 1))
    finally:
        loader.rng_types = types
    yield from itertools.chain(first, batches)


class _Skipping:
    """A batch sampler without its first batches."""

    def __init__(self, sampler: Any, count: int) -> None:
        self._sampler, self._count = sampler, count

    def __iter__(self) -> Iterator[Any]:
        return itertools.islice(self._sampler, self._count, None)

    def __len__(self) -> int:
        return len(self._sampler)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sampler, name)


def _restore_rng(packed: bytes) -> None:
    Rng.unpack(packed).put_back()
