-- title: Use of spares
-- subject: node_spans
-- meaning: How much spare capacity there is, how often it is used, and how often none was available.
-- computed: A node is a spare while a process waits there for a rank. Taken: a committed handover moved ranks
--   there. Lacked: incidents for which a plan was refused with no-spare.
-- unknown: Journals of earlier versions have no facts records, so their spares are unknown. Spares of other
--   programs are not seen.
-- columns:
--   scope         the fleet, or the --by value; null if unknown
--   nodes         number of nodes
--   spare_nodes   nodes that were a spare at any time; null if never recorded
--   node_h        total node-hours
--   spare_h       node-hours as spares
--   spare_share   share of node-hours as spares
--   taken         handovers that used a spare
--   taken_per_1000_spare_h  the same per 1,000 spare hours
--   lacked        incidents on these nodes for which no spare was available
--   note          caveats
WITH held AS (
    SELECT scope,
           count(DISTINCT node)                                              AS nodes,
           count(DISTINCT node) FILTER (spare)                               AS spare_nodes,
           sum(until_unix_s - from_unix_s) / 3600                            AS node_h,
           coalesce(sum(until_unix_s - from_unix_s) FILTER (spare) / 3600, 0) AS spare_h,
           count(spare) > 0                                                  AS told
    FROM subject
    GROUP BY scope
), taken AS (
    SELECT s.scope, count(DISTINCT h.run) AS taken
    FROM (SELECT run, started_unix_s, unnest(list_distinct(targets)) AS node
          FROM handovers WHERE outcome = 'commit') h
    JOIN subject s ON s.node = h.node
                  AND h.started_unix_s >= s.from_unix_s AND h.started_unix_s < s.until_unix_s
    GROUP BY s.scope
), lacked AS (
    SELECT s.scope, count(DISTINCT e.incident) AS lacked
    FROM row_notes e
    JOIN incident_states i USING (incident)
    JOIN subject s ON s.node = i.node
                  AND e.recorded_unix_s >= s.from_unix_s AND e.recorded_unix_s < s.until_unix_s
    WHERE e.code = 'no-spare'
    GROUP BY s.scope
)
SELECT h.scope, nodes,
       CASE WHEN told THEN spare_nodes END AS spare_nodes,
       node_h,
       CASE WHEN told THEN spare_h END AS spare_h,
       CASE WHEN told AND node_h > 0 THEN spare_h / node_h END AS spare_share,
       coalesce(taken, 0) AS taken,
       CASE WHEN told AND spare_h > 0 THEN 1000 * coalesce(taken, 0) / spare_h END AS taken_per_1000_spare_h,
       coalesce(lacked, 0) AS lacked,
       CASE WHEN NOT told THEN 'spare status was never recorded' END AS note
FROM held h
LEFT JOIN taken t ON t.scope IS NOT DISTINCT FROM h.scope
LEFT JOIN lacked l ON l.scope IS NOT DISTINCT FROM h.scope
ORDER BY h.scope
