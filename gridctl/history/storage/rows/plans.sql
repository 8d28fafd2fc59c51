-- A sealed plan as it was made.
-- Each JSON path parses its whole text again, and keeps ten times its size in memory for up to 2,048 rows. So the
-- parts that grow with the job are first emptied in a large plan, as text. The patterns skip strings and pair
-- brackets, so neither texts nor the order of keys matter. Lists nested more than eight deep stay.
SELECT seq,
       coalesce(TRY_CAST(head ->> '$.t_unix_s' AS DOUBLE), t_unix_s) AS t_unix_s,
       t_unix_s                                            AS recorded_unix_s,
       head ->> '$.incident'                               AS incident,
       head ->> '$.plan.id'                                 AS plan,
       head ->> '$.plan.runbook'                            AS runbook,
       head ->> '$.plan.node'                               AS node,
       head ->> '$.plan.job'                                AS job,
       head ->> '$.plan.who'                                AS who,
       TRY_CAST(head -> '$.plan.devices' AS VARCHAR[])      AS devices,
       head ->> '$.plan.handover'                           AS handover,
       TRY_CAST(head ->> '$.plan.epoch_from' AS BIGINT)     AS epoch_from,
       TRY_CAST(head ->> '$.plan.epoch_to' AS BIGINT)       AS epoch_to,
       TRY_CAST(head ->> '$.plan.standing' AS BOOLEAN)      AS standing,
       TRY_CAST(head ->> '$.plan.assume_dead' AS BOOLEAN)   AS assume_dead,
       TRY_CAST(head ->> '$.plan.bit_identical' AS BOOLEAN) AS bit_identical,
       TRY_CAST(head ->> '$.plan.moves[*].rank' AS BIGINT[]) AS ranks_moved,
       head ->> '$.plan.moves[*].origin' AS origins,
       head ->> '$.plan.moves[*].target.node' AS targets,
       -- An idle runner has the rank -1. If it gets a dead one's, only the move names that rank.
       len(list_distinct([rank FOR rank IN list_concat(ranks_moved, TRY_CAST(
           CASE WHEN large THEN regexp_extract_all(members, '"rank":(\d+)', 1)
                ELSE head ->> '$.plan.members[*].rank' END AS BIGINT[])) IF rank >= 0])) AS ranks,
       greatest(1, coalesce(json_array_length(head, '$.plan.moves[0].gpus'), 0)) AS gpus_a_rank,
       TRY_CAST(head ->> '$.plan.cost.pause_s' AS DOUBLE)   AS pause_estimate_s,
       TRY_CAST(head ->> '$.plan.cost.steps_lost' AS BIGINT) AS steps_lost,
       TRY_CAST(head ->> '$.plan.cost.state_bytes' AS BIGINT) AS state_bytes,
       TRY_CAST(head ->> '$.plan.cost.p_fault' AS DOUBLE)   AS p_fault,
       head ->> '$.plan.cost.p_fault_basis'                 AS p_fault_basis,
       TRY_CAST(head ->> '$.plan.cost.now_gpu_h' AS DOUBLE) AS now_gpu_h,
       TRY_CAST(head ->> '$.plan.cost.deferred_gpu_h' AS DOUBLE) AS deferred_gpu_h,
       TRY_CAST(head ->> '$.gpu_power_w' AS DOUBLE)         AS gpu_power_w,
       TRY_CAST(head ->> '$.plan.created_unix_s' AS DOUBLE) AS created_unix_s,
       TRY_CAST(head ->> '$.plan.expires_unix_s' AS DOUBLE) AS expires_unix_s,
       head ->> '$.plan.action'                             AS action,
       head ->> '$.plan.waiver'                             AS waiver,
       facts -> '$.plan.relied_on'                          AS relied_on,
       TRY_CAST(head -> '$.plan.notes' AS VARCHAR[])        AS notes,
       head ->> '$.plan.digest'                             AS digest,
       data
FROM (
    SELECT *, if(large, regexp_replace(facts, '"relied_on":\{(?:[^{}"]|"(?:[^"\\]|\\.)*")*\}', '"relied_on":{}'), facts) AS head
    FROM (
        SELECT *, if(members <> '', replace(outline, members, '"members":[]'), outline) AS facts
        FROM (
            SELECT *, if(large, regexp_extract(outline, '"members":' || repeat('\[(?:[^]["]|"(?:[^"\\]|\\.)*"|', 8)
                                                        || '\[\]' || repeat(')*\]', 8)), '') AS members
            FROM (
                SELECT *, strlen(data) > 32768 AS large,
                       if(large, regexp_replace(data, '"steps":' || repeat('\[(?:[^]["]|"(?:[^"\\]|\\.)*"|', 8)
                                                      || '\[\]' || repeat(')*\]', 8), '"steps":[]', 'g'), data::VARCHAR) AS outline
                FROM records
                WHERE kind = 'plan'
            )
        )
    )
)
