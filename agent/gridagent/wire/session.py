"""Messages between an agent and the training processes and spares of its node."""

from typing import Any

import msgspec

from gridagent.common.script import script_args
from gridagent.wire.checkpoint import Hash
from gridagent.wire.maintenance import Seat
from gridagent.wire.message import WIRE_VERSION, Message
from gridagent.wire.owner import Owner
from gridagent.wire.protection import Following, Protection, Replication, Snapshot
from gridagent.wire.runner import RunnerStatus, Split

# ---- Unix socket: training process (or parked spare) -> agent


class Program(Message):
    """How a training process was started, if its rank's command is a wrapper: see `runner/hook.py`."""

    words: list[str]  #: SCRIPT or -m MODULE, and the arguments
    cwd: str
    env: dict[str, str]  #: as in `LaunchSpec`


class Hello(Message, tag="hello"):
    """First frame of a session. Sent again after every reconnect, and whenever role or state change."""

    role: str  #: "rank" (a live rank of a job), "spare" (parked, without a rank) or "runner"
    session: str  #: random id of this process's session, constant over reconnects
    pid: int
    job: str = ""
    rank: int = -1
    world_size: int = 0
    epoch: int = 0
    step: int = 0
    facts: dict[str, str] = {}  #: what affects numerics: torch, threads, CPU flags, GPU, ...
    environment: dict[str, str] | None = (
        None  #: variable -> digest: `gridagent.common.local.environment`; None: unknown
    )
    state: str = ""  #: as in RankStatus or SpareStatus; "": training, or parked
    ward: int = -1  #: as in RankStatus
    gpus: list[int] = []  #: device indices on the node as the process guesses them
    protection: Protection = Protection()
    following: Following | None = None
    seat: Seat = Seat()
    runner: RunnerStatus | None = None  #: of the role "runner"
    program: Program | None = None
    #: What identifies its root folder, and then that in which gridagent has started its wrapper.
    roots: list[str] = []
    wire: int = WIRE_VERSION


class StepEntry(msgspec.Struct, frozen=True, array_like=True):
    """One finished training step, as the training thread saw it."""

    step: int
    t_unix_s: float
    step_s: float  #: time since the previous step ended
    loss: float | None = None
    grad_norm: float | None = None
    checkpoint_s: float | None = None  #: how long this process has waited for checkpoints so far
    startup_s: float | None = None  #: for the first step after a launch: the age of the process


class Progress(Message, tag="progress"):
    """Steps that ended since the last such message (sent at least once a second, never per step)."""

    job: str
    rank: int
    epoch: int
    entries: list[StepEntry]
    split: Split | None = None


class Phase(Message, tag="phase"):
    """A handover reached a phase in this process."""

    handover: str
    phase: str
    t_unix_s: float
    detail: dict[str, Any] = {}


class Advanced(Message, tag="advanced"):
    """A command has made progress. Sent only for one that `extends`: an older agent would reject it."""

    id: int
    text: str  #: how far it has come


class Reply(Message, tag="reply"):
    """Answer to a `Command`."""

    id: int
    ok: bool
    value: Any = None
    error: str = ""


class Ask(Message, tag="ask"):
    """A request from the session to its agent.

    Kinds and their args -> value of the answer:
    meet      `MeetRequest` fields + url   `MeetReply`
    damage    {}                           {} if a drill may corrupt the transfer, else a refusal
    saved     a checkpoint just written    {}
    shelf     {series}                     the in-memory folder of the series' snapshots
    slot_order {token}                     the `Replication` for its slots, until a controller gives one
    draft     `Snapshot`                   a descriptor of its new file there, if it cannot see the folder
    wanted    `Snapshot`                   likewise, of the file that was fetched for it, once
    snapshot  `Snapshot`, written there    {}
    slots     `Snapshot`, with the size    a descriptor of new memory for its slots
    left_slots `Snapshot`                  a descriptor of any rank's, to read, if it waits for a checkpoint
    job_slots {}                           `JobSlots`, if it has a notice of its end
    claim_slot `Snapshot`                  then a descriptor to read it from; None if it is claimed already
    snapshot_key  {}                       the key of the snapshot that it was told to load, once
    node      {}                           what every user may know of the node's status
    vault     {}                           the path of the checkpoint server's socket

    These two may come without a `Hello`:
    status    {}                           the node's status, with this user's processes only
    start     {job, token}                 `StartAnswer`; None until a controller has given one
    """

    id: int
    kind: str
    args: dict[str, Any] = {}


