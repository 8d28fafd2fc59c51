"""A stored snapshot and split escrow key of version 2 still open. The fixture's keys protect nothing."""

from pathlib import Path

from gridagent.node.checkpoint import keys, snapshot_file
from gridagent.wire import Release, Terms
from gridctl.trust import shares
from gridctl.trust.escrow import Escrow

STORED = Path(__file__).parent / "355ced88"


def test_two_shares_open_the_snapshot():
    escrow, offers = Escrow(STORED, "red"), keys.Offers("n1")
    assert escrow.is_locked
    given = [shares.parse((STORED / f"shares/{holder}.share").read_bytes()) for holder in "ac"]
    escrow.unlock(shares.combine(escrow.split, given))
    with (STORED / "1-0-5.snapshot").open("rb") as file:
        header = snapshot_file.read_header(file)
        terms = Terms(offers.make(), "n1", "red", header.key.checkpoint, 1e12, "not_attested")
        (key,) = offers.redeem(Release(terms, escrow.release([header.key], terms), []))
        assert snapshot_file.decrypting(file, header, key).read(256) == bytes(range(256))
