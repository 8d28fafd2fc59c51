-- title: Mean time between node faults
-- subject: node_spans
-- meaning: Node-hours per fault, with a 90 % confidence interval.
-- computed: Faults are the rows of the view faults. A node's hours count from the first record that names it.
--   The interval is that of a Poisson count: hours / poisson_high(faults) to hours / poisson_low(faults).
-- unknown: Only faults of nodes count: a killed process or a failed script is in `gridctl digest`, but not here.
--   Time in which no controller ran is included although no faults were seen, so the result is biased
--   high. Faults that detection misses are not counted; false alarms are (`gridctl ask false-preemptions`).
-- columns:
--   scope               the fleet, or the --by value; null if unknown
--   nodes               number of nodes
--   node_h              total node-hours
--   faults              number of faults
--   mtbf_h              hours per fault; null if there were no faults
--   mtbf_low_h          lower bound (95 % one-sided)
--   mtbf_high_h         upper bound (95 % one-sided); null if there were no faults
--   per_1000_node_days  faults per 1,000 node-days
--   note                caveats
WITH hours AS (
    SELECT scope, count(DISTINCT node) AS nodes, sum(until_unix_s - from_unix_s) / 3600 AS node_h
    FROM subject
    GROUP BY scope
), found AS (
    SELECT scope, count(*) AS faults
    FROM subject s
    JOIN faults f ON f.node = s.node AND f.t_unix_s >= s.from_unix_s AND f.t_unix_s < s.until_unix_s
    GROUP BY scope
), counted AS (
    SELECT h.*, coalesce(f.faults, 0) AS faults
    FROM hours h
    LEFT JOIN found f ON f.scope IS NOT DISTINCT FROM h.scope
)
SELECT scope, nodes, node_h, faults,
       CASE WHEN faults > 0 THEN node_h / faults END               AS mtbf_h,
       node_h / poisson_high(faults)                               AS mtbf_low_h,
       CASE WHEN faults > 0 THEN node_h / poisson_low(faults) END  AS mtbf_high_h,
       CASE WHEN node_h > 0 THEN 24000 * faults / node_h END       AS per_1000_node_days,
       nullif(concat_ws('; ',
           CASE WHEN scope IS NULL THEN 'the attributes of these nodes were never recorded' END,
           CASE WHEN faults = 0 THEN 'no faults: only a lower bound is known'
                WHEN faults < 5 THEN 'fewer than 5 faults: check the interval' END), '') AS note
FROM counted
ORDER BY scope
