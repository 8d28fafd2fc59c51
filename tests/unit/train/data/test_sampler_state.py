"""A sampler whose order depends on its earlier passes is resumed at the right batch."""

import itertools
import random

import numpy as np
import pytest
import torch
from lightning.fabric.utilities.distributed import DistributedSamplerWrapper
from torch.utils.data import DataLoader

from gridagent.train.loaders.adapters import ReplayedLoader

SAMPLES = 80


class Own:
    def __init__(self, kind: str) -> None:
        self.kind = kind
        self.array, self.items, self.passes = np.arange(SAMPLES), list(range(SAMPLES)), 0
        self.numpy, self.legacy = np.random.default_rng(1), np.random.RandomState(1)
        self.python, self.torch = random.Random(1), torch.Generator().manual_seed(1)

    def __len__(self) -> int:
        return SAMPLES

    def __iter__(self):
        if self.kind in ("numpy", "legacy"):
            getattr(self, self.kind).shuffle(self.array)
            return iter(self.array)
        if self.kind == "python":
            self.python.shuffle(self.items)
            return iter(self.items)
        if self.kind == "torch":
            return (int(torch.randint(SAMPLES, (), generator=self.torch)) for _ in range(SAMPLES))
        self.passes += 1
        return iter(random.Random(self.passes).sample(self.items, SAMPLES))


@pytest.mark.parametrize("kind", ["numpy", "legacy", "python", "torch", "counter"])
@pytest.mark.parametrize("wrapper", ["none", "lightning"])
@pytest.mark.parametrize("batches", [1, 25])
def test_a_new_process_reads_on_and_has_the_same_next_pass(kind, wrapper, batches) -> None:
    def make() -> ReplayedLoader:
        sampler = DistributedSamplerWrapper(Own(kind), 1, 0) if wrapper == "lightning" else Own(kind)
        return ReplayedLoader(DataLoader(range(SAMPLES), 2, sampler=sampler, collate_fn=list))

    old, new = make(), make()
    assert list(old) != list(old)
    reading = iter(old)
    list(itertools.islice(reading, batches))
    new.load_state_dict(old.state_dict())
    assert (new.differs, new.compared) == ("", True)
    assert list(new) == list(reading)
    assert list(new) == list(old)