#: The reason of a `Farewell` after which the process trains on without a session.
WITHDRAWN = "withdrawn"


class Farewell(Message, tag="farewell"):
    """The session ends on purpose. `digests` is the proof of the final state, by category."""

    reason: str  #: "finished", "released" (source after a swap), "retired" (discarded spare), "failed"
    step: int = 0
    epoch: int = 0
    digests: dict[str, str] = {}


FromSession = Hello | Progress | Phase | Advanced | Reply | Ask | Farewell


# agent -> training process


class Command(Message, tag="command"):
    """The agent asks the session to do something; exactly one `Reply` with the same id follows.

    Kinds and their args (a struct below, as a dict) -> value of the reply:
    describe        {}                     `SessionReport`
    startup         `Startup`              {} once the spare has the recording
    specialise      `Specialise`           `SessionReport`, once warmed up (parked spares only)
    open            `HandoverOpen`         `ChairOffer` (coordinator only): listens, hosts the new store
    meet            `MeetRequest`          `MeetReply`: key agreement for one encrypted channel
    join            `HandoverJoin`         `Joined`, once the groups of the next generation are built
    cut             `HandoverCut`          `CutReport` (coordinator only): arm ... resume, or abort
    abort           {handover, reason}     {} ; drops what was prepared, never after a commit
    release         {handover}             {} ; a frozen source ends its process
    retire          {handover, reason}     {} ; a spare specialised for this handover ends its process
    shadow          `Shadow`               once it is hot: `Following` of the spare, `Transferred` of the rank
    prove           `proof.Prove`          `proof.Proof`, after the shadow steps
    replicate       `Replication`          {} ; snapshots from now on, or none
    checkpoint      `Checkpointing`        {} ; checkpoints from now on, or none
    load            {vault, offer}         `Vitals`; this and the next two are for a resuming process
    probe           {}                     the loss of one step that is discarded
    resume          `Resume`               {} ; it trains
    interrupt       {step}                 {} ; breaks its groups' connections, so that it blocks
    requeue         {why}                  {} ; it exits with status 75
    preempt         `preemption.Preempt`   see there
    seal            `loans.Seal`           see there; also for a runner
    pool            {}                     of the pool's process: the variables and hard limits of its job
    enlist          {launch}               none: a parked spare becomes a runner, see `wire/runner.py`
    digest          {}                     {"step", "epoch", "digests"} at the next boundary
    """

    id: int
    kind: str
    args: dict[str, Any] = {}
    deadline_s: float = 30.0
    extends: bool = False  #: see `OpRequest`


class Answer(Message, tag="answer"):
    """Answer to an `Ask`. The value `DESCRIPTOR` stands for the one that is sent with the frame."""

    id: int
    ok: bool
    value: Any = None
    error: str = ""


DESCRIPTOR = "SCM_RIGHTS"
ToSession = Command | Answer


# ---- What the commands carry


#: Free device memory that the transport "backend" needs at each end: a communicator, and messages in flight.
BACKEND_MEMORY_BYTES = 512_000_000


class Blocker(Message):
    """Why a swap is impossible, or possible but not bit-identical."""

    code: str  #: stable identifier, e.g. "unregistered-tensor", "threads-differ"
    text: str  #: what, where, what to do next
    fatal: bool  #: True: not possible. False: possible, not bit-identical


