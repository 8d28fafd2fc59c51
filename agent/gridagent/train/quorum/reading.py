"""Batches and random numbers that depend only on the rank and the step, not on the steps that it ran.

So a replacement needs nothing from a dead process, and a replay computes the same gradients.
"""

import hashlib
import random
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import IterableDataset

from gridagent.train.common import device
from gridagent.train.errors import SessionError

#: By loader: how often each pass over it was asked for a batch. Keys with a space: where epochs began.
Positions = dict[str, list[int]]


class Seeds:
    """Derives seeds from the random states that the script had when it created its session."""

    def __init__(self, generators: Mapping[str, torch.Generator]) -> None:
        states: list[tuple[Callable[[int], object], object]] = [(random.seed, random.getstate())]
        for generator in (torch.default_generator, *generators.values()):
            states.append((generator.manual_seed, generator.initial_seed()))
        if device.current():
            states.append((device.module().manual_seed_all, device.module().get_rng_state().tolist()))
        if (numpy := sys.modules.get("numpy")) is not None:
            states.append((lambda seed: numpy.random.seed(seed >> 32), numpy.random.bytes(16)))
        self._seeders = [(seed, hashlib.sha256(repr(state).encode()).digest()) for seed, state in states]

    def set(self, *place: object) -> None:
        """Seed all generators for this place in the run."""
        for seed, base in self._seeders:
            seed(int.from_bytes(hashlib.sha256(base + repr(place).encode()).digest()[:8]) >> 1)


class QuorumReader:
    """Reads the loaders, and passes over the batches of the steps that the job took without this rank."""

    def __init__(self, seeds: Seeds) -> None:
        self._seeds = seeds
        self._own: Positions = {}
        self.positions: Positions = {}  #: the job's, at the end of the last step

    def step_ended(self) -> None:
        self.positions = self.positions | {
            name: max(list(counts), self.positions.get(name, [])) for name, counts in self._own.items()
        }

    def first_epoch(self, own: int, loop: str = "session") -> int:
        """Return where the job began this loop. A replacement may have loaded a later checkpoint."""
        firsts = self._own.setdefault(key := f"{loop} epochs", [])
        known = self.positions.get(key, [])
        firsts.append(known[len(firsts)] if len(firsts) < len(known) else own)
        return firsts[-1]

    def _check_sampler(self, name: str, loader: Any) -> None:
        own = getattr(getattr(loader, "sampler", None), "epoch", None)
        if isinstance(own, int) and (first := self.first_epoch(own, f"{name} sampler")) != own:
            raise SessionError(
                f"this process begins `{name}` with epoch {own}, but the job began with epoch {first}:"
                " loop over session.epochs(n, start=...), or load the checkpoint that the job began with"
            )

    def batches(self, name: str, loader: Any) -> Iterator[Any]:
        """Make one pass. It ends early if the job has left it. Raises `SessionError`."""
        counts = self._own.setdefault(name, [])
        number = len(counts)
        if not number:
            self._check_sampler(name, loader)
        counts.append(0)
        self._seeds.set(name, number)
        iterator = iter(loader)
        while True:
            passes = self.positions.get(name, [])
            skips = number < len(passes) and counts[number] < passes[number]
            if not skips and number < len(passes) - 1:
                return
            self._seeds.set(name, number, counts[number])
            counts[number] += 1
            try:
                batch = _skip(iterator) if skips else next(iterator)
            except StopIteration:
                return
            if not skips:
                yield batch


def _skip(iterator: Any) -> object:
    """Advance by one batch, without loading it if only a sampler decides what follows."""
    has_no_workers = type(iterator).__name__ == "_SingleProcessDataLoaderIter"
    if has_no_workers and not isinstance(iterator._dataset, IterableDataset):
        return next(iterator._sampler_iter)
    return next(iterator)


def samples_in(batch: Any) -> int | None:
    """Return the length of the batch's first tensor or array."""
    if shape := getattr(batch, "shape", None):
        return int(shape[0])
    items = batch.values() if isinstance(batch, Mapping) else batch if isinstance(batch, list | tuple) else ()
    return next((count for count in map(samples_in, items) if count is not None), None)
