-- title: What each incident cost
-- subject: incidents at opened_unix_s
-- meaning: The GPU-hours and money that jobs lost to each incident, highest first.
-- computed: The pauses, stalls, restarts and repeated steps of lost-gpu-hours, summed per incident. The cost is that times
--   the price of a GPU-hour.
-- unknown: Repairs, idle nodes, slow steps, and crashes that did not involve gridctl are not counted:
--   `gridctl finops goodput` has them. If no
--   handover or restart ended a stall, or a run failed after its cutover, the time lost is unknown.
-- columns:
--   scope          the fleet, or the --by value of the incident's node; null if unknown
--   incident       incident id
--   node           affected node
--   gpu_h          GPU-hours lost in events of known duration; null if there are only others
--   usd            their cost
--   kind           kind of the first cause
--   unmeasured     events of unknown duration, which add to the cost
--   opened_unix_s  time of the triggering event
--   note           caveats
WITH restarted AS MATERIALIZED (
    SELECT incident, gpu_h, lacks_startup FROM recoveries WHERE rung = 'restart'
), stood AS MATERIALIZED (
    SELECT incident, run, lasted(from_unix_s, until_unix_s) AS stood_s FROM stands
    WHERE run IS NOT NULL OR incident NOT IN (SELECT incident FROM restarted)
), cut AS MATERIALIZED (
    SELECT h.incident, h.outcome = 'commit' AND h.state = 'failed' AS failed,
           CASE WHEN h.standing IS NOT TRUE THEN h.gpus * h.pause_ms / 3.6e6
                WHEN h.outcome = 'commit' THEN h.gpus * t.stood_s / 3600
                ELSE 0 END AS gpu_h
    FROM handovers h LEFT JOIN stood t ON t.run = h.run
    WHERE h.outcome IS NOT NULL
), lost AS (
    SELECT incident, sum(gpu_h) AS known_gpu_h, count(*) - count(gpu_h) AS unknown_events
    FROM (
        SELECT incident, gpu_h FROM cut
        UNION ALL
        SELECT incident, gpu_h FROM restarted
        UNION ALL
        SELECT incident, gpus * (lost_s - stalled_s) / 3600 FROM recoveries
        WHERE rung <> 'restart' AND lost_s > stalled_s
        UNION ALL
        SELECT incident, NULL FROM restarted WHERE lacks_startup
        UNION ALL
        SELECT incident, NULL FROM cut WHERE failed
        UNION ALL
        SELECT incident, NULL FROM stood JOIN subject USING (incident) WHERE run IS NULL AND merged_into IS NULL
    )
    GROUP BY incident
)
SELECT scope, s.incident, node, CASE WHEN l.incident IS NULL THEN 0 ELSE known_gpu_h END AS gpu_h,
       gpu_h * usd_per_gpu_h AS usd, kind, coalesce(unknown_events, 0) AS unmeasured, opened_unix_s,
       nullif(concat_ws('; ',
           CASE WHEN l.incident IS NULL THEN 'no pause or stall was recorded' END,
           CASE WHEN unknown_events > 0 THEN 'events of unknown duration: ' || unknown_events END,
           price_note), '')
           AS note
FROM asked, subject s LEFT JOIN lost l ON l.incident = s.incident
ORDER BY scope, gpu_h DESC NULLS FIRST, s.incident
