-- title: Unnecessary preemptions
-- subject: handovers at started_unix_s
-- meaning: How many nodes were evacuated although they were not at fault.
-- computed: Over committed handovers of running jobs that began with a finding (excluding manual incidents,
--   drains and stalled jobs). A preemption is false if its incident was closed with the verdict false_alarm, or if
--   it has no verdict and the node was uncordoned with the same boot, chassis, devices and driver and no
--   reset in between. The share is false over false plus true_fault.
-- unknown: Unmarked handovers are excluded from the share: they have no verdict, and the node was not
--   uncordoned unchanged or its attributes are unknown. A node uncordoned unchanged may have been repaired by
--   reseating, yet counts as false; a verdict takes precedence.
-- columns:
--   scope             the fleet, or the --by value; null if unknown
--   preemptions       number of preemptions
--   true_faults       with the verdict true_fault
--   false_alarms      with the verdict false_alarm
--   opened_unchanged  no verdict, and the node was uncordoned unchanged
--   said_unknown      with the verdict unknown
--   unmarked          no verdict, and not known to be uncordoned unchanged
--   false_share       share of the classified preemptions that are false; null if none is classified
--   false_low         lower bound (95 % one-sided)
--   false_high        upper bound (95 % one-sided)
--   note              caveats
WITH became AS MATERIALIZED (
    FROM node_changes
), moved AS (
    SELECT s.scope, s.run, s.node, s.started_unix_s, i.verdict
    FROM subject s
    JOIN incident_states i USING (incident)
    WHERE s.outcome = 'commit' AND NOT coalesce(s.standing, false)
      AND coalesce(i.kind, '') NOT IN ('manual', 'node_drained')
), opened AS (
    SELECT m.run, m.node, m.started_unix_s, min(a.t_unix_s) AS opened_unix_s
    FROM moved m
    JOIN audit a ON a.what = 'uncordon' AND a.node = m.node AND a.t_unix_s > m.started_unix_s
    WHERE m.started_unix_s >= (SELECT min(t_unix_s) FROM became b WHERE b.node = m.node)
    GROUP BY ALL
), changed AS (
    FROM became
    UNION ALL
    SELECT r.node, r.started_unix_s
    FROM runs r
    JOIN plans p ON p.plan = r.plan AND p.runbook = 'reset'
), unchanged AS (
    SELECT o.run
    FROM opened o
    ANTI JOIN changed c ON c.node = o.node AND c.t_unix_s > o.started_unix_s AND c.t_unix_s <= o.opened_unix_s
), judged AS (
    SELECT m.scope,
           CASE WHEN verdict IN ('true_fault', 'false_alarm', 'unknown') THEN verdict
                WHEN u.run IS NOT NULL THEN 'unchanged'
                ELSE 'unmarked' END AS word
    FROM moved m
    LEFT JOIN unchanged u ON u.run = m.run
), counted AS (
    SELECT scope,
           count(*)                                 AS preemptions,
           count(*) FILTER (word = 'true_fault')    AS true_faults,
           count(*) FILTER (word = 'false_alarm')   AS false_alarms,
           count(*) FILTER (word = 'unchanged')     AS opened_unchanged,
           count(*) FILTER (word = 'unknown')       AS said_unknown,
           count(*) FILTER (word = 'unmarked')      AS unmarked,
           count(*) FILTER (word IN ('false_alarm', 'unchanged'))               AS k,
           count(*) FILTER (word IN ('false_alarm', 'unchanged', 'true_fault')) AS n
    FROM judged
    GROUP BY scope
)
SELECT * EXCLUDE (k, n),
       CASE WHEN n > 0 THEN k / n END AS false_share,
       share_low(k, n)                AS false_low,
       share_high(k, n)               AS false_high,
       nullif(concat_ws('; ',
           CASE WHEN scope IS NULL THEN 'the attributes of these nodes were never recorded' END,
           CASE WHEN n = 0 THEN 'no verdicts: use gridctl incident close --verdict' END,
           CASE WHEN said_unknown + unmarked > 0 THEN 'unclassified preemptions are excluded from the share' END), '')
               AS note
FROM counted
ORDER BY scope
