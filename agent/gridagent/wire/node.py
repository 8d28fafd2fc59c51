"""Messages between an agent and a controller, or another agent."""

from typing import Any

from gridagent.wire.exits import RankExit
from gridagent.wire.lanes import Pacing
from gridagent.wire.maintenance import PowerCap, Seat, SupervisorStatus
from gridagent.wire.message import WIRE_VERSION, Message
from gridagent.wire.owner import Owner
from gridagent.wire.preemption import Preemption
from gridagent.wire.protection import Following, Protection
from gridagent.wire.rehearsal import RehearsalStatus
from gridagent.wire.runner import RunnerStatus, Split
from gridagent.wire.session import MeetRequest

# ---- HTTPS: controller -> agent


class RankStatus(Message):
    """A live training process on this node."""

    job: str
    rank: int
    world_size: int
    session: str
    pid: int
    epoch: int
    step: int
    connected: bool
    #: `training`, `standing` (blocked in an aborted step, which no rank has applied or all will), `frozen`
    #: (a source after commit), `finished`, `lost`
    state: str = "training"
    ward: int = -1  #: while it is blocked: the peer whose start-up recording it keeps

    t_step_unix_s: float = 0.0
    step_s_median: float = 0.0
    loss: float | None = None
    gpus: list[int] = []
    digests: dict[str, str] = {}  #: of a finished session
    protection: Protection = Protection()
    seat: Seat = Seat()
    owner: Owner | None = None  #: None: an older agent, which serves only root and its own user
    stopped_unix_s: float = 0.0  #: since when its process is stopped by a signal
    #: What a null `loss` stands for, as JSON has no NaN: nan, inf, -inf, or none (not reported); "": unknown
    no_loss: str = ""
    split: Split | None = None
    startup_s: float = 0.0  #: from the launch of its process to the end of its first step; 0: unknown


class SpareStatus(Message):
    """A parked process that can take a rank."""

    session: str
    pid: int
    connected: bool
    state: str  #: parked, specialising, warm, spent (failed or aborted: it can only be retired)
    facts: dict[str, str] = {}
    environment: dict[str, str] | None = None  #: as in Hello
    gpus: list[int] = []
    following: Following | None = None
    seat: Seat = Seat()
    tenant: str = ""  #: set by the controller: the only tenant that it may serve
    owner: Owner | None = None  #: as in RankStatus


class OpStatus(Message):
    """The status of an operation; once it is done, `value` is its result, which depends on its kind."""

    id: str
    kind: str
    run: str
    state: str  #: accepted, done, failed, interrupted (the agent died in it)
    t_unix_s: float
    error: str = ""
    value: Any = None
    left_s: float = 0.0  #: of a running one that `extends`: until its deadline, as that stands now
    progress: str = ""  #: and how far it has come


#: Why a source of GPUs does not work: its Python package is missing; anything else, such as its driver.
NO_PACKAGE = "no-package"
NO_READING = "no-reading"


class SourceStatus(Message):
    """A telemetry source of the node."""

    name: str
    state: str  #: working, starting, absent (the node has no such hardware), failed
    why: str = ""  #: why it does not work, and what to do about it
    code: str = ""  #: of a source of GPUs that does not work: no-package or no-reading


class DiskStatus(Message):
    """The file system of the agent's home."""

    free_bytes: int
    total_bytes: int
    reserve_bytes: int  #: kept back for recoveries; not part of `free_bytes`
    state: str = "ok"  #: ok, low, full
    warning: str = ""  #: unless it is ok: what is left, and what to do
    since_unix_s: float = 0.0  #: since when it has not been ok


class NodeStatus(Message):
    """GET /v1/status"""

    node: str
    url: str
    serial: str  #: chassis serial, to detect that a replacement is the same machine
    boot_id: str
    version: str
    now_unix_s: float  #: to detect clock skew
    rack: str = ""
    nvlink_domain: str = ""
    cooling_zone: str = ""
    gpus: int = 0
    gpu_model: str = ""
    driver: str = ""
    cordoned: bool = False
    cordon_reason: str = ""
    cordon_owner: str = ""  #: who set it: only gridctl's own cordon is ever lifted by gridctl
    quarantined: bool = False
    frozen: list[str] = []  #: scopes: "fleet" or a job id
    frozen_by: dict[str, str] = {}  #: scope -> who froze it, and in brackets why
    fence: int = 0
    lease_holder: str = ""
    lease_left_s: float = 0.0
    cert_not_after_unix_s: float = 0.0
    attestation: str = "not_attested"
    ranks: list[RankStatus] = []
    spares: list[SpareStatus] = []
    complete: bool = True  #: False: sessions of the previous agent process may still reconnect

    exits: list[RankExit] = []  #: the newest ends of ranks, including those before the agent's start
    exiting: list[str] = []  #: jobs of which a process has disconnected and has no exit yet
    running_op: str = ""
    resets: list[str] = []  #: what agent.toml has a command for: "gpu", "reboot", "renew"
    power_caps: list[PowerCap] = []
    series: list[str] = []  #: the series whose snapshots it may keep
    signs_snapshots: bool = False
    object_store: str = ""  #: where it can put checkpoints
    stream_seq: int = 0
    wire: int = WIRE_VERSION
    supervisors: list[SupervisorStatus] = []
    parking: list[str] = []  #: the job of each task of `exec --spares` whose spare is still starting
    gpu_serials: list[str] = []  #: by the GPU's number; "" where the driver reports none
    sources: list[SourceStatus] | None = None  #: None: unknown, as in a replay
    unmonitored: str = ""  #: why no source watches the node or its GPUs, and the remedy; "": one does
    disk: DiskStatus | None = None
    config_warnings: list[str] = []  #: the first few about its agent.toml
    rehearsal: RehearsalStatus | None = None
    addresses: list[str] = []  #: the one of `url` first
    pacing: Pacing | None = None  #: None: no checkpoint server runs
    runners: list[RunnerStatus] = []
    preemption: Preemption | None = None
    starting: dict[str, str] = {}  #: token -> job, of processes that wait for a `StartAnswer`
    memory_bytes: int = 0  #: of the host; 0: unknown
    request_bytes_max: int = 1 << 20
    reads_some_shards: bool = False  #: always set, for controllers of 0.4.0
    shared_store: str = ""  #: the shared folder to which it writes checkpoints; "": to its own disk


