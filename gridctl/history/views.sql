-- The views for `gridctl sql` and `History.query`. Suffixes: `_unix_s` seconds since 1970 UTC, `_s` seconds,
-- `_ms` milliseconds, `_bytes` bytes, `_h` hours. Unknown values are null. The views are built on `records`
-- (the journal, one row per record), the tables `row_NAME` (one typed row per record, see `rows/NAME.sql`),
-- samples, progress and rises.
-- The comment above each view describes its rows and columns; `gridctl sql --schema` prints it.

-- Seconds between two timestamps. If the end precedes the start by less than a minute (clock skew), the
-- result is 0. If by more, a clock was changed and the result is null.
CREATE MACRO lasted(begun_unix_s, ended_unix_s) AS CASE
    WHEN ended_unix_s >= begun_unix_s THEN ended_unix_s - begun_unix_s
    WHEN ended_unix_s > begun_unix_s - 60 THEN 0.0 END;

-- Whether a job is a rehearsal's. Its plans and runs are listed, but count in no figure.
CREATE MACRO rehearsed(job) AS coalesce(regexp_full_match(job, 'rehearsal-[0-9a-f]{8}[.][a-z-]{1,20}'), false);

-- events: every journal record, with the most commonly queried fields extracted from its data
--   seq             journal record number
--   t_unix_s        when the record was written
--   t_utc           the same as a timestamp
--   kind            finding, incident, decision, plan, gate, run, step, audit, lease, note, facts
--   actor           controller that wrote the record
--   incident        incident id
--   run             run id
--   node            affected node
--   job             affected job
--   data            JSON: the record's payload
--   prev            hash of the previous record
--   hash            hash of this record
CREATE VIEW events AS
SELECT seq,
       t_unix_s,
       make_timestamp(TRY_CAST(t_unix_s * 1000000 AS BIGINT)) AS t_utc,
       kind,
       actor,
       head ->> '$.incident' AS incident,
       head ->> '$.run'      AS run,
       head ->> '$.node'     AS node,
       head ->> '$.job'      AS job,
       data,
       prev,
       hash
FROM (  -- a large plan is its record's last key, and too costly to parse
    SELECT *, CASE WHEN kind = 'plan' AND strlen(data) > 32768 AND contains(data::VARCHAR, ',"plan":{')
                   THEN split_part(data, ',"plan":{', 1) || '}' ELSE data::VARCHAR END AS head
    FROM records
);

-- Incidents without the aggregated counts, which take longer to compute than all other columns.
CREATE VIEW incident_states AS
WITH begun AS (
    SELECT incident, coalesce(max(seq) FILTER (state = 'open'), 0) AS opened_seq
    FROM row_incidents
    WHERE incident IS NOT NULL AND incident <> ''
    GROUP BY incident
), folded AS (
    SELECT incident,
           arg_max(state, seq)    AS state,
           arg_max(kind, seq)     AS kind,
           arg_max(node, seq)     AS node,
           arg_min(coalesce(job, ''), seq) AS own_job,
           coalesce(arg_max(title, seq) FILTER (state = 'open'), arg_max(title, seq)) AS title,
           arg_min(t_unix_s, seq) AS opened_unix_s,
           arg_min(recorded_unix_s, seq) FILTER (state = 'closed' AND seq > opened_seq)
               AS ended_unix_s,
           arg_max(verdict, seq)  FILTER (seq >= opened_seq AND verdict <> '') AS verdict,
           arg_max(who, seq)      FILTER (seq >= opened_seq AND verdict <> '') AS verdict_by,
           arg_max(merged_into, seq) FILTER (seq >= opened_seq AND merged_into <> '')
               AS merged_into
    FROM row_incidents JOIN begun USING (incident)
    GROUP BY incident
), planned AS (  -- as in `gridctl incidents`, a node's incident belongs to the job of its first plan
    SELECT incident, arg_min(job, seq) AS planned_job FROM row_plans WHERE job <> '' GROUP BY incident
)
SELECT incident, state, kind, node, coalesce(nullif(own_job, ''), planned_job, own_job) AS job, title,
       opened_unix_s,
       CASE WHEN state = 'closed' THEN ended_unix_s END AS closed_unix_s,
       verdict, verdict_by, merged_into,
       CASE WHEN state = 'closed' THEN lasted(opened_unix_s, ended_unix_s) END AS duration_s
FROM folded LEFT JOIN planned USING (incident);

-- incidents: one row per incident
--   incident        incident id
--   state           open or closed
--   kind            kind of the first cause; manual if an operator opened it
--   node            affected node
--   job             affected job
--   title           short description
--   opened_unix_s   time of the triggering event
--   closed_unix_s   when it was closed; null while it is open
--   findings        number of findings, excluding suppressed ones
--   decisions       number of decisions, including the assessor's choices and suppressed findings
--   plans           number of plans
--   runs            number of runs
--   verdict         operator's verdict: true_fault, false_alarm or unknown; null if none was given
--   verdict_by      who gave the verdict
--   merged_into     incident that it was merged into
--   acked_unix_s    when it was first acknowledged
--   duration_s      time from opened to closed; null if a clock was set back in between
CREATE VIEW incidents AS
WITH found AS (
    SELECT incident, count(*) FILTER (NOT suppressed) AS findings, count(*) FILTER (suppressed) AS held_back
    FROM row_findings GROUP BY incident
), decided AS (
    SELECT incident, count(*) AS decisions FROM row_decisions GROUP BY incident
), planned AS (
    SELECT incident, count(*) AS plans FROM row_plans GROUP BY incident
), ran AS (
    SELECT incident, count(DISTINCT run) AS runs FROM row_runs GROUP BY incident
), taken AS (
    SELECT incident, min(t_unix_s) AS acked_unix_s FROM row_audit WHERE what = 'ack' GROUP BY incident
)
SELECT incident, state, kind, node, job, title, opened_unix_s, closed_unix_s,
       coalesce(findings, 0)                            AS findings,
       coalesce(decisions, 0) + coalesce(held_back, 0)  AS decisions,
       coalesce(plans, 0)                               AS plans,
       coalesce(runs, 0)                                AS runs,
       verdict, verdict_by, merged_into, acked_unix_s, duration_s
