"""Generate a year of a fleet's samples, one row per hour as after retention, for the history benchmarks.

Levels and noise follow the simulator (`gridctl.simulate.values`), which reports each value 60 times an hour.
Each hour's mean, minimum, maximum and last value are drawn from their distributions, because aggregating 60
samples would take hours. Ports go down when the journal says so. Retention's own writer writes the files.
"""

from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path

import year

from gridctl.history import History
from gridctl.history.storage.compact import HistoryPaths, open_writer
from gridctl.history.storage.telemetry import ORDERS
from gridctl.home import Home
from gridctl.model.policy import Retention
from gridctl.simulate.machine import NIC
from gridctl.simulate.values import HealthyReadings

METRICS = ("temp_c", "power_w")
SPAN_S = 3600

_DOWN = f"""
SELECT node, floor(t_unix_s / {SPAN_S}) * {SPAN_S} AS hour,
       (sum(count(*)) OVER (PARTITION BY node ORDER BY hour))::INTEGER
FROM findings WHERE device LIKE 'nic:%' GROUP BY node, hour
"""
_GAUGES = """
SELECT t_unix_s, span_s, node, device, metric, least + round(30 * (levels - 1) + noise) / 60 AS value,
       least + above AS low, least + levels - 1 - below AS high,
       least + greatest(above, least(levels - 1 - below, final)) AS last, 60::BIGINT AS n
FROM (SELECT *, floor(levels * (1 - random() ** (1 / 60))) AS above,
             floor(levels * (1 - random() ** (1 / 60))) AS below, floor(levels * random()) AS final,
             sqrt(-10 * ln(1 - random()) * (levels ** 2 - 1)) * cos(2 * pi() * random()) AS noise
      FROM hours, usual)
"""
_COUNTERS = f"""
SELECT h.t_unix_s, span_s, p.node, '{NIC}' AS device, 'link_downed_total' AS metric,
       coalesce(times, 0)::DOUBLE AS value, value AS low, value AS high, value AS last, 60::BIGINT AS n
FROM hours h CROSS JOIN (SELECT DISTINCT node FROM usual) p
ASOF LEFT JOIN down d ON d.node = p.node AND d.t_unix_s <= h.t_unix_s
"""


def write(home: Path, nodes: int, seed: str) -> int:
    """Add the samples to a home whose journal holds the year. Return the number of rows."""
    usual, down = _usual(nodes, seed), History(home / "journal").query(_DOWN)[1]
    place = HistoryPaths.for_home(Home.at(home), Retention())
    with open_writer(place) as (sealer, telemetry, database):
        sealer.catalog = place.store.catalog()
        for name, columns, rows in (
            ("usual", "node, device, metric, least, levels", usual),
            ("down", "node, t_unix_s, times", down),
        ):
            marks = ", ".join(f"unnest(${n + 1})" for n in range(len(rows[0])))
            database.execute(
                f"CREATE TEMP TABLE {name} ({columns}) AS SELECT {marks}", list(zip(*rows, strict=True))
            )
        for begin_s, end_s in pairwise(_months()):
            database.execute(
                f"CREATE OR REPLACE TEMP TABLE hours AS SELECT {SPAN_S}::INTEGER AS span_s,"
                f" unnest(range({begin_s}, {end_s}, {SPAN_S}))::DOUBLE AS t_unix_s"
            )
            month = f"{datetime.fromtimestamp(begin_s, UTC):%Y-%m}"
            rows = f"{_GAUGES} UNION ALL {_COUNTERS}"
            sealer.commit(sealer.write("samples", month, rows, ORDERS["samples"], SPAN_S), [], risen=False)
        telemetry.rises()
        return sum(file.rows for file in sealer.catalog.files_for("samples"))


def _usual(nodes: int, seed: str) -> list[tuple[str, str, str, int, int]]:
    """Return (node, device, metric, lowest value, number of distinct values) for each series."""
    found = []
    for who, node in [(hall, node) for hall in year.halls(nodes, seed) for node in hall.nodes]:
        sound, idle = HealthyReadings(node, who.chance(node.name)), not who.job_of(node.name)
        for gpu in range(node.gpus):
            least, most = sound.gpu(gpu, 0, idle), sound.gpu(gpu, 0xFFFF, idle)
            found += [(node.name, f"gpu:{gpu}", m, least[m], most[m] - least[m] + 1) for m in METRICS]
    return found


def _months() -> list[int]:
    """When each month of the year begins, and when the last one ends."""
    begun = datetime.fromtimestamp(year.BEGIN_UNIX_S, UTC)
    months = [begun.year * 12 + begun.month - 1 + n for n in range(13)]
    return [int(datetime(m // 12, m % 12 + 1, 1, tzinfo=UTC).timestamp()) for m in months]
