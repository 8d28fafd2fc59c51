"""Each runbook, described once. `BUILDERS` in `control/runs/*_plans.py` has the builder of each."""

import msgspec

HOT_SWAP = "hot-swap"
EVACUATE_DEVICE = "evacuate-device"
RECOVER_RANK = "recover-rank"
RECOVER_NODE = "recover-node"
ROLLBACK = "rollback-to-checkpoint"
GROW = "grow"
FENCE = "fence"
RESET = "reset"
RESTART = "restart"
PROVE = "prove"
CHECKPOINT_NOW = "checkpoint-now"
#: What a swap or recovery of a job with quorum steps becomes. It moves ranks within their generation.
REJOIN = "rejoin"


class Runbook(msgspec.Struct, frozen=True):
    """What is true of all plans of a runbook. Code asks for a trait, not for a name."""

    command: str  #: plans it; this and `purpose` take the fields of `Plan._format`
    purpose: str
    apply_group: str = "recover"  #: the command group whose `apply` is advised
    #: The module under `gridctl.runbook` with the `CHECKS` that its steps name, and `settled` if it commits.
    checks: str = ""
    on_job: bool = True  #: it acts on one job, and not on whoever uses the node
    cutover: bool = False  #: it starts a new generation of the job's live processes
    takes_spares: bool = False
    replaces: bool = False  #: its purpose is to take ranks away from a node, a GPU or a dead process
    vacates: bool = False  #: all ranks leave the node, which is cordoned
    adapts: bool = False  #: it becomes a recovery if the ranks are dead, or an evacuation of the named GPUs
    rolls_back: bool = False  #: state comes from a snapshot, even if a live rank has it
    same_node: bool = False  #: a spare on the rank's own node will do
    dead_only: bool = False  #: it moves the job's dead ranks, wherever they ran
    needs_stall: bool = False
    quorum: bool = False  #: the job takes quorum steps, and does not pause
    grows: bool = False  #: absent ranks return, and none leaves a node
    adds_standby: bool = False
    borrows: bool = False  #: its spares only compute, and are parked again; it gives way to any other run
    restarts: bool = False  #: all ranks are killed, and start again from a checkpoint
    fences: bool = False  #: the job stops waiting for a node, and stalls until it is recovered
    resets: bool = False  #: it resets a GPU or reboots the node
    sets_snapshots: bool = False
    sets_checkpoints: bool = False
    saves: bool = False  #: it writes one checkpoint at once
    irreversible: str = ""  #: why a finished run cannot be undone
    moves_title: str = "Ranks that move"
    pause: str = ""  #: how it holds up training, if not by a cutover or a restart
    identity: str = ""  #: whether later losses stay bit-identical, if that is the same for all its plans

    @property
    def protects(self) -> bool:
        """Whether it only sets how often a job takes snapshots or checkpoints."""
        return self.sets_snapshots or self.sets_checkpoints


_UNTOUCHED = "not affected"
_NO_PAUSE = "no cutover"
_WRITES = "steps wait while their state is copied"


def _setting(command: str, purpose: str, pause: str = _NO_PAUSE, **traits: bool | str) -> Runbook:
    """Describe a runbook that leaves every rank its process."""
    return msgspec.structs.replace(Runbook(command, purpose, pause=pause, identity=_UNTOUCHED), **traits)


def _handover(command: str, purpose: str, **traits: bool | str) -> Runbook:
    base = Runbook(command, purpose, checks="engine.checks", cutover=True, takes_spares=True)
    return msgspec.structs.replace(base, **traits)


#: Those that a request can name, besides `RESET`.
RUNBOOKS = {
    HOT_SWAP: _handover(
        "swap plan {node}",
        "{job} leaves {node}",
        apply_group="swap",
        replaces=True,
        vacates=True,
        adapts=True,
    ),
    EVACUATE_DEVICE: _handover(
        "recover device {node} {gpu}",
        "{job} leaves gpu:{gpu} of {node}",
        replaces=True,
        same_node=True,
    ),
    RECOVER_RANK: _handover(
        "recover rank {job}",
        "{job} resumes from its stalled step",
        replaces=True,
        same_node=True,
        dead_only=True,
        needs_stall=True,
    ),
    RECOVER_NODE: _handover(
        "recover node {node}", "{job} leaves {node}", replaces=True, vacates=True, needs_stall=True
    ),
    ROLLBACK: _handover(
        "recover rollback {job}", "{job} rolls back to a snapshot", dead_only=True, rolls_back=True
    ),
    GROW: _handover(
        "grow {job}",
        "{job} gets lost ranks back",
        same_node=True,
        grows=True,
        irreversible="a job shrinks only when a rank dies",
    ),
    RESTART: Runbook(
        "recover restart {job}",
        "{job} starts again",
        checks="restart.plan",
        restarts=True,
        irreversible="the old processes are gone",
    ),
    FENCE: _setting(
        "recover fence {node}",
        "{job} stops waiting for {node}",
        "the job stalls until it is recovered",
        fences=True,
        identity="depends on the recovery",
    ),
    "standby-add": Runbook(
        "standby add {job} {rank}",
        "rank {rank} of {job} gets a standby",
        takes_spares=True,
        adds_standby=True,
        pause=_NO_PAUSE,
        moves_title="Hot standbys",
    ),
    PROVE: _setting(
        "prove {job}",
        "a spare repeats steps of {job}",
        _WRITES,
        takes_spares=True,
        same_node=True,
        borrows=True,
        moves_title="Spares that compute the rank's steps",
    ),
    "standby-drop": _setting("standby drop {job} {rank}", "rank {rank} of {job} loses its standby"),
    "replicate": _setting(
        "snapshot {job} --every {every}",
        "{job} changes its snapshot settings",
        "a pause for each snapshot",
        sets_snapshots=True,
    ),
    "checkpoint": _setting(
        "checkpoint start {job}",
        "{job} changes its checkpoint settings",
        "a pause for each checkpoint",
        sets_checkpoints=True,
    ),
    CHECKPOINT_NOW: _setting(
        "checkpoint now {job}",
        "{job} writes a checkpoint",
        _WRITES,
        saves=True,
        irreversible="a checkpoint changes nothing",
    ),
    "shares": _setting(
        "degrade shares {job}",
        "{job} redistributes its micro-batches",
        identity="NO: gradients are summed in a different order",
    ),
    "power-cap": _setting("degrade power {node}", "GPUs of {node} get a new power limit", on_job=False),
}
ALL_RUNBOOKS = {
    **RUNBOOKS,
    RESET: _setting(
        "reset plan {node} {reset_option}",
        "{reset_effect}",
        "no rank runs on the node",
        apply_group="reset",
        checks="reset",
        resets=True,
        on_job=False,
        irreversible="a reset cannot be undone",
    ),
    REJOIN: _handover(
        "swap plan {node}",
        "{job} gives rank {ranks} of {node} to a spare",
        checks="quorum.plan",
        quorum=True,
        pause=_NO_PAUSE,
    ),
}
_UNKNOWN = Runbook("swap plan {node}", "{job} leaves {node}", on_job=False)


def traits_of(runbook: str) -> Runbook:
    """Return a runbook's description; one without any trait for a name that this version lacks."""
    return ALL_RUNBOOKS.get(runbook, _UNKNOWN)
