"""A restored loader gives the same batches as the original, or reports that it does not."""

import random

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

from gridagent.train.loaders import adapters, worker_rng
from gridagent.train.loaders.adapters import adapt
from gridagent.train.loaders.batch import Sample
from gridagent.train.state.packing import pack, unpack
from gridagent.train.state.rng import Rng
from support.marks import fewer_examples, first_in_ci

SIZE = 60


class Numbers(Dataset):
    def __init__(self, noise=None):
        self.noise, self.loaded = noise or (lambda: 0.0), 0

    def __len__(self):
        return SIZE

    def __getitem__(self, index):
        self.loaded += 1
        return torch.tensor(index + self.noise())


class Stream(IterableDataset):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return iter(torch.arange(SIZE) * (self.epoch + 1))


def augmented():
    return Numbers(lambda: random.random() + float(torch.rand(())))


def distributed(kind=DataLoader, **options):
    return kind(Numbers(), 2, sampler=DistributedSampler(Numbers(), 1, 0), **options)


KINDS = {
    "shuffled": lambda: DataLoader(Numbers(), 2, shuffle=True),
    "generator": lambda: DataLoader(Numbers(), 2, shuffle=True, generator=torch.Generator().manual_seed(1)),
    "distributed": distributed,
    "augmented": lambda: DataLoader(augmented(), 2, shuffle=True),
    "unbatched": lambda: DataLoader(Numbers(), None, shuffle=True),
    "stream": lambda: DataLoader(Stream(), 2),
    "stateful": lambda: distributed(StatefulDataLoader),
    "list": lambda: list(torch.arange(SIZE).view(-1, 2)),
}
WITH_WORKERS = {
    "augmented": lambda: DataLoader(augmented(), 2, shuffle=True, num_workers=2),
    "persistent": lambda: DataLoader(Numbers(), 2, shuffle=True, num_workers=2, persistent_workers=True),
    "both": lambda: DataLoader(augmented(), 2, shuffle=True, num_workers=2, persistent_workers=True),
}


def begin(loader, epoch):
    for part in (getattr(adapters.unwrapped(loader), name, None) for name in ("sampler", "dataset")):
        if hasattr(part, "set_epoch"):
            part.set_epoch(epoch)
    return iter(loader)


def moved(make, epoch, position):
    """Return the rest of the epoch and the next, as the first loader and as a restored one give them."""
    torch.manual_seed(1)
    first = adapt(make())
    for earlier in range(epoch):
        list(begin(first, earlier))
    batches = begin(first, epoch)
    for _ in range(position):
        next(batches)
        torch.rand(1)  # a step draws random numbers too
    tensors = []
    state, rng = unpack(pack(first.state_dict(), tensors), tensors), Rng.read({})
    wanted = [Sample(batch).digest for batch in (*batches, *begin(first, epoch + 1))]
    torch.manual_seed(2)
    second = adapt(make())
    next(begin(second, 0))  # its warm-up
    second.load_state_dict(state)
    batches = iter(second)
    rng.put_back()
    return wanted, [Sample(batch).digest for batch in (*batches, *begin(second, epoch + 1))], second


@pytest.mark.costly
@pytest.mark.parametrize("kind", KINDS)
@fewer_examples
@given(epoch=st.integers(0, 2), position=st.integers(1, SIZE // 2))
def test_a_loader_resumes_at_any_batch_of_any_epoch(kind, epoch, position):
    wanted, found, second = moved(KINDS[kind], epoch, position)
    assert found == wanted
    assert not getattr(second, "differs", "")


@pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning")
@pytest.mark.parametrize("kind", WITH_WORKERS)
@pytest.mark.parametrize(("epoch", "position"), first_in_ci((1, 25), (0, 3), (2, 30)))
def test_workers_draw_the_same_numbers(kind, epoch, position):
    worker_rng.install()
    wanted, found, second = moved(WITH_WORKERS[kind], epoch, position)
    assert (found, second.differs, second.unverified) == (wanted, "", "")


@pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning")
def test_batches_of_workers_are_skipped_when_reading_takes_too_long(monkeypatch):
    monkeypatch.setattr(adapters, "_REPLAY_S", 0.0)
    wanted, found, second = moved(lambda: distributed(num_workers=2), 1, 25)
    assert (found, second.differs) == (wanted, "")
    assert "22 batches were skipped without loading them" in second.unverified
    assert moved(WITH_WORKERS["augmented"], 1, 25)[2].differs


def test_skipped_batches_are_not_loaded():
    first, second = adapt(distributed()), adapt(distributed())
    batches = iter(first)
    for _ in range(28):
        next(batches)
    second.load_state_dict(first.state_dict())
    assert second.wrapped.dataset.loaded == 2 * 2
    next(batches)
    second.load_state_dict(first.state_dict())
    assert second.wrapped.dataset.loaded == 3 * 2, "a standby reads each batch once"


def test_a_dataset_with_its_own_generator_is_detected():
    wanted, found, second = moved(lambda: DataLoader(Numbers(random.Random(1).random), 2), 1, 5)
    assert found != wanted
    assert "skipping to batch 5 of the epoch gives a different batch" in second.differs


def test_a_state_from_before_sampler_epochs_were_kept_still_loads():
    first, second = distributed(StatefulDataLoader), adapt(distributed(StatefulDataLoader))
    batches = iter(first)
    next(batches)
    second.load_state_dict(first.state_dict())
    assert torch.equal(next(iter(second)), next(batches))


def test_an_exhausted_iteration_does_not_restart():
    first, second = adapt(distributed()), adapt(distributed())
    list(first)
    second.load_state_dict(first.state_dict())
    assert list(second) == []
    assert len(list(second)) == SIZE // 2
