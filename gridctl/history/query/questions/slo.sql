-- title: Service levels and remaining error budget
-- subject: incidents at opened_unix_s
-- meaning: For each objective, the share of good events and how many more may be bad.
-- computed: Targets and limits come from [slo] in policy.toml. recover: incidents with a swap-now decision
--   whose ranks moved within recover_s; younger open ones are not counted yet. pause: committed handovers
--   within pause_ms. swap: completed runs, among all finished runs that were to move ranks. preemption: true
--   faults, among handovers of running jobs that have a verdict. The budget is (1 - target) x events; the
--   remainder can be negative.
-- unknown: With few events the budget is a fraction of one event, so a single bad event exceeds it and means
--   little.
-- columns:
--   scope        the fleet, or the --by value of the incident's node; null if unknown
--   objective    recover, pause, swap, preemption
--   target       share that must be good
--   limit        recover: seconds; pause: milliseconds
--   events       number of events counted
--   good         number of good events
--   good_share   share of good events; null without events
--   good_low     lower bound (95 % one-sided)
--   budget       number of bad events allowed
--   budget_left  remaining share of the budget; null without events
--   met          whether the target is met; null without events
--   note         caveats
WITH scopes AS (
    SELECT DISTINCT scope FROM subject
), objectives AS (
    SELECT scope, unnest([
        {objective: 'recover', target: slo_recover_target, "limit": slo_recover_s},
        {objective: 'pause', target: slo_pause_target, "limit": slo_pause_ms},
        {objective: 'swap', target: slo_swap_target, "limit": NULL},
        {objective: 'preemption', target: slo_preemption_target, "limit": NULL}], recursive := true)
    FROM scopes, asked
), decided AS (
    SELECT DISTINCT incident FROM decisions WHERE decision = 'swap_now'
), moved AS (
    SELECT scope, h.incident, h.state, h.ended_unix_s, h.outcome, h.pause_ms, s.verdict,
           NOT coalesce(h.standing, false) AND coalesce(s.kind, '') NOT IN ('manual', 'node_drained') AS preempted
    FROM subject s
    JOIN handovers h ON h.incident = s.incident
), done AS (
    SELECT incident, min(ended_unix_s) AS done_unix_s FROM moved WHERE state = 'done' GROUP BY incident
), counted AS (
    SELECT scope, 'recover' AS objective, lasted(opened_unix_s, done_unix_s) <= slo_recover_s AS good
    FROM asked, subject s
    SEMI JOIN decided d ON d.incident = s.incident
    LEFT JOIN done ON done.incident = s.incident
    WHERE merged_into IS NULL AND (lasted(opened_unix_s, done_unix_s) IS NOT NULL
                                   OR done_unix_s IS NULL AND until_unix_s - opened_unix_s > slo_recover_s)
    UNION ALL
    SELECT scope, 'pause', pause_ms <= slo_pause_ms
    FROM asked, moved
    WHERE outcome = 'commit' AND pause_ms IS NOT NULL
    UNION ALL
    SELECT scope, 'swap', state = 'done'
    FROM moved
    WHERE ended_unix_s IS NOT NULL
    UNION ALL
    SELECT scope, 'preemption', verdict = 'true_fault'
    FROM (SELECT DISTINCT scope, incident, verdict FROM moved WHERE outcome = 'commit' AND preempted)
    WHERE verdict IN ('true_fault', 'false_alarm')
), summed AS (
    SELECT o.scope, o.objective, o.target, o."limit", count(c.objective) AS events,
        count(*) FILTER (c.good) AS good
    FROM objectives o
    LEFT JOIN counted c ON c.scope IS NOT DISTINCT FROM o.scope AND c.objective = o.objective
    GROUP BY ALL
)
SELECT scope, objective, target, "limit", events, good,
       CASE WHEN events > 0 THEN good / events END AS good_share,
       share_low(good, events) AS good_low,
       (1 - target) * events AS budget,
       CASE WHEN events > 0 THEN 1 - (events - good) / ((1 - target) * events) END AS budget_left,
       CASE WHEN events > 0 THEN good >= target * events END AS met,
       nullif(concat_ws('; ',
           CASE WHEN scope IS NULL THEN 'the attributes of these nodes were never recorded' END,
           CASE WHEN events = 0 THEN 'no events'
                WHEN (1 - target) * events < 1 THEN 'the budget is less than one event' END), '') AS note
FROM summed
ORDER BY scope, objective