class LeaseRequest(Message):
    """POST /v1/lease. Granted if no other holder's lease is live and `fence` exceeds the highest seen
    (or equals it, from the same holder: a renewal). `ttl_s` 0 releases the lease."""

    holder: str
    fence: int
    ttl_s: float = 15.0


class LeaseReply(Message):
    """Who holds the node's lease now, and for how much longer."""

    granted: bool
    fence: int  #: highest seen
    holder: str
    left_s: float = 0.0


class FreezeRequest(Message):
    """POST /v1/freeze. Honoured by the agent itself: while frozen it refuses every effect but abort."""

    scope: str  #: "fleet" or a job id
    frozen: bool
    who: str
    reason: str


class FreezeReply(Message):
    """The freeze or thaw is in force. If not `durable`, it is not on disk yet, and `text` says why."""

    durable: bool = True
    text: str = ""


class OpRequest(Message):
    """POST /v1/ops. Journaled before its effect; the same id twice is answered from the journal.

    kinds: handover.startup|specialise|shadow|open|join|cut|abort|release|retire and job.replicate|interrupt|
    checkpoint|probe|resume (args: see `Command`, plus `session`), rank.kill {session, step},
    handover.key {session, handover} -> `TransferKey`, handover.pin {handover, target, key},
    snapshot.list|expect|fetch|offer|unlock|free, checkpoint.expect|offer|verify|load|drop,
    node.cordon {reason, owner="gridctl", quarantine}, node.uncordon {owner="gridctl"}, run.end {} (the run
    releases the node), spare.park {count, gpus, owner}, job.describe {session}, evidence.collect {incident}
    -> `Evidence`, node.reset {boot, device} -> `ResetReport`, node.clear {}, node.renew {} -> `ResetReport`,
    node.load {seconds} -> `LoadReport`, spare.end {session}, gpu.cap `PowerCap`, job.portions `Portions`,
    node.purge {} -> `PurgeReport`, supervisor.end {pid}, rehearsal.* (see `wire/rehearsal.py`),
    job.requeue {session, why}, spare.enlist {session, launch}, runner.* (see `wire/runner.py`),
    job.convert (a fetched `Snapshot`, plus `session`: the rank writes it as a checkpoint's shard),
    job.load_slots (a `Shard` that names slots, plus `session`: the waiting rank loads them) -> `Vitals`,
    job.preempt and job.start (see `wire/preemption.py`), spare.offer|lend and job.seal (see `wire/loans.py`).
    """

    id: str
    run: str
    fence: int
    holder: str
    who: str
    kind: str
    job: str = ""
    args: dict[str, Any] = {}
    deadline_s: float = 60.0
    #: Progress may extend the deadline (`wire/deadlines.py`). The caller asks again while it is `accepted`.
    extends: bool = False


class ResetReport(Message):
    """The result of the command that resets a device or, if none is named, reboots the node."""

    status: int | None = None  #: its exit status; None: unknown, the node has rebooted since
    text: str = ""  #: its output, truncated and without secrets, or why it did not start
    t_unix_s: float = 0.0  #: when it ended, by the node's clock
    begun: bool | None = None  #: whether the command was started; None: unknown


class EvidenceItem(Message):
    """One file of an evidence archive. One that could not be collected has no digest."""

    name: str
    bytes: int = 0
    sha256: str = ""
    note: str = ""  #: what is missing or was truncated, and why


class Evidence(Message):
    """An archive (tar.gz) in the agent's home; GET /v1/evidence/ID returns its bytes in parts."""

    id: str
    bytes: int
    sha256: str
    t_unix_s: float  #: when the collection began
    items: list[EvidenceItem] = []


class Refusal(Message):
    """Body of every 4xx/5xx response."""

    code: str  #: stable identifier: fenced, frozen, busy, forbidden, unknown-op, disk-full, bad-request, ...
    text: str  #: what failed, on what, and what to do next
    held_by: str = ""  #: of busy: the run that holds the node, if that is the cause


class MeetCall(Message):
    """POST /v1/meet, agent -> agent, certificate role "node"."""

    request: MeetRequest


#: How long an agent keeps an idle connection open; its server keeps one for longer.
INTRODUCED_S = 180.0


class Introduction(Message):
    """POST /v1/introduce: nodes that this one may need to reach at short notice."""

    urls: dict[str, str]  #: by node


# ---- HTTPS: agent -> controller, GET /v1/stream?after=SEQ


class StreamRecord(Message):
    """One line of the stream, and of the spool. `seq` rises by one per node and never repeats.

    `kind` and `v` follow the recording format (sample, log, beat, progress, probe, note) plus
    `phase` (handover phases), `op` (what the agent carried out), `session` (hello, farewell, lost)
    and `gap` (records that had to be dropped, with their number).
    """

    seq: int
    boot: str
    t_unix_s: float
    node: str
    kind: str
    v: dict[str, Any] = {}
