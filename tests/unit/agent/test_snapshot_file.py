"""An encrypted snapshot reads back exactly or not at all, and only with its own key."""

import io
import random

import pytest
from msgspec.structs import replace

from gridagent.node.checkpoint import keys, snapshot_file
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.node.checkpoint.snapshot_file import SEGMENT_BYTES, WriterKeys
from gridagent.wire import Release, Snapshot, Terms
from gridagent.wire.protection import EscrowKey, SnapshotKey
from gridctl.errors import Refused
from gridctl.trust.escrow import Escrow

TAKEN = Snapshot("0123abcd", rank=1, epoch=0, step=5)
WRITER = WriterKeys()


@pytest.fixture
def escrow(tmp_path) -> Escrow:
    return Escrow(tmp_path, "red")


def written(escrow: Escrow, *pieces: bytes) -> bytes:
    file = io.BytesIO()
    with WRITER.encrypting(file, SnapshotKey(EscrowKey("red", escrow.public()), TAKEN.name, 1)) as content:
        content.writelines(pieces)
    return file.getvalue()


def opened(stored: bytes, key: bytes | None = None):
    header = snapshot_file.read_header(file := io.BytesIO(stored))
    return snapshot_file.decrypting(file, header, key or WRITER.key_of(header) or bytes(32))


@pytest.mark.parametrize("seed", range(10))
def test_any_pieces_read_back_in_any_others(escrow, seed):
    rng = random.Random(seed)
    sizes = [
        max(0, rng.choice([0, 50, 8192, SEGMENT_BYTES, 2 * SEGMENT_BYTES]) + rng.randint(-1, 1))
        for _ in range(8)
    ]
    pieces = list(map(rng.randbytes, sizes))
    stored = written(escrow, *pieces)
    assert not any(piece[:16] in stored for piece in pieces if len(piece) > 16)
    rng.shuffle(sizes)
    assert b"".join(map(opened(stored).read, sizes)) == b"".join(pieces)


def test_a_cut_or_changed_file_never_gives_other_bytes(escrow):
    stored = written(escrow, b"weights")
    for at in range(len(snapshot_file.MAGIC), len(stored)):
        with pytest.raises(CheckpointError):
            opened(stored[:at]).read(7)
        try:
            found = opened(stored[:at] + bytes([stored[at] ^ 4]) + stored[at + 1 :]).read(7)
        except CheckpointError:
            continue
        assert (found, at < len(stored) - 7 - keys.OVERHEAD_BYTES) == (b"weights", True)


def test_segments_cannot_change_places(escrow):
    stored, size = written(escrow, bytes(2 * SEGMENT_BYTES)), 4 + SEGMENT_BYTES + keys.OVERHEAD_BYTES
    with pytest.raises(CheckpointError, match="decryption failed"):
        opened(stored[: -2 * size] + stored[-size:] + stored[-2 * size : -size]).read(1)


def test_a_released_key_opens_one_snapshot_even_after_a_rotation(escrow, tmp_path):
    stored, other = written(escrow, b"weights"), written(escrow, b"weights")
    header, offers = snapshot_file.read_header(io.BytesIO(stored)), keys.Offers("n1")
    assert WriterKeys().key_of(header) is None
    escrow.rotate()
    terms = Terms(offers.make(), "n1", "red", TAKEN.name, 1e12, "not_attested")
    (key,) = offers.redeem(Release(terms, escrow.release([header.key], terms), []))
    assert opened(stored, key).read(7) == b"weights"
    with pytest.raises(CheckpointError):
        opened(other, key).read(7)
    with pytest.raises(Refused, match="foreign key"):
        Escrow(tmp_path, "blue").release([header.key], terms)
    with pytest.raises(Refused, match="foreign key"):
        escrow.release([replace(header.key, checkpoint=replace(TAKEN, rank=2).name)], terms)
