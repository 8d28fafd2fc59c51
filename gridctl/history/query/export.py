"""Export the whole history to one .duckdb file that other tools and older versions open, and import it."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from gridagent.common.journal import GENESIS, SEGMENT_BYTES, segments, verify
from gridctl.errors import GridctlError
from gridctl.history.query.reader import History
from gridctl.history.storage.archive import RECORDS, day_of, line_of
from gridctl.history.storage.base import flush
from gridctl.history.storage.compact import HistoryPaths, compact, open_writer
from gridctl.history.storage.tables import PROGRESS, RECORD, SAMPLE, quoted, rows, views, with_columns
from gridctl.history.storage.telemetry import ORDERS
from gridctl.model.policy import Retention

if TYPE_CHECKING:
    import duckdb

#: Readable by DuckDB 1.2 and newer.
STORAGE = "v1.2.0"


class ExportError(GridctlError):
    """A file cannot be written, or is not a history export."""


class Exported(msgspec.Struct, frozen=True, kw_only=True):
    """A summary of an export or import. `head` is the hash of the last record."""

    file: str
    bytes: int
    records: int
    samples: int
    head: str


def check_new(target: Path) -> None:
    """Raise `ExportError` if an export would overwrite `target`."""
    if target.exists():
        raise ExportError(f"{target} already exists: choose another name")


def export(place: HistoryPaths, target: Path) -> Exported:
    """Write all tables, sorted, and their views to `target`. Raises `ExportError`, `HistoryError`."""
    import duckdb

    check_new(target)
    staged = target.with_name(f"{target.name}.part")
    staged.unlink(missing_ok=True)
    try:
        history = History(place.journal, place.store, place.spool)
        database = history.unlocked()
        try:
            if history.damage:
                raise ExportError(f"nothing was exported, because it could not be imported: {history.damage}")
            database.execute(f"ATTACH {quoted(str(staged))} AS export (STORAGE_VERSION '{STORAGE}')")
            for table in (RECORDS, *(f"row_{name}" for name in rows()), *ORDERS):
                order = ORDERS.get(table, "seq")
                database.execute(f"CREATE TABLE export.{table} AS FROM memory.main.{table} ORDER BY {order}")
            database.execute("USE export")
            database.execute(views())
            records, head = _fetch_one(
                database, f"SELECT count(*), coalesce(arg_max(hash, seq), '{GENESIS}') FROM records"
            )
            (samples,) = _fetch_one(database, "SELECT count(*) FROM samples")
            database.execute("USE memory; DETACH export")
        finally:
            database.close()
        os.replace(staged, target)
    except duckdb.Error as error:
        staged.unlink(missing_ok=True)
        raise ExportError(f"{target}: {error}") from error
    except OSError as error:
        raise ExportError(f"{target}: {error.strerror}") from error
    return Exported(
        file=str(target), bytes=target.stat().st_size, records=records, samples=samples, head=head
    )


def import_history(place: HistoryPaths, retention: Retention, source: Path) -> Exported:
    """Restore an export's journal byte for byte, verify its chain, and archive it with the telemetry.

    Raises `ExportError`, leaving the home unchanged, if it has a history or the file is not an export.
    """
    import duckdb

    if segments(place.journal) or place.store.catalog().files:
        raise ExportError(f"{place.journal.parent} already has a history: import into another GRIDCTL_HOME")
    try:
        database = duckdb.connect(":memory:")
        database.execute(f"ATTACH {quoted(str(source))} AS export (READ_ONLY)")
        database.execute("SET enable_external_access = false")
        staged, head = _write_journal(place.journal, database)
        (records,) = _fetch_one(database, "SELECT count(*) FROM export.records")
        (samples,) = _fetch_one(database, "SELECT count(*) FROM export.samples")
        database.close()
        _write_telemetry(place, source)
        _install_journal(staged, place.journal)  # last: until then the home has no history, so a retry works
        compact(place, retention)
    except duckdb.Error as error:
        raise ExportError(f"{source} is not a history export: {error}") from error
    except OSError as error:
        raise ExportError(f"{place.journal} cannot be written: {error.strerror}; try again later") from error
    return Exported(
        file=str(source), bytes=source.stat().st_size, records=records, samples=samples, head=head
    )


def _write_journal(journal: Path, database: "duckdb.DuckDBPyConnection") -> tuple[Path, str]:
    """Stage the journal; return its path and last hash. Raises `ExportError` if the chain is broken."""
    staged = journal.with_name(f"{journal.name}.part")
    staged.mkdir(mode=0o700, parents=True, exist_ok=True)
    for path in segments(staged):
        path.unlink()
    for number, content in enumerate(_contents(database), start=1):
        path = staged / f"{number:08d}.jsonl"
        path.write_bytes(content)
        path.chmod(0o600)
        flush(path)
    flush(staged)
    checked = verify(staged)
    if not checked.ok:
        raise ExportError(f"record {checked.first_bad} of the export: {checked.what}; nothing was imported")
    return staged, checked.head


def _install_journal(staged: Path, journal: Path) -> None:
    if journal.exists():
        (journal / "writer.lock").unlink(missing_ok=True)
        journal.rmdir()
    staged.rename(journal)
    flush(journal.parent)


def _contents(database: "duckdb.DuckDBPyConnection") -> Iterator[bytes]:
    """Yield the journal's segments. Raises `ExportError` at a record whose hash does not match."""
    found = database.execute(f"SELECT {', '.join(RECORD)} FROM export.records ORDER BY seq")
    content = bytearray()
    while part := found.fetchmany(1000):
        for record in part:
            line, hash_ = line_of(*record[:6])
            if hash_ != record[6]:
                raise ExportError(f"record {record[0]} of the export was modified; nothing was imported")
            if content and len(content) + len(line) > SEGMENT_BYTES:
                yield bytes(content)
                content.clear()
            content += line
    yield bytes(content)


def _write_telemetry(place: HistoryPaths, source: Path) -> None:
    """Write one store file per table, day and tier."""
    with open_writer(place) as (archiver, _, database):
        database.execute(f"ATTACH {quoted(str(source))} AS export (READ_ONLY)")
        new = []
        for table, columns in (("samples", SAMPLE), ("progress", PROGRESS)):  # `compact` derives `rises`
            span = "span_s" if table == "samples" else "1"
            day = "floor(t_unix_s / 86400)::BIGINT"
            found = database.execute(f"SELECT DISTINCT {day}, {span} FROM export.{table} ORDER BY ALL")
            for number, span_s in found.fetchall():
                whole = with_columns(f"export.{table}", columns)
                select = f"SELECT {', '.join(columns)} FROM {whole} WHERE {day} = {number}"
                period = day_of(number * 86400.0)
                new += archiver.write(table, period, f"{select} AND {span} = {span_s}", ORDERS[table], span_s)
        archiver.commit(new, [])


def _fetch_one(database: "duckdb.DuckDBPyConnection", select: str) -> tuple[Any, ...]:
    found = database.execute(select).fetchone()
    assert found is not None
    return tuple(found)
