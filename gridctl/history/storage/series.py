"""Turn a spool file into the rows of `spooled_samples`, with each series together, for a compaction.

A line holds some 25 values. Grouping and sorting the lines, and transposing them last, is several times
quicker than grouping and sorting the values.
"""

from pathlib import Path

from gridctl.history.storage.tables import samples_select, spool_lines


def sample_lines(path: Path) -> str:
    """Return a SELECT of a file's samples, and of its steps, so that it is parsed once."""
    return f"FROM {spool_lines([path])} WHERE t_unix_s IS NOT NULL"


def series(lines: str) -> str:
    """Return a SELECT of `samples` from a relation of `sample_lines`.

    Only the lines that name their metrics in `v`, or share a second with another of their device, need
    their values grouped.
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
