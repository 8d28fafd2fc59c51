"""Shares, and what each change of an escrow or an issuer leaves behind if it is cut short."""

import errno
import itertools
import os
import random
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from gridagent.common import identity
from gridctl.errors import Refused
from gridctl.trust import Authority, people, shares
from gridctl.trust.escrow import Escrow
from support.services.root_key import PASSPHRASE, authority_with_root_key

HOLDERS = ["ann", "bob", "cy"]


@pytest.mark.parametrize("seed", range(6))
def test_any_k_shares_yield_the_key_and_fewer_do_not(seed: int) -> None:
    rng = random.Random(seed)
    count = rng.randint(2, 16)
    split, dealt = shares.deal(rng.randint(2, count), [f"p{n}" for n in range(count)])
    some = rng.sample(list(dealt.values()), split.threshold)
    for enough in (some, dealt.values()):
        assert shares.combine(split, enough).public_key().public_bytes_raw().hex() == split.public
    with pytest.raises(Refused, match="needs the shares"):
        shares.combine(split, [*some[1:], some[1], shares.deal(2, HOLDERS)[1]["ann"]])
    with pytest.raises(Refused, match="do not yield"):
        shares.combine(replace(split, threshold=split.threshold - 1), some[1:])


def test_a_share_is_read_as_people_copy_it_and_no_wrong_word_passes() -> None:
    share = shares.deal(2, HOLDERS)[1]["ann"]
    words = share.split()
    numbered = "# Zoë's\r\n" + "".join(f"> {at}.\u00a0{word.title()},\r\n" for at, word in enumerate(words))
    for encoding in ("utf-8", "utf-8-sig", "utf-16", "latin-1"):
        assert shares.parse(numbered.encode(encoding)) == share
    for at, word in enumerate(words):
        other = "zero" if word != "zero" else "acid"
        for wrong, said in ((other, "checksum"), (word + "qq", f"word {at + 1} is"), ("", "found 32")):
            with pytest.raises(Refused, match=said):
                shares.parse(" ".join([*words[:at], wrong, *words[at + 1 :]]))


@pytest.mark.parametrize(
    ("threshold", "holders"), [(1, "ab"), (3, "ab"), (2, "aA"), (2, "a/"), (2, "abcdefghijklmnopq"), (0, "")]
)
def test_impossible_terms_are_refused(threshold: int, holders: str) -> None:
    with pytest.raises(Refused):
        shares.deal(threshold, list(holders))


def crashes(trust: Path, change: Callable[[], object]) -> list[Path]:
    """Make the change, and return a copy of the folder from before each sync or rename in it."""
    copies = []

    def copying(real: Callable[..., None]) -> Callable[..., None]:
        def call(*arguments: Any) -> None:
            copies.append(shutil.copytree(trust, trust.with_name(os.urandom(8).hex())))
            real(*arguments)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for name in ("fsync", "replace", "rename"):
            patch.setattr(os, name, copying(getattr(os, name)))
        change()
    assert copies
    return copies


def test_no_crash_in_any_order_of_changes_loses_a_key(tmp_path: Path) -> None:
    (trust := tmp_path / "trust").mkdir()
    escrow, openers = Escrow(trust, "lab"), {}
    escrow.public()

    def opened(folder: Path) -> dict[str, bytes]:
        found = Escrow(folder, "lab")
        if found.split:
            found.unlock(openers[found.split.public])
        return {
            key: found.private_key(key, "").private_bytes_raw() for key in (*found.older(), found.public())
        }

    def split() -> None:
        made, dealt = shares.deal(2, HOLDERS)
        openers[made.public] = shares.combine(made, dealt.values())
        escrow.propose(made)
        escrow.unlock(openers[made.public])

    def rotate_locked() -> None:
        escrow.lock()
        escrow.rotate()

    def give_up() -> None:
        escrow.lock()
        escrow.merge(shares_lost=True)

    changes = (split, rotate_locked, give_up, escrow.merge, escrow.retire)
    for pair in itertools.product(changes, repeat=2):
        for change in (split, *pair):
            before, copies, after = opened(trust), crashes(trust, change), opened(trust)
            assert all(opened(copy) in (before, after) for copy in copies)
            assert set(list(before.items())[-1 if change == escrow.retire else 0 :]) <= after.items()
            if escrow.split and not escrow.shares_lost:
                assert not any(key.hex() in escrow.path.read_text() for key in after.values())
                with pytest.raises(Refused, match="is locked"):
                    escrow.lock() or escrow.private_key(escrow.public(), "")


def test_a_key_that_another_process_has_added_is_kept(tmp_path: Path) -> None:
    Escrow(tmp_path, "lab").public()
    one, two, three = (Escrow(tmp_path, "lab") for _ in range(3))
    added = [one.rotate(), two.rotate()]
    three.retire()
    assert all(Escrow(tmp_path, "lab").generations[key] for key in added)


def test_a_key_that_was_not_stored_is_not_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    escrow = Escrow(tmp_path, "lab")
    first = escrow.public()
    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(Refused, match="No space"):
        escrow.rotate()
    assert escrow.public() == first


@pytest.mark.costly
def test_all_issuers_are_replaced_at_once_or_not_at_all(tmp_path: Path) -> None:
    authority = authority_with_root_key(tmp_path / "trust", "lab")
    authority.write_identity(tmp_path / "ann", "operator", "ann")
    authority.write_identity(tmp_path / "n1", "node", "n1", ["n1"])
    authority.renew_issuer(lambda _: PASSPHRASE)
    old, outcomes = authority.serials()[0], set()
    for copy in crashes(
        authority.trust_dir, lambda: authority.renew_issuer(lambda _: PASSPHRASE, compromised=True)
    ):
        after = Authority(copy)
        after.tend()
        outcomes.add(replaced := after.serials()[0] != old)
        assert identity.is_revoked(identity.own_identity(tmp_path / "n1"), copy) == replaced
        assert ("ann" not in {member.name for member in people.with_owner(copy)}) == replaced
        assert after.revoke("n1")
        assert not identity.is_revoked(identity.own_identity(copy), copy)
    assert outcomes == {False, True}
