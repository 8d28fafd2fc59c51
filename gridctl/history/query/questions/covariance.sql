-- title: Correlation of NIC errors and accelerator faults
-- subject: node_spans
-- meaning: Whether a node's accelerators fail on the same days that its network adapter shows errors.
-- computed: Over node-days (UTC). A day has NIC errors if there is a finding on a device nic:..., and
--   accelerator faults if there is one on gpu:..., of severity warning or above and not suppressed. It also
--   has NIC errors if a port's counters rose within an hour: link_downed, link_error_recovery or
--   local_integrity by any amount; rcv_err, rx_crc_err or xmit_err by 10 (the threshold of ibqueryerrors);
--   symbol_err by more than 120 (InfiniBand's bit error rate of 1e-12). Expected is the count by chance (the
--   product of both shares). Lift is observed over expected, with the 90 % interval of a Poisson count. Phi
--   is the correlation, from -1 to 1.
-- unknown: Which comes first or is the cause: a loose riser or a power fault shows in both. Days on which no
--   controller ran count as error-free. A counter's value after a reset (a reboot) is ignored, so that
--   repairs are not counted. With fewer than 3 days of either kind there is no result.
-- columns:
--   scope          the fleet, or the --by value; null if unknown
--   node_days      number of node-days
--   nic_days       days with NIC errors
--   counter_days   of these, days known only from counters, without a finding
--   gpu_days       days with accelerator faults
--   both_days      days with both
--   expected_days  days with both expected by chance
--   lift           observed over expected; null if there is too little data
--   lift_low       lower bound (95 % one-sided)
--   lift_high      upper bound (95 % one-sided)
--   phi            correlation; null if there is too little data
--   nic_first      days whose first accelerator fault followed a NIC error within an hour
--   note           caveats
WITH watched AS (
    SELECT scope, node,
           floor(max(until_unix_s) / 86400) - floor(min(from_unix_s) / 86400) + 1 AS days
    FROM subject
    GROUP BY scope, node
), told AS (
    SELECT node, t_unix_s, device LIKE 'nic:%' AS nic, false AS counted
    FROM findings
    WHERE type = 'finding' AND severity IN ('warning', 'critical', 'fatal')
      AND (device LIKE 'nic:%' OR device LIKE 'gpu:%')
    UNION ALL
    SELECT node, min(t_unix_s + span_s), true, true -- the latest possible time of the increase
    FROM rises
    GROUP BY node, device, metric, floor(t_unix_s / 3600)
    HAVING sum(rise) >= CASE WHEN metric IN ('link_downed_total', 'link_error_recovery_total',
                                             'local_integrity_total') THEN 1
                             WHEN metric = 'symbol_err_total' THEN 121 ELSE 10 END
), seen AS (
    SELECT s.scope, t.node, floor(t.t_unix_s / 86400) AS day, t.t_unix_s, t.nic, t.counted
    FROM subject s
    JOIN told t ON t.node = s.node AND t.t_unix_s >= s.from_unix_s AND t.t_unix_s < s.until_unix_s
), days AS (
    SELECT scope, node, day, bool_or(nic) AS nic, bool_or(NOT nic) AS gpu,
           bool_and(counted) FILTER (nic) AS only_counted,
           min(t_unix_s) FILTER (NOT nic) AS gpu_unix_s
    FROM seen
    GROUP BY scope, node, day
), led AS (
    SELECT d.scope, count(*) AS nic_first
    FROM days d
    SEMI JOIN (FROM seen WHERE nic) n
         ON n.node = d.node AND n.t_unix_s BETWEEN d.gpu_unix_s - 3600 AND d.gpu_unix_s
    GROUP BY d.scope
), counted AS (
    SELECT w.scope, w.node_days::DOUBLE AS n, coalesce(d.x, 0) AS x, coalesce(d.y, 0) AS y,
           coalesce(d.both_days, 0) AS both_days, coalesce(d.counter_days, 0) AS counter_days
    FROM (SELECT scope, sum(days) AS node_days FROM watched GROUP BY scope) w
    LEFT JOIN (SELECT scope, count(*) FILTER (nic) AS x, count(*) FILTER (gpu) AS y,
                      count(*) FILTER (nic AND gpu) AS both_days,
                      count(*) FILTER (only_counted) AS counter_days
               FROM days GROUP BY scope) d ON d.scope IS NOT DISTINCT FROM w.scope
)
SELECT c.scope, n::BIGINT AS node_days, x AS nic_days, counter_days, y AS gpu_days, both_days,
       CASE WHEN n > 0 THEN x * y / n END AS expected_days,
       CASE WHEN x >= 3 AND y >= 3 THEN both_days * n / (x * y) END AS lift,
       CASE WHEN x >= 3 AND y >= 3 THEN poisson_low(both_days) * n / (x * y) END AS lift_low,
       CASE WHEN x >= 3 AND y >= 3 THEN poisson_high(both_days) * n / (x * y) END AS lift_high,
       CASE WHEN x >= 3 AND y >= 3 AND x < n AND y < n
            THEN (both_days * n - x * y) / sqrt(x * y * (n - x) * (n - y)) END AS phi,
       coalesce(nic_first, 0) AS nic_first,
       nullif(concat_ws('; ',
           CASE WHEN c.scope IS NULL THEN 'the attributes of these nodes were never recorded' END,
           CASE WHEN x < 3 OR y < 3 THEN 'fewer than 3 days of either kind: no result' END), '')
           AS note
FROM counted c
LEFT JOIN led l ON l.scope IS NOT DISTINCT FROM c.scope
ORDER BY c.scope
