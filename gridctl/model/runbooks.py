"""The registry of runbooks. `gridctl.runbook` builds their plans, and the controller's planner calls it."""

ROLLBACK = "rollback-to-checkpoint"
GROW = "grow"
#: What a swap or recovery of a job with quorum steps becomes. It moves ranks within their generation.
REJOIN = "rejoin"


#: Runbooks that start a new generation of a job.
HANDOVER_RUNBOOKS = ("hot-swap", "evacuate-device", "recover-rank", "recover-node", ROLLBACK, GROW, REJOIN)


#: Runbook -> the command that plans it, and what it does.
RUNBOOKS = {
    "hot-swap": ("swap plan {node}", "{job} leaves {node}"),
    "evacuate-device": ("recover device {node} {gpu}", "{job} leaves gpu:{gpu} of {node}"),
    "recover-rank": ("recover rank {job}", "{job} resumes from its stalled step"),
    "recover-node": ("recover node {node}", "{job} leaves {node}"),
    ROLLBACK: ("recover rollback {job}", "{job} rolls back to a snapshot"),
    GROW: ("grow {job}", "{job} gets lost ranks back"),
    "fence": ("recover fence {node}", "{job} stops waiting for {node}"),
    "standby-add": ("standby add {job} {rank}", "rank {rank} of {job} gets a standby"),
    "standby-drop": ("standby drop {job} {rank}", "rank {rank} of {job} loses its standby"),
    "replicate": ("replicate {job} --every {every}", "{job} changes its snapshot settings"),
    "checkpoint": ("checkpoint start {job}", "{job} changes its checkpoint settings"),
    "shares": ("degrade shares {job}", "{job} redistributes its micro-batches"),
    "power-cap": ("degrade power {node}", "GPUs of {node} get a new power limit"),
}
