"""Every timeout on which the job core decides."""

# ------------------------------------------------------------------------------------------------ progress

#: A job counts as blocked once its ranks have not got on together for this long, or for two of its steps.
BLOCKED_S = 10.0
#: Progress is sampled each second.
SAMPLING_S = 2.0
#: The wait for a silent job that has no timeout of its own. It is torch's default for gloo.
SILENCE_S = 1800.0
#: By then a job's own timeout has ended its ranks, with a better message than ours.
AFTER_TIMEOUT_S = 15.0

# ------------------------------------------------------------------------------------ a runner with restarts

#: A runner suspends a blocked rank once a peer has not vouched for it for this long.
FENCE_S = 10.0
#: A rank that has not got on for this long, and waits in no collective, may be pausing by its own choice.
PAUSE_S = 2.0
#: Another node may have read of a pause in the job's folder up to this much later than this one.
PAUSE_NEWS_DELAY_S = 6.0
#: Between SIGTERM and SIGKILL for a rank that survives its job's failure, as under torchrun.
KILL_GRACE_S = 30.0
#: The same for a rank that gridagent keeps waiting, so that only its signal handler can run.
SHORT_KILL_GRACE_S = 5.0
#: A runner that was told to end stays this long, so that its reply gets out.
REPLY_S = 0.2
#: A runner whose rank has finished stays this long, so that its peers see that.
FINISHED_LINGER_S = 4.0
#: A runner whose rank has failed waits this long for its first contact with an agent.
FIRST_CONTACT_S = 1.0
#: A borrowed runner waits this long for its restart.
BORROWED_UNUSED_S = 120.0
#: A restart has stopped all runners within this time, or never will.
RESTART_CALLED_OFF_S = 60.0

# ------------------------------------------------------------------------------------- a job without restarts

#: Training counts as ended after this long without a sign of a rank. A file server may be down for a minute.
RANKS_SILENT_S = 120.0
#: A rank that has moved counts as dead after this long without a notice, once another rank has failed.
SILENT_AFTER_FAILURE_S = 10.0
#: That another process has taken a rank is known within this time: by notice, by file, and among pods.
NOTICE_DELAY_S = 2.0
FILE_DELAY_S = 4.0
GOSSIP_DELAY_S = 10.0

# ------------------------------------------------------------------------------------------ `gridctl launch`

#: A node whose heartbeat stands still for this long counts as lost.
NODE_LOST_S = 15.0
#: By then the controller has restarted the job on the nodes that are left, or cannot.
WITHOUT_RANKS_S = 180.0
#: So long after a node's loss, a controller that had seen it has sent the others their rosters.
FIRST_ROSTER_S = 30.0
#: Slurm's batch node may only be cut off for a moment.
BATCH_NODE_LOST_S = 30.0
#: The ranks of a lost batch node get this long to be recovered, and to save.
BATCH_NODE_RECOVERY_S = 150.0
#: A node whose runners have exited waits this long for a leader that is not heard.
LEADERLESS_S = 45.0
#: A node without ranks waits this long for the node that keeps the folder. It cannot see if the job trains.
HOST_LOST_FOR_SPARE_S = 45.0
#: By then some node has taken over from the bucket, unless that or this node is cut off.
NO_HOST_S = 180.0
