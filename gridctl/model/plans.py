"""Plans, their steps and calls, and the confirmation that they require."""

from typing import Annotated, Any, Literal

import msgspec

from gridagent.common.plural import plural
from gridagent.wire import Blocker, Cadence, Member, Schedule, Snapshot
from gridagent.wire.protection import SLOT
from gridctl.model.cluster.topology import Ranked
from gridctl.model.recovery.sizes import Resize
from gridctl.model.recovery.transfers import Transfer
from gridctl.model.runbooks import HOT_SWAP, Runbook, traits_of

#: An agent's refusal to end a spare that is parked or belongs to another run: this run never held it.
NOT_TAKEN = "not-taken"
#: The requester of plans that the controller proposes by itself.
PROPOSER = "gridctl"
#: The blocker that every grow has: the order of summation changes.
GROWN = "grown"
#: Only of plans in the history: a dead rank's rebuilt state could not be compared with the lost one.
NOT_PROVEN = "not-proven"


class Request(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """POST /v1/plan: a request for a plan."""

    node: str = ""  #: the node to evacuate; "" if the runbook acts on a job
    to: str = ""  #: the node of the spare; "" lets gridctl choose
    job: str = ""  #: needed only where ranks of several jobs run on the node
    devices: list[str] = []  #: ["gpu:1"]: only the ranks on these devices; [] moves all ranks of the node
    assume_dead: bool = False  #: the node is unreachable, and an operator declares its processes dead
    incident: str = ""  #: "" opens one of kind "manual"
    who: str = ""
    runbook: str = HOT_SWAP  #: one of `RUNBOOKS`; or "reset": of the device in `devices`, else a reboot
    waiver: str = ""  #: for a reset: the operator's reason to proceed without evidence
    rank: int = -1  #: the rank of a standby, or the rank to fence or to bring back
    shadow: bool | None = None  #: use a hot standby before the cutover; None: if that delays the job less
    source: str = ""  #: of a dead rank's state: standby, slot, memory, disk, remote; "": least loss
    step: int = -1  #: step of the snapshot to roll back to; -1: the newest
    shrink: bool = False  #: dead ranks get no new process; a restart takes a smaller size if it must
    cadence: Cadence = Cadence()
    schedule: Schedule = Schedule()
    speed: Annotated[float, msgspec.Meta(ge=0, le=1)] = (
        0.0  #: a slow rank's speed relative to the others; 0: as measured
    )
    limit_w: Annotated[float, msgspec.Meta(ge=0, le=1e5)] = 0.0  #: the power cap; 0 removes it
    transport: Literal["", "tcp", "backend"] = ""  #: "": the faster one that the policy allows
    at_once: bool = False  #: a planned restart does not wait for the job's next checkpoint
    tests_node: bool = False  #: a proof takes a second spare, which decides who is wrong if the steps differ
    before_step: int = -1  #: go back to the newest snapshot or checkpoint from before this step ran
    skips: list[int] | None = None  #: drop these steps' updates, once the job has gone back; None: as it does

    @property
    def traits(self) -> Runbook:
        return traits_of(self.runbook)


class Source(msgspec.Struct, frozen=True):
    """A candidate source of state, as a plan shows it."""

    name: str
    chosen: bool
    steps_lost: int | None  #: None: unavailable, or not checked
    text: str


class Move(msgspec.Struct, frozen=True, kw_only=True):
    """The move of one rank to another process."""

    rank: int
    source: Member  #: sends the state: the rank's own process, or a donor if that has died
    target: Member
    origin: str = ""  #: the node that the rank leaves, where its launch command is registered
    origin_url: str = ""
    holder: str = ""  #: the session left there, frozen, once the new process trains; "": none
    dead: bool = False  #: the rank's process has died; `source` is a survivor that acts for it
    gpus: list[int] = []  #: at the origin
    allocation: str = ""  #: the Slurm job that the rank leaves there


class Cost(msgspec.Struct, frozen=True, kw_only=True):
    """The cost of a plan, shown before confirmation. Durations are estimates."""

    steps_lost: int
    pause_s: float
    preparation_s: float  #: training goes on meanwhile
    state_bytes: int
    usd: float | None = None  #: cost of the pause, with all ranks waiting; None without a price
    basis: str = ""  #: the basis of the estimate
    now_gpu_h: float = 0.0  #: cost of acting now, versus waiting `defer_h`: see `gridctl.assess.costs`
    deferred_gpu_h: float = 0.0
    defer_h: float = 24.0
    p_fault: float = 0.0  #: probability that the node being left fails within `defer_h`
    p_fault_basis: str = ""
    shadow_bytes_per_step: int = 0  #: sent to hot standbys
    shadow_memory_bytes: int = 0  #: held by hot standbys meanwhile
    comparison: list[str] = []  #: one line per component of both costs, with its basis
    transfer: Transfer | None = None  #: None: no state travels from process to process
    slowed_s: float = 0.0  #: what hot standbys and shadow steps add to the job's steps, in all
    pause_gpu_h: float = 0.0  #: what `usd` prices
    stalled_s: float = 0.0  #: from a stalled job's last step until the plan was made; 0: unknown

    @property
    def delay_s(self) -> float:
        """All the time that the job loses, but for repeated steps."""
        return self.pause_s + self.slowed_s


class Call(msgspec.Struct, frozen=True, kw_only=True):
    """One operation of an agent, as data.

    A value in `args` may be a reference that is resolved when the call is made:
    `{"$result": [STEP, INDEX]}` is the value of an earlier call of the same run, and
    `{"$launch": {"node", "job", "rank", "sha256"}}` is fetched from that node's agent and must have
    this digest; "as" adapts it to another rank. So a command line is never stored in a plan or the journal.
    `{"$members": "all" | "short"}` stands for the plan's members, so that no call repeats them.
    """

    node: str
    url: str
    kind: str
    job: str = ""
    args: dict[str, Any] = {}
    deadline_s: float = 60.0
    tolerate: list[str] = []  #: refusal codes that mean "already done"
    #: For an inverse call, [STEP, INDEX] of the call it undoes. Skipped if that is known to have had no
    #: effect.
    undoes: list[Any] = []


class Step(msgspec.Struct, frozen=True, kw_only=True):
    """One step. Its calls run concurrently, and all must succeed."""

    name: str
    text: str
    calls: list[Call] = []
    precheck: str = ""  #: name of a check in `gridctl.runbook.engine.checks`, "" for none
    verify: str = ""  #: likewise, after the calls
    inverse: list[Call] = []
    stays_after: str = ""  #: name of a later step; once that may have had an effect, this is not undone
    deadline_s: float = 60.0
    hasty: bool = False  #: long calls that a rollback ends: roll back at the first failure, without waiting
    commits: bool = False  #: the point of no return: its outcome is polled until it is known
    watch_steps: int = 0  #: instead of making calls, wait for this many training steps


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """A plan. `digest` covers all other fields, so exactly what was confirmed is run."""

    id: str
    runbook: str
    incident: str
    who: str
    node: str
    job: str
    devices: list[str]
    created_unix_s: float
    expires_unix_s: float
    steps: list[Step]
    relied_on: dict[str, str]  #: facts that must not have changed when the plan is applied
    request: Request | None = None
    # for a handover
    sources: list[Source] = []
    ranking: list[Ranked] = []  #: the few best-ranked spare nodes
    handover: str = ""
    epoch_from: int = 0
    epoch_to: int = 0
    chair: Member | None = None
    moves: list[Move] = []
    members: list[Member] = []
    cost: Cost = Cost(steps_lost=0, pause_s=0.0, preparation_s=0.0, state_bytes=0)
    bit_identical: bool = False  #: nothing is known to differ, and nothing is unverified
    unverified: list[str] = []  #: what could not be checked
    standing: bool = False  #: the job is stalled in an aborted step, and this plan recovers it
    assume_dead: bool = False  #: `node` is unreachable, and an operator declares its processes dead
    resize: Resize | None = None  #: of a restart that changes the job's size
    # for a reset
    action: str = ""  #: its name in `gridctl.model.health.actions`
    waiver: str = ""  #: why it proceeds without evidence; "": no waiver
    blockers: list[Blocker] = []  #: none is fatal: a plan with a fatal one is never made
    notes: list[str] = []
    digest: str = ""

    @property
    def nodes(self) -> set[str]:
        """Return the nodes that take part. A node presumed dead does not."""
        return {member.node for member in self.members} or {self.node}

    @property
    def traits(self) -> Runbook:
        return traits_of(self.runbook)

    @property
    def command(self) -> str:
        """Return the command that creates another plan like this one."""
        return f"gridctl {self._format(traits_of(self.requested_runbook).command)}"

    @property
    def apply_command(self) -> str:
        """Return the command that applies the plan."""
        return f"gridctl {traits_of(self.requested_runbook).apply_group} apply {self.id}"

    @property
    def requested_runbook(self) -> str:
        """Return the requested runbook. It may differ: a swap of dead ranks becomes a recovery."""
        return self.request.runbook if self.request else self.runbook

    @property
    def name(self) -> str:
        """Return the name to type as confirmation: the job or node that the plan's command names."""
        return self.job if "{job}" in traits_of(self.requested_runbook).command else self.node

    @property
    def has_cutover(self) -> bool:
        """Return whether the plan starts a new generation."""
        return self.traits.cutover

    @property
    def moves_job(self) -> bool:
        """Return whether the plan gives ranks new processes, live or by a restart."""
        return self.traits.cutover or self.traits.restarts

    @property
    def repeats_steps(self) -> bool:
        """Return whether the job goes back to before a step, to see whether its loss goes wrong again."""
        return self.request is not None and self.request.before_step >= 0

    @property
    def back_to(self) -> Snapshot | None:
        """Return one of the snapshots to which the cutover takes all ranks, if it does."""
        snapshots = (call.args.get("back_to") for step in self.steps for call in step.calls)
        return next((msgspec.convert(snapshot, Snapshot) for snapshot in snapshots if snapshot), None)

    @property
    def back_to_step(self) -> int | None:
        """Return the step of that snapshot."""
        return snapshot.step if (snapshot := self.back_to) else None

    @property
    def uses_snapshot(self) -> bool:
        """Return whether all ranks go back to a slot or a snapshot."""
        return self.back_to is not None

    @property
    def uses_slots(self) -> bool:
        """Return whether all ranks go back to their slots."""
        return (snapshot := self.back_to) is not None and snapshot.tier == SLOT

    @property
    def is_noisy(self) -> bool:
        """Return whether a rank that moves has a GPU, and has not asked torch for deterministic kernels."""
        facts = self.relied_on
        return any(
            f"rank {move.rank} fact gpu" in facts
            and facts.get(f"rank {move.rank} fact deterministic") != "True"
            for move in self.moves
        )

    @property
    def identity(self) -> str:
        """Return whether later losses will be bit-identical: "yes", "unverified" or "no"."""
        if self.bit_identical:
            return "yes"
        if self.resize or any(blocker.code != NOT_PROVEN for blocker in self.blockers):
            return "no"
        return "unverified" if self.unverified or self.blockers else "no"

    @property
    def may_differ(self) -> bool:
        """Return whether it names a difference, or a state that cannot be compared with the lost one."""
        return self.identity == "no" or (self.identity == "unverified" and bool(self.blockers))

    @property
    def expectation(self) -> str:
        """Return `identity` in words. A plan can only expect it."""
        if self.identity == "no":
            return "NO, see below"
        if self.identity == "unverified":
            return "cannot be checked beforehand, see below" if self.blockers else self.identity
        is_checked = any(step.name == "prove" for step in self.steps)
        expected = (
            "the state moves exactly; steps within the job's own noise" if self.is_noisy else "expected"
        )
        return f"{expected}; {'shadow steps check it before the commit' if is_checked else 'no shadow steps'}"

    @property
    def accepts_differences(self) -> bool:
        """Return whether confirming it accepts that the new process differs. Growing alone does not."""
        if self.resize:  # the job's own --nnodes has accepted that
            return bool(self.blockers)
        return self.may_differ and {blocker.code for blocker in self.blockers} != {GROWN}

    @property
    def purpose(self) -> str:
        """Return a short description of what the plan does."""
        if self.resize:
            without = f", without {self.node}" if self.request and self.request.node else ""
            change = f"on {plural(self.resize.ranks_to, 'rank')} instead of {self.resize.ranks_from}"
            return f"{self._format(self.traits.purpose)}, {change}{without}"
        left = {move.origin for move in self.moves if self.devices or move.origin != move.target.node}
        if self.traits.restarts and self.node in left:
            return f"{self._format(self.traits.purpose)}, without {', '.join(self.devices) or self.node}"
        if self.standing and self.moves and self.uses_snapshot and not self.uses_slots:
            return f"{self.job} resumes from a snapshot"
        becomes_other = self.traits.quorum or self.traits.restarts
        return self._format((self.traits if becomes_other else traits_of(self.requested_runbook)).purpose)

    def _format(self, template: str) -> str:
        request, gpu = self.request or Request(), " ".join(self.devices).removeprefix("gpu:")
        return template.format(
            node=self.node,
            job=self.job,
            gpu=gpu,
            rank=request.rank,
            ranks=", ".join(str(move.rank) for move in self.moves),
            every=request.cadence.memory_steps,
            reset_option=f"--gpu {gpu}" if gpu else "--reboot",
            reset_effect=f"{self.devices[0]} of {self.node} is reset" if gpu else f"{self.node} is rebooted",
        )


class DryCall(msgspec.Struct, frozen=True, kw_only=True):
    """A call as a dry run shows it."""

    step: str
    when: str  #: "do" or "undo"
    method: str
    url: str
    kind: str = ""
    args: dict[str, Any] = {}


class Gate(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A confirmation: the requested name was typed, or --yes was given. Both need a reason."""

    who: str
    digest: str = ""  #: digest of the plan that was reviewed; empty for other actions
    reason: str = ""
    typed: str = ""
    yes: bool = False
