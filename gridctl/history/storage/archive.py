"""Archive journal segments as Parquet. The segments stay; the archive is a copy, verified byte by byte.

Each file holds one UTC day, sorted by seq. The current day's file is rewritten with the new records. Row
tables, which every query reads, are merged into one file per month once the month is over. Large plans of
earlier releases are stored folded (`gridagent.common.repeats`), and `line_of` unfolds them.
"""

import hashlib
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from gridagent.common.journal import GENESIS, JournalDamaged, read, read_verified, verify
from gridagent.common.plural import plural
from gridagent.common.repeats import fold, unfold
from gridctl.errors import GridctlError
from gridctl.history.storage.base import Store, sha256
from gridctl.history.storage.catalog import GRACE_S, Catalog, File
from gridctl.history.storage.tables import RECORD, TELEMETRY, digest, over, parquet, quoted, rows

if TYPE_CHECKING:
    import duckdb

RECORDS = "records"
#: Journal bytes archived per commit; a killed compactor loses at most this much work. Parsing takes ten
#: times as much memory.
BATCH_BYTES = 16 << 20
#: A record does not round-trip to its line, or another program wrote the line.
_NOT_REPRODUCIBLE = "record {seq} was not archived: Parquet would not reproduce its line byte for byte"


class ArchiveError(GridctlError):
    """The journal cannot be archived any further; the existing archive is kept."""


class _Raw(msgspec.Struct, frozen=True, kw_only=True):
    """A record whose data keeps the bytes of its line."""

    seq: int
    t_unix_s: float
    kind: str
    actor: str
    data: msgspec.Raw
    prev: str


class _Line(msgspec.Struct, frozen=True, kw_only=True):
    """A record with its data as a string, which the database ingests unchanged."""

    seq: int
    t_unix_s: float
    kind: str
    actor: str
    data: str
    prev: str
    hash: str


_decode = msgspec.json.Decoder(_Raw).decode
_encode = msgspec.json.Encoder(order="deterministic").encode


def line_of(seq: int, t_unix_s: float, kind: str, actor: str, data: str, prev: str) -> tuple[bytes, str]:
    """Return a record's journal line and its hash."""
    raw = msgspec.Raw(unfold(data.encode()) if kind == "plan" else data.encode())
    body = _encode(_Raw(seq=seq, t_unix_s=t_unix_s, kind=kind, actor=actor, data=raw, prev=prev))
    del raw  # an unfolded plan is large
    digest = hashlib.sha256(body).hexdigest()
    return b"".join((memoryview(body)[:-1], b',"hash":"%s"}\n' % digest.encode())), digest


