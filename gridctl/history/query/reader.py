"""SQL queries over the journal and the nodes' telemetry.

Archived files and the journal's newest records are read without a lock, so any number of readers can run
alongside the writers. A line that is not a record is skipped, with a warning that the chain breaks there.
Queries are read-only and see only the tables and views that `views.sql` describes.
"""

import logging
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gridagent.common.journal import JournalDamaged, read_verified, segments
from gridctl.errors import GridctlError
from gridctl.history.storage.archive import RECORDS
from gridctl.history.storage.base import LocalStore, Store
from gridctl.history.storage.catalog import Catalog, CatalogError, File
from gridctl.history.storage.locate import store_at
from gridctl.history.storage.spool import spooled
from gridctl.history.storage.tables import (
    TELEMETRY,
    digest,
    empty,
    is_file_error,
    needed,
    over,
    parquet,
    quoted,
    rises_select,
    rows,
    spooled_progress,
    spooled_samples,
    view_statements,
)
from gridctl.history.storage.tail import load_tail
from gridctl.home import Home
from gridctl.model.policy import Retention

#: DuckDB allows 1000 levels of nesting, but takes minutes to bind 900 of lists.
DEPTH_MAX = 100

#: Strings, quoted names and comments come first, so that their brackets do not count.
_TOKEN = re.compile(r"""'[^']*'?|"[^"]*"?|--[^\n]*|/\*.*?(?:\*/|\Z)|([(\[{])|([)\]}])""", re.DOTALL)
if TYPE_CHECKING:
    import duckdb

#: The public views; `views.sql` describes each.
VIEWS = tuple(
    "incidents events findings decisions plans runs steps gates handovers stands checkpoints nodes node_spans"
    " faults devices jobs progress spares audit samples rises incident_members exposures job_sizes"
    " recoveries".split()
)

_SANDBOX_CONFIG: dict[str, str | bool | int | float | list[str]] = {
    "autoinstall_known_extensions": "false",
    "autoload_known_extensions": "false",
    "allow_community_extensions": "false",
    "python_enable_replacements": "false",
}
#: A query that needs more fails, because the machine that runs it has other work.
MEMORY_MAX = "1GB"
_LOCK = "SET temp_directory = ''; SET enable_external_access = false; SET lock_configuration = true"

log = logging.getLogger("gridctl.history")


class HistoryError(GridctlError):
    """A history query failed: invalid SQL, an unknown name or a damaged file."""


