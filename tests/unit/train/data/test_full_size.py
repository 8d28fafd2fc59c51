"""Fewer ranks read exactly the batches of the full size, by torch's samplers and by Accelerate's."""

import itertools

import pytest
from accelerate.data_loader import BatchSamplerShard
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from gridagent.train.data.resizing import Resizing
from gridagent.train.loaders.adapters import ReplayedLoader
from gridagent.wire.sizes import FIRST_BATCH

QUICK = settings(max_examples=60, derandomize=True, deadline=None)
CASES = st.fixed_dictionaries(
    {
        "kind": st.sampled_from(["torch", "torch, cut", "accelerate"]),
        "samples": st.integers(1, 90),
        "batch": st.integers(1, 4),
        "drops": st.booleans(),
    }
)


def loader_of(rank: int, ranks: int, kind: str, samples: int, batch: int, *, drops: bool) -> DataLoader:
    data = range(samples)
    if kind == "accelerate":
        order = BatchSampler([7 * at % 97 % samples for at in data], batch, drops)
        return DataLoader(data, batch_sampler=BatchSamplerShard(order, ranks, rank), collate_fn=list)
    sampler = DistributedSampler(data, ranks, rank, drop_last=kind != "torch")
    sampler.set_epoch(3)
    return DataLoader(data, batch, sampler=sampler, drop_last=drops, collate_fn=list)


def at_size(patch: pytest.MonkeyPatch, ranks: int, full: int) -> Resizing:
    for name, value in {
        "GRIDAGENT_MAX_RESTARTS": 1,
        "GRIDAGENT_NNODES": f"1:{full}",
        "WORLD_SIZE": ranks,
    }.items():
        patch.setenv(name, str(value))
    return Resizing()


def steps_of(loaders: list, batches: int) -> list[list[list[int]]]:
    read = [list(loader) for loader in loaders]
    assert [len(loader) for loader in loaders] == [len(read[0])] * len(loaders) == list(map(len, read))
    starts = range(0, len(read[0]), batches)
    return [sorted(batch for own in read for batch in own[at : at + batches]) for at in starts]


@QUICK
@given(CASES, st.integers(2, 8), st.integers(1, 4), st.data())
def test_every_size_that_is_offered_has_the_steps_of_the_full_size(case, full, accumulation, data) -> None:
    expected = steps_of([loader_of(rank, full, **case) for rank in range(full)], accumulation)
    assume(expected)
    offered = [
        n
        for n in range(1, full + 1)
        if not full * accumulation % n and not full * len(loader_of(0, full, **case)) % n
    ]
    ranks = data.draw(st.sampled_from(offered))
    with pytest.MonkeyPatch.context() as patch:
        loaders = [loader_of(rank, ranks, **case) for rank in range(ranks)]
        for loader in loaders:
            resizing = at_size(patch, ranks, full)
            resizing.adopt_loaders([loader])
        assert steps_of(loaders, resizing.accumulation(accumulation)) == expected


@QUICK
@given(CASES, st.sampled_from([(4, 2), (2, 4), (4, 1), (1, 2)]), st.integers(0, 20))
def test_a_position_leads_to_the_next_step_at_another_size(case, sizes, step) -> None:
    def opened(patch: pytest.MonkeyPatch, rank: int, ranks: int) -> ReplayedLoader:
        loader = loader_of(rank, ranks, **case)
        at_size(patch, ranks, 4).adopt_loaders([loader])
        return ReplayedLoader(loader)

    expected = steps_of([loader_of(rank, 4, **case) for rank in range(4)], 1)
    assume(step < len(expected))
    before, after = sizes
    with pytest.MonkeyPatch.context() as patch:
        old = opened(patch, 0, before)
        batches = iter(old)
        for _ in range(step * 4 // before):
            next(batches)
        read = []
        for rank in range(after):
            new = opened(patch, rank, after)
            new.load_state_dict(old.state_dict())
            assert (new.differs, new.unverified) == ("", "")
            read += new
        assert sorted(read) == sorted(batch for one in expected[step:] for batch in one)


def test_a_sampler_of_the_scripts_own_is_left_alone(monkeypatch) -> None:
    class Own(DistributedSampler):
        pass

    loader = DataLoader(range(16), 2, sampler=Own(range(16), 2, 0))
    resizing = at_size(monkeypatch, 2, 4)
    resizing.adopt_loaders([loader])
    assert type(loader.batch_sampler) is BatchSampler
    assert resizing.accumulation(3) == 3


@pytest.mark.parametrize(("batch", "asked"), [(2, 3), (2, 6), (4, 3)])
def test_a_script_that_follows_its_size_by_itself_is_not_scaled_twice(monkeypatch, batch, asked) -> None:
    """On four ranks, it has asked for three batches of two samples."""
    case = {"kind": "torch", "samples": 96, "drops": False}
    at_size(monkeypatch, 4, 4)
    loaders = [loader_of(rank, 4, batch=2, **case) for rank in range(4)]
    second_step = steps_of(loaders, 3)[1]
    old = ReplayedLoader(loaders[0])
    list(itertools.islice(old, 3))
    monkeypatch.setenv(FIRST_BATCH, '{"run": 0, "ranks": 4, "samples": 2, "accumulation": 3}')
    read = []
    for rank in range(2):
        resizing = at_size(monkeypatch, 2, 4)
        loader = loader_of(rank, 2, batch=batch, **case)
        resizing.adopt_loaders([loader])
        new = ReplayedLoader(loader)
        new.load_state_dict(old.state_dict())
        read += itertools.islice(new, resizing.accumulation(asked))
    assert sorted(itertools.chain(*read)) == sorted(itertools.chain(*second_step))
    assert Resizing(run=1).accumulation(5) == 10
