"""Read a Parquet trace of a pipeline job, as ByteDance's StragglerAnalysis publishes them."""

import tempfile

from gridctl.model.health.diagnosis import TracedStep

ROWS_MAX = 1_000_000
_COLUMNS = "step, rank, stage, optype, start_ts and duration"
_STEPS = """
WITH operations AS (
    SELECT step::BIGINT AS step, rank::INT AS rank, stage::INT AS stage, start_ts::DOUBLE AS start_s,
        duration::DOUBLE AS duration_s, regexp_matches(optype::TEXT, 'compute|^optimizer$|^gc$') AS is_own
    FROM read_parquet(?)
), steps AS (
    SELECT step, max(start_s + duration_s) - min(start_s) AS step_s FROM operations GROUP BY step
)
SELECT step, rank, min(stage), step_s, coalesce(sum(duration_s) FILTER (is_own), 0)
FROM operations JOIN steps USING (step)
WHERE rank IS NOT NULL AND stage IS NOT NULL AND isfinite(duration_s) AND isfinite(step_s) AND step_s > 0
GROUP BY step, rank, step_s ORDER BY step, rank LIMIT ?
"""


def is_trace(first: bytes | bytearray) -> bool:
    """Return whether a file with these first bytes may be a trace."""
    return first.startswith(b"PAR1")


def read_trace(data: bytes) -> list[TracedStep]:
    """Return the first `ROWS_MAX` steps of ranks. Raises `ValueError`."""
    import duckdb

    limits = {"memory_limit": "1GB", "temp_directory": "", "autoinstall_known_extensions": "false"}
    with tempfile.NamedTemporaryFile(prefix="gridctl-trace-") as file:
        file.write(data)
        file.flush()
        try:
            with duckdb.connect(config=dict(limits)) as database:
                rows = database.execute(_STEPS, [file.name, ROWS_MAX]).fetchall()
        except duckdb.Error:
            rows = []
    if not rows:
        raise ValueError(f"it is no whole trace of steps, with the columns {_COLUMNS}")
    return [TracedStep(*row) for row in rows]
