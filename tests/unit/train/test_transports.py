"""Both transports, with both ends in one process: what arrives, what is refused, and how a transfer ends."""

import random
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from gridagent.train.common import device
from gridagent.train.rank.inventory import RankState, StateEntry, digests
from gridagent.train.transport import backend, pair, partial, streams
from gridagent.train.transport.encrypted import ChannelError
from gridagent.train.transport.fault_injection import Damage
from gridagent.train.transport.pieces import TransferError, destinations_in, grid_checksum, manifest_of
from support.samples.transfers import TRANSPORTS, connected, move

both = pytest.mark.parametrize("transport", TRANSPORTS)


@pytest.fixture(autouse=True, scope="module")
def _small_pieces_and_four_streams() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(streams, "usable_streams", lambda: 4)
        patch.setattr(streams, "CHUNK_BYTES", 50_001)
        patch.setattr(streams, "SEGMENT_BYTES", 128 << 10)
        patch.setattr(backend, "HOST_MESSAGE_BYTES", 96 << 10)
        yield


def state(seed: int) -> RankState:
    torch.manual_seed(seed)
    return RankState({"model": nn.Sequential(nn.Linear(400, 400), nn.Linear(400, 3))})


def random_entries(chance: random.Random) -> list[StateEntry]:
    entries = [StateEntry("packed", "other", chance.randbytes(chance.choice([0, 9, 200_000])))]
    for number in range(chance.randrange(8)):
        rows, columns = chance.choice([0, 1, 7, 301]), chance.choice([1, 333])
        dtype = chance.choice([torch.float32, torch.bfloat16, torch.int64, torch.uint8, torch.bool])
        tensor = torch.randint(9, (rows * columns + 1,)).to(dtype)[1:].view(rows, columns)  # not aligned
        entries.append(
            StateEntry(str(number), chance.choice(["optimizer", "other"]), chance.choice([tensor, tensor.T]))
        )
    return entries


@both
def test_any_entries_arrive_intact_one_transfer_after_another(transport: str) -> None:
    with ThreadPoolExecutor() as pool, connected(transport) as (near, far):
        assert near.describe() == far.describe()
        assert (near.describe().transport, near.describe().streams) in (("tcp", 4), ("backend", 0))
        for seed in range(30):
            entries = random_entries(random.Random(seed))
            live = {e.name: StateEntry(e.name, e.category, torch.zeros_like(e.data)) for e in entries[1::2]}
            destinations = destinations_in(live, manifest_of(entries))
            sending = pool.submit(near.send, entries, "sha256")
            assert far.receive(destinations, "sha256") == sending.result()
            assert digests([destination.entry() for destination in destinations]) == digests(entries)


@both
@pytest.mark.parametrize(
    ("damage", "named"),
    [
        *((f"bit={at}", "model/0.weight (parameters) does not match") for at in (1, 4, 6)),
        ("truncate", "truncated"),
        ("nan", "model/0.weight (parameters) holds NaN"),
        ("rng", "rng: received digest"),
    ],
)
def test_damage_is_named(transport: str, damage: str, named: str) -> None:
    assert named in str(move(state(1), state(2), damage, transport)[1])


@both
def test_infinity_in_the_last_segment_is_found(transport: str) -> None:
    source = state(1)
    source.modules["model"][0].weight.data[-1, -1] = torch.inf
    assert "holds NaN or infinity" in str(move(source, state(2), "", transport)[1])


@both
def test_a_broken_update_leaves_a_hot_standby_unchanged(transport: str) -> None:
    entries, live = state(1).inventory(), partial.residents(state(2))
    before = digests(list(live.values()))
    with ThreadPoolExecutor() as pool, connected(transport) as (near, far):
        pool.submit(near.send, entries, None, Damage("truncate=6" if transport == "tcp" else "bit=6"))
        with pytest.raises(TransferError):
            partial.receive_beside(far, partial.Head("ended", manifest=manifest_of(entries)), live)
    assert digests(list(live.values())) == before


@both
@pytest.mark.parametrize("event", ["the peer closes", "this end closes", "nothing moves"])
def test_a_send_to_a_stuck_peer_ends(transport: str, event: str) -> None:
    entries = [StateEntry("w", "parameters", torch.zeros(32 << 20))]  # more than sockets buffer
    stuck, released = threading.Event(), threading.Event()
    with ThreadPoolExecutor() as pool, connected(transport) as (near, far):
        near.channel.settimeout(0.3 if event == "nothing moves" else None)
        destinations = destinations_in({}, manifest_of(entries))
        receiving = pool.submit(far.receive, destinations, None, lambda *_: (stuck.set(), released.wait()))
        sending = pool.submit(near.send, entries)
        try:
            if event != "nothing moves":
                assert stuck.wait(60)
                (far if event == "the peer closes" else near).close()
            assert isinstance(sending.exception(60), ChannelError)
        finally:
            released.set()
        near.close()
        assert isinstance(receiving.exception(60), ChannelError)


@pytest.mark.parametrize("why", ["was not told", "only 1 MB of free", "no fabric"])
def test_both_ends_fall_back_to_encrypted_streams(why: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise RuntimeError("no fabric")

    monkeypatch.setattr(pair, "inner_group", refuse)
    monkeypatch.setattr(device, "free_bytes", lambda: 10**6 if "free" in why else None)
    entries = state(1).inventory()
    with ThreadPoolExecutor() as pool, connected("backend", "tcp" if "told" in why else "") as (near, far):
        assert near.describe().transport == far.describe().transport == "tcp"
        assert why in near.describe().fallback
        sending = pool.submit(near.send, entries, "sha256")
        assert far.receive(destinations_in({}, manifest_of(entries)), "sha256") == sending.result()


@given(st.lists(st.integers(0, 600_000), max_size=9), st.integers(1, 8))
def test_streams_carry_every_byte_once_in_even_shares(sizes: list[int], count: int) -> None:
    reached, shares = [0] * len(sizes), streams.spread(sizes, count)
    assert len(shares) <= count
    for share in shares:
        pieces = [piece for chunk in share for piece in chunk]
        assert sum(p.nbytes for p in pieces) <= sum(sizes) / len(shares) + streams.SEGMENT_BYTES
        for piece in pieces:
            assert piece.start == reached[piece.index]
            reached[piece.index] = piece.stop
    assert reached == sizes


@given(st.integers(1, 3000), st.data())
def test_the_checksum_finds_any_three_flipped_bits(size: int, data: st.DataObject) -> None:
    tensor = torch.randint(256, (size + 3,), dtype=torch.uint8)[3:]
    other = tensor.clone()
    assert grid_checksum(other) == grid_checksum(tensor)
    for bit in data.draw(st.sets(st.integers(0, 8 * size - 1), min_size=1, max_size=3)):
        other[bit // 8] ^= 1 << bit % 8
    assert grid_checksum(other) != grid_checksum(tensor)


def test_the_checksum_finds_any_two_words_that_changed_places() -> None:
    words = torch.arange(30)
    for places in torch.combinations(words):
        assert grid_checksum(words.index_put((places,), places.flip(0))) != grid_checksum(words)


def test_a_standby_finds_in_a_large_tensor_what_its_quick_checksum_misses() -> None:
    words = torch.arange(1 << 18)
    other = words.clone()
    other[[0, 509]] = words[[509, 0]]
    ours, theirs = [StateEntry("w", "parameters", words)], [StateEntry("w", "parameters", other)]
    steps = range(partial.DIGEST_STEPS)
    assert sum(partial.checksums(ours, step) != partial.checksums(theirs, step) for step in steps) == 1