class Archiver:
    """Archives into a store; use it inside the store's `writing()`. `database` is private to this thread."""

    def __init__(self, store: Store, staging: Path, database: "duckdb.DuckDBPyConnection") -> None:
        self._store = store
        self._staging = staging
        self._database = database
        self._files_written = 0
        self.catalog = Catalog()  #: what the next commit builds on

    def archive(self, journal: Path) -> None:
        """Archive all complete records that are not yet archived. Raises `ArchiveError`, `StoreError`."""
        check_same(self.catalog, journal)
        self._rebuild_row_tables()
        batch: list[_Line] = []
        size, error = 0, ""
        try:
            for record, line in read_verified(journal, self.catalog.sealed_seq, self.catalog.sealed_hash):
                batch.append(_parse_line(record.hash, line))
                size += len(line)
                if size > BATCH_BYTES:
                    self._add(batch)
                    batch, size = [], 0
        except JournalDamaged as damage:
            error = str(damage)
        if batch:
            self._add(batch)
        self._merge_months()
        if error:
            raise ArchiveError(f"archived only up to record {self.catalog.sealed_seq}: {error}")

    def _add(self, batch: list[_Line]) -> None:
        """Archive a batch of consecutive records and commit."""
        catalog = self.catalog
        lines = self._staging / "records.jsonl"
        with lines.open("wb") as file:
            file.writelines(msgspec.json.encode(line) + b"\n" for line in batch)
        columns = ", ".join(
            f"{name}: {quoted(kind)}" for name, kind in (RECORD | {"data": "VARCHAR"}).items()
        )
        self._database.execute(
            "CREATE OR REPLACE TEMP TABLE fresh AS SELECT * REPLACE (data::JSON AS data) FROM read_json("
            f"{quoted(str(lines))}, format = 'newline_delimited', maximum_object_size = {256 << 20}, "
            f"columns = {{{columns}}})"
        )
        self._check(catalog.sealed_seq, catalog.sealed_hash, batch[-1])
        days: dict[str, list[int]] = {}
        for line in batch:
            days.setdefault(day_of(line.t_unix_s), []).append(line.seq)
        new, old = [], []
        for table, select in {RECORDS: f"FROM {RECORDS}", **rows()}.items():
            period_of = str if table == RECORDS else _period
            for period, source in _sources(days, period_of).items():
                before = [file for file in catalog.files_for(table) if period_of(file.period) == period]
                files = [self._store.url(file.path) for file in before]
                fresh = over(source, select)
                whole = f"FROM {parquet(files)} UNION ALL BY NAME ({fresh})" if files else fresh
                new += self.write(table, period, whole, "seq")
                old += before
        made_by = {name: digest(name) for name in rows()}
        last = batch[-1]
        self.commit(new, old, sealed_seq=last.seq, sealed_hash=last.hash, made_by=made_by)

    def _check(self, seq: int, head: str, last: _Line) -> None:
        """Raise `ArchiveError` unless the table `fresh` continues the chain byte by byte up to `last`."""
        for record in self._iter_records(f"SELECT {', '.join(RECORD)} FROM fresh ORDER BY seq"):
            seq += 1
            if record[0] != seq or record[5] != head or line_of(*record[:6])[1] != record[6]:
                raise ArchiveError(_NOT_REPRODUCIBLE.format(seq=seq))
            head = record[6]
        if (seq, head) != (last.seq, last.hash):
            raise ArchiveError(_NOT_REPRODUCIBLE.format(seq=seq + 1))

    def _iter_records(self, select: str) -> Iterator[tuple[int, float, str, str, str, str, str]]:
        found = self._database.execute(select)
        while part := found.fetchmany(1000):
            yield from part

    def _rebuild_row_tables(self) -> None:
        """Rebuild, from the archived records, the row tables that are missing or whose SELECT has changed."""
        catalog = self.catalog
        stale = [name for name in rows() if catalog.made_by.get(name) != digest(name)]
        gone = catalog.made_by.keys() - rows().keys()
        if not catalog.files_for(RECORDS) or not (stale or gone):
            return
        new: list[File] = []
        for period, files in _periods(catalog.files_for(RECORDS)).items():
            source = parquet([self._store.url(file.path) for file in files])
            for name in stale:
                new += self.write(name, period, over(source, rows()[name]), "seq")
        old = [file for name in (*stale, *gone) for file in catalog.files_for(name)]
        self.commit(new, old, made_by={name: digest(name) for name in rows()})

    def _merge_months(self) -> None:
        """Merge each row table's files into one per completed month."""
        new: list[File] = []
        old: list[File] = []
        for name in rows():
            for period, files in _periods(self.catalog.files_for(name)).items():
                if len(files) > 1:
                    urls = [self._store.url(file.path) for file in files]
                    new += self.write(name, period, f"FROM {parquet(urls)}", "seq")
                    old += files
        if old:
            self.commit(new, old)

    def write(self, table: str, period: str, select: str, order: str, span_s: int = 0) -> list[File]:
        """Write the rows of `select` to a new file, sorted by `order` if given. Return it; [] if empty."""
        self._files_written += 1
        staged = self._staging / f"{self._files_written}.parquet"
        key = "seq" if order == "seq" else "t_unix_s"
        ordered = f"SELECT * FROM ({select}) ORDER BY {order}" if order else select
        self._database.execute(
            f"COPY ({ordered}) TO {quoted(str(staged))} "
            "(FORMAT parquet, COMPRESSION zstd, ROW_GROUP_SIZE 61440)"
        )
        found = self._database.execute(
            f"SELECT count(*), min({key}), max({key}) FROM {parquet([str(staged)])}"
        ).fetchone()
        assert found is not None
        if not found[0]:
            staged.unlink()
            return []
        digest_ = sha256(staged)
        # Content-addressed, so an abandoned file that is written again gets the same path.
        path = f"{table}/{period}{f'-{span_s}s' if span_s else ''}-{digest_[:16]}.parquet"
        size = staged.stat().st_size
        self._store.put(path, staged)
        return [
            File(
                table=table, path=path, period=period, rows=found[0], bytes=size, sha256=digest_,
                first=found[1], last=found[2], span_s=span_s,
            )
        ]  # fmt: skip

    def commit(self, new: list[File], old: list[File], **changes: Any) -> None:
        """Publish a catalog with `new` in place of `old`, and with `changes` applied."""
        catalog = msgspec.structs.replace(self.catalog, **changes).with_files(new, old, time.time())
        self._store.replace(catalog)
        self.catalog = catalog

    def forget(self, more: list[File]) -> None:
        """Drop the journal's archive and `more`. Readers fall back to the journal; `archive` starts over."""
        old = [file for file in self.catalog.files if file.table not in TELEMETRY]
        risen = self.catalog.risen and not any(file.table == "rises" for file in more)
        self.commit([], old + more, sealed_seq=0, sealed_hash=GENESIS, made_by={}, risen=risen)

    def delete_unused(self, grace_s: float = GRACE_S) -> None:
        """Delete files replaced over `grace_s` ago, and unreferenced files that a killed writer left."""
        catalog = self.catalog
        known = {file.path for file in catalog.files} | {gone.path for gone in catalog.replaced}
        due = [gone for gone in catalog.replaced if gone.t_unix_s + grace_s < time.time()]
        stray = [path for path in self._store.paths() if path not in known]
        paths = [gone.path for gone in due]
        for path in paths + stray:
            self._store.delete(path)
        if due:
            self.commit([], [], replaced=tuple(gone for gone in catalog.replaced if gone not in due))


