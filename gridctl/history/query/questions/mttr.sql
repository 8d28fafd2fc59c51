-- title: Mean time to repair
-- subject: incidents at opened_unix_s
-- meaning: How long incidents last, and how soon a decision was made and a run started and finished.
-- computed: Over incidents opened in the time range, excluding those that an operator opened with a plan,
--   those merged into others, and job deaths that are part of a fault. Means and quantiles of the duration cover
--   closed incidents; the other medians cover incidents that reached that stage.
-- unknown: Incidents that are still open will last longer than these figures show. Events while no controller
--   ran were not seen. A closed incident does not always mean a repaired node.
-- columns:
--   scope             the fleet, or the --by value; null if unknown
--   incidents         number of incidents
--   closed            closed incidents
--   still_open        open incidents, excluded from the figures below
--   mean_s            mean time from opening to closing
--   median_s          median of that time
--   p90_s             90th percentile of that time
--   decided_median_s  median time until the watchdog decided to evacuate the node
--   begun_median_s    median time until a run started
--   moved_median_s    median time until a run was done
--   note              caveats
SELECT scope,
       count(*)                                 AS incidents,
       count(closed_unix_s)                     AS closed,
       count(*) - count(closed_unix_s)          AS still_open,
       avg(duration_s)                          AS mean_s,
       median(duration_s)                       AS median_s,
       quantile_cont(duration_s, 0.9)           AS p90_s,
       median(lasted(opened_unix_s, decided_unix_s)) AS decided_median_s,
       median(lasted(opened_unix_s, begun_unix_s)) AS begun_median_s,
       median(lasted(opened_unix_s, done_unix_s)) AS moved_median_s,
       nullif(concat_ws('; ',
           CASE WHEN scope IS NULL THEN 'the attributes of these nodes were never recorded' END,
           CASE WHEN count(closed_unix_s) = 0 THEN 'no closed incidents'
                WHEN count(closed_unix_s) < 5 THEN 'fewer than 5 closed: the mean is unreliable' END,
           CASE WHEN count(*) > count(closed_unix_s) THEN 'those still open will last longer' END,
           CASE WHEN count(closed_unix_s) > count(duration_s)
                THEN 'excluded ' || count(closed_unix_s) - count(duration_s) || ': a clock was set back' END),
           '')
           AS note
FROM subject
LEFT JOIN (SELECT incident, min(t_unix_s) AS decided_unix_s
           FROM decisions WHERE type = 'decision' GROUP BY incident)
    USING (incident)
LEFT JOIN (SELECT incident, min(started_unix_s) AS begun_unix_s,
                  min(ended_unix_s) FILTER (state = 'done') AS done_unix_s
           FROM runs GROUP BY incident)
    USING (incident)
WHERE coalesce(kind, '') NOT IN ('manual', 'maintenance', 'quarantine', 'quarantine_overdue', 'not_purged', 'auto_disarmed',
                                 'attestation_failed', 'node_drained')
  AND merged_into IS NULL
  AND incident NOT IN (SELECT incident FROM incident_members)  -- each of its nodes is repaired on its own
  AND incident NOT IN (SELECT incident FROM row_incidents WHERE (data ->> '$.follows') IS NOT NULL)
GROUP BY scope
ORDER BY scope
