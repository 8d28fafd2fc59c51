-- title: List of handovers
-- subject: handovers at started_unix_s
-- meaning: Which ranks moved where, how long the job paused, how much state moved, and the outcome.
-- computed: One row per run that was to move ranks. A commit means that the digests of every part of the
--   state matched at source and target; `gridctl sql "SELECT digests FROM handovers"` shows them.
-- unknown: If no cutover was attempted, there was no pause and nothing moved.
-- columns:
--   scope           the fleet, or the --by value of the source node; null if unknown
--   started_unix_s  when the run started
--   run             run id
--   job             job whose ranks moved
--   node            source node
--   targets         list of target nodes
--   ranks_moved     list of the ranks moved
--   state           state of the run
--   outcome         commit, abort, or null if no cutover was attempted
--   pause_ms        how long the job paused for the cutover
--   state_bytes     size of the state moved
--   digests         number of digests compared
--   steps_slower    median step time after the handover over that before it, minus 1
--   note            caveats
SELECT scope, started_unix_s, run, job, node, targets, ranks_moved, state, outcome, pause_ms, state_bytes,
       CASE WHEN digests IS NOT NULL THEN
           list_sum([len(json_keys(value)) FOR value IN map_values(TRY_CAST(digests AS MAP(VARCHAR, JSON)))])
       END AS digests,
       CASE WHEN step_s_before > 0 THEN step_s_after / step_s_before - 1 END AS steps_slower,
       nullif(concat_ws('; ',
           CASE WHEN outcome IS NULL THEN 'no cutover was attempted' END,
           CASE WHEN standing THEN 'the job was already stalled: the pause covers only the cutover' END,
           CASE WHEN runbook = 'grow' THEN 'the job was to get lost ranks back' END,
           CASE WHEN ended_unix_s IS NULL THEN 'not finished' END), '') AS note
FROM subject
ORDER BY started_unix_s, run
