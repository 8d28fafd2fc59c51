"""Read the ledger of GPU-hours from the history."""

from collections import defaultdict
from collections.abc import Collection
from itertools import groupby
from operator import itemgetter

from gridctl.finops.ledger import Event, Ledger, Placement, Step, account, uncovered_s
from gridctl.finops.measure import read_outages
from gridctl.history import History
from gridctl.history.storage.tables import quoted

# Nothing is known about the time after the last record.
_SPAN = """
SELECT min(t_unix_s), max(t_unix_s) FROM (
    SELECT t_unix_s FROM records UNION ALL SELECT max(t_unix_s) FROM samples UNION ALL
    SELECT unnest([min(t_unix_s - coalesce(startup_s, step_s, 0)), max(t_unix_s)]) FROM progress)
"""

_GPUS_PER_RANK = """(
SELECT job, arg_max(gpus / ranks, created_unix_s) AS per_rank FROM plans WHERE gpus > 0 GROUP BY job
)"""

# Ranks move in step, so the lowest with nearly all reports is the job's clock.
_STEPS = """
WITH clocks AS (
    SELECT job, min(rank) FILTER (reports >= 0.98 * most) AS rank, max(rank) + 1 AS ranks
    FROM (SELECT job, rank, count(*) AS reports, max(count(*)) OVER (PARTITION BY job) AS most
          FROM progress WHERE {wanted} AND rank >= 0 GROUP BY job, rank)
    WHERE NOT rehearsed(job) GROUP BY job
)
SELECT DISTINCT job, t_unix_s, step, step_s,
       coalesce(nullif(world_size, 0), ranks) * coalesce(per_rank, 1),
       checkpoint_s, startup_s
FROM progress JOIN clocks USING (job, rank) LEFT JOIN {sizes} USING (job)
WHERE step_s >= 0 AND isfinite(step_s) AND step IS NOT NULL
ORDER BY job, t_unix_s, step
"""

# A dead node's facts stay as they were, so a placement also ends with its job or its recovery.
_PLACED = """
WITH listed AS (
    SELECT node, from_unix_s, coalesce(until_unix_s, 'inf') AS until_unix_s,
           unnest(map_entries(TRY_CAST(jobs AS MAP(VARCHAR, BIGINT[]))), recursive := true)
    FROM node_spans
), ends AS (
    SELECT job, TRY_CAST(data ->> '$.job_end.ended_unix_s' AS DOUBLE) AS t_unix_s
    FROM events WHERE kind IN ('note', 'finding') AND contains(data::VARCHAR, '"job_end"')
), placed AS (
    SELECT key AS job, l.node, from_unix_s,
           least(until_unix_s, e.t_unix_s, h.t_resume_unix_s) AS until_unix_s,
           len(value) AS ranks
    FROM listed l
    ASOF LEFT JOIN ends e ON e.job = key AND from_unix_s < e.t_unix_s
    ASOF LEFT JOIN (FROM handovers WHERE outcome = 'commit') h
        ON h.job = key AND h.node = l.node AND from_unix_s < h.t_resume_unix_s
    WHERE NOT rehearsed(key)
)
"""
_PLACEMENTS = f"""{_PLACED}
SELECT job, from_unix_s, until_unix_s, ranks * coalesce(per_rank, 1)
FROM placed LEFT JOIN {_GPUS_PER_RANK} USING (job) WHERE {{wanted}}
"""
_EVENTS = f"""{_PLACED}, found AS (
    SELECT coalesce(p.job, f.job) AS job, f.kind, f.t_unix_s,
           least(p.until_unix_s, i.closed_unix_s) AS until_unix_s
    FROM row_findings f
    LEFT JOIN incident_states i USING (incident)
    LEFT JOIN placed p ON coalesce(f.job, '') IN ('', p.job) AND p.node = f.node
                      AND f.t_unix_s BETWEEN p.from_unix_s AND p.until_unix_s
    WHERE NOT f.suppressed
      AND f.kind IN ('straggler', 'job_died', 'rank_died', 'rank_silent', 'silent_hang', 'quorum_lost')
)
SELECT job, CASE WHEN outcome <> 'commit' THEN 'aborted' WHEN standing THEN 'recovery'
                 WHEN runbook = 'grow' THEN 'grow' ELSE 'swap' END,
       t_boundary_unix_s, t_resume_unix_s, boundary_step, gpus
FROM handovers WHERE t_boundary_unix_s > 0 AND t_resume_unix_s >= t_boundary_unix_s
UNION SELECT job, if(kind = 'job_died', 'death', 'stall'), t_unix_s, t_unix_s, NULL, NULL
FROM found WHERE kind <> 'straggler'
UNION SELECT job, kind, t_unix_s, coalesce(until_unix_s, 'inf'), NULL, NULL
FROM found WHERE kind = 'straggler'
UNION SELECT job, 'saved', t_unix_s, t_unix_s, step, NULL FROM checkpoints WHERE state = 'told'
"""