def check_same(catalog: Catalog, journal: Path, *, whole: bool = False) -> None:
    """Raise `ArchiveError` unless the journal has the last archived record; with `whole`, all of them."""
    if not catalog.sealed_seq:
        return
    if whole:
        found = verify(journal)
        if found.records < catalog.sealed_seq:
            raise ArchiveError(
                f"the journal {journal} has {plural(found.records, 'valid record')}, the archive"
                f" {catalog.sealed_seq}: the archive is kept as the only copy of the others"
                f" ({found.what or 'the end is missing'})"
            )
    last = next(read(journal, catalog.sealed_seq - 1, damaged=True), None)
    if last is None or last.seq != catalog.sealed_seq:
        raise ArchiveError(
            f"the journal {journal} no longer has record {catalog.sealed_seq}, the last one archived:"
            " records were removed; check the rest with `gridctl journal verify`"
        )
    if last.hash != catalog.sealed_hash:
        raise ArchiveError(
            f"record {catalog.sealed_seq} of the journal {journal} differs from the archive: it was modified,"
            " or this is another journal; move the store away to start a new one"
        )


def _sources(days: dict[str, list[int]], period_of: Callable[[str], str]) -> dict[str, str]:
    """Return period -> SQL for that period's records in the table `fresh`. `days` maps a day to its seqs."""
    periods: dict[str, list[int]] = {}
    for day, seqs in days.items():
        periods.setdefault(period_of(day), []).extend(seqs)
    found = {}
    for period, seqs in periods.items():
        first, last = min(seqs), max(seqs)
        # After a clock jump, a period's records may not be contiguous.
        whole = len(seqs) == last - first + 1
        which = f"BETWEEN {first} AND {last}" if whole else f"IN ({', '.join(map(str, seqs))})"
        found[period] = f"fresh WHERE seq {which}"
    return found


def _parse_line(hash_: str, line: bytes) -> _Line:
    raw = _decode(line)
    if raw.kind == "plan":
        raw = _decode(fold(line))
    return _Line(
        seq=raw.seq,
        t_unix_s=raw.t_unix_s,
        kind=raw.kind,
        actor=raw.actor,
        data=bytes(raw.data).decode(),
        prev=raw.prev,
        hash=hash_,
    )


def _periods(files: list[File]) -> dict[str, list[File]]:
    found: dict[str, list[File]] = {}
    for file in files:
        found.setdefault(_period(file.period), []).append(file)
    return found


def _period(period: str) -> str:
    """Return the day's month if that month is over, otherwise the day."""
    month = period[:7]
    return month if month < day_of(time.time())[:7] else period


def day_of(t_unix_s: float) -> str:
    """Return the UTC date of a timestamp."""
    try:
        return time.strftime("%Y-%m-%d", time.gmtime(t_unix_s))
    except (ValueError, OverflowError, OSError):  # timestamp out of range
        return "1970-01-01"
