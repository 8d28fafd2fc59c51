"""Ranks store what they have in common once, and get all of it back."""

import io
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from gridagent import wire
from gridagent.train.collectives.inner import inner_group
from gridagent.train.rank.inventory import StateEntry, StateError, digests
from gridagent.train.replication import snapshots
from gridagent.train.transport import splitting
from gridagent.train.transport.host_copy import HostCopy, TornError, on_host

SECRET = b"s" * 32


def state(rank, *, model=0, moments=0, tensors=7):
    def tensor(seed, at):
        return torch.randn(1 + 997 * at**2, generator=torch.Generator().manual_seed(100 * seed + at))

    return [
        *(StateEntry(f"model/{at}", "parameters", tensor(model, at)) for at in range(tensors)),
        *(StateEntry(f"adam/{at}/m", "optimizer", tensor(50 + moments, at)) for at in range(tensors)),
        StateEntry("model/mean", "buffers", torch.zeros(3)),
        StateEntry("loader", "other", bytes([rank])),
    ]


def splits_of(states):
    checksums = dict(enumerate(map(splitting.checksums, states)))
    return [splitting.split(entries, rank, checksums) for rank, entries in enumerate(states)]


def stored(rank, entries, split):
    file, taken = io.BytesIO(), wire.Snapshot("ab" * 8, rank, 0, 5)
    snapshots.write(file, taken, [one for one in entries if one.name not in split.elsewhere], split=split)
    return snapshots.read(io.BytesIO(file.getvalue()), taken)


def put_together(parts, secrets):
    store, ended = dist.HashStore(), threading.Barrier(len(parts))

    def run(rank):
        world = inner_group(store, rank, len(parts), timedelta(seconds=60))
        try:
            return splitting.put_together(*parts[rank], world, secrets[rank], 60)
        finally:
            ended.wait()

    with ThreadPoolExecutor(len(parts)) as pool:
        return list(pool.map(run, range(len(parts))))


@pytest.mark.parametrize("seed", range(20))
def test_each_shared_tensor_is_stored_once_for_16_ranks_and_all_else_by_its_rank(seed):
    chance = random.Random(seed)
    kinds = [(chance.randrange(2), chance.randrange(3)) for _ in range(chance.randint(1, 40))]
    states = [state(rank, model=kind[0], moments=kind[1], tensors=4) for rank, kind in enumerate(kinds)]
    splits = splits_of(states)
    for rank, split in enumerate(splits):
        assert not {"model/mean", "loader"} & set(split.elsewhere)
        for at, (category, name) in enumerate((("parameters", "model/3"), ("optimizer", "adam/1/m"))):
            sharers = split.sharers.get(category, [rank])
            assert len(sharers) <= 16
            assert {kinds[other][at] for other in sharers} == {kinds[rank][at]}
            assert sum(name not in splits[other].elsewhere for other in sharers) == 1


def test_one_bit_makes_a_rank_store_its_own():
    states = [state(rank) for rank in range(3)]
    states[1][5].data.view(torch.int32)[11] ^= 1
    assert [split.sharers.get("parameters") for split in splits_of(states)] == [[0, 2], None, [0, 2]]


def test_the_parts_add_up_to_each_ranks_state():
    states = [state(rank, moments=rank // 2) for rank in range(3)]
    parts = [stored(rank, states[rank], split) for rank, split in enumerate(splits_of(states))]
    assert sum(len(own) for _, own in parts) == 7 + 2 * 7 + 3 * 2
    for whole, entries in zip(put_together(parts, [SECRET] * 3), states, strict=True):
        assert digests(list(whole.values())) == digests(entries)


def test_a_missing_part_is_an_error():
    states = [state(rank) for rank in range(2)]
    parts = [stored(rank, states[rank], split) for rank, split in enumerate(splits_of(states))]
    del parts[1][1][parts[0][0].kept[0]]
    with pytest.raises(StateError, match="no rank's snapshot of step 5 has"):
        put_together(parts, [SECRET] * 2)


def test_a_host_copy_has_the_values_of_its_boundary_or_fails():
    entries = state(0)
    copy, before = HostCopy(entries, on_host, "snapshots", overlaps=True), digests(entries)
    entries[0].data.add_(1)
    assert digests(copy.finish()) == before
    copy = HostCopy(entries, on_host, "snapshots", overlaps=True)
    entries[8].data.add_(1)
    with pytest.raises(TornError, match="adam/1/m"):
        copy.finish()
    assert copy.is_done.is_set()


@pytest.mark.parametrize("view", [lambda tensor: tensor.data, torch.Tensor.numpy], ids=["data", "numpy"])
def test_a_host_copy_notices_a_write_that_leaves_the_version(view):
    entries = state(0)
    copy = HostCopy(entries, on_host, "snapshots", overlaps=True)
    view(entries[12].data)[4321] = 0
    with pytest.raises(TornError):
        copy.finish()


def test_slots_show_that_replicas_have_drifted_apart_since_their_snapshot():
    splits = splits_of([state(0), state(1)])
    splits = [splitting.with_witnesses(split, state(0), ()) for split in splits]
    equal = [stored(rank, state(rank, model=1), splits[rank]) for rank in range(2)]
    assert digests(list(put_together(equal, [SECRET] * 2)[1].values())) == digests(state(1, model=1))
    drifted = [stored(rank, state(rank, model=1 + rank), splits[rank]) for rank in range(2)]
    with pytest.raises(StateError, match="the replicas differed"):
        put_together(drifted, [SECRET] * 2)
