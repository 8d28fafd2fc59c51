"""Ingest the spool into Parquet, and downsample it as it ages: 1 s, then 1 min, then 1 h.

Samples keep the mean, minimum, maximum, last value and count of each span. Progress keeps the last step of
each span, and the steps on both sides of a handover or a launch as evidence.
A day is in one tier at a time, and moves to the next as a whole once all of it is old enough.
"""

from pathlib import Path
from typing import TYPE_CHECKING

from gridctl.history.storage.archive import Archiver, day_of
from gridctl.history.storage.base import Store
from gridctl.history.storage.catalog import Catalog, File
from gridctl.history.storage.spool import SPOOL_BYTES, spooled, spooled_bytes
from gridctl.history.storage.tables import (
    BOUNDARY_STEPS,
    SAMPLE,
    empty,
    newest,
    parquet,
    progress_select,
    rises_select,
    samples_select,
    spool_lines,
)
from gridctl.model.policy import Retention

if TYPE_CHECKING:
    import duckdb

ORDERS = {
    "samples": "node, device, metric, t_unix_s",
    "progress": "node, job, rank, t_unix_s",
    "rises": "node, device, metric, t_unix_s",
}
#: Ingested files are kept a while for running queries, but only so much of them.
INGESTED_BYTES_MAX = SPOOL_BYTES // 4
#: A large fleet fills a file in less time than lies between two samples of a NIC.
_BASELINE_FILES = 4
_DAY_S = 86_400.0
_HOUR_S = 3600


class Telemetry:
    """Writes telemetry to a store, inside its `writing()`, using the same database as the `Archiver`."""

    def __init__(self, store: Store, archiver: Archiver, database: "duckdb.DuckDBPyConnection") -> None:
        self._store = store
        self._archiver = archiver
        self._database = database

    def ingest(self, spool: Path) -> None:
        """Ingest every finished spool file, that is, all but the newest."""
        for number, path in enumerate(spooled(spool, self._archiver.catalog.spooled)[:-1]):
            self._database.execute(f"CREATE OR REPLACE TEMP TABLE spooled AS {sample_lines(path)}")
            before = "counters" if number else self._stored_samples()
            nics = series("(FROM spooled WHERE device LIKE 'nic:%')")
            counters = f"({nics}) UNION ALL BY NAME ({newest(before)})"
            self._database.execute(f"CREATE OR REPLACE TEMP TABLE counters AS {counters}")
            new: list[File] = []
            for table, select in (
                ("samples", "FROM spooled WHERE device IS NOT NULL"),
                ("rises", rises_select("counters")),
                ("progress", progress_select("spooled")),
            ):
                days = self._database.execute(
                    f"SELECT DISTINCT floor(t_unix_s / 86400)::BIGINT FROM ({select}) ORDER BY 1"
                ).fetchall()
                for (day,) in days:
                    of_day = f"FROM ({select}) WHERE floor(t_unix_s / 86400)::BIGINT = {day}"
                    rows, order = (
                        (series(f"({of_day})"), "") if table == "samples" else (of_day, ORDERS[table])
                    )
                    new += self._archiver.write(table, day_of(day * _DAY_S), rows, order, 1)
            self._archiver.commit(new, [], spooled=int(path.stem))
            self.clear(spool, 0.0)

    def _stored_samples(self) -> str:
        """Return a relation of the last samples that were ingested, from which the next counters rise."""
        files = [file for file in self._archiver.catalog.files_for("samples") if file.span_s == 1]
        urls = [self._store.url(f.path) for f in files[-_BASELINE_FILES:] if self._store.matches_digest(f)]
        return parquet(urls) if urls else f"({empty(SAMPLE)})"

    def rises(self) -> None:
        """Backfill `rises`, once, for the samples that an earlier version ingested."""
        catalog = self._archiver.catalog
        if catalog.risen:
            return
        new: list[File] = []
        for file in catalog.files_for("samples"):
            select = rises_select(parquet([self._store.url(file.path)]))
            new += self._archiver.write("rises", file.period, select, ORDERS["rises"], file.span_s)
        self._archiver.commit(new, catalog.files_for("rises"), risen=True)

    def clear(self, spool: Path, before_unix_s: float) -> None:
        """Delete ingested spool files that are older than `before_unix_s`, or take too much room."""
        ingested = [path for path in spooled(spool) if int(path.stem) <= self._archiver.catalog.spooled]
        size = spooled_bytes(ingested)
        for path in ingested:
            if (stat := path.stat()).st_mtime < before_unix_s or size > INGESTED_BYTES_MAX:
                size -= stat.st_size
                path.unlink()

    def downsample(self, retention: Retention, now_unix_s: float) -> None:
        """Downsample each day to the tier for its age."""
        groups: dict[tuple[str, str, int], list[File]] = {}
        for file, span_s in due(self._archiver.catalog, retention, now_unix_s):
            period = file.period[:7] if span_s == _HOUR_S else file.period
            groups.setdefault((file.table, period, span_s), []).append(file)
        for (table, period, span_s), files in sorted(groups.items()):
            # Merge late data with what the day or month already has in that tier.
            there = self._archiver.catalog.files_for(table)
            old = [*files, *(f for f in there if (f.period, f.span_s) == (period, span_s))]
            whole = parquet([self._store.url(file.path) for file in old], table)
            select = _COARSER[table](whole, span_s)
            new = self._archiver.write(table, period, select, ORDERS[table], span_s)
            self._archiver.commit(new, old)


