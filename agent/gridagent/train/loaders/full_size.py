"""Let a job that is smaller than its full size read the batches of the full size.

The ranks of the full size read one batch each in every round of an epoch. Number those batches, round after
round. Of fewer ranks, rank r of R takes the batches r, r + R, r + 2R and so on. So the same samples meet in
the same batches, and an epoch is padded or cut in the same way.
"""

import copy
import itertools
import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from torch.utils.data import BatchSampler, DistributedSampler

from gridagent.train.loaders.parts import parts_of

#: The attribute of a batch sampler that holds its `_FullSize`.
_FULL_SIZE = "_gridagent_full_size"
#: Subclasses may compute anything from their rank. Lightning's wrapper is known not to.
_KNOWN_SAMPLERS = ("DistributedSampler", "DistributedSamplerWrapper")


class _ByStride:
    """torch's `BatchSampler` over a `DistributedSampler`, which deals out single samples."""

    def __init__(self, batch_sampler: Any) -> None:
        self.batch_sampler = batch_sampler
        self.replica: int = batch_sampler.sampler.rank
        self.replicas: int = batch_sampler.sampler.num_replicas
        self.batch_samples: int = batch_sampler.batch_size

    def _samples_of_replica(self, replicas: int) -> int:
        sampler = self.batch_sampler.sampler
        return _groups(len(sampler.dataset), replicas, drops_last=sampler.drop_last)

    def rounds(self, replicas: int) -> int:
        """Return how many batches each of so many replicas reads in an epoch."""
        batches = self.batch_sampler
        return _groups(self._samples_of_replica(replicas), batches.batch_size, drops_last=batches.drop_last)

    def batches(self, replicas: int, numbers: Iterable[int]) -> Iterator[list[int]]:
        """Yield these batches of an epoch with so many replicas."""
        whole = copy.copy(self.batch_sampler.sampler)
        whole.rank, whole.num_replicas = 0, 1
        whole.num_samples = whole.total_size = self._samples_of_replica(replicas) * replicas
        order = list(whole)
        round_samples = self.batch_sampler.batch_size * replicas
        for number in numbers:
            round_index, replica = divmod(number, replicas)
            first = round_index * round_samples
            yield order[first + replica : first + round_samples : replicas]


class _ByBatch:
    """Accelerate's `BatchSamplerShard`, which deals out whole batches."""

    def __init__(self, batch_sampler: Any) -> None:
        self.batch_sampler = batch_sampler
        self.replica: int = batch_sampler.process_index
        self.replicas: int = batch_sampler.num_processes
        self.batch_samples: int = batch_sampler.batch_sampler.batch_size

    def rounds(self, replicas: int) -> int:
        """Return how many batches each of so many replicas reads in an epoch."""
        whole = self.batch_sampler.batch_sampler
        return _groups(len(whole), replicas, drops_last=whole.drop_last)

    def batches(self, replicas: int, numbers: Iterable[int]) -> Iterator[list[int]]:
        """Yield these batches of an epoch with so many replicas. Its first samples fill up its last round."""
        whole = self.batch_sampler.batch_sampler
        order = list(itertools.chain.from_iterable(whole))
        for number in numbers:
            first = number * whole.batch_size
            yield [order[at % len(order)] for at in range(first, first + whole.batch_size)]


Sharding = _ByStride | _ByBatch


def _groups(count: int, size: int, *, drops_last: bool) -> int:
    return count // size if drops_last else math.ceil(count / size)


@dataclass(frozen=True)
class _FullSize:
    sharding: Sharding
    replicas: int

    @property
    def numbers(self) -> range:
        """The batches of this rank."""
        total = self.sharding.rounds(self.replicas) * self.replicas
        return range(self.sharding.replica, total, self.sharding.replicas)


def _iterate(sampler: Any) -> Iterator[list[int]]:
    full_size: _FullSize = vars(sampler)[_FULL_SIZE]
    return full_size.sharding.batches(full_size.replicas, full_size.numbers)


def _length(sampler: Any) -> int:
    return len(vars(sampler)[_FULL_SIZE].numbers)


def sharding_of(loaders: Iterable[Any]) -> Sharding | None:
    """Return how these loaders split the data among the ranks, if there is one way and it is known."""
    found = [sharding for _, part in parts_of(loaders) if (sharding := _sharding_by(part))]
    return found[0] if len(found) == 1 else None


def _sharding_by(part: Any) -> Sharding | None:
    if _FULL_SIZE in getattr(part, "__dict__", ()):
        sharding: Sharding = vars(part)[_FULL_SIZE].sharding
        return sharding
    if type(part) is BatchSampler and isinstance(part.sampler, DistributedSampler):
        return _ByStride(part) if type(part.sampler).__name__ in _KNOWN_SAMPLERS else None
    if type(part).__name__ == "BatchSamplerShard" and type(part.batch_sampler) is BatchSampler:
        return _ByBatch(part) if part.even_batches and not part.split_batches else None
    return None


def read_as(sharding: Sharding, replicas: int) -> None:
    """Make the sampler yield its share of the batches that so many replicas would read.

    Only its class changes, so whoever holds the sampler still sets its epoch and finds its generator.
    """
    sampler = sharding.batch_sampler
    if replicas != sharding.replicas and _FULL_SIZE not in vars(sampler):
        vars(sampler)[_FULL_SIZE] = _FullSize(sharding, replicas)
        methods = {"__iter__": _iterate, "__len__": _length}
        sampler.__class__ = type(type(sampler).__name__, (type(sampler),), methods)