#: The driver reads these as a spare is parked. They are copied all the same, since scripts check them.
READ_BY_DRIVER = (
    *("CUDA_DEVICE_MAX_CONNECTIONS", "CUDA_DEVICE_MAX_COPY_CONNECTIONS", "CUDA_LAUNCH_BLOCKING"),
    *("CUDA_MODULE_LOADING", "CUDA_MODULE_DATA_LOADING", "CUDA_SCALE_LAUNCH_QUEUES", "CUDA_AUTO_BOOST"),
    *("CUDA_FORCE_PTX_JIT", "CUDA_CACHE_DISABLE", "CUDA_CACHE_PATH", "CUDA_CACHE_MAXSIZE"),
)
#: What an NCCL communicator takes of its GPU's memory, at the least (NCCL issues 964 and 864).
COMMUNICATOR_BYTES = 512 << 20


class SessionReport(Message):
    """A session's description of itself; the pre-flight check compares a source's with a spare's."""

    role: str
    job: str
    rank: int
    world_size: int
    epoch: int
    step: int
    pid: int
    state_bytes: dict[str, int] = {}  #: category (parameters, optimizer, buffers, rng, other) -> bytes
    #: A rank's even share of a checkpoint: what each one writes, and the frozen weights. None: not counted.
    checkpoint_bytes: tuple[int, int] | None = None
    groups: list[str] = []  #: "name:rank,rank,..." in creation order
    groups_made: int = 0  #: also those without this rank; torch names the next one by it
    buckets: str = ""  #: DDP's rebuilt bucket layout, "" where there is no DDP
    inventory: str = ""  #: digest over names, dtypes and shapes of all state tensors
    facts: dict[str, str] = {}
    environment: dict[str, str] | None = None  #: as in Hello
    #: Those that its start-up has read through Python, or its own code names. None: any may be read.
    variables_read: list[str] | None = None
    blockers: list[Blocker] = []
    step_s_median: float = 0.0
    portions: list[int] = []  #: micro-batches by rank, where the script calls `Session.portion`
    micro_batch_s: float = 0.0  #: time per micro-batch on this rank; 0: unknown
    quick_hash: Hash = "sha256"  #: the fastest hash that it has, on its CPU
    startup_bytes: int = 0  #: size of the start-up recordings that it holds, see `Startup`
    unverified: list[str] = []  #: what could not be checked, so that bit identity is not promised
    replaced_tensor: str = ""  #: a parameter or buffer that has another name or shape than at first
    notes: list[str] = []  #: what a swap changes without an effect on training, such as a logged mean
    backend: str = ""  #: what can send its tensors point to point, such as "nccl"; "": nothing
    device_free_bytes: int | None = None  #: None: it trains on the CPU, or does not say
    memory_limit_bytes: int = 0  #: the lowest of its cgroups' limits and the host's memory; 0: unknown
    memory_free_bytes: int = 0  #: of that, at the job's peak
    device_spare_bytes: int | None = None  #: what training leaves at its peak, the allocator's cache included
    communicators: int = 0  #: of NCCL, which a handover has twice
    startup_s: float = 0.0  #: from the start of the script to the end of its first step
    collective_bytes: int = 0  #: of the results of its first step's collectives
    autotuned: bool = False  #: its compiled kernels were picked by timing, so each spare needs a proof
    file_shortage: str = ""  #: why its limit on open files is too low for a handover of this job
    untested: str = ""  #: a framework and its release, which is unverified until a proof has passed


