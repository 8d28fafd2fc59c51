"""The two parts of a stored split snapshot still add up, and a snapshot that names its hash opens."""

from pathlib import Path

from gridagent import wire
from gridagent.train.replication import snapshots

STORED = Path(__file__).parent / "split_snapshot"


def test_each_rank_finds_what_it_lacks_in_the_others_part():
    parts = []
    for rank in range(2):
        with (STORED / f"{rank}-0-5.snapshot").open("rb") as file:
            parts.append(snapshots.read(file, wire.Snapshot("ab" * 8, rank, 0, 5)))
    for (head, own), (_, other) in (parts, reversed(parts)):
        assert head.sharers == {"parameters": [0, 1], "optimizer": [0, 1]}
        assert set(head.kept) == other.keys() - own.keys()
        assert len(own | other) == 6


def test_a_snapshot_that_is_hashed_with_blake3_opens():
    with (STORED.parent / "blake3_snapshot" / "0-0-5.snapshot").open("rb") as file:
        head, entries = snapshots.read(file, wire.Snapshot("ab" * 8, 0, 0, 5))
    assert (head.hash, entries["net/w"].data.tolist(), entries["loader"].data) == ("blake3", [0, 1, 2], b"at")
