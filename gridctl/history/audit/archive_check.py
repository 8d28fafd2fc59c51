"""Compare the archive with the journal: queries are answered from the archive, which is not signed."""

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from gridagent.common.journal import read, segments
from gridctl.history.query.reader import History, HistoryError
from gridctl.history.storage.archive import RECORDS, line_of
from gridctl.history.storage.tables import RECORD, over, quoted, rows
from gridctl.history.storage.tail import load_tail

if TYPE_CHECKING:
    import duckdb

_REBUILD_HINT = "if the journal matches its signatures, run `gridctl history compact --rebuild`"
#: DuckDB parses 2,048 records at a time, in ten times their size. So large ones are given to it in batches.
_IS_LARGE = "strlen(data) > 32768"
BATCH_BYTES = 8 << 20
_FETCH_ROWS = 16


def first_mismatch(journal: Path, records: int, history: History) -> tuple[int, str] | None:
    """Return the number of the first record on which history and journal differ and a message, or None.

    The history must have the first `records` records. Raises `HistoryError` if a file of it is unreadable.
    """
    import duckdb

    try:
        database, sealed_seq = history.archived()
        with database:
            database.execute("SET threads = 1")  # each thread would hold a file's pages
            found = _history_hashes(database, journal, sealed_seq)
            if (seq := _first_changed_record(journal, found, records)) is not None:
                return seq, f"record {seq} was replaced in the journal or in its archive: {_REBUILD_HINT}"
            # Only archived rows can differ: the others are derived from their records for each query.
            _digest_large_records(database)
            return min(filter(None, (_first_changed_row(database, name) for name in rows())), default=None)
    except duckdb.Error as error:
        raise HistoryError(f"cannot compare the archive with the journal: {error}") from error


def _history_hashes(
    database: "duckdb.DuckDBPyConnection", journal: Path, sealed_seq: int
) -> dict[int, str | None]:
    """Return the hash of each record as queries see it; None if it is repeated or does not fit the record."""
    hashes: dict[int, str | None] = {}

    def take(table: str) -> None:
        found = database.execute(f"SELECT {', '.join(RECORD)} FROM {table}")
        while part := found.fetchmany(_FETCH_ROWS):
            for row in part:
                sound = None not in row and row[0] not in hashes and row[6] == line_of(*row[:6])[1]
                hashes[row[0] or 0] = row[6] if sound else None

    take(RECORDS)
    for segment in segments(journal, sealed_seq):
        load_tail(database, [segment], sealed_seq, exact=True)
        take("tail")
    load_tail(database, [], sealed_seq, exact=True)
    return hashes


def _first_changed_record(journal: Path, hashes: dict[int, str | None], records: int) -> int | None:
    """Return the number of the first record that was changed, inserted or omitted. Consumes `hashes`."""
    # The journal is read second, so that it has every record that the history has.
    changed = [
        record.seq
        for record in read(journal, damaged=True)
        if (record.seq <= records or record.seq in hashes) and hashes.pop(record.seq, None) != record.hash
    ]
    return min((*changed, *hashes), default=None)


def _digest_large_records(database: "duckdb.DuckDBPyConnection") -> None:
    """Create the table `large`, with the digests of the rows that large records should have."""
    database.execute("CREATE TABLE large (name VARCHAR, seq BIGINT, digest VARCHAR)")
    sizes = database.execute(f"SELECT seq, strlen(data) FROM {RECORDS} WHERE {_IS_LARGE}").fetchall()
    for first, last in _batches(sorted(sizes)):
        which = f"seq BETWEEN {first} AND {last} AND {_IS_LARGE}"
        database.execute(f"CREATE OR REPLACE TABLE batch AS FROM {RECORDS} WHERE {which}")
        for name, select in rows().items():
            digests = _digests(database, over("batch", select))
            database.execute(f"INSERT INTO large SELECT {quoted(name)}, * FROM {digests}")


def _batches(sizes: list[tuple[int, int]]) -> Iterator[tuple[int, int]]:
    """Given records' numbers and sizes, yield the first and the last number of each batch."""
    start = total_bytes = 0
    for end, (seq, size_bytes) in enumerate(sizes, 1):
        total_bytes += size_bytes
        if total_bytes >= BATCH_BYTES or end == len(sizes):
            yield sizes[start][0], seq
            start, total_bytes = end, 0


def _digests(database: "duckdb.DuckDBPyConnection", select: str) -> str:
    """Return a relation with the number and the digest of each row of `select`."""
    if "data" in database.sql(select).columns:  # `to_json` would parse it
        select = f"SELECT * REPLACE (typeof(data) || sha256(data::VARCHAR) AS data) FROM ({select})"
    return f"(SELECT coalesce(seq, 0) AS seq, sha256(to_json(its)) AS digest FROM ({select}) its)"


def _first_changed_row(database: "duckdb.DuckDBPyConnection", name: str) -> tuple[int, str] | None:
    """Return the first mismatch in table `name`, by digests: a year's rows do not fit in memory twice."""
    stored = _digests(database, f"FROM row_{name}")
    small = _digests(database, over(f"{RECORDS} WHERE NOT ({_IS_LARGE})", rows()[name]))
    both = (
        f"SELECT *, 1 AS n FROM {stored} UNION ALL SELECT *, -1 FROM {small}"
        f" UNION ALL SELECT seq, digest, -1 FROM large WHERE name = {quoted(name)}"
    )
    ((seq,),) = database.execute(
        f"SELECT min(seq) FROM (SELECT seq FROM ({both}) GROUP BY seq, digest HAVING sum(n) <> 0)"
    ).fetchall()
    return None if seq is None else (seq, f"the archived {name} differ from record {seq}: {_REBUILD_HINT}")