class LaunchSpec(Message):
    """How a rank was started (registered by `gridagent exec`), so that a spare can become it."""

    job: str
    rank: int
    world_size: int
    argv: list[str]  #: as after `--`, e.g. ["python", "train.py", "--lr", "3e-4"]
    cwd: str
    env: dict[str, str] = {}  #: allow-listed names only; those like *_KEY, *TOKEN*, *SECRET*, *PASS* never
    withheld: int = 0  #: number of variables that look like secrets: they are neither in `env` nor compared
    local_rank: int = 0
    gpus: list[int] = []  #: device indices on the node; [] on CPU
    python: str = ""  #: sys.version of the interpreter
    owner: Owner | None = None  #: of a user other than root and the agent's; the agent sets it
    #: If `argv` is a wrapper: the `Program` that has made the rank's session. Then `env` is that program's.
    program: list[str] = []
    program_cwd: str = ""

    @property
    def words(self) -> list[str]:
        """What a spare runs: SCRIPT or -m MODULE, and the arguments; [] if that is unknown."""
        return self.program or script_args(self.argv)

    @property
    def folder(self) -> str:
        """Where a spare runs `words`."""
        return self.program_cwd or self.cwd


class Specialise(Message):
    """A parked spare becomes rank `launch.rank` of the job: runs the script against fake process groups."""

    handover: str
    launch: LaunchSpec
    epoch: int
    step: int  #: roughly the job's current step, so a script that makes groups late sees a realistic one
    warmup_steps: int = 3
    buckets: str = ""  #: the job's DDP bucket layout, replayed by the fake process group
    gpu_by_local_rank: bool = False  #: so the spare's LOCAL_RANK must be the index of its own GPU
    groups: list[str] = []  #: as in `SessionReport`; the spare makes those that its warm-up has not
    groups_made: int = 0


class Member(Message):
    """One process of a handover.

    A source with a survivor's session represents a dead or absent rank. That survivor is the rank's *donor*:
    it gives the new process its start-up recording, and for an absent rank its state too.
    """

    role: str  #: "survivor", "source" or "target"
    rank: int
    node: str
    url: str  #: https URL of the node's agent
    session: str  #: session id of the process
    mark: str = ""  #: only in stored plans, whose digests cover it
    state_from: str = ""  #: of a source whose target has the state already: "shadow" or "snapshot"
    adopts: int = -1  #: of a survivor: a dead rank that gets no process, and whose stored state it reads
    #: Of a survivor or a target: the absent ranks whose batches it computes in the next generation.
    shares: list[int] = []


class Startup(Message):
    """A parked spare receives what a rank's collectives returned at start-up. Both get this command."""

    handover: str
    job: str
    members: tuple[Member, Member]  #: source, target
    ttl_s: float = 30.0


#: The steps over which a standby gets its first copy.
COPY_STEPS = 12


class Shadow(Message):
    """A warm spare begins to follow a rank as its hot standby. Both get this command."""

    handover: str
    job: str
    members: tuple[Member, Member]  #: source, target
    standby: bool = False  #: see `Following`
    ttl_s: float = 120.0  #: it is dropped unless it is hot by then
    transport: str = "tcp"  #: see `Transferred`


class HandoverOpen(Message):
    """The coordinator opens a handover. `members` also says which node may connect as which (role, rank)."""

    handover: str  #: transfer id; never reused, keys are bound to it
    job: str
    epoch_from: int
    epoch_to: int
    members: list[Member]
    ttl_s: float = 120.0  #: whatever was prepared is dropped automatically after this
    keyed: bool = False  #: always set, for ranks of 0.4.0


class ChairOffer(Message):
    """Where the new generation's store listens. The nonce proves that the right server answered."""

    store_host: str
    store_port: int
    nonce: str
    #: A coordinator always sets these four, for members of 0.4.0.
    takes_timings: bool = False
    extends: bool = False
    collects: bool = False
    keyed: bool = False