class History:
    """Reads a journal directory and its store, as of each call. Thread-safe.

    `store` and `spool` default to the directories `history` and `spool` next to the journal.
    """

    def __init__(self, journal: Path | str, store: Store | None = None, spool: Path | None = None) -> None:
        self._folder = Path(journal)
        self._store = store or LocalStore(self._folder.parent / "history")
        self._spool = spool or self._folder.parent / "spool"
        self.damage = ""  #: where the chain of unarchived records breaks, as of the last query
        self._checked = (0, "")  #: the last record known to be intact, and its hash
        self._lock = threading.Lock()
        self._last_stamp: object = None
        self._bad: set[str] = set()  #: paths of archived files that do not match the catalog
        self._database: duckdb.DuckDBPyConnection | None = None
        self._statements: dict[str, str] = {}  #: table or view -> the statement that creates it
        self._created: set[str] = set()  #: those already created in the database
        self._active_cursors: set[duckdb.DuckDBPyConnection] = set()  #: cursors that are running a query

    @classmethod
    def of(cls, home: Home, kept: Retention) -> "History":
        """Return a home's history, with the store its policy names. Raises `StoreError` if it is unusable."""
        return cls(home.journal, store_at(kept.store or str(home.history)), home.spool)

    def query(self, sql: str, rows_max: int | None = None) -> tuple[list[str], list[tuple[Any, ...]]]:
        """Run one SELECT over the views; return the column names and up to `rows_max` rows.

        Raises `HistoryError` for anything else: writes, files, extensions, settings, invalid SQL.
        """
        return self._run(sql, None, rows_max)

    @contextmanager
    def streamed(self, sql: str) -> Iterator[tuple[list[str], Iterator[tuple[Any, ...]]]]:
        """Like `query`, for more rows than fit in memory."""
        with _only_select(sql), self._cursor(sql) as cursor:
            yield _execute(cursor, sql, None), iter(cursor.fetchone, None)

    def interrupt(self) -> None:
        """Cancel the queries that other threads are running; their calls raise `HistoryError`."""
        with self._lock:
            for cursor in self._active_cursors:
                cursor.interrupt()

    def incidents(self) -> list[dict[str, Any]]:
        """Return the rows of the view `incidents`, newest first."""
        return self._rows("FROM incidents ORDER BY opened_unix_s DESC, incident")

    def incident(self, incident: str) -> dict[str, Any]:
        """Return an incident with its `runs` and ordered `timeline`. Raises `HistoryError` if unknown."""
        found = self._fetch_one("FROM incidents WHERE incident = $id", incident, "incident")
        found["timeline"] = self._rows(
            "SELECT seq, t_unix_s, kind, actor, data FROM events WHERE incident = $id ORDER BY seq", incident
        )
        found["runs"] = self._rows("FROM runs WHERE incident = $id ORDER BY started_unix_s, run", incident)
        return found

    def runs(self) -> list[dict[str, Any]]:
        """Return the rows of the view `runs`, newest first."""
        return self._rows("FROM runs ORDER BY started_unix_s DESC, run")

    def run(self, run: str) -> dict[str, Any]:
        """Return a run with its `steps`, in order. Raises `HistoryError` if unknown."""
        found = self._fetch_one("FROM runs WHERE run = $id", run, "run")
        found["steps"] = self._rows("FROM steps WHERE run = $id ORDER BY position, started_unix_s", run)
        return found

    def _fetch_one(self, sql: str, name: str, what: str) -> dict[str, Any]:
        rows = self._rows(sql, name)
        if not rows:
            raise HistoryError(f"the journal {self._folder} has no {what} {name!r}")
        return rows[0]

    def _rows(self, sql: str, name: str | None = None) -> list[dict[str, Any]]:
        columns, rows = self._run(sql, None if name is None else {"id": name})
        return [dict(zip(columns, row, strict=True)) for row in rows]

    def _run(
        self, sql: str, values: dict[str, str] | None, rows_max: int | None = None
    ) -> tuple[list[str], list[tuple[Any, ...]]]:
        import duckdb

        with _only_select(sql):
            try:
                return self._fetch(sql, values, rows_max)
            except duckdb.Error as error:
                # A file was replaced meanwhile, or is damaged and the journal is read instead.
                if not (is_file_error(error) and self._recheck_store()):
                    raise
                return self._fetch(sql, values, rows_max)

    def _fetch(
        self, sql: str, values: dict[str, str] | None, rows_max: int | None
    ) -> tuple[list[str], list[tuple[Any, ...]]]:
        with self._cursor(sql) as cursor:
            columns = _execute(cursor, sql, values)
            return columns, cursor.fetchall() if rows_max is None else cursor.fetchmany(rows_max)

    def _recheck_store(self) -> bool:
        """Recheck the store after a read error; return whether a retry would see anything new."""
        with self._lock:
            before = self._last_stamp
            catalog, _ = self._catalog()
            bad = {file.path for file in catalog.files if not self._store.matches_digest(file)} - self._bad
            for path in sorted(bad):
                log.warning("%s is damaged: see `gridctl history compact --rebuild`", self._store.url(path))
            self._bad |= bad
            self._database = None
            return bool(bad) or before != self._stamp()

    @contextmanager
    def _cursor(self, sql: str) -> "Iterator[duckdb.DuckDBPyConnection]":
        """Yield a private cursor on an up-to-date database that has the views that `sql` needs."""
        with self._lock:
            seen = self._stamp()
            if self._database is None or seen != self._last_stamp:
                self._database, self._last_stamp, self._created = self._load(), seen, set()
            for name, statement in needed(sql, self._statements).items():
                if name not in self._created:  # lazily: creating a view costs as much as a small read
                    self._prepare(name)
                    self._database.execute(statement)
                    self._created.add(name)
            cursor = self._database.cursor()
            self._active_cursors.add(cursor)
        try:
            yield cursor
        finally:
            with self._lock:
                self._active_cursors.discard(cursor)
            cursor.close()

    def _prepare(self, name: str) -> None:
        """Called before a table or view is first used."""

    def _stamp(self) -> object:
        sizes = [(s.name, (stat := s.stat()).st_size, stat.st_mtime_ns) for s in segments(self._folder)]
        return self._store.stamp(), sizes, [path.name for path in spooled(self._spool)]

    def _load(self) -> "duckdb.DuckDBPyConnection":
        database, self._statements, files, sealed_seq = self._connect()
        load_tail(database, segments(self._folder, sealed_seq), sealed_seq, exact=False)
        self._statements |= view_statements()
        lock_down(database, files)
        return database

    def unlocked(self) -> "duckdb.DuckDBPyConnection":
        """Return a new database for exports: all current tables, byte-exact, without views or lockdown.

        Raises `duckdb.Error`.
        """
        database, sealed_seq = self.archived()
        load_tail(database, segments(self._folder, sealed_seq), sealed_seq, exact=True)
        return database

    def archived(self) -> "tuple[duckdb.DuckDBPyConnection, int]":
        """Return a database like `unlocked` with an empty `tail`, and the last archived record's number."""
        database, known, _, sealed_seq = self._connect()
        load_tail(database, [], sealed_seq, exact=True)
        for statement in known.values():
            database.execute(statement)
        return database, sealed_seq

    def _connect(self) -> "tuple[duckdb.DuckDBPyConnection, dict[str, str], list[str], int]":
        """Return a database, the statements for all tables but `tail`, their files, and where these end."""
        catalog, error = self._catalog()
        bad = [
            file
            for file in catalog.files
            if file.path in self._bad or not self._store.has_recorded_size(file)
        ]
        if any(file.table == RECORDS for file in bad):
            kept = tuple(file for file in catalog.files if file.table in TELEMETRY)
            catalog = Catalog(files=kept, spooled=catalog.spooled, risen=catalog.risen)
        database = sandbox()
        self._store.attach(database)
        self._check_tail(catalog)
        paths = spooled(self._spool, catalog.spooled)
        known = self._journal_views(catalog, bad) | self._telemetry_views(catalog, paths, bad, error)
        files = [*(self._store.url(file.path) for file in catalog.files), *map(str, paths)]
        return database, known, files, catalog.sealed_seq

    def _check_tail(self, catalog: Catalog) -> None:
        """Verify the unarchived records and warn of damage. The others were verified when archived."""
        seq, head = max(self._checked, (catalog.sealed_seq, catalog.sealed_hash))
        try:
            for record, _ in read_verified(self._folder, seq, head):
                self._checked = (record.seq, record.hash)
        except JournalDamaged as error:
            if self.damage != str(error):
                log.warning("the journal is damaged; results may be wrong or incomplete: %s", error)
            self.damage = str(error)
        else:
            self.damage = ""

    def _catalog(self) -> tuple[Catalog, str]:
        """Return the catalog, or an empty one and the error; the journal still has all but telemetry."""
        try:
            return self._store.catalog(), ""
        except CatalogError as damage:
            return Catalog(), str(damage)

    def _journal_views(self, catalog: Catalog, bad: list[File]) -> dict[str, str]:
        made = {RECORDS: _view(RECORDS, self._archived_select(catalog.files_for(RECORDS)), "FROM tail")}
        for name, select in rows().items():
            found = catalog.files_for(name)
            same = catalog.made_by.get(name, "") == digest(name) and not set(bad).intersection(found)
            if same or not catalog.sealed_seq:
                made[f"row_{name}"] = _view(f"row_{name}", self._archived_select(found), over("tail", select))
            else:  # archived by another SELECT, or damaged: derive from the records, slower but correct
                made[f"row_{name}"] = _view(f"row_{name}", "", over(RECORDS, select))
        return made

    def _telemetry_views(
        self, catalog: Catalog, paths: list[Path], bad: list[File], error: str
    ) -> dict[str, str]:
        made = {}
        fresh = {"samples": spooled_samples(paths), "progress": spooled_progress(paths)}
        fresh["rises"] = rises_select(f"({fresh['samples']})")
        for table, columns in TELEMETRY.items():
            lost = next((self._store.url(file.path) for file in bad if file.table == table), "")
            if why := error or (lost and f"{lost} is damaged; `gridctl history compact --rebuild` drops it"):
                made[table] = _view(table, "", empty(columns, why))
            else:
                made[table] = _view(table, self._archived_select(catalog.files_for(table)), fresh[table])
        if not (catalog.risen or error):  # derive from the samples, slower but correct
            made["rises"] = _view("rises", "", rises_select("samples"))
        return made

    def _archived_select(self, found: list[File]) -> str:
        urls = [self._store.url(file.path) for file in found]
        return f"FROM {parquet(urls, found[0].table)}" if found else ""


