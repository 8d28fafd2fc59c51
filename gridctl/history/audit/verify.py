"""Check the journal for damage and truncation, using its hash chain, its signatures and the archive."""

from collections.abc import Iterable
from pathlib import Path

import msgspec

from gridagent.common.journal import GENESIS, Verification, read, verify
from gridagent.common.plural import plural
from gridctl.history.audit.archive_check import first_mismatch
from gridctl.history.query.reader import History, HistoryError
from gridctl.history.storage.base import LocalStore
from gridctl.history.storage.catalog import Catalog, CatalogError
from gridctl.trust import checkpoints
from gridctl.trust.checkpoints import Checkpoint

#: The content of a file of signatures: those in it, and the number of malformed lines.
Signatures = tuple[list[Checkpoint], int]

_SIGNATURE_FIELDS = ("seq", "hash", "t_unix_s", "fleet", "key", "public", "signature")


class AuditResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of an audit. `first_bad` is the number of the first altered record."""

    ok: bool
    path: str
    records: int  #: valid records, counted from the first
    first_bad: int | None
    what: str
    segment: str
    offset: int
    head: str
    checkpoints: int  #: valid signatures
    covered_seq: int  #: a signature covers the records up to this one
    signed_unix_s: float | None  #: when that signature was made
    keys: list[str]  #: IDs of the signing keys
    notes: list[str]  #: observations that are not damage


def audit(
    journal: Path, files: Iterable[Path | Signatures], public: str = "", history: History | None = None
) -> AuditResult:
    """Check every byte of the journal.

    The unsigned archive next to the journal is consulted too, since it records how far the journal reached.

    Args:
        files: Files of signatures, or their content.
        public: The only key whose signatures count. If empty, each is checked against its own key.
        history: If given, all its records and rows are also compared with the journal.
    """
    chain = verify(journal)
    try:
        catalog = LocalStore(journal.parent / "history").catalog()
    except CatalogError:  # `gridctl history` reports it
        catalog = Catalog()
    found, bad = _read_signatures(journal, files)
    sound: list[Checkpoint] = []
    invalid: list[Checkpoint] = []
    for signature in found:
        (sound if checkpoints.is_valid(signature, public) else invalid).append(signature)
    notes = [*_notes(chain), *([plural(bad, "malformed signature line")] if bad else [])]
    if invalid:
        notes.append(
            f"{plural(len(invalid), 'signature')} ignored: invalid or by another key"
            f" (record {invalid[0].seq})"
        )
    first, what = _contradiction(journal, chain, sound, catalog)
    if history is not None and chain.ok:
        try:
            mismatch = first_mismatch(journal, chain.records, history)
        except HistoryError as error:
            what = what or f"{error}; `gridctl history compact --rebuild` rebuilds the archive"
        else:
            first, what = mismatch if mismatch and (first is None or mismatch[0] < first) else (first, what)
    if public and not sound:
        what = what or "this journal has no valid signature by the given key"
    if not sound:
        none = "by the given key" if public else "found"
        behind = f" after record {catalog.sealed_seq}, the last one archived," if catalog.sealed_seq else ""
        notes.append(f"no signature {none}: a truncation{behind} would not be detected")
    newest = max(
        (signature for signature in sound if signature.seq <= chain.records),
        key=lambda signature: signature.seq,
        default=None,
    )
    return AuditResult(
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
        keys=sorted({signature.key for signature in sound}),
        notes=notes,
    )


def _read_signatures(journal: Path, files: Iterable[Path | Signatures]) -> tuple[list[Checkpoint], int]:
    """Return the signatures in `files` and in the journal, and the number of malformed entries.

    A forgery that copies a valid entry's signature does not replace that entry.
    """
    found: set[Checkpoint] = set()
    bad = 0
    for file in files:
        some, invalid = checkpoints.read(file) if isinstance(file, Path) else file
        bad += invalid
        found.update(some)
    for record in read(journal, damaged=True):
        if record.kind == "audit" and record.data.get("what") == "checkpoint":
            try:
                signature = msgspec.convert(
                    {name: record.data.get(name) for name in _SIGNATURE_FIELDS}, Checkpoint
                )
            except msgspec.ValidationError:
                bad += 1
                continue
            found.add(signature)
    return sorted(found, key=lambda signature: (signature.seq, msgspec.json.encode(signature))), bad


def _contradiction(
    journal: Path, chain: Verification, sound: list[Checkpoint], catalog_state: Catalog
) -> tuple[int | None, str]:
    """Return the first altered record and what is wrong with it.

    Every signature must match, so a later one on a forged chain cannot override an earlier one.
    """
    witnesses = [
        (signature.seq, signature.hash, f"the signature made at {_describe_signature(signature)}")
        for signature in sound
    ]
    if catalog_state.sealed_seq:
        witnesses.append((catalog_state.sealed_seq, catalog_state.sealed_hash, "the archive"))
    wanted = {seq for seq, _, _ in witnesses}
    hashes = {
        r.seq: r.hash for r in read(journal, damaged=True) if r.seq in wanted and r.seq <= chain.records
    }
    hashes[0] = GENESIS  # the head of an empty chain
    for seq, hash_, who in sorted(witnesses):
        if seq <= chain.records and hashes.get(seq) != hash_:
            return seq, f"record {seq} was replaced: {who} has a different hash for it"
    if not chain.ok:
        return chain.first_bad, chain.what
    seq, _, who = max(witnesses, default=(0, "", ""))
    if seq > chain.records:
        return (
            chain.records + 1,
            f"records {chain.records + 1} to {seq} are missing at the end: {who} covers them",
        )
    return None, ""


def _describe_signature(one: Checkpoint) -> str:
    return f"{one.t_unix_s:.0f} s (key {one.key[:8]})"


def _notes(chain: Verification) -> Iterable[str]:
    if chain.torn_bytes:
        yield f"incomplete last line ({plural(chain.torn_bytes, 'byte')}): the next start repairs it"
    if chain.clock_back:
        times = plural(chain.clock_back, "time")
        yield f"the clock went back at record {chain.clock_back_first} ({times} in total)"
    if chain.clock_leaps:
        yield f"no records for a month before record {chain.clock_leaps_first}, or the clock was changed"
    for name in chain.foreign:
        yield f"unexpected file {name!a} in the journal's folder"
