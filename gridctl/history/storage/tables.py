"""SQL for the tables that underlie the views, from archived and unarchived data.

`records` is the journal, one row per record. Each file `rows/NAME.sql` is a row-by-row SELECT over it that
defines the table `row_NAME`. `samples` and `progress` hold the nodes' telemetry.
"""

import hashlib
import re
from collections.abc import Sequence
from functools import cache
from importlib.resources import files
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import duckdb

#: The columns of `records`, in a journal segment and in Parquet.
RECORD = {
    "seq": "BIGINT",
    "t_unix_s": "DOUBLE",
    "kind": "VARCHAR",
    "actor": "VARCHAR",
    "data": "JSON",
    "prev": "VARCHAR",
    "hash": "VARCHAR",
}
SAMPLE = {
    "t_unix_s": "DOUBLE",
    "span_s": "INTEGER",
    "node": "VARCHAR",
    "device": "VARCHAR",
    "metric": "VARCHAR",
    "value": "DOUBLE",
    "low": "DOUBLE",
    "high": "DOUBLE",
    "last": "DOUBLE",
    "n": "BIGINT",
}
PROGRESS = {
    "t_unix_s": "DOUBLE",
    "node": "VARCHAR",
    "job": "VARCHAR",
    "rank": "INTEGER",
    "epoch": "INTEGER",
    "step": "BIGINT",
    "step_s": "DOUBLE",
    "loss": "DOUBLE",
    "grad_norm": "DOUBLE",
    "world_size": "INTEGER",
    "checkpoint_s": "DOUBLE",
    "startup_s": "DOUBLE",
}
RISE = {
    "t_unix_s": "DOUBLE",
    "span_s": "INTEGER",
    "node": "VARCHAR",
    "device": "VARCHAR",
    "metric": "VARCHAR",
    "rise": "DOUBLE",
}
#: Telemetry tables; each may depend on those before it.
TELEMETRY = {"samples": SAMPLE, "progress": PROGRESS, "rises": RISE}
#: This many steps on each side of a handover appear in a report and are kept forever.
BOUNDARY_STEPS = 5
#: NIC error counters, which stay constant on a healthy link.
_ERRORS = (
    "link_downed_total link_error_recovery_total local_integrity_total symbol_err_total rcv_err_total"
    " rx_crc_err_total xmit_err_total"
).split()
#: If two samples are further apart than this, the time of an increase is unknown.
_SAMPLE_GAP_MAX_S = 7200
#: A line of the spool: a sample, or a step of a rank.
_SPOOLED = {
    **PROGRESS,
    "device": "VARCHAR",
    "metrics": "VARCHAR",
    "readings": "DOUBLE[]",
    "v": "MAP(VARCHAR, DOUBLE)",
}
_LINE_BYTES_MAX = 64 << 20
#: Substrings of the Parquet errors that do not name their file.
_PARQUET_ERRORS = ("parquet", "zstd", "tprotocolexception", "don't know what type")
_COMMENT = re.compile(r"^--.*\n", re.MULTILINE)
_CREATED = re.compile(r"^CREATE (?:VIEW|MACRO) (\w+)", re.MULTILINE)
#: Prefixes of the words in queries that inspect the schema.
_SCHEMA_PREFIXES = ("duckdb_", "information_schema", "pg_", "show", "sqlite_")
_WORD = re.compile(r"\w+")
#: Functions that take a table name or a query as a string.
_BY_TEXT = ("query", "json_execute")
_NO_NAMES = re.compile(r"'(?:[^']|'')*'|--[^\n]*")
_IS_RECORD = "seq IS NOT NULL AND kind IS NOT NULL"
_DATA = r',"data":(.*),"prev":"[0-9a-f]{64}","hash":"[0-9a-f]{64}"\}$'


