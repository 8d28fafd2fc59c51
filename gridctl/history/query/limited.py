"""The history as one tenant sees it.

A filtering view would not do: a query can read every table and file under it. So queries run in a database
that was only ever given copies of the tenant's rows.
"""

import shutil
import tempfile
import weakref
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from gridagent.common.journal import GENESIS, JournalDamaged, read_verified
from gridctl.history.query.reader import MEMORY_MAX, History, HistoryError, lock_down, sandbox
from gridctl.history.storage.catalog import Catalog
from gridctl.history.storage.tables import TELEMETRY, parquet, quoted, view_statements
from gridctl.history.storage.tail import load_tail
from gridctl.journal.tenant_share import Stay, TenantShare

if TYPE_CHECKING:
    import duckdb


class LimitedHistory(History):
    """A tenant's share of `whole`, as of the first query."""

    def __init__(self, whole: History, share: TenantShare) -> None:
        self._scratch = Path(tempfile.mkdtemp(prefix="gridctl-"))
        weakref.finalize(self, shutil.rmtree, self._scratch, ignore_errors=True)
        # What is inherited sees an empty journal and store.
        super().__init__(self._scratch / "journal")
        self._folder.mkdir()
        self._whole, self._share = whole, share

    def _copy(self, name: str) -> Path:
        return self._scratch / name

    def _load(self) -> "duckdb.DuckDBPyConnection":
        if not self._copy("records").exists():
            self._copy_records()
        database = sandbox()
        load_tail(database, [self._copy("records")], 0, exact=False)
        files = {table: str(self._copy(table)) for table in TELEMETRY}
        telemetry = {table: f"CREATE VIEW {table} AS FROM {parquet([file])}" for table, file in files.items()}
        self._statements = self._journal_views(Catalog(), []) | telemetry | view_statements()
        lock_down(database, list(files.values()))
        return database

    def _copy_records(self) -> None:
        try:
            with self._copy("part").open("wb") as file:
                for record, _ in read_verified(self._whole._folder, 0, GENESIS):
                    if shown := self._share.take(record):
                        file.write(msgspec.json.encode(shown) + b"\n")
        except JournalDamaged:
            raise HistoryError(
                "the journal is damaged, so the tenant of its records is unknown: ask an admin to run"
                " `gridctl journal verify`"
            ) from None
        self._copy("part").rename(self._copy("records"))

    def _prepare(self, name: str) -> None:
        if name not in TELEMETRY:
            return
        with self._whole.archived()[0] as database:
            database.execute(f"SET memory_limit = {quoted(MEMORY_MAX)}; SET preserve_insertion_order = false")
            database.execute(f"SET temp_directory = {quoted(str(self._copy('spill')))}")
            database.execute(
                f"COPY ({self._own_rows(name)}) TO {quoted(str(self._copy(name)))} (FORMAT parquet)"
            )

    def _own_rows(self, table: str) -> str:
        share = self._share
        if table != "progress":
            nodes = [
                quoted(node) for node, tenant in share.node_tenants.items() if tenant in ("", share.tenant)
            ]
            return f"FROM {table} WHERE node IN ({', '.join(nodes) or 'NULL'})"
        stays = ", ".join(
            f"({quoted(s.job)}, {quoted(s.node)}, '{s.from_unix_s}'::DOUBLE, '{s.until_unix_s}'::DOUBLE)"
            for s in share.stays or [Stay("", "", inf)]
        )
        return (
            f"FROM progress p SEMI JOIN (VALUES {stays}) s(job, node, a, b)"
            " ON p.job = s.job AND p.node = s.node AND p.t_unix_s BETWEEN a AND b"
        )
