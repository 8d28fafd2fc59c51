"""Turn a spool file into the rows of `spooled_samples`, with each series together, for a compaction.

A line holds some 25 values. Grouping and sorting the lines, and transposing them last, is several times
quicker than grouping and sorting the values.
"""

from pathlib import Path

from gridctl.history.storage.tables import quoted

_COLUMNS = "{t_unix_s: 'DOUBLE', node: 'VARCHAR', device: 'VARCHAR', v: 'JSON'}"
#: Transposing slows down steeply with a line's width, so the values of wider lines are grouped.
_TRANSPOSED = "(alone AND len(metrics) <= 48)"


def sample_lines(path: Path) -> str:
    """Return a SELECT of a file's samples. One is `alone` if its device has no other in that second."""
    return f"""
        SELECT t_unix_s, node, device, json_keys(v) AS metrics,
            TRY_CAST(json_extract_string(v, '$.*') AS DOUBLE[]) AS xs,
            count(*) OVER (PARTITION BY node, device, floor(t_unix_s)) = 1 AS alone
        FROM read_json({quoted(str(path))}, format = 'newline_delimited', ignore_errors = true,
            maximum_object_size = {64 << 20}, columns = {_COLUMNS})
        WHERE device IS NOT NULL AND t_unix_s IS NOT NULL"""


def series(lines: str) -> str:
    """Return a SELECT of `samples` from a relation of `sample_lines`."""
    return f"""
        WITH forms AS (
            SELECT node, device, metrics, list(floor(t_unix_s)) AS times, flatten(list(xs)) AS xs
            FROM (FROM {lines} WHERE {_TRANSPOSED} ORDER BY t_unix_s)
            GROUP BY node, device, metrics ORDER BY node, device, metrics
        ), by_metric AS (
            SELECT node, device, times, unnest(metrics) AS metric, unnest(
                list_transform(metrics, lambda name, i: list_slice(xs, i, len(xs), len(metrics)))) AS xs
            FROM forms
        )
        SELECT t_unix_s, 1::INTEGER AS span_s, node, device, metric,
            x AS value, x AS low, x AS high, x AS last, 1::BIGINT AS n
        FROM (SELECT node, device, metric, unnest(times) AS t_unix_s, unnest(xs) AS x FROM by_metric)
        WHERE x IS NOT NULL
        UNION ALL (
            SELECT floor(t), 1, node, device, metric, avg(x), min(x), max(x), arg_max(x, t), count(*)
            FROM (
                SELECT t_unix_s AS t, node, device, unnest(metrics) AS metric, unnest(xs) AS x
                FROM {lines} WHERE NOT {_TRANSPOSED}
            )
            WHERE x IS NOT NULL GROUP BY ALL ORDER BY node, device, metric, floor(t)
        )"""
