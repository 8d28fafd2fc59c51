"""Compare the archive with the journal: queries are answered from the archive, which is not signed."""

from pathlib import Path
from typing import TYPE_CHECKING

from gridagent.journal import read
from gridctl.history.query.reader import History, HistoryError
from gridctl.history.storage.archive import RECORDS, line_of
from gridctl.history.storage.tables import RECORD, over, rows

if TYPE_CHECKING:
    import duckdb

_REBUILD_HINT = "if the journal matches its signatures, run `gridctl history compact --rebuild`"


def first_mismatch(journal: Path, records: int, history: History) -> tuple[int, str] | None:
    """Return the number of the first record on which history and journal differ and a message, or None.

    The history must have the first `records` records. Raises `HistoryError` if a file of it is unreadable.
    """
    import duckdb

    try:
        with history.unlocked() as database:
            # Read the journal second, so that it has every record that the history has.
            hashes = {record.seq: record.hash for record in read(journal, damaged=True)}
            if (seq := _first_changed_record(database, hashes, records)) is not None:
                return seq, f"record {seq} was replaced in the journal or in its archive: {_REBUILD_HINT}"
            return min(filter(None, (_first_changed_row(database, name) for name in rows())), default=None)
    except duckdb.Error as error:
        raise HistoryError(f"cannot compare the archive with the journal: {error}") from None


def _first_changed_record(
    database: "duckdb.DuckDBPyConnection", hashes: dict[int, str], records: int
) -> int | None:
    """Return the number of the first record that was changed, inserted or omitted."""
    found = database.execute(f"SELECT {', '.join(RECORD)} FROM {RECORDS}")
    mismatches = []
    while part := found.fetchmany(1000):
        for row in part:
            if None in row or not hashes.pop(row[0], None) == row[6] == line_of(*row[:6])[1]:
                mismatches.append(row[0] or 0)
    return min((*mismatches, *(seq for seq in hashes if seq <= records)), default=None)


def _first_changed_row(database: "duckdb.DuckDBPyConnection", name: str) -> tuple[int, str] | None:
    """Return the first mismatch in table `name`, by digests: a year's rows do not fit in memory twice."""
    digest_sql = "SELECT coalesce(seq, 0) AS seq, sha256(to_json(its)) AS digest, {} AS n FROM ({}) its"
    stored = digest_sql.format(1, f"FROM row_{name}")
    both = f"{stored} UNION ALL {digest_sql.format(-1, over(RECORDS, rows()[name]))}"
    ((seq,),) = database.execute(
        f"SELECT min(seq) FROM (SELECT seq FROM ({both}) GROUP BY seq, digest HAVING sum(n) <> 0)"
    ).fetchall()
    return None if seq is None else (seq, f"the archived {name} differ from record {seq}: {_REBUILD_HINT}")
