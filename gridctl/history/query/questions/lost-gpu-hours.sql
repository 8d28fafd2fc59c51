-- title: Lost GPU-hours
-- subject: incidents at opened_unix_s
-- meaning: How long the GPUs of jobs were idle or repeated steps, by cause.
-- computed: pause: a running job's pause for a committed handover. turned back: the pause of an aborted
--   cutover. standing: a stall, from the fault until a handover resumed the job. repeated steps: from then
--   until the job was back at the step that it had reached. restart: from the fault until the job was back at
--   that step; if no step was seen, until its processes began.
--   Each is multiplied by the job's GPUs; on CPU a rank counts as one. The cost is that times
--   the price of a GPU-hour.
-- unknown: Crashes and restarts that did not involve gridctl are not seen. If no handover or restart ended a stall
--   (stood and not brought on), or a run failed after its cutover (failed after the cut), the time until the
--   job resumed is unknown and the row has no hours. Node clocks may differ by seconds.
-- columns:
--   scope   the fleet, or the --by value of the incident's node; null if unknown
--   cause   pause, turned back, standing, repeated steps, restart, stood and not brought on, failed after the cut
--   events  number of events
--   known   events with a known duration
--   gpu_h   GPU-hours of those events; null if no duration is known
--   usd     their cost
--   note    caveats
WITH restarted AS MATERIALIZED (
    SELECT incident, gpu_h FROM recoveries WHERE rung = 'restart'
), stood AS MATERIALIZED (
    SELECT incident, run, from_unix_s, until_unix_s FROM stands
    WHERE run IS NOT NULL OR incident NOT IN (SELECT incident FROM restarted)
), cut AS (
    SELECT s.scope, s.incident, h.state, h.outcome, coalesce(h.standing, false) AS standing,
           h.gpus * h.pause_ms / 3.6e6 AS pause_gpu_h,
           h.gpus * lasted(t.from_unix_s, t.until_unix_s) / 3600 AS stood_gpu_h
    FROM subject s
    JOIN handovers h ON h.incident = s.incident AND h.outcome IS NOT NULL
    LEFT JOIN stood t ON t.run = h.run
), lost AS (
    SELECT scope,
           CASE WHEN outcome <> 'commit' THEN 'turned back' WHEN standing THEN 'standing' ELSE 'pause' END
               AS cause,
           CASE WHEN outcome = 'commit' AND standing THEN stood_gpu_h
                WHEN standing THEN 0  -- already stalled
                ELSE pause_gpu_h END AS gpu_h
    FROM cut
    UNION ALL
    SELECT s.scope, 'restart', r.gpu_h FROM subject s JOIN restarted r ON r.incident = s.incident
    UNION ALL
    SELECT s.scope, 'repeated steps', r.gpus * (r.lost_s - r.stalled_s) / 3600
    FROM subject s JOIN recoveries r ON r.incident = s.incident
    WHERE r.rung <> 'restart' AND r.lost_s > r.stalled_s
    UNION ALL
    SELECT s.scope, 'stood and not brought on', NULL
    FROM subject s JOIN stood t ON t.incident = s.incident AND t.run IS NULL
    WHERE s.merged_into IS NULL
    UNION ALL
    SELECT scope, 'failed after the cut', NULL FROM cut WHERE outcome = 'commit' AND state = 'failed'
)
SELECT scope, cause, count(*) AS events, count(gpu_h) AS known, sum(gpu_h) AS gpu_h,
       sum(gpu_h) * any_value(usd_per_gpu_h) AS usd,
       nullif(concat_ws('; ',
           CASE WHEN scope IS NULL THEN 'the attributes of these nodes were never recorded' END,
           CASE WHEN count(*) > count(gpu_h)
               THEN 'events of unknown duration: ' || (count(*) - count(gpu_h)) END,
           any_value(price_note)), '')
           AS note
FROM lost, asked
GROUP BY scope, cause
ORDER BY scope, cause
