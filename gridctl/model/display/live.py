"""The console's view of a fleet: a row for each node and job, incremental updates, and their sum.

GET /v1/live streams one line a second: the first is complete, later ones have only the changes. Rows omit
values that change every second and that the client can compute (the age of an answer), so an idle fleet costs
an empty line.
"""

from collections.abc import Container
from operator import attrgetter

import msgspec
from msgspec.structs import replace

from gridctl.model.fleet import Job, Spare
from gridctl.model.recovery.fixes import Fix, Stall
from gridctl.model.recovery.proofs import Proved
from gridctl.model.recovery.quorum import Quorum
from gridctl.model.recovery.remarks import Remarks
from gridctl.model.recovery.rollout import RolloutStatus
from gridctl.model.runs import Run
from gridctl.model.security.team import TeamStatus

#: A GPU's letter by its worst finding, or `blind` while it is unmonitored.
LETTERS = {"": ".", "info": "i", "warning": "w", "critical": "c", "fatal": "f", "blind": "?"}


class NodeRow(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """One node. Lists have an entry for each GPU, in order; None where there is no reading."""

    name: str
    rack: str = ""
    state: str = "unknown"  #: ready, cordoned, quarantined, unreachable, or unknown (not polled yet)
    verdict: str = "unknown"  #: healthy, suspect, faulty, `blind` (unmonitored), or unknown (not watched)
    why: str = ""  #: the main reason for the state or verdict
    incident: str = ""  #: the node's open incident
    gpus: int = 0
    devices: str = ""  #: one of `LETTERS` per GPU
    temp_c: list[int | None] = []
    power_w: list[int | None] = []
    util_pct: list[int | None] = []
    ranks: list[str] = []  #: "job/rank" of each active rank
    spare: str = ""  #: the state of the spare that waits here
    risk: int | None = None  #: index, 0 to 100; None: not assessed
    p_24h: float | None = None  #: probability of a fault within 24 h
    basis: str = ""  #: the basis of `p_24h`: "base rate" or more
    step_s: float = 0.0  #: the slowest rank's median
    frozen: list[str] = []  #: scopes
    driver: str = ""
    skew_s: float = 0.0  #: clock skew, rounded to 0.1
    silent_since_unix_s: float = 0.0  #: since when it has been unreachable; 0: it is reachable
    stale_since_unix_s: float = 0.0  #: since when its GPUs have sent no samples; 0: they are current
    unmonitored: str = ""  #: why no source watches it or its GPUs, and the remedy
    gpu_model: str = ""
    sources: list[str] = []  #: the sources that work
    failed_sources: list[str] = []  #: for each that does not, why
    tested: str = ""  #: the verdict of its last node test, and why
    pacing: str = ""  #: what has slowed or promoted the copies of its checkpoints


class Figures(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The fields of a busy node's `NodeRow` that change every second, in a quarter of the bytes."""

    name: str
    temp_c: list[int | None]
    power_w: list[int | None]
    util_pct: list[int | None]
    step_s: float


#: Gets a row's name and all its fields that are not in `Figures`.
steady = attrgetter(
    "name", *(name for name in NodeRow.__struct_fields__ if name not in Figures.__struct_fields__)
)


class Saved(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A checkpoint of `step` steps."""

    job: str
    step: int
    path: str
    t_unix_s: float
    bytes: int | None = None
    state: str = "told"  #: `told`: reported by the script that wrote it; else as in `gridctl checkpoint list`


class Safeguards(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a job's active ranks report about surviving a death. Its standbys are among the spares."""

    waits: bool = False  #: when a rank dies, the others keep their processes and wait for a replacement
    slots: bool = False  #: every rank keeps its recent state in slots
    snapshot_steps: int = 0  #: steps between the snapshots that all ranks are set to take; 0: none
    took_snapshot: bool = False  #: all ranks have reported one, which may be before that many steps
    restarts_left: int = 0  #: of `--max-restarts`
    restarted: bool = False  #: which proves that a restart works
    node_ranks: int = 0  #: the most ranks on one node; 0: unknown
    trouble: str = ""  #: why a rank's last snapshot or checkpoint was not stored

    def has_snapshot(self, step: int) -> bool:
        """Return whether a job at this step has a snapshot to go back to."""
        return self.snapshot_steps > 0 and (self.took_snapshot or self.snapshot_steps < step)


class JobRow(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One job. Its individual ranks are queried only when the job is opened."""

    name: str
    state: str  #: training, `standing` (stalled), finished, incomplete, resuming
    world_size: int
    ranks: int  #: number of active ranks
    epoch: int
    step: int
    step_s: float = 0.0  #: the slowest rank's median
    loss: float | None = None  #: the newest that a rank reported
    no_loss: str = ""  #: as in `RankStatus`: not finite if any rank's is, none if no rank reports a loss
    ended: str = ""  #: as in `Job`
    ended_why: str = ""
    nodes: list[str] = []
    missing: list[str] = []  #: inactive ranks, such as "3:lost"
    adoptions: list[str] = []  #: see `Job.adoptions`
    saved: Saved | None = None  #: its newest checkpoint
    safeguards: Safeguards | None = None  #: None: unknown
    proved: Proved | None = None  #: None: it has no shadow steps
    t_step_unix_s: float = 0.0  #: when its newest step ended, by that rank's clock; 0: unknown
    tenant: str = ""  #: "": none is defined
    quorum: Quorum | None = None
    remarks: Remarks | None = None


def shown_state(job: Job | JobRow, stalled: Container[str] = ()) -> str:
    """Return a job's state for people. The ranks of a hung job still report that they train."""
    if job.remarks and job.remarks.diverged and (job.ended or job.state) == "finished":
        return "diverged"
    return job.ended or ("stalled" if job.name in stalled or job.state == "standing" else job.state)


class IncidentRow(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One incident, open, or closed within the last day."""

    id: str
    state: str
    kind: str
    node: str
    title: str
    severity: str = ""  #: the worst finding's
    job: str = ""
    opened_unix_s: float = 0.0
    closed_unix_s: float = 0.0
    acked_by: str = ""
    assigned_to: str = ""
    decision: str = ""  #: the action to take
    plan: str = ""  #: the newest
    run: str = ""  #: the newest
    part_of: str = ""  #: the incident of the cause that it shares with others
    nodes: str = ""  #: the hostlist of a shared cause
    choice: str = ""  #: the action chosen after weighing costs and spares, which may differ from `decision`
    remedy: str = ""  #: the strongest action that its findings call for
    fix: Fix | None = None  #: its recommended action; None: no work is left, a replay, or an older controller


class MaintenanceRow(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A maintenance that is confirmed and has not ended."""

    id: str
    state: str
    nodes: str  #: a hostlist
    work: str
    start_unix_s: float
    end_unix_s: float
    phases: dict[str, int] = {}  #: the number of nodes in each phase
    why: str = ""


def without_members(incidents: list[IncidentRow]) -> list[IncidentRow]:
    """Return the incidents without the members of shared causes; one that outlasts its cause stays."""
    states = {incident.id: incident.state for incident in incidents}
    return [i for i in incidents if states.get(i.part_of) not in ("open", i.state)]


class Health(msgspec.Struct, frozen=True, kw_only=True):
    """The controller itself."""

    fleet: str
    pid: int
    version: str
    mode: str  #: acting or read-only
    why_read_only: str = ""
    lag_s: float = 0.0  #: how far it is behind the nodes' streams
    holder: str = ""
    lease: bool = False
    journal_seq: int = 0
    rollout: RolloutStatus | None = None


class Live(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One line of the stream. None means unchanged."""

    t_unix_s: float
    whole: bool = False  #: replaces everything sent before
    health: Health | None = None
    nodes: list[NodeRow] = []  #: new or changed
    figures: list[Figures] = []  #: for nodes where nothing else changed
    gone: list[str] = []  #: nodes removed from the fleet
    jobs: list[JobRow] | None = None
    stalls: list[Stall] | None = None
    spares: list[Spare] | None = None
    incidents: list[IncidentRow] | None = None
    runs: list[Run] | None = None  #: unfinished runs and the newest finished ones, with their steps
    maintenances: list[MaintenanceRow] | None = None  #: earliest first
    team: TeamStatus | None = msgspec.field(default=None, name="seat")  #: in every line; None: no team


class FleetPicture(msgspec.Struct, frozen=True, kw_only=True):
    """A fleet at one moment."""

    t_unix_s: float = 0.0  #: by the controller's clock; 0: nothing received yet
    health: Health | None = None
    nodes: dict[str, NodeRow] = {}
    jobs: list[JobRow] = []
    stalls: list[Stall] = []  #: the job that exits first is in front
    spares: list[Spare] = []
    incidents: list[IncidentRow] = []
    runs: list[Run] = []
    maintenances: list[MaintenanceRow] | None = None  #: None: not reported, as in a replay
    team: TeamStatus | None = msgspec.field(default=None, name="seat")

    def state_of(self, job: Job | JobRow) -> str:
        """Return a job's state for people."""
        return shown_state(job, [stall.job for stall in self.stalls])

    @property
    def rollout(self) -> RolloutStatus | None:
        """The rollout of `auto`; None if no controller has reported it."""
        return self.health.rollout if self.health else None

    def updated(self, line: Live) -> "FleetPicture":
        """Return the state after applying an update."""
        before = FleetPicture() if line.whole else self
        gone = set(line.gone)
        changed = {row.name: row for row in line.nodes}
        nodes = before.nodes
        changed |= {
            figures.name: replace(
                row,
                temp_c=figures.temp_c,
                power_w=figures.power_w,
                util_pct=figures.util_pct,
                step_s=figures.step_s,
            )
            for figures in line.figures
            if (row := nodes.get(figures.name)) is not None
        }
        if gone or changed:
            nodes = nodes | changed
            for name in gone - changed.keys():
                nodes.pop(name, None)
        return FleetPicture(
            t_unix_s=line.t_unix_s,
            team=line.team,
            health=before.health if line.health is None else line.health,
            nodes=nodes,
            jobs=before.jobs if line.jobs is None else line.jobs,
            stalls=before.stalls if line.stalls is None else line.stalls,
            spares=before.spares if line.spares is None else line.spares,
            incidents=before.incidents if line.incidents is None else line.incidents,
            runs=before.runs if line.runs is None else line.runs,
            maintenances=before.maintenances if line.maintenances is None else line.maintenances,
        )


def update_between(before: FleetPicture | None, now: FleetPicture) -> Live:
    """Return the update from `before` to `now`; a complete one if `before` is None."""
    known = before or FleetPicture()
    rows, figures = [], []
    for name, row in now.nodes.items():
        if (was := known.nodes.get(name)) is None or (was is not row and steady(was) != steady(row)):
            rows.append(row)
        elif was != row:
            figures.append(Figures(name, row.temp_c, row.power_w, row.util_pct, row.step_s))
    return Live(
        t_unix_s=now.t_unix_s,
        whole=before is None,
        health=None if now.health == known.health else now.health,
        nodes=rows,
        figures=figures,
        gone=[name for name in known.nodes if name not in now.nodes],
        jobs=None if now.jobs == known.jobs else now.jobs,
        stalls=None if now.stalls == known.stalls else now.stalls,
        spares=None if now.spares == known.spares else now.spares,
        incidents=None if now.incidents == known.incidents else now.incidents,
        runs=None if now.runs == known.runs else now.runs,
        maintenances=None if now.maintenances == known.maintenances else now.maintenances,
    )
