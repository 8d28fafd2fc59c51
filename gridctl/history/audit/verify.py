"""Is the journal whole, and was it ever longer? Its chain, its signed checkpoints and what was sealed."""

from collections.abc import Iterable
from pathlib import Path

import msgspec

from gridagent.journal import GENESIS, Verification, read, verify
from gridctl.history.audit.copies import first_unlike
from gridctl.history.query.reader import History, HistoryError
from gridctl.history.storage.base import LocalStore
from gridctl.history.storage.catalog import Catalog, CatalogError
from gridctl.trust import checkpoints
from gridctl.trust.checkpoints import Checkpoint

_SIGNED = ("seq", "hash", "t_unix_s", "fleet", "key", "public", "signature")


class Audited(msgspec.Struct, frozen=True, kw_only=True):
    """What was found. `first_bad` is the number of the first record that is not what it was."""

    ok: bool
    path: str
    records: int  #: sound ones, from the first on
    first_bad: int | None
    what: str
    segment: str
    offset: int
    head: str
    checkpoints: int  #: whose signature holds
    covered_seq: int  #: up to this record a checkpoint vouches for what is there
    signed_unix_s: float | None  #: when that checkpoint was made
    keys: list[str]  #: ids of the keys that signed
    notes: list[str]  #: what is no damage, and worth knowing


def audit(journal: Path, files: Iterable[Path], public: str = "", history: History | None = None) -> Audited:
    """Checks every byte. `public`: the only key whose checkpoints count; else each vouches for itself.

    The history beside the journal is a witness too: nobody signs it, and it knows how far it has sealed.
    `history`: every record and row that it would answer from is held against the journal as well.
    """
    chain = verify(journal)
    try:
        sealed = LocalStore(journal.parent / "history").catalog()
    except CatalogError:  # `gridctl history` speaks of it
        sealed = Catalog()
    found, bad = _checkpoints(journal, files)
    sound: list[Checkpoint] = []
    wrong: list[Checkpoint] = []
    for one in found:
        (sound if checkpoints.sound(one, public) else wrong).append(one)
    notes = [*_notes(chain), *([f"{bad} lines are no checkpoints"] if bad else [])]
    if wrong:
        notes.append(
            f"{len(wrong)} checkpoints do not count: not signed, or by another key (record {wrong[0].seq})"
        )
    first, what = _contradiction(journal, chain, sound, sealed)
    if history is not None and chain.ok:
        try:
            unlike = first_unlike(journal, chain.records, history)
        except HistoryError as error:
            what = what or f"{error}; `gridctl history compact --rebuild` makes them anew"
        else:
            first, what = unlike if unlike and (first is None or unlike[0] < first) else (first, what)
    if public and not sound:
        what = what or "the key that was given has signed nothing of this journal"
    if not sound:
        none = "is signed by the key that was given" if public else "is known"
        behind = f" behind record {sealed.sealed_seq}, the last one sealed," if sealed.sealed_seq else ""
        notes.append(f"no checkpoint {none}: a loss at the end{behind} would not show")
    newest = max((one for one in sound if one.seq <= chain.records), key=lambda one: one.seq, default=None)
    return Audited(
        ok=not what,
        path=str(journal),
        records=chain.records,
        first_bad=first,
        what=what,
        segment=chain.segment,
        offset=chain.offset,
        head=chain.head,
        checkpoints=len(sound),
        covered_seq=newest.seq if newest else 0,
        signed_unix_s=newest.t_unix_s if newest else None,
        keys=sorted({one.key for one in sound}),
        notes=notes,
    )


def _checkpoints(journal: Path, files: Iterable[Path]) -> tuple[list[Checkpoint], int]:
    """Those of the files, and those that stand in the journal itself.

    A forged one with the signature of a sound one does not take its place.
    """
    found: set[Checkpoint] = set()
    bad = 0
    for path in files:
        some, wrong = checkpoints.read(path)
        bad += wrong
        found.update(some)
    for record in read(journal, damaged=True):
        if record.kind == "audit" and record.data.get("what") == "checkpoint":
            try:
                one = msgspec.convert({name: record.data.get(name) for name in _SIGNED}, Checkpoint)
            except msgspec.ValidationError:
                bad += 1
                continue
            found.add(one)
    return sorted(found, key=lambda one: (one.seq, msgspec.json.encode(one))), bad


def _contradiction(
    journal: Path, chain: Verification, sound: list[Checkpoint], sealed: Catalog
) -> tuple[int | None, str]:
    """The first record that is not as it was, and what is wrong there. Every witness must fit: one that
    was added later, to a forged chain, takes nothing from the one before it."""
    peer_probes = [(one.seq, one.hash, f"a checkpoint of {_when(one)}") for one in sound]
    if sealed.sealed_seq:
        peer_probes.append((sealed.sealed_seq, sealed.sealed_hash, "the history beside it"))
    wanted = {seq for seq, _, _ in peer_probes}
    hashes = {
        r.seq: r.hash for r in read(journal, damaged=True) if r.seq in wanted and r.seq <= chain.records
    }
    hashes[0] = GENESIS  # of a chain that had no record yet
    for seq, hash_, who in sorted(peer_probes):
        if seq <= chain.records and hashes.get(seq) != hash_:
            return seq, f"record {seq} was replaced: {who} has another hash of it"
    if not chain.ok:
        return chain.first_bad, chain.what
    seq, _, who = max(peer_probes, default=(0, "", ""))
    if seq > chain.records:
        return (
            chain.records + 1,
            f"records {chain.records + 1} to {seq} are missing at the end: {who} had them",
        )
    return None, ""


def _when(one: Checkpoint) -> str:
    return f"{one.t_unix_s:.0f} s (key {one.key[:8]})"


def _notes(chain: Verification) -> Iterable[str]:
    if chain.torn_bytes:
        yield f"{chain.torn_bytes} bytes of an unfinished line at the end: the next start repairs it"
    if chain.clock_back:
        yield f"the clock went back at record {chain.clock_back_first} ({chain.clock_back} times in all)"
    if chain.clock_leaps:
        yield f"nothing was written for a month before record {chain.clock_leaps_first}, or the clock was set"
    for name in chain.foreign:
        yield f"{name!a} lies in the folder and is no part of a journal"