def sandbox() -> "duckdb.DuckDBPyConnection":
    """Return an empty database that loads no extension."""
    import duckdb

    return duckdb.connect(":memory:", config=_SANDBOX_CONFIG)


def lock_down(database: "duckdb.DuckDBPyConnection", files: list[str]) -> None:
    """Fix the settings for queries, which can then read no files but these."""
    # Even for few rows, an ASOF join by nested loop takes twice as long as by sorting.
    database.execute("SET GLOBAL asof_loop_join_threshold = 0")
    database.execute("SET parquet_metadata_cache = true")  # most queries read a file several times
    database.execute(f"SET memory_limit = {quoted(MEMORY_MAX)}")
    # Not their folders: a site may keep other files there, even the home with its keys.
    database.execute(f"SET allowed_paths = [{', '.join(map(quoted, files))}]")
    database.execute(_LOCK)


@contextmanager
def _only_select(sql: str) -> Iterator[None]:
    """Raise `HistoryError` unless `sql` is one SELECT, and for DuckDB's errors while it runs."""
    import duckdb

    if depth(sql) > DEPTH_MAX:
        raise HistoryError(f"the query is nested deeper than the limit of {DEPTH_MAX} levels: use WITH")
    try:
        statements = duckdb.extract_statements(sql)
        if len(statements) != 1 or statements[0].type != duckdb.StatementType.SELECT:
            raise HistoryError("only a single SELECT statement is allowed")
        yield
    except duckdb.OutOfMemoryException as error:
        raise HistoryError(
            f"the query exceeds the memory limit of {MEMORY_MAX}: narrow it, or export the history"
            " (`gridctl history export`) and query the file with DuckDB"
        ) from error
    except duckdb.Error as error:
        raise HistoryError(f"history query failed: {error}") from error


def _execute(cursor: "duckdb.DuckDBPyConnection", sql: str, values: dict[str, str] | None) -> list[str]:
    cursor.execute("BEGIN TRANSACTION READ ONLY")
    cursor.execute(sql, values)
    return [column[0] for column in cursor.description or ()]


def _view(name: str, archived: str, fresh: str) -> str:
    return f"CREATE VIEW {name} AS {f'{archived} UNION ALL BY NAME ({fresh})' if archived else fresh}"


def depth(sql: str) -> int:
    """Return the deepest nesting of brackets of any kind."""
    return max(accumulate(bool(opens) - bool(closes) for opens, closes in _TOKEN.findall(sql)), default=0)
