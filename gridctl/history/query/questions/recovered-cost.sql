-- title: Cost per recovered GPU-hour
-- subject: handovers at started_unix_s
-- meaning: What committed handovers cost per GPU-hour that they are expected to have saved.
-- computed: Recovered is the expected cost of waiting when the plan was made (deferred_gpu_h; for a stalled
--   job, the cost of the alternative watch, a restart from a checkpoint). Spent is the measured pause (for a
--   stalled job, the time until it resumed) times all the job's GPUs, plus the GPUs of the moved ranks during
--   the run's preparation. Money uses the price of a GPU-hour. Energy uses the mean power_w of the
--   GPUs on the job's nodes and the spares when the plans were made.
-- unknown: What would have happened without the handover: recovered hours are an estimate, often from a base
--   rate. The cost of idle spares is not included (`gridctl ask spare-use`).
-- columns:
--   scope            the fleet, or the --by value of the source node; null if unknown
--   swaps            committed handovers whose recovered and spent hours are both known
--   recovered_gpu_h  expected GPU-hours saved
--   spent_gpu_h      measured GPU-hours spent
--   gpu_h_per_recovered_gpu_h  spent over recovered
--   usd_per_recovered_gpu_h    the same in USD
--   mean_power_w     mean power per GPU; null without power samples
--   kwh_per_recovered_gpu_h    energy; null without power samples
--   note             caveats
WITH waited AS (
    SELECT incident, arg_max(watch_gpu_h, seq) AS watch_gpu_h
    FROM row_decisions
    WHERE type = 'choice' AND action = 'swap_now'
    GROUP BY incident
), moved AS (
    SELECT s.scope, p.gpu_power_w,
           CASE WHEN s.standing THEN w.watch_gpu_h ELSE p.deferred_gpu_h END AS recovered_gpu_h,
           s.gpus * CASE WHEN s.standing THEN lasted(f.from_unix_s, f.until_unix_s)
                         ELSE s.pause_ms / 1000 END / 3600
           + s.gpus * len(s.ranks_moved) / p.ranks * lasted(s.started_unix_s, s.t_resume_unix_s) / 3600
               AS spent_gpu_h
    FROM subject s
    JOIN plans p ON p.plan = s.plan
    LEFT JOIN stands f ON f.run = s.run
    LEFT JOIN waited w ON w.incident = s.incident
    WHERE s.outcome = 'commit' AND p.runbook <> 'grow'
), summed AS (
    SELECT scope, count(*) AS all_swaps, avg(gpu_power_w) AS mean_power_w,
           count(*) FILTER (recovered_gpu_h + spent_gpu_h IS NOT NULL)             AS swaps,
           sum(recovered_gpu_h) FILTER (spent_gpu_h IS NOT NULL)                   AS recovered_gpu_h,
           sum(spent_gpu_h) FILTER (recovered_gpu_h IS NOT NULL)                   AS spent_gpu_h
    FROM moved
    GROUP BY scope
)
SELECT s.scope, swaps, recovered_gpu_h, spent_gpu_h,
       spent_gpu_h / nullif(recovered_gpu_h, 0)                              AS gpu_h_per_recovered_gpu_h,
       spent_gpu_h / nullif(recovered_gpu_h, 0) * usd_per_gpu_h              AS usd_per_recovered_gpu_h,
       mean_power_w,
       spent_gpu_h / nullif(recovered_gpu_h, 0) * mean_power_w / 1000        AS kwh_per_recovered_gpu_h,
       nullif(concat_ws('; ',
           CASE WHEN s.scope IS NULL THEN 'the attributes of these nodes were never recorded' END,
           CASE WHEN all_swaps > swaps
               THEN (all_swaps - swaps) || ' more with unknown recovered or spent hours' END,
           price_note,
           CASE WHEN mean_power_w IS NULL THEN 'no power samples' END,
           'recovered hours are an estimate'), '') AS note
FROM asked, summed s
ORDER BY s.scope