def due(catalog: Catalog, retention: Retention, now_unix_s: float) -> list[tuple[File, int]]:
    """Return the files that are too old for their tier, each with its target span."""
    aged = [(file, _span_s(file, retention, now_unix_s)) for file in catalog.files if file.table in ORDERS]
    return [(file, span_s) for file, span_s in aged if span_s > file.span_s]


def _span_s(file: File, retention: Retention, now_unix_s: float) -> int:
    """Return the span for a file, by the time since the end of its last day."""
    age_s = now_unix_s - (file.last // _DAY_S + 1) * _DAY_S
    if age_s > retention.minutes_d * _DAY_S:
        return _HOUR_S
    return 60 if age_s > retention.seconds_h * 3600 else 1


def _coarser(source: str, span_s: int) -> str:
    return (
        f"SELECT floor(t_unix_s / {span_s})::DOUBLE * {span_s} AS t_unix_s, {span_s}::INTEGER AS span_s, "
        "node, device, metric, sum(value * n) / sum(n) AS value, min(low) AS low, max(high) AS high, "
        "arg_max(last, t_unix_s) AS last, sum(n)::BIGINT AS n "
        f"FROM {source} GROUP BY floor(t_unix_s / {span_s}), node, device, metric"
    )


def _last(source: str, span_s: int) -> str:
    near = (
        "PARTITION BY job, rank ORDER BY t_unix_s, step "
        f"ROWS BETWEEN {BOUNDARY_STEPS} PRECEDING AND {BOUNDARY_STEPS} FOLLOWING"
    )
    return (
        f"SELECT * FROM {source} QUALIFY row_number() OVER "
        f"(PARTITION BY node, job, rank, floor(t_unix_s / {span_s}) ORDER BY t_unix_s DESC, step DESC) = 1 "
        f"OR min(epoch) OVER ({near}) <> max(epoch) OVER ({near}) OR count(startup_s) OVER ({near}) > 0"
    )


def _summed(source: str, span_s: int) -> str:
    return (
        f"SELECT floor(t_unix_s / {span_s})::DOUBLE * {span_s} AS t_unix_s, {span_s}::INTEGER AS span_s, "
        f"node, device, metric, sum(rise) AS rise FROM {source} "
        f"GROUP BY floor(t_unix_s / {span_s}), node, device, metric"
    )


_COARSER = {"samples": _coarser, "progress": _last, "rises": _summed}


def sample_lines(path: Path) -> str:
    """Return a SELECT of a file's samples, and of its steps, so that it is parsed once."""
    return f"FROM {spool_lines([path])} WHERE t_unix_s IS NOT NULL"


def series(lines: str) -> str:
    """Return a SELECT of `samples` from a relation of `sample_lines`.

    Only the lines that name their metrics in `v`, or share a second with another of their device, need
    their values grouped. A line holds some 25 values: grouping and sorting the lines, and transposing them
    last, is several times quicker than grouping and sorting the values.
    """
    return f"""
        WITH crowded AS (
            SELECT node, device, floor(t_unix_s) AS second FROM {lines}
            WHERE device IS NOT NULL GROUP BY ALL HAVING count(*) > 1
        ), marked AS NOT MATERIALIZED (
            SELECT line.*, second IS NULL AND metrics IS NOT NULL AS alone
            FROM {lines} AS line LEFT JOIN crowded ON line.node IS NOT DISTINCT FROM crowded.node
                AND line.device = crowded.device AND floor(t_unix_s) = second
            WHERE line.device IS NOT NULL
        ), forms AS (
            SELECT node, device, metrics, len(readings) AS width,
                list(floor(t_unix_s)) AS times, flatten(list(readings)) AS xs
            FROM marked WHERE alone GROUP BY ALL ORDER BY node, device, metrics
        ), by_metric AS (
            SELECT node, device, times, xs, width,
                unnest(string_split(metrics, ',')) AS metric, unnest(range(1, width + 1)) AS place
            FROM forms
        )
        SELECT t_unix_s, 1::INTEGER AS span_s, node, device, metric,
            x AS value, x AS low, x AS high, x AS last, 1::BIGINT AS n
        FROM (
            SELECT node, device, metric, unnest(times) AS t_unix_s,
                xs[place + width * unnest(range(len(times)))] AS x
            FROM by_metric
        )
        WHERE x IS NOT NULL AND metric IS NOT NULL
        UNION ALL ({samples_select("(FROM marked WHERE NOT alone)")} ORDER BY node, device, metric, 1)"""