@cache
def rows() -> dict[str, str]:
    """Return row table -> the SELECT over `records` that defines it."""
    found = files(__package__) / "rows"
    texts = {file.name.removesuffix(".sql"): file.read_text(encoding="utf-8") for file in found.iterdir()}
    return {name: texts[name].rstrip().rstrip(";") for name in sorted(texts)}


def views() -> str:
    """Return the statements that create the public views."""
    return (files("gridctl.history") / "views.sql").read_text(encoding="utf-8")


def needed(sql: str, known: dict[str, str]) -> dict[str, str]:
    """Return the entries of `known` that `sql` may use, directly or indirectly, in order."""
    words = set(_WORD.findall(sql.lower()))
    if not any(word.startswith(_BY_TEXT) for word in words):  # ignore names in strings and comments
        words = set(_WORD.findall(_NO_NAMES.sub(" ", sql.lower())))
    if any(word.startswith(_SCHEMA_PREFIXES) for word in words):
        return known
    taken = set()
    for name in reversed(known):  # a view depends only on those before it
        if name in words:
            taken.add(name)
            words |= set(_WORD.findall(known[name].lower()))
    return {name: text for name, text in known.items() if name in taken}


@cache
def view_statements() -> dict[str, str]:
    """Return public view -> the statement that creates it, in order."""
    statements = _COMMENT.sub("", views()).split(";\n")  # DuckDB's own parser takes 30 ms to split them
    return {found[1].lower(): text for text in statements if (found := _CREATED.search(text))}


def digest(name: str) -> str:
    """Return a digest of a row table's SELECT. Files written by a different SELECT are rebuilt."""
    return hashlib.sha256(rows()[name].encode()).hexdigest()[:16]


def over(source: str, select: str) -> str:
    """Return a row table's SELECT, applied to the records in `source`."""
    return f"SELECT * FROM (WITH records AS (FROM {source}) SELECT * FROM (\n{select}\n))"


def quoted(text: str) -> str:
    """Return an SQL string literal."""
    return "'" + text.replace("'", "''") + "'"


def parquet(urls: Sequence[str], table: str = "") -> str:
    """Return a relation with all rows of these files, which must have the same columns.

    Only those of the `table` progress may differ: older files lack its last columns.
    """
    files = f"[{', '.join(map(quoted, urls))}]"
    if table == "progress":
        return with_columns(f"read_parquet({files}, union_by_name = true)", PROGRESS)
    return f"read_parquet({files})"


def with_columns(relation: str, columns: dict[str, str]) -> str:
    """Return the relation with nulls for the columns that it lacks."""
    return f"(({empty(columns)}) UNION ALL BY NAME FROM {relation})"


def empty(columns: dict[str, str], error: str = "") -> str:
    """Return a SELECT with no rows or, if `error` is given, one that fails with that message."""
    # Every column fails too: given a condition on a null column, DuckDB would silently return no rows.
    value = f"error({quoted(error)})" if error else "NULL"
    nulls = ", ".join(f"{value}::{kind} AS {name}" for name, kind in columns.items())
    return f"SELECT {nulls} WHERE {f'{value} IS NOT NULL' if error else 'false'}"


def is_file_error(error: "duckdb.Error") -> bool:
    """Return whether `error` may be caused by a missing or corrupt file."""
    import duckdb

    if isinstance(error, (duckdb.IOException, duckdb.SerializationException, duckdb.InternalException)):
        return True
    return any(word in str(error).lower() for word in _PARQUET_ERRORS)


