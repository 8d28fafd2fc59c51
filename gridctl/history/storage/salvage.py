"""Recover a lost catalog's telemetry entries from the files themselves; telemetry has no second copy."""

import re
from typing import TYPE_CHECKING

from gridctl.history.storage.base import Store
from gridctl.history.storage.catalog import File
from gridctl.history.storage.tables import parquet, quoted

if TYPE_CHECKING:
    import duckdb

#: File names as `Archiver.write` creates them. `rises` and the journal's tables are rebuilt instead.
_NAME = re.compile(
    r"(?P<table>samples|progress)/(?P<period>[0-9-]+)-(?P<span_s>[0-9]+)s-(?P<digest>[0-9a-f]{16})\.parquet"
)


def salvage_files(store: Store, database: "duckdb.DuckDBPyConnection") -> list[File]:
    """Return all intact telemetry files, except those superseded by a coarser or longer one."""
    files = []
    for name in filter(None, map(_NAME.fullmatch, sorted(store.paths(young=True)))):
        url = store.url(name[0])
        ((size, digest),) = database.execute(
            f"SELECT size, sha256(content) FROM read_blob({quoted(url)})"
        ).fetchall()
        if not digest.startswith(name["digest"]):
            continue
        extent = f"SELECT count(*), min(t_unix_s), max(t_unix_s) FROM {parquet([url])}"
        ((rows, first, last),) = database.execute(extent).fetchall()
        files.append(
            File(
                table=name["table"], path=name[0], period=name["period"], rows=rows, bytes=size,
                sha256=digest, first=first, last=last, span_s=int(name["span_s"]),
            )
        )  # fmt: skip
    thinned = [file for file in files if file.span_s > 1]
    return [file for file in files if not any(_supersedes(coarser, file) for coarser in thinned)]


def _supersedes(thinned: File, file: File) -> bool:
    later = (thinned.span_s, thinned.rows, thinned.path) > (file.span_s, file.rows, file.path)
    within = thinned.first - thinned.span_s < file.first and file.last < thinned.last + thinned.span_s
    return thinned.table == file.table and file.period.startswith(thinned.period) and later and within