_QUORUM_JOBS = """
SELECT DISTINCT unnest(TRY_CAST(data -> '$.quorum_jobs' AS VARCHAR[]))
FROM events WHERE kind = 'facts' AND t_unix_s <= {end!r}::DOUBLE
"""

_MISSING = """
SELECT job, sum(missing_gpus * greatest(0,
    least(until_unix_s, {end!r}::DOUBLE) - greatest(from_unix_s, {begin!r}::DOUBLE))) / 3600 AS gpu_h
FROM job_sizes WHERE {wanted} GROUP BY job HAVING gpu_h > 0 ORDER BY job
"""

_SPARES = """
SELECT sum(greatest(0, least(until_unix_s, {end!r}::DOUBLE) - greatest(from_unix_s, {begin!r}::DOUBLE))
    * greatest(0, coalesce(nullif(gpus, 0), 1)
        - coalesce(len(flatten(map_values(TRY_CAST(jobs AS MAP(VARCHAR, BIGINT[]))))), 0))) / 3600
FROM node_spans WHERE spare
"""

# A node that has lost a GPU reports fewer, and a dead one none.
_WITHOUT_SPARE = f"""{_PLACED}
SELECT node, from_unix_s, coalesce(n.until_unix_s, 'inf'), greatest(1, most_gpus),
       jobs IS NOT NULL, held_unix_s
FROM (SELECT *, max(gpus) OVER (PARTITION BY node) AS most_gpus FROM node_spans) n
LEFT JOIN (SELECT node, from_unix_s, max(until_unix_s) AS held_unix_s FROM placed GROUP BY ALL)
    USING (node, from_unix_s)
WHERE spare IS NOT TRUE
"""


def read_ledger(
    history: History, job: str, since_unix_s: float, until_unix_s: float, listed: Collection[str] = ()
) -> Ledger:
    """Return the ledger of one job, or of the fleet. Raises `HistoryError`.

    A node that is no longer `listed` is neither idle nor broken.
    """
    ((first_s, last_s),) = history.query(_SPAN)[1]
    if first_s is None:
        return Ledger(job=job)
    period = begin, end = max(since_unix_s, first_s), min(until_unix_s, last_s)
    wanted = f"job = {quoted(job)}" if job else "true"
    events, placements = defaultdict(list), defaultdict(list)
    for name, *fields in history.query(_EVENTS)[1]:
        events[name].append(Event(*fields))
    for name, *fields in history.query(_PLACEMENTS.format(wanted=wanted))[1]:
        placements[name].append(Placement(*fields))
    jobs = {name: account([], events[name], held, period) for name, held in placements.items()}
    with history.streamed(_STEPS.format(wanted=wanted, sizes=_GPUS_PER_RANK)) as (_, rows):
        for name, own in groupby(rows, itemgetter(0)):
            jobs[name] = account([Step(*row[1:]) for row in own], events[name], placements[name], period)
    spare_gpu_h = 0.0 if job else history.query(_SPARES.format(begin=begin, end=end))[1][0][0]
    jobs = {name: one for name, one in sorted(jobs.items()) if one.gpu_h}
    idle_gpu_h, broken_gpu_h = (0.0, 0.0) if job else _unused_gpu_h(history, period, listed)
    return Ledger(
        idle_gpu_h=idle_gpu_h,
        broken_gpu_h=broken_gpu_h,
        from_unix_s=begin,
        until_unix_s=end,
        job=job,
        jobs=jobs,
        spare_gpu_h=spare_gpu_h or 0.0,
        missing_gpu_h=dict(history.query(_MISSING.format(begin=begin, end=end, wanted=wanted))[1]),
        quorum_jobs=sorted(
            name for (name,) in history.query(_QUORUM_JOBS.format(end=end))[1] if name in jobs
        ),
    )


def _unused_gpu_h(
    history: History, period: tuple[float, float], listed: Collection[str]
) -> tuple[float, float]:
    """Return the GPU-hours of idle and of broken nodes. While a node holds a rank, its time is the job's."""
    out = defaultdict(list)
    for one in read_outages(history):
        out[one.node].append((one.from_unix_s, one.until_unix_s or period[1]))
    idle_gpu_h = broken_gpu_h = 0.0
    for node, from_s, until_s, gpus, jobs_known, held_until_s in history.query(_WITHOUT_SPARE)[1]:
        span = max(period[0], held_until_s or from_s), min(period[1], until_s)
        if span[0] < span[1] and (not listed or node in listed):
            well_s = uncovered_s(span, out[node])
            idle_gpu_h += gpus * well_s / 3600 * jobs_known
            broken_gpu_h += gpus * max(0.0, span[1] - span[0] - well_s) / 3600
    return idle_gpu_h, broken_gpu_h