def lines(paths: Sequence[Path], *, exact: bool = False) -> str:
    """Return a SELECT of the records in journal segments, skipping torn and damaged lines.

    `exact` preserves the bytes of `data`, whose escapes DuckDB otherwise rewrites; it is three times slower.
    """
    full = [str(path) for path in paths if path.stat().st_size]
    if not full:
        return empty(RECORD)
    if not exact:
        return f"SELECT {', '.join(RECORD)} FROM {_json(full, RECORD)} WHERE {_IS_RECORD}"
    kinds = ", ".join(f'"{name}": "{kind}"' for name, kind in RECORD.items() if name != "data")
    # The pattern cannot match inside an earlier string, where quotes are escaped.
    data = f"TRY_CAST(regexp_extract(line, {quoted(_DATA)}, 1, 's') AS JSON) AS data"
    return (
        f"SELECT {', '.join(data if name == 'data' else f'its.{name}' for name in RECORD)} FROM ("
        f"SELECT json AS line, json_transform(json, {quoted(f'{{{kinds}}}')}) AS its "
        f"FROM read_json_objects([{', '.join(map(quoted, full))}], format = 'newline_delimited', "
        f"ignore_errors = true, maximum_object_size = {_LINE_BYTES_MAX})) "
        "WHERE its.seq IS NOT NULL AND its.kind IS NOT NULL"
    )


def spool_lines(paths: Sequence[Path]) -> str:
    """Return a relation of the lines of spool files."""
    return _json([str(path) for path in paths], _SPOOLED)


def spooled_samples(paths: Sequence[Path]) -> str:
    """Return a SELECT of `samples` from the spool."""
    return samples_select(spool_lines(paths)) if paths else empty(SAMPLE)


def samples_select(source: str) -> str:
    """Return a SELECT of `samples`, one row per second, from a relation like `spool_lines`."""
    return (
        "SELECT floor(t)::DOUBLE AS t_unix_s, 1::INTEGER AS span_s, node, device, metric, avg(x) AS value, "
        "min(x) AS low, max(x) AS high, arg_max(x, t) AS last, count(*) AS n FROM ("
        "SELECT t_unix_s AS t, node, device, "
        "unnest(coalesce(string_split(metrics, ','), map_keys(v))) AS metric, "
        f"unnest(coalesce(readings, map_values(v))) AS x FROM {source} WHERE device IS NOT NULL) "
        "WHERE x IS NOT NULL AND metric IS NOT NULL GROUP BY ALL"
    )


def rises_select(source: str) -> str:
    """Return a SELECT of `rises` from a relation like `samples`.

    A counter's value after a reset is ignored, because the time of that increase is unknown.
    """
    return (
        "SELECT t_unix_s, span_s, node, device, metric, last - lag(last) OVER its AS rise "
        f"FROM {source} WHERE {_error_counter_filter()} "
        "WINDOW its AS (PARTITION BY node, device, metric ORDER BY t_unix_s) "
        f"QUALIFY rise > 0 AND t_unix_s - lag(t_unix_s) OVER its <= {_SAMPLE_GAP_MAX_S}"
    )


def newest(source: str) -> str:
    """Return a SELECT of each error counter's newest sample in a relation like `samples`."""
    return (
        f"SELECT * FROM {source} WHERE {_error_counter_filter()} "
        "QUALIFY row_number() OVER (PARTITION BY node, device, metric ORDER BY t_unix_s DESC) = 1"
    )


def _error_counter_filter() -> str:
    return f"device LIKE 'nic:%' AND metric IN ({', '.join(map(quoted, _ERRORS))})"


def spooled_progress(paths: Sequence[Path]) -> str:
    """Return a SELECT of `progress` from the spool."""
    return progress_select(spool_lines(paths)) if paths else empty(PROGRESS)


def progress_select(source: str) -> str:
    """Return a SELECT of `progress` from a relation like `spool_lines`."""
    return f"SELECT {', '.join(PROGRESS)} FROM {source} WHERE job IS NOT NULL"


def _json(paths: Sequence[str], columns: dict[str, str]) -> str:
    kinds = ", ".join(f"{name}: {quoted(kind)}" for name, kind in columns.items())
    return (
        f"read_json([{', '.join(map(quoted, paths))}], format = 'newline_delimited', ignore_errors = true, "
        f"maximum_object_size = {_LINE_BYTES_MAX}, columns = {{{kinds}}})"
    )