FROM incident_states
LEFT JOIN found USING (incident)
LEFT JOIN decided USING (incident)
LEFT JOIN planned USING (incident)
LEFT JOIN ran USING (incident)
LEFT JOIN taken USING (incident);

-- incident_members: the incidents that share a cause, one row for each member
--   incident        id of the shared cause's incident
--   member          id of the member's incident
--   node            the member's node
--   t_unix_s        when the member began
CREATE VIEW incident_members AS
SELECT arg_max(incident, seq) AS incident, member, arg_max(member_node, seq) AS node,
       arg_max(t_unix_s, seq) AS t_unix_s
FROM row_incidents
WHERE member IS NOT NULL
GROUP BY member;

-- findings: observations of the watchdog, including those not acted on
--   seq             journal record number
--   t_unix_s        time of the event, by the observer's clock
--   incident        incident id
--   type            finding; verdict (a node's state changed); suppressed
--   suppressed      whether it was suppressed; `rule` and `why` give the reason
--   kind            kind of finding; for a verdict: healthy, suspect, faulty, blind (unmonitored)
--   node            affected node
--   device          gpu:3, nic:mlx5_0, pci:ADDRESS, or node
--   job             affected job, if any
--   rule            rule that matched
--   layer           source: kernel, device, heartbeat, progress
--   fault           fault domain: node, app, fabric, driver, config, environment, monitor, unknown
--   severity        info, warning, critical, fatal
--   action          recommended action
--   due             when to act: none, now, after_job, after_restart, window, before_admission
--   preempt_job     whether a running job must be moved off
--   xid             driver's Xid error number
--   pci             PCI address of the device
--   why             the evidence, a list of lines
--   raw             list of source log lines; null if none was quoted or an earlier version wrote the record
CREATE VIEW findings AS
SELECT seq, t_unix_s, incident, type, suppressed, kind, node, device, job, rule, layer, fault, severity,
       action,
       due, preempt_job, xid, pci, why, TRY_CAST(nullif(data -> '$.raw', '[]') AS VARCHAR[]) AS raw
FROM row_findings;

-- decisions: recommended actions, and what recommended them
--   seq             journal record number
--   t_unix_s        time of the underlying event
--   incident        incident id
--   type            decision (watchdog: evacuate the node) or choice (assessor: costs compared)
--   kind            first cause
--   node            affected node
--   device          affected device
--   job             affected job
--   decision        for type decision: swap_now or quarantine
--   action          recommended action
--   wanted          for type choice: the preferred action if nothing blocked it
--   cheapest        for type choice: the cheapest alternative
--   automatic       for type choice: whether gridctl may act automatically
--   uncertain       for type choice: whether another action could be cheaper within the forecast's range
--   p_24h           probability of a node fault within 24 h
--   basis           basis of that probability
--   rule            deciding rule
--   rules           list of all contributing rules
--   severity        info, warning, critical, fatal
--   alternatives    JSON: each alternative with its cost and why it was refused
--   why             reasons, a list of lines
CREATE VIEW decisions AS
SELECT seq, t_unix_s, incident, type, kind, node, device, job, decision, action, wanted, cheapest, automatic,
       uncertain, p_24h, basis, rule, rules, severity, alternatives, why
FROM row_decisions;

-- plans: one row per plan
--   plan            plan id
--   incident        incident id
--   runbook         hot-swap, reset, or one of docs/operate/recover.md
--   node            node that is evacuated or reset
--   job             job whose ranks move
--   who             who requested the plan
--   devices         list of the node's devices that the plan is limited to
--   handover        id of the planned handover
--   epoch_from      job's generation before the handover
--   epoch_to        job's generation after the handover
--   standing        whether the job was stalled, waiting for a rank
--   assume_dead     whether an operator declared a silent node dead
--   bit_identical   whether all later losses are expected to be bit-identical; `proofs` has what was proved
--   ranks_moved     list of the ranks to move
--   origins         list of their source nodes
--   targets         list of their target nodes
--   ranks           number of ranks in the job
--   gpus            GPUs in the job: ranks times the GPUs of a moved rank; on CPU a rank counts as one
--   pause_estimate_s  estimated pause of the job
--   steps_lost      steps that would be repeated
--   state_bytes     size of the state to move
--   p_fault         probability of the fault that the plan preempts
--   p_fault_basis   basis of that probability
--   now_gpu_h       expected cost of acting now, in GPU-hours
--   deferred_gpu_h  expected cost of waiting, in GPU-hours
--   gpu_power_w     mean GPU power on the plan's nodes when it was created; null if none was reported
--   created_unix_s  when the plan was created
--   expires_unix_s  deadline for confirming the plan
--   action          for a reset: the kind of reset
--   waiver          for a reset: the reason for proceeding without evidence
--   relied_on       JSON: facts that must still hold when it is applied
--   notes           notes for the operator, a list of lines
--   digest          digest of the whole plan
CREATE VIEW plans AS
SELECT plan, incident, runbook, node, job, who, devices, handover, epoch_from, epoch_to, standing,
       assume_dead,
       bit_identical, ranks_moved, origins, targets, ranks, ranks * gpus_a_rank AS gpus, pause_estimate_s,
       steps_lost, state_bytes, p_fault, p_fault_basis, now_gpu_h, deferred_gpu_h, gpu_power_w,
       created_unix_s, expires_unix_s,
       action, waiver, relied_on, notes, digest
FROM row_plans;

-- gates: confirmations of plans
--   seq             journal record number
--   t_unix_s        time of the confirmation
--   incident        incident id
--   plan            confirmed plan
--   run             run that it started
--   digest          digest of the plan as shown
--   who             who confirmed
--   reason          reason given
--   typed           text typed to confirm
--   yes             whether --yes was used instead of typing
CREATE VIEW gates AS
SELECT seq, t_unix_s, incident, plan, run, digest, who, reason, typed, yes FROM row_gates;

-- runs: one row per run
--   run             run id
--   incident        incident id
--   plan            plan that it executes
--   node            node that is evacuated or reset
--   job             job whose ranks move
--   who             who started the run
--   state           running, held, done, aborted, rolled-back, failed
--   code            code for why it is held or failed
--   text            explanation of the code
--   started_unix_s  when the run started
--   ended_unix_s    when the run ended; null until then
--   duration_s      duration; null until the run ends
CREATE VIEW runs AS
WITH folded AS (
    SELECT run,
           arg_max(incident, seq) AS incident,
           arg_max(plan, seq)     AS plan,
           arg_max(node, seq)     AS node,
           arg_max(job, seq)      AS job,
           arg_min(who, seq)      AS who,
           arg_max(state, seq)    AS state,
           arg_max(code, seq)     AS code,
           arg_max(text, seq)     AS text,
           arg_min(t_unix_s, seq) AS started_unix_s,
           arg_max(t_unix_s, seq) AS last_unix_s
    FROM row_runs
    WHERE run IS NOT NULL
    GROUP BY run
)
SELECT * EXCLUDE (last_unix_s),
       CASE WHEN state IN ('done', 'aborted', 'rolled-back', 'failed') THEN last_unix_s END AS ended_unix_s,
       CASE WHEN state IN ('done', 'aborted', 'rolled-back', 'failed')
            THEN lasted(started_unix_s, last_unix_s) END AS duration_s
FROM folded;

-- steps: one row per step of a run
--   run             run id
--   step            step name
--   incident        incident id
--   position        position in the plan, from 0
--   state           started, done, failed, undoing, undone, undo-failed
--   attempts        number of times it was started
--   code            error code
--   text            explanation of the code
--   started_unix_s  when it first started
--   ended_unix_s    when it ended; null while in progress
--   duration_s      duration; null while in progress
CREATE VIEW steps AS
WITH folded AS (
    SELECT run,
           step,
           arg_max(incident, seq)              AS incident,
           min(position)                       AS position,
           arg_max(state, seq)                 AS state,
           count(*) FILTER (state = 'started') AS attempts,
           arg_max(code, seq)                  AS code,
           arg_max(text, seq)                  AS text,
           arg_min(t_unix_s, seq)              AS started_unix_s,
           arg_max(t_unix_s, seq)              AS last_unix_s
    FROM row_steps
    WHERE run IS NOT NULL
    GROUP BY run, step
)
SELECT * EXCLUDE (last_unix_s),
       CASE WHEN state NOT IN ('started', 'undoing') THEN last_unix_s END AS ended_unix_s,
       CASE WHEN state NOT IN ('started', 'undoing') THEN lasted(started_unix_s, last_unix_s) END AS duration_s
FROM folded;

-- proofs: one row per rank whose steps a spare has computed
--   run             run id
--   job             job of the rank
--   runbook         prove, or that of the move which the steps preceded
--   t_unix_s        time of the verdict
--   rank            the rank
--   node            its node
--   verdict         identical, noise (within the job's own), differs or not-checked
--   text            the verdict in words, or the reason
--   first_step      first step that was compared
--   steps           number of steps that were compared
--   step            first step that differs; null if none
--   tensor          first tensor that differs; null if none
CREATE VIEW proofs AS
WITH replies AS (
    SELECT run, t_unix_s, unnest(TRY_CAST(data -> '$.values' AS JSON[])) AS reply FROM row_steps WHERE step = 'prove'
)
SELECT r.run, r.job, p.runbook, s.t_unix_s, TRY_CAST(reply ->> '$.rank' AS BIGINT) AS rank, r.node,
       reply ->> '$.verdict' AS verdict, reply ->> '$.text' AS text,
       nullif(TRY_CAST(reply ->> '$.first_step' AS BIGINT), -1) AS first_step,
       coalesce(TRY_CAST(reply ->> '$.steps' AS BIGINT), 0) AS steps,
       nullif(TRY_CAST(reply ->> '$.step' AS BIGINT), -1) AS step, nullif(reply ->> '$.tensor', '') AS tensor
FROM replies s
JOIN runs r ON r.run = s.run
JOIN plans p ON p.plan = r.plan
WHERE (reply ->> '$.verdict') <> '' AND NOT rehearsed(p.job);

-- handovers: one row per run that was to move ranks
--   handover        handover id
--   run             run that executed it
--   plan            plan id
--   incident        incident id
--   job             job whose ranks moved
--   node            source node; null for a grow, in which no rank leaves a node
--   targets         list of target nodes
--   ranks_moved     list of the ranks moved
--   gpus            GPUs in the job, all of which wait during a pause; on CPU a rank counts as one
--   standing        whether the job was stalled beforehand, waiting for a rank
--   started_unix_s  when the run started
--   ended_unix_s    when the run ended; null until then
--   state           state of the run
--   who             who started the run
--   outcome         commit if ranks moved, abort if the cutover was aborted, null if none was attempted
--   boundary_step   step before which the job paused
--   epoch           job's generation after a commit
--   pause_ms        how long the job paused for the cutover; null for a rejoin, which has none
--   state_bytes     size of the state moved
--   t_boundary_unix_s  start of the pause, by the coordinator's clock
--   t_resume_unix_s    end of the pause, by the same clock
--   digests         JSON: rank -> part -> SHA-256 of its state, equal at source and target at every commit
--   key_ids         JSON: rank -> half of the SHA-256 of the transfer's source and target X25519 public keys
--   attestation     for each target: attested if the run took quotes and all passed, else not_attested
--   step_s_before   median step time before the handover
--   step_s_after    median step time after the handover
--   runbook         the plan's runbook, such as hot-swap or grow
--   proof           worst verdict of its shadow steps; null if it had none, so that identity was only expected
CREATE VIEW handovers AS
WITH cut AS (
    SELECT run, handover, outcome, boundary_step, epoch, cut_ms, state_bytes, t_boundary_unix_s,
        t_resume_unix_s,
           digests, key_ids
    FROM row_steps WHERE step IN ('cut', 'rejoin') AND (outcome IS NOT NULL OR cut_ms IS NOT NULL)
    QUALIFY row_number() OVER (PARTITION BY run ORDER BY seq DESC) = 1
), quoted AS (
    SELECT run, list(node) AS nodes, list(node) FILTER (state <> 'attested') AS failed
    FROM row_audit WHERE what = 'attestation' GROUP BY run
), watched AS (
    SELECT run, step_s_before, step_s_after FROM row_steps WHERE step = 'watch' AND step_s_after IS NOT NULL
    QUALIFY row_number() OVER (PARTITION BY run ORDER BY seq DESC) = 1
)
SELECT coalesce(c.handover, p.handover) AS handover, r.run, r.plan, r.incident, coalesce(r.job, p.job) AS job,
       CASE WHEN p.runbook <> 'grow' THEN coalesce(r.node, p.node) END AS node,
       p.targets, p.ranks_moved, p.gpus, p.standing, r.started_unix_s,
       r.ended_unix_s, r.state, r.who, c.outcome, c.boundary_step, c.epoch, c.cut_ms AS pause_ms,
       c.state_bytes,
       c.t_boundary_unix_s, c.t_resume_unix_s, c.digests, c.key_ids,
       [CASE WHEN list_contains(q.failed, target) THEN 'not_attested'
             WHEN list_contains(q.nodes, target) THEN 'attested'
             WHEN (p.relied_on ->> ('attestation of ' || target)) IS NOT NULL THEN 'not_attested' END
        FOR target IN p.targets] AS attestation,
       w.step_s_before, w.step_s_after, p.runbook, v.proof
FROM runs r
JOIN plans p ON p.plan = r.plan AND p.runbook IN ('hot-swap', 'evacuate-device', 'recover-rank', 'recover-node',
                                                  'rollback-to-checkpoint', 'grow', 'rejoin')
LEFT JOIN cut c ON c.run = r.run
LEFT JOIN quoted q ON q.run = r.run
LEFT JOIN watched w ON w.run = r.run
LEFT JOIN (
    SELECT run, arg_min(verdict, list_position(['differs', 'not-checked', 'noise', 'identical'], verdict)) AS proof
    FROM proofs GROUP BY run
) v ON v.run = r.run
WHERE NOT rehearsed(p.job);

-- recoveries: one row per fault from which a job has recovered, as in the digest; none from before 0.3.0
--   incident        incident id
--   t_unix_s        time of the fault
--   job             job that was stalled or moved
--   node            affected node
--   what            what failed
--   outcome         recovered, failed-again if the job then failed alike, or began-again if it did not resume
--   rung            how it recovered: a rung of the ladder, or a runbook
--   run             run after which the job went on
--   stalled_s       time without training; for a job that was moved off a faulty node, its pause
--   lacks_startup   whether stalled_s ends when a restart began the processes, because no step was seen
--   steps_lost      steps that were repeated; null if unknown
--   gpus            GPUs in the job; on CPU a rank counts as one
--   gpu_h           GPU-hours of lost_s, or else of stalled_s
--   person          who confirmed a run of it, or intervened; null if nobody did
--   repeats         how the repeated steps compared, as in `gridctl digest -o json`; null if unknown
--   lost_s          from the fault until the job was back at the step that it had reached; null if unknown
CREATE VIEW recoveries AS
WITH recorded AS (
    SELECT seq, unnest(json_transform(data -> '$.recovery', '{"incident": "VARCHAR", "t_unix_s": "DOUBLE",
           "job": "VARCHAR", "node": "VARCHAR", "what": "VARCHAR", "outcome": "VARCHAR", "rung": "VARCHAR",
           "run": "VARCHAR", "stalled_s": "DOUBLE", "has_first_step": "BOOLEAN", "steps_lost": "BIGINT",
           "gpus": "BIGINT", "person": "VARCHAR", "repeats": "VARCHAR", "lost_s": "DOUBLE"}'))
    FROM row_notes WHERE incident IS NULL AND contains(data::VARCHAR, '"recovery":')
)
SELECT incident, t_unix_s, job, node, what, outcome, rung, nullif(run, '') AS run, stalled_s,
       rung = 'restart' AND NOT has_first_step AS lacks_startup, steps_lost, gpus,
       gpus * coalesce(lost_s, stalled_s) / 3600 AS gpu_h, nullif(person, '') AS person,
       nullif(repeats, '') AS repeats, lost_s
FROM recorded
WHERE incident IS NOT NULL AND NOT rehearsed(job)
QUALIFY row_number() OVER (PARTITION BY incident, job, t_unix_s ORDER BY seq DESC) = 1;

-- stands: one row per stall, a period in which a job waited for a rank's process
--   incident        incident id
--   job             stalled job
--   node            node of the missing rank
--   gpus            GPUs in the job; null if no handover resumed it
--   from_unix_s     time of the fault; without a row in recoveries, of the first finding that a rank died
--   until_unix_s    when the job resumed; null if no gridctl handover resumed it
--   run             run that resumed the job
CREATE VIEW stands AS
WITH ended AS (
    SELECT incident, run, gpus, coalesce(t_resume_unix_s, ended_unix_s) AS until_unix_s
    FROM handovers WHERE outcome = 'commit' AND standing
), told AS (
    SELECT f.incident, f.job, f.node, f.t_unix_s, e.run, e.gpus, e.until_unix_s
    FROM (FROM row_findings WHERE kind IN ('rank_died', 'rank_silent', 'quorum_lost') AND NOT suppressed
        AND incident <> '') f
    ASOF LEFT JOIN ended e ON e.incident = f.incident AND f.t_unix_s <= e.until_unix_s
), recorded AS (
    SELECT r.incident, r.job, r.node, e.gpus, r.t_unix_s AS from_unix_s,
           r.t_unix_s + r.stalled_s AS until_unix_s, run
    FROM recoveries r JOIN ended e USING (run)
    QUALIFY row_number() OVER (PARTITION BY run ORDER BY r.t_unix_s) = 1
)
FROM recorded
UNION ALL  -- stalls that no handover has ended, and those in journals from before 0.3.0
SELECT incident, arg_min(job, t_unix_s) AS job, arg_min(node, t_unix_s) AS node, any_value(gpus) AS gpus,
       min(t_unix_s) AS from_unix_s, until_unix_s, run
FROM told ANTI JOIN recorded USING (run)
GROUP BY incident, run, until_unix_s;

-- checkpoints: those that scripts reported with `session.saved`; for gridctl's own, one row per state
--   seq             journal record number
--   t_unix_s        time of the event
--   job             job name
--   step            training step
--   path            location of the checkpoint
--   bytes           size, if the script reported it
--   sha256          SHA-256 of its content; null if gridctl has not read it
--   state           told (reported, unverified); gridctl's own: written, verified, rejected, failed, removed
CREATE VIEW checkpoints AS SELECT seq, t_unix_s, job, step, path, bytes, sha256, state FROM row_checkpoints;

-- job_sizes: the times in which a job ran on fewer ranks than its full size
--   job             job name
--   from_unix_s     when it was first seen training at this size
--   until_unix_s    when it was seen at another size, or had ended; null if it is still at this size
--   ranks           ranks that it had
--   full_ranks      ranks at its full size
--   missing_gpus    GPUs that it lacked; a rank without a GPU counts as one
CREATE VIEW job_sizes AS
WITH changes AS (
    SELECT job, t_unix_s AS from_unix_s, lead(t_unix_s) OVER (PARTITION BY job ORDER BY seq) AS until_unix_s,
           TRY_CAST(data ->> '$.size.ranks' AS BIGINT)         AS ranks,
           TRY_CAST(data ->> '$.size.full_ranks' AS BIGINT)    AS full_ranks,
           TRY_CAST(data ->> '$.size.gpus_per_rank' AS BIGINT) AS gpus_per_rank
    FROM events WHERE kind = 'note' AND contains(data::VARCHAR, '"full_ranks"')
)
SELECT job, from_unix_s, until_unix_s, ranks, full_ranks, (full_ranks - ranks) * gpus_per_rank AS missing_gpus
FROM changes WHERE ranks > 0 AND ranks < full_ranks;

-- node_spans: a node's attributes over time; they are null before its first facts record
--   node            node name
--   from_unix_s     start of the span
--   until_unix_s    end of the span; null if it is current
--   rack            rack name
--   node_class      GPU model and count
--   nvlink_domain   NVLink domain name
--   cooling_zone    cooling zone name
--   driver          GPU driver version
--   gpu_model       GPU model
--   gpus            number of GPUs
--   serial          chassis serial number
--   boot_id         kernel boot id
--   version         agent version
--   spare           whether a spare process was waiting on the node
--   jobs            JSON: job -> its ranks on the node
--   devices         JSON: device -> its identifiers
CREATE VIEW node_spans AS
WITH named AS (
    SELECT node, min(t_unix_s) AS first_unix_s
    FROM (SELECT node, t_unix_s FROM row_findings UNION ALL BY NAME
          SELECT node, t_unix_s FROM row_decisions UNION ALL BY NAME
          SELECT node, t_unix_s FROM row_incidents UNION ALL BY NAME
          SELECT node, t_unix_s FROM row_plans UNION ALL BY NAME
          SELECT node, t_unix_s FROM row_audit UNION ALL BY NAME
          SELECT node, t_unix_s FROM row_notes UNION ALL BY NAME
          SELECT node, t_unix_s FROM row_facts)
    WHERE node <> ''
    GROUP BY node
), known AS (
    SELECT node, t_unix_s AS from_unix_s, rack, node_class, nvlink_domain, cooling_zone, driver, gpu_model,
        gpus,
           serial, boot_id, version, spare, jobs, devices
    FROM row_facts
    WHERE node <> ''
    QUALIFY row_number() OVER (PARTITION BY node, t_unix_s ORDER BY seq DESC) = 1
), told AS (
    SELECT node, min(from_unix_s) AS told_unix_s FROM known GROUP BY node
), spans AS (
    FROM known UNION ALL BY NAME
    SELECT node, first_unix_s AS from_unix_s FROM named LEFT JOIN told USING (node)
    WHERE told_unix_s IS NULL OR first_unix_s < told_unix_s
)
SELECT node, from_unix_s,
       lead(from_unix_s) OVER (PARTITION BY node ORDER BY from_unix_s) AS until_unix_s,
       rack, node_class, nvlink_domain, cooling_zone, driver, gpu_model, gpus, serial, boot_id, version,
       spare,
       jobs, devices
FROM spans;

-- When a node was first seen, and each change of its chassis, boot, driver or devices.
CREATE VIEW node_changes AS
WITH identities AS (
    SELECT node, t_unix_s, hash(serial, boot_id, driver, gpu_model, gpus, devices) AS identity
    FROM row_facts
    WHERE node <> ''
    QUALIFY row_number() OVER (PARTITION BY node, t_unix_s ORDER BY seq DESC) = 1 AND gpu_model IS NOT NULL
)
SELECT node, t_unix_s
FROM identities
QUALIFY identity IS DISTINCT FROM lag(identity) OVER (PARTITION BY node ORDER BY t_unix_s);

-- faults: watchdog decisions to evacuate a node; consecutive ones less than an hour apart are one fault
--   fault           number of its first journal record
--   t_unix_s        start of the fault
--   node            affected node
--   kind            first cause
--   device          affected device
--   job             affected job
--   incident        incident id
--   decisions       how many it has
CREATE VIEW faults AS
WITH decided AS (
    SELECT *, t_unix_s - lag(t_unix_s) OVER (PARTITION BY node ORDER BY t_unix_s, seq) AS gap_s
    FROM row_decisions
    WHERE type = 'decision' AND node <> '' AND action IS DISTINCT FROM 'recover_rank'
), counted AS (
    SELECT *, count(*) FILTER (gap_s IS NULL OR gap_s >= 3600)
              OVER (PARTITION BY node ORDER BY t_unix_s, seq) AS number
    FROM decided
)
SELECT min(seq) AS fault, min(t_unix_s) AS t_unix_s, node, arg_min(kind, (t_unix_s, seq)) AS kind,
       arg_min(device, (t_unix_s, seq)) AS device, arg_min(job, (t_unix_s, seq)) AS job,
       arg_min(incident, (t_unix_s, seq)) AS incident, count(*) AS decisions
FROM counted
GROUP BY node, number;

-- nodes: one row per node ever mentioned in the journal
--   node            node name
--   first_unix_s    time of the first mention
--   rack            rack name; this and the following attributes are null if they were never recorded
--   node_class      GPU model and count
--   nvlink_domain   NVLink domain name
--   cooling_zone    cooling zone name
--   driver          GPU driver version
--   gpu_model       GPU model
--   gpus            number of GPUs
--   serial          chassis serial number
--   boot_id         kernel boot id
--   version         agent version
--   spare           whether a spare process is waiting on the node
--   verdict         watchdog's latest verdict
--   incidents       number of incidents
--   faults          number of faults
--   handovers       number of handovers from the node
--   opened          number of times an operator uncordoned it
CREATE VIEW nodes AS
WITH counted AS (
    SELECT node, sum(incident) AS incidents, sum(fault) AS faults, sum(moved) AS handovers, sum(opened)
        AS opened
    FROM (SELECT node, 1 AS incident FROM incident_states UNION ALL BY NAME
          SELECT node, 1 AS fault FROM faults UNION ALL BY NAME
          SELECT node, 1 AS moved FROM handovers WHERE outcome = 'commit' UNION ALL BY NAME
          SELECT node, 1 AS opened FROM row_audit WHERE what = 'uncordon')
    GROUP BY node
), judged AS (
    SELECT node, arg_max(kind, seq) AS verdict FROM row_findings WHERE type = 'verdict' GROUP BY node
), began AS (
    SELECT node, min(from_unix_s) AS first_unix_s FROM node_spans GROUP BY node
)
SELECT node, first_unix_s, rack, node_class, nvlink_domain, cooling_zone, driver, gpu_model, gpus, serial,
       boot_id,
       version, spare, verdict, coalesce(incidents, 0)::BIGINT AS incidents, coalesce(faults, 0)::BIGINT
           AS faults,
       coalesce(handovers, 0)::BIGINT AS handovers, coalesce(opened, 0)::BIGINT AS opened
FROM (FROM node_spans WHERE until_unix_s IS NULL)
JOIN began USING (node)
LEFT JOIN judged USING (node)
LEFT JOIN counted USING (node);

-- devices: one row per device of a node, known from facts or findings
--   node            node name
--   device          gpu:3, nic:mlx5_0, pci:ADDRESS
--   uuid            device UUID
--   serial          device serial number
--   pci             PCI address
--   name            model name
--   findings        number of findings, excluding suppressed ones
--   last_unix_s     time of the newest such finding
CREATE VIEW devices AS
WITH told AS (
    SELECT node, unnest(map_entries(TRY_CAST(devices AS MAP(VARCHAR, JSON))), recursive := true)
    FROM node_spans WHERE until_unix_s IS NULL
), found AS (
    SELECT node, device, count(*) FILTER (NOT suppressed) AS findings,
           max(t_unix_s) FILTER (NOT suppressed) AS last_unix_s
    FROM row_findings WHERE device IS NOT NULL AND device NOT IN ('', 'node') AND node <> ''
    GROUP BY node, device
)
SELECT node, device, value ->> '$.uuid' AS uuid, value ->> '$.serial' AS serial, value ->> '$.pci' AS pci,
       value ->> '$.name' AS name, coalesce(findings, 0) AS findings, last_unix_s
FROM (SELECT node, key AS device, value FROM told)
FULL JOIN found USING (node, device);

-- jobs: one row per job ever mentioned in the journal
--   job             job name
--   first_unix_s    time of the first mention
--   last_unix_s     time of the last mention
--   nodes           list of nodes that host its ranks, by their newest facts
--   incidents       number of incidents
--   handovers       number of committed handovers
--   pause_ms        total pause of those handovers
CREATE VIEW jobs AS
WITH placed AS (
    SELECT node, from_unix_s, until_unix_s, unnest(json_keys(jobs)) AS job FROM node_spans
), named AS (
    SELECT job, t_unix_s FROM row_incidents UNION ALL BY NAME
    SELECT job, t_unix_s FROM row_findings UNION ALL BY NAME
    SELECT job, t_unix_s FROM row_plans UNION ALL BY NAME
    SELECT job, t_unix_s FROM row_runs UNION ALL BY NAME
    SELECT job, from_unix_s AS t_unix_s FROM placed UNION ALL BY NAME
    SELECT job, until_unix_s AS t_unix_s FROM placed
), began AS (
    SELECT job, min(t_unix_s) AS first_unix_s, max(t_unix_s) AS last_unix_s FROM named
        WHERE job <> '' AND NOT rehearsed(job) GROUP BY job
), present AS (
    SELECT job, list(node ORDER BY node) AS nodes FROM placed WHERE until_unix_s IS NULL GROUP BY job
), troubled AS (
    SELECT job, count(*) AS incidents FROM incident_states GROUP BY job
), moved AS (
    SELECT job, count(*) AS handovers, sum(pause_ms) AS pause_ms FROM handovers
        WHERE outcome = 'commit' GROUP BY job
)
SELECT job, first_unix_s, last_unix_s, coalesce(nodes, []) AS nodes, coalesce(incidents, 0) AS incidents,
       coalesce(handovers, 0) AS handovers, coalesce(pause_ms, 0.0) AS pause_ms
FROM began
LEFT JOIN present USING (job)
LEFT JOIN troubled USING (job)
LEFT JOIN moved USING (job);

-- spares: one row per period in which a spare process waited on a node
--   node            node name
--   rack            rack name
--   node_class      GPU model and count
--   gpus            number of GPUs
--   from_unix_s     start of the period
--   until_unix_s    end of the period; null if it is current
--   taken_by        run that moved ranks there during or at the end of the period; null if none did
CREATE VIEW spares AS
WITH marked AS (
    SELECT *, lag(spare) OVER (PARTITION BY node ORDER BY from_unix_s) AS before FROM node_spans
), counted AS (
    SELECT *, count(*) FILTER (spare AND before IS DISTINCT FROM true)
              OVER (PARTITION BY node ORDER BY from_unix_s) AS number
    FROM marked
), waited AS (
    SELECT node, arg_max(rack, from_unix_s) AS rack, arg_max(node_class, from_unix_s) AS node_class,
           arg_max(gpus, from_unix_s) AS gpus, min(from_unix_s) AS from_unix_s,
           CASE WHEN count(*) = count(until_unix_s) THEN max(until_unix_s) END AS until_unix_s
    FROM counted WHERE spare
    GROUP BY node, number
), taken AS (
    SELECT run, unnest(list_distinct(targets)) AS node, started_unix_s, ended_unix_s FROM handovers
    WHERE outcome = 'commit'
)
SELECT w.node, w.rack, w.node_class, w.gpus, w.from_unix_s, w.until_unix_s, any_value(t.run) AS taken_by
FROM waited w
LEFT JOIN taken t ON t.node = w.node AND t.started_unix_s >= w.from_unix_s
                 AND (w.until_unix_s IS NULL OR t.started_unix_s <= w.until_unix_s)
GROUP BY ALL;

-- exposures: one row per window in which a node may have held a job's keys or plaintext
--   run             run, restore, verified checkpoint, maintenance or quarantine ticket
--   node            the node that held it
--   holder          the process's session, the offer of a key's release, or the chassis serial
--   job             whose state it is
--   rank            the rank, for a process
--   role            source, donor, target, restored, reader or repair
--   holds           plaintext (with its transfer's keys), key, or stored (all that a departing node keeps)
--   state           open until the node confirms, then closed
--   from_unix_s     just before anything was sent
--   until_unix_s    when the node saw that it was gone
--   window_s        the time between; null while it is open
--   how             what the node confirmed
CREATE VIEW exposures AS
WITH opened AS (
    SELECT one.run AS run, one.node AS node, one.holder AS holder, arg_min(one, seq) AS its,
           arg_min(t_unix_s, seq) AS from_unix_s, max(seq) AS opened_seq
    FROM (
        SELECT seq, t_unix_s, unnest(json_transform(data -> '$.exposes', '[{"run": "VARCHAR", "node": "VARCHAR",
               "holder": "VARCHAR", "job": "VARCHAR", "rank": "BIGINT", "role": "VARCHAR", "holds": "VARCHAR"}]')) AS one
        FROM records WHERE kind IN ('step', 'audit', 'exposure') AND contains(data::VARCHAR, '"exposes"')
    ) GROUP BY ALL
), ended AS (
    SELECT run, node, one.holder AS holder, arg_max(one, seq) AS gone, max(seq) AS ended_seq
    FROM (
        SELECT seq, data ->> '$.run' AS run, data ->> '$.node' AS node, unnest(json_transform(data -> '$.gone',
               '[{"holder": "VARCHAR", "how": "VARCHAR", "gone_unix_s": "DOUBLE"}]')) AS one
        FROM records WHERE kind = 'exposure'
    ) GROUP BY ALL
)
SELECT o.run, o.node, o.holder, its.job AS job, its.rank AS rank, its.role AS role, its.holds AS holds,
       CASE WHEN ended_seq IS NULL THEN 'open' ELSE 'closed' END AS state,
       from_unix_s,
       -- A dead rank's process has ended before its recovery begins.
       CASE WHEN ended_seq IS NOT NULL THEN greatest(from_unix_s, gone.gone_unix_s) END AS until_unix_s,
       until_unix_s - from_unix_s AS window_s,
       gone.how AS how
FROM opened o
LEFT JOIN ended e ON o.run = e.run AND o.node = e.node AND o.holder = e.holder AND ended_seq > opened_seq;

-- audit: actions of people and programs
--   seq             journal record number
--   t_unix_s        time of the event
--   what            freeze, thaw, relayed, aborted, rolled-back, resume, rollback, uncordon, evidence, ack ...
--   who             who acted
--   actor           controller that recorded the action
--   reason          reason given
--   value           value given with the action
--   incident        incident id
--   node            affected node
--   run             affected run
--   scope           for a freeze: fleet, or a job
--   state           for an evidence collection: asked, collected, failed
--   code            error code
--   text            description
--   file            path of the evidence archive
--   bytes           size in bytes
--   sha256          SHA-256 of the file
CREATE VIEW audit AS
SELECT seq, t_unix_s, what, who, actor, reason, value, incident, node, run, scope, state, code, text, file,
       bytes,
       sha256
FROM row_audit;

-- samples: device telemetry per second, minute or hour; tiers never overlap in time
--   t_unix_s        start of the span, by the node's clock
--   span_s          1, 60 or 3600
--   node            reporting node
--   device          gpu:3, nic:mlx5_0, node
--   metric          metric name, including its unit
--   value           mean within the span
--   low             minimum within the span
--   high            maximum within the span
--   last            last value within the span
--   n               number of readings within the span

-- rises: increases of network adapters' error counters; the value after a counter reset is ignored
--   t_unix_s        start of the span, by the node's clock
--   span_s          1, 60 or 3600
--   node            reporting node
--   device          nic:mlx5_0/1, nic:eth0
--   metric          counter name
--   rise            increase within the span

-- progress: training steps as reported by the ranks
--   t_unix_s        when the step ended, by the node's clock
--   node            reporting node
--   job             job name
--   rank            rank number
--   epoch           job's generation
--   step            step number
--   step_s          step duration
--   loss            value reported by the script
--   grad_norm       value reported by the script
--   world_size      number of ranks in the job
--   checkpoint_s    how long the rank's process has waited for gridctl's checkpoints so far
--   startup_s       for the first step after a launch: time since the process started

-- Bounds of the 90 % confidence interval for the mean of a count n (Poisson; exact up to 30, then
-- Wilson-Hilferty), and for a proportion k of n (Wilson; null if n is 0).
CREATE MACRO poisson_low(n) AS CASE
    WHEN n = 0 THEN 0.0
    WHEN n <= 30 THEN [
        0.05129, 0.35536, 0.81769, 1.36632, 1.97015, 2.61301, 3.28532, 3.98082, 4.69523, 5.42541, 6.16901,
        6.92421, 7.68958, 8.46394, 9.24633, 10.03596, 10.83214, 11.63430, 12.44195, 13.25465, 14.07202,
        14.89374, 15.71950, 16.54904, 17.38213, 18.21855, 19.05811, 19.90064, 20.74598, 21.59398
    ][n::INTEGER]
    ELSE n * (1 - 1 / (9.0 * n) - 1.644854 / (3 * sqrt(n))) ** 3 END;
CREATE MACRO poisson_high(n) AS CASE
    WHEN n <= 30 THEN [
        2.99573, 4.74386, 6.29579, 7.75366, 9.15352, 10.51303, 11.84240, 13.14811, 14.43465, 15.70522,
        16.96222, 18.20751, 19.44257, 20.66857, 21.88649, 23.09713, 24.30118, 25.49923, 26.69177, 27.87924,
        29.06202, 30.24044, 31.41481, 32.58538, 33.75240, 34.91608, 36.07661, 37.23416, 38.38890, 39.54097,
        40.69051
    ][n::INTEGER + 1]
    ELSE (n + 1) * (1 - 1 / (9.0 * (n + 1)) + 1.644854 / (3 * sqrt(n + 1))) ** 3 END;
CREATE MACRO share_low(k, n) AS CASE WHEN n > 0 AND k = 0 THEN 0.0 WHEN n > 0 THEN (k + 1.352773
    - 1.644854 * sqrt(k * (n - k) / n::DOUBLE + 0.676386)) / (n + 2.705545) END;
CREATE MACRO share_high(k, n) AS CASE WHEN n > 0 AND k = n THEN 1.0 WHEN n > 0 THEN (k + 1.352773
    + 1.644854 * sqrt(k * (n - k) / n::DOUBLE + 0.676386)) / (n + 2.705545) END;
