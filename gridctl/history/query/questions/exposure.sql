-- title: Exposure windows
-- subject: exposures at from_unix_s
-- meaning: Which nodes held a job's keys or plaintext in each handover and restore, from when until they
--   confirmed that it was gone, and which nodes left for repair without a purge. Open windows come first.
-- computed: A window opens before anything is sent, and closes only on its node's confirmation. The time range
--   selects every window that overlaps it, so an open one is listed however old it is.
-- unknown: A window is an upper bound. It stays open if its node is unreachable, was replaced or has an older
--   agent. Runs of earlier releases have none.
-- columns:
--   scope         the fleet, or the --by value of the node; null if unknown
--   state         open or closed
--   node          the node that held it
--   job           whose state it is
--   rank          the rank, for a process
--   role          source, donor, target, restored, reader or repair
--   holds         plaintext, key or stored
--   run           run, restore, verified checkpoint, maintenance or quarantine ticket
--   from_unix_s   when the window opened
--   until_unix_s  when it was gone; null while it is open
--   window_s      its length, so far if it is open
--   note          what the node confirmed, or what is awaited
SELECT scope, state, node, job, rank, role, holds, run, from_unix_s, s.until_unix_s,
       coalesce(window_s, CASE WHEN state = 'open' THEN lasted(from_unix_s, a.until_unix_s) END) AS window_s,
       coalesce(how, CASE WHEN holds = 'stored' THEN 'not purged'
                          WHEN holds = 'key' OR role = 'source' THEN 'not confirmed gone'
                          ELSE 'in use, or not confirmed gone' END) AS note
FROM subject s, asked a
ORDER BY state DESC, from_unix_s, run, node, rank
