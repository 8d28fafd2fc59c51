"""Hashes and checksums of state: against published values, without the package, and bit by bit."""

import io
import sys
from collections.abc import Iterator
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from gridagent import wire
from gridagent.train.rank.inventory import StateEntry, StateError
from gridagent.train.replication import snapshots
from gridagent.train.state.fingerprint import checksum_of_all
from gridagent.train.state.hashes import HashMissing, hash_of, known_hashes
from gridagent.wire import Hash

OF_ABC: dict[Hash, str] = {
    "sha256": "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad",
    "blake2b": "bddd813c634239723171ef3fee98579b94964e3bb1cb3e427262c8c068d52319",
    "blake3": "6437b3ac38465133ffb63b75273a8db548c558465d79db03fd359c6cd5bd9d85",
}


@pytest.fixture
def without_blake3(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setitem(sys.modules, "blake3", None)
    known_hashes.cache_clear()
    yield
    known_hashes.cache_clear()


def test_each_hash_matches_its_published_test_vector() -> None:
    assert known_hashes()[0] == "blake3"
    assert {by: hash_of(memoryview(b"abc"), by) for by in known_hashes()} == OF_ABC


@pytest.mark.usefixtures("without_blake3")
def test_without_blake3_other_hashes_remain_and_asking_for_it_names_the_package() -> None:
    assert sorted(known_hashes()) == ["blake2b", "sha256"]
    with pytest.raises(HashMissing, match="pip install blake3"):
        hash_of(b"abc", "blake3")


TAKEN = wire.Snapshot("ab" * 8, 0, 0, 5)


def snapshot_file():
    file = io.BytesIO()
    snapshots.write(file, TAKEN, [StateEntry("net/w", "parameters", torch.ones(3))])
    file.seek(0)
    return file


def test_a_snapshot_has_the_fastest_hash_of_its_writer_and_a_reader_without_it_names_the_package(request):
    quick = snapshot_file()
    assert snapshots.read(snapshot_file(), TAKEN)[0].hash == "blake3"
    request.getfixturevalue("without_blake3")
    assert snapshots.read(snapshot_file(), TAKEN)[0].hash == known_hashes()[0]
    with pytest.raises(StateError, match=r"^it is hashed with BLAKE3: `pip install blake3`"):
        snapshots.read(quick, TAKEN)


KINDS = st.sampled_from([torch.float32, torch.bfloat16, torch.int64, torch.uint8])
SIZES = st.sampled_from([1, 7, 2036, 4072, 9001, 20_000])


@settings(deadline=None)
@given(st.lists(st.tuples(KINDS, SIZES, st.integers(0, 3)), min_size=1, max_size=4), st.data())
def test_any_bit_of_any_tensor_changes_the_checksum_of_all(shapes: list[Any], data: Any) -> None:
    tensors = [torch.ones(offset + size, dtype=kind)[offset:] for kind, size, offset in shapes]
    odd = [
        torch.ones(200, 100).t(),
        torch.ones(40_000)[::2],
        torch.ones(()),
        torch.ones(0),
        torch.ones(3) > 0,
    ]
    before = checksum_of_all([*tensors, *odd])
    assert before == checksum_of_all([tensor.clone() for tensor in (*tensors, *odd)])
    content = data.draw(st.sampled_from(tensors)).view(torch.uint8)
    content[data.draw(st.integers(0, len(content) - 1))] ^= 1 << data.draw(st.integers(0, 7))
    assert checksum_of_all([*tensors, *odd]) != before