class HandoverJoin(Message):
    """A member connects to the coordinator and builds the next groups; a source connects to its target."""

    handover: str
    job: str
    epoch_from: int
    epoch_to: int
    me: Member
    chair: Member
    #: The other survivors may be left out, except donors and adopters.
    members: list[Member]
    store: ChairOffer
    ttl_s: float = 120.0
    arm_deadline_s: float = 20.0  #: deadlines of the cutover, the same for all: see `HandoverCut`
    cut_deadline_s: float = 10.0
    resume_deadline_s: float = 10.0
    frozen_s: float = 1800.0  #: a source that is not released exits this long after giving up its rank
    standing: bool = False  #: all ranks are blocked in an aborted step
    back_to: Snapshot | None = None  #: this member's snapshot, if all ranks roll back to one
    adopts_from: Snapshot | None = None  #: likewise, that of the rank that this member `adopts`
    slots: Replication | None = None  #: for a target: the order for its slots, until it gets the job's own
    damage: str = ""  #: corrupts the transfer on purpose; agents refuse it unless started to allow it
    transport: str = "tcp"  #: see `Transferred`
    join_deadline_s: float = 60.0  #: of this command; building groups and connecting NCCL get shares of it
    skips: list[int] | None = None  #: `Protection.skips` of the new generation; None: as before


class Joined(Message):
    """The reply to `join`: what this member has compared between a source and its spare."""

    verified: list[str] = []  #: compared and equal, e.g. "the next batch of loader"
    unverified: list[str] = []  #: could not be compared
    differs: list[str] = []  #: compared and different


class MeetRequest(Message):
    """One process asks another for an encrypted channel: X25519 public key in, public key out.

    Goes process -> own agent -> (mutual TLS) -> peer's agent -> peer process. The peer's agent
    checks that the caller's certificate names the node of `role`/`rank` in the handover.
    """

    handover: str
    role: str  #: role of the caller
    rank: int  #: rank of the caller
    purpose: str  #: "star" (member -> coordinator), "state", "shadow", "proof" or "startup"
    to_session: str  #: session id of the process that is called
    public_key: bytes  #: 32 bytes, X25519


class MeetReply(Message):
    """Where the called process listens, and its half of the key agreement."""

    public_key: bytes
    host: str
    port: int
    addresses: list[str] = []  #: further ones, with the same port
    mptcp: bool = False


class HandoverCut(Message):
    """The coordinator runs the cutover: arm -> boundary -> capture -> verify -> commit -> resume."""

    handover: str
    lead_steps: int = 3  #: boundary S = the coordinator's step + this
    arm_deadline_s: float = 20.0  #: all must have armed and reached S by then, else abort
    cut_deadline_s: float = 10.0  #: from the first rank at S to the outcome, else abort; progress extends it
    resume_deadline_s: float = 10.0  #: from commit to the first step after it, else the old members continue


class Transferred(Message):
    """How one rank's state travelled, in a cutover or to a hot standby. Times are the source's."""

    transport: str  #: "tcp": encrypted streams; "backend": unencrypted sends of the job's backend
    streams: int = 0  #: of "tcp"
    fallback: str = ""  #: why the planned "backend" was not used
    sent_bytes: int = 0
    sent_s: float = 0.0
    standby_step_s: float = 0.0  #: median time that a hot standby added to a step; 0: not measured
    multipath: str = ""  #: "mptcp" or "streams"; "": there is one path
    paths: list[str] = []  #: each "SOURCE -> TARGET", by address
    lost_paths: list[str] = []  #: those that it had to do without at some time


class CutReport(Message):
    """How a cutover ended. Each duration is measured on one clock: the coordinator's or a named process's."""

    handover: str
    outcome: str  #: "commit", "abort" or "returned" (committed, but the target died before any step)
    epoch: int  #: the generation that continues training
    boundary_step: int
    reason: str = ""  #: why it did not commit
    found: list[str] = []  #: what verification found, one line each
    parts_ms: dict[str, float] = {}  #: capture, transport, verify, switch
    cut_ms: float = 0.0
    state_bytes: int = 0
    digests: dict[str, dict[str, str]] = {}  #: rank -> category -> digest, equal at both ends
    key_ids: dict[str, str] = {}  #: rank -> `encrypted.key_id` of the keys that encrypted its state
    transfers: dict[str, Transferred] = {}  #: by rank
    missed: list[str] = []  #: variables of the script that did not move
    owners: dict[str, str] = {}  #: rank -> session id
    t_boundary_unix_s: float = 0.0
    t_resume_unix_s: float = 0.0
