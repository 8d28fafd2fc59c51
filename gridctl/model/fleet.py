"""The fleet: nodes, and the jobs, ranks and spares that their agents report."""

from bisect import bisect_left
from collections.abc import Iterable
from itertools import chain
from operator import attrgetter
from typing import Any

import msgspec

from gridagent.wire import (
    Checkpointing,
    Following,
    NodeStatus,
    Owner,
    Protection,
    RankStatus,
    Replication,
    Seat,
    SpareStatus,
)
from gridagent.wire.levels import CHECKPOINT, lowest
from gridagent.wire.protection import mode_of, mode_phrase
from gridagent.wire.runner import Split
from gridagent.wire.sizes import Sizes
from gridctl.model.recovery.quorum import Quorum, Voice, job_state, quorum_of
from gridctl.model.recovery.remarks import Remarks
from gridctl.model.security.tenants import UNKNOWN


class Node(msgspec.Struct, frozen=True, kw_only=True):
    """One node as this controller knows it."""

    name: str
    url: str
    rack: str = ""
    reachable: bool = False
    error: str = ""  #: why it does not answer; such a node is unknown, not failed
    seen_unix_s: float = 0.0  #: when `status` was fetched, by the controller's clock
    failed_unix_s: float = 0.0  #: when a poll of it last failed, by that clock; 0 if it answers
    skew_s: float = 0.0  #: the node's clock minus the controller's, less half of the round trip
    status: NodeStatus | None = None  #: the last answer, kept when the node stops answering
    #: Ranks that the node once reported and no longer knows (its agent or the machine restarted). Kept while
    #: other ranks of their job are in the same generation: nothing else records where they ran.
    missed: list[RankStatus] = []
    verdict: str = ""  #: from detection; like `risk`, set only in the view `judged-nodes`
    risk: int | None = None  #: index, 0 to 100
    findings: list[str] = []  #: the kinds behind a verdict of suspect or faulty, each with its device
    tested: str = ""  #: the verdict of its last node test, and why; set like `verdict`
    attestation_problem: str = ""  #: why its last attestation failed
    tenant: str = ""  #: "": shared
    guests_barred: str = ""  #: of a tenant's node: why the policy keeps the state of other tenants off it

    @property
    def polled(self) -> bool:
        """Return whether the node has been polled since the controller learned of it."""
        return self.reachable or bool(self.error)


class Sample(msgspec.Struct, frozen=True, gc=False):
    """The latest report of one device."""

    t_unix_s: float  #: by the node's clock
    values: dict[str, Any]
    about: dict[str, str] = {}  #: the device's identity, as far as reported: uuid, pci and so on
    traffic_gbps: float | None = None  #: of a link, in its busier direction, over about the last minute


class Rank(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A rank of a job, and the process that holds it."""

    job: str
    rank: int
    node: str
    session: str
    pid: int
    epoch: int
    step: int
    state: str  #: training, `standing` (blocked), frozen, finished, lost, unknown (no answer from its node)
    ward: int = -1  #: while blocked: the peer whose start-up recording it keeps
    gpus: list[int] = []
    step_s_median: float = 0.0
    t_step_unix_s: float = 0.0
    loss: float | None = None
    no_loss: str = ""  #: as in `RankStatus`
    protection: Protection = Protection()
    seat: Seat = Seat()
    owner: Owner | None = None  #: None: its agent is too old to say
    stopped_unix_s: float = 0.0  #: by its node's clock: since when its process is stopped by a signal
    split: Split | None = None  #: None: it is alone, or its Python is out of the hook's reach
    startup_s: float = 0.0  #: as in `RankStatus`


ACTIVE_STATES = ("training", "standing")
#: A process in one of these states no longer trains in its job's generation.
GIVEN_UP = ("lost", "frozen")


#: The values of `no_loss` with which a job has diverged.
NOT_FINITE = ("nan", "inf", "-inf")


def loss_text(loss: float | None, no_loss: str, spec: str, missing: str = "-") -> str:
    """Format a loss. `missing` stands for one that is not reported or unknown."""
    if loss is None and no_loss not in NOT_FINITE:
        return missing
    return format(float(no_loss) if loss is None else loss, spec).replace("nan", "NaN")


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """A training job. `ranks` has the current process of every reported rank."""

    name: str
    world_size: int
    epoch: int
    step: int
    ranks: list[Rank]
    #: training, finished, `standing` (stalled: a rank's process or its node died, and the others hold the
    #: step and wait for a replacement), incomplete (a rank is missing, lost or unknown), resuming (all ranks
    #: wait for a checkpoint)
    state: str
    absent: list[int] = []  #: ranks that the job dropped when it shrank
    quorum: Quorum | None = None  #: None: its steps are synchronous
    #: Of an incomplete job with no process left, in listings: died, stopped, requeued or finished
    ended: str = ""
    ended_why: str = ""  #: the exit that began its end
    remarks: Remarks = Remarks()  #: in listings: what the journal has against its result

    @property
    def reported_divergence(self) -> str:
        """Which weight is NaN, in the words of the first rank that has one; else ""."""
        return next((rank.protection.diverged for rank in self.ranks if rank.protection.diverged), "")

    @property
    def reported_doubts(self) -> list[str]:
        """How the state that its ranks have loaded may differ from the one that was saved."""
        return list(dict.fromkeys(doubt for rank in self.ranks for doubt in rank.protection.doubts))

    @property
    def adoptions(self) -> list[str]:
        """Name each absent rank, and the rank that computes its batches if that is known."""
        by = {absent: f" (adopted by rank {r.rank})" for r in self.ranks for absent in r.protection.adopted}
        return [f"rank {absent}{by.get(absent, '')}" for absent in self.absent]

    @property
    def slot_order(self) -> Replication | None:
        """Return the order for the job's slots, and for its snapshots if it takes any."""
        found = filter(None, (r.protection.replication for r in self.ranks if r.state in ACTIVE_STATES))
        # A new process has an order for its slots alone at first.
        return max(
            found,
            key=lambda order: (bool(order.cadence.memory_steps), bool(order.escrow), len(order.rewinds)),
            default=None,
        )

    @property
    def replication(self) -> Replication | None:
        """Return the series and cadence of the job's snapshots."""
        order = self.slot_order
        return order if order and order.cadence.memory_steps else None

    @property
    def checkpointing(self) -> Checkpointing | None:
        """Return the series and schedule of the job's checkpoints."""
        return next(
            (
                saving.order
                for r in self.ranks
                if r.state in ACTIVE_STATES and (saving := r.protection.saving)
            ),
            None,
        )

    @property
    def tenant(self) -> str:
        """Return its ranks' tenant, or `UNKNOWN` if they differ. A scheduler may forget a dead rank."""
        if not any(rank.protection.tenant_by for rank in self.ranks):
            return self.ranks[0].protection.tenant
        found = {
            rank.protection.tenant
            for rank in self.ranks
            if rank.state in ACTIVE_STATES or rank.protection.tenant != UNKNOWN
        }
        return found.pop() if len(found) == 1 else UNKNOWN

    @property
    def skips(self) -> list[int]:
        """Return the steps whose update the job has dropped, or will."""
        ranks = chain((rank for rank in self.ranks if rank.state in ACTIVE_STATES), self.ranks)
        return next((rank.protection.skips for rank in ranks if rank.protection.skips is not None), [])

    @property
    def level(self) -> str:
        """The lowest level of protection that a rank reports; "" if none does."""
        active = [rank for rank in self.ranks if rank.state in ACTIVE_STATES]
        return lowest(*(rank.protection.level for rank in active or self.ranks))

    @property
    def restart_facts(self) -> list[tuple[str, str]]:
        """Return labels and texts about the job's level, size, restarts and skipped steps."""
        facts = []
        if level := self.level:
            why = next(r.protection.level_why for r in self.ranks if r.protection.level == level)
            facts.append(("level", f"{level}: {why}" if why else level))
        if told := next((rank.protection for rank in self.ranks if rank.protection.mode), None):
            facts.append(("if a rank dies", mode_phrase(mode_of(told), told.mode_reason)))
        if sizes := self.sizes:
            ranks = self.world_size - len(self.absent)
            facts.append(("size", f"{ranks} of {sizes.full_ranks} ranks, within --nnodes {sizes.text}"))
        if self.restarts_text:
            facts.append(("restarts", self.restarts_text))
        if self.skips:
            steps = ", ".join(map(str, self.skips))
            facts.append(("skipped steps", f"{steps}; NOT bit-identical to a run that skips none"))
        return facts

    @property
    def steps_done(self) -> int:
        """The finished steps. A rank that trains reports its last one, and a blocked rank the aborted one."""
        if self.state == "standing":
            return self.step
        return max(rank.step if rank.state == "standing" else rank.step + 1 for rank in self.ranks)

    @property
    def has_bad_loss(self) -> bool:
        """Whether a rank's loss has gone wrong, so that the job's state is not worth keeping."""
        return any(rank.protection.bad_loss for rank in self.ranks)

    @property
    def sizes(self) -> Sizes | None:
        """Return its range of sizes, if it has one."""
        known = filter(None, (rank.protection.restarts for rank in self.ranks))
        return next((restarts.sizes for restarts in known if restarts.sizes), None)

    @property
    def restarts_text(self) -> str:
        """Say how many of its restarts it has used; "" if it was started without `--max-restarts`."""
        known = filter(None, (rank.protection.restarts for rank in self.ranks))
        last = max(known, key=attrgetter("attempt"), default=None)
        return f"{last.used} of {last.most} used; this is attempt {last.attempt}" if last else ""

    @property
    def sessionless(self) -> bool:
        """Whether a rank's script has no `Session`, or none yet, so that it can only be restarted."""
        return any(rank.protection.sessionless for rank in self.ranks)

    @property
    def why_not_live(self) -> str:
        """Say why it can have no spares, snapshots or proofs; "" if it can."""
        if self.sessionless and self.level != CHECKPOINT:
            return "its script has no Session"
        level = next((rank.protection.level for rank in self.ranks if not rank.protection.is_live), "")
        return f"it runs at the level {level}" if level else ""

    @property
    def attempts(self) -> bool:
        """Return whether the job stalls and waits when a rank dies.

        All ranks do or none does; a new rank reports it only after its first batch.
        """
        return any(rank.protection.attempts for rank in self.ranks)


#: States of a waiting spare. In the last two it takes no rank until its node is back in service.
WAITING = ("parked", "cordoned", "quarantined")
WAITING_OR_BARRED = (*WAITING, "barred")


class Spare(msgspec.Struct, frozen=True, kw_only=True):
    """A parked process that can take a rank."""

    node: str
    session: str
    #: One of `WAITING`, specialising, warm, standby, taken, lent, lost, unknown; in lists also barred.
    state: str
    why: str = ""  #: why it is not simply parked
    rack: str = ""
    gpus: list[int] = []
    facts: dict[str, str] = {}
    environment: dict[str, str] | None = None  #: variable -> digest; None: unknown
    following: Following | None = None
    seat: Seat = Seat()
    tenant: str = ""  #: the only tenant that it may serve; "": any
    owner: Owner | None = None


NAMED_MAX = 6
_JOB = attrgetter("job")


def join_names(names: Iterable[str]) -> str:
    """Join names for a message: the first `NAMED_MAX`, then a count of the rest."""
    found = sorted(names)
    named = ", ".join(found[:NAMED_MAX])
    return f"{named} and {len(found) - NAMED_MAX} more" if len(found) > NAMED_MAX else named


def user_of(process: Rank | Spare) -> str:
    """Return the name of a process's user, or else the uid; "" if it is unknown."""
    return (process.owner.user or str(process.owner.uid)) if process.owner else ""


def state_of(node: Node) -> str:
    """Return ready, cordoned, quarantined, unreachable, or unknown (not polled yet)."""
    if not node.polled:
        return "unknown"
    if not node.reachable or node.status is None:
        return "unreachable"
    if node.status.quarantined:
        return "quarantined"
    return "cordoned" if node.status.cordoned else "ready"


def unmonitored(node: Node) -> str:
    """Return "unmonitored: REASON AND REMEDY" if no source watches a node that answers, else ""."""
    why = node.status.unmonitored if node.status and node.reachable else ""
    return f"unmonitored: {why}" if why else ""


def disk_warning(node: Node) -> str:
    """Return the warning of a node that answers and whose disk is full or nearly so, else ""."""
    return node.status.disk.warning if node.reachable and node.status and node.status.disk else ""


def shared_store(node: Node) -> str:
    """Return the shared folder to which a node last said that it writes checkpoints; "": none."""
    return node.status.shared_store if node.status else ""


def ranks_of(node: Node) -> list[Rank]:
    """Return the rank processes of a node, including frozen, finished and missed ones."""
    if node.status is None:
        return []
    # Once a restarted agent expects no more sessions to reconnect, a missed process is certainly gone.
    gone = "lost" if node.reachable and node.status.complete else "unknown"
    reported = [_rank(node, rank) for rank in node.status.ranks]
    return reported + [msgspec.structs.replace(_rank(node, rank), state=gone) for rank in node.missed]


def active_ranks(node: Node) -> list[RankStatus]:
    """Return the ranks that are training or blocked on a node; none if it is unreachable."""
    if node.status is None or not node.reachable:
        return []
    return [rank for rank in node.status.ranks if rank.connected and rank.state in ACTIVE_STATES]


def missed(before: Node, now: Node, nodes: Iterable[Node]) -> list[RankStatus]:
    """Return `Node.missed` after a new answer from a node. `nodes` is the last known state of all."""
    if before.status is None or now.status is None:
        return before.missed
    if before.status.ranks is now.status.ranks and not before.missed:
        return []
    known = {rank.session for rank in now.status.ranks}
    had = [rank for rank in before.status.ranks if rank.state in (*ACTIVE_STATES, "lost")]
    gone = [rank for rank in (*before.missed, *had) if rank.session not in known]
    if not gone:
        return []
    others = [now, *(node for node in nodes if node.name != now.name)]
    live = {
        (rank.job, rank.epoch)
        for node in others
        if node.status
        for rank in node.status.ranks
        if rank.state in ACTIVE_STATES
    }
    return [rank for rank in gone if (rank.job, rank.epoch) in live]


def jobs(nodes: Iterable[Node]) -> list[Job]:
    """Return all jobs. Of two processes that claim a rank, the one training in the newest generation wins."""
    ranks_by_job: dict[str, list[Rank]] = {}
    sizes: dict[str, tuple[bool, bool, bool, int, int]] = {}  # a job may have resumed on fewer ranks
    for node in nodes:
        for reported in node.status.ranks if node.status else []:
            alive = node.reachable and reported.state in ACTIVE_STATES
            # A rank that a restart has killed keeps its state for some seconds, and has the earlier size.
            answers = alive and reported.connected
            size = (reported.world_size > 0, alive, answers, reported.epoch, reported.world_size)
            if reported.job not in sizes or size > sizes[reported.job]:
                sizes[reported.job] = size
        for rank in ranks_of(node):
            ranks_by_job.setdefault(rank.job, []).append(rank)
    return [
        _job(name, sizes[name][-1], ranks) for name, ranks in sorted(ranks_by_job.items()) if name in sizes
    ]


class JobIndex:
    """Builds only the jobs that are asked for: a fault concerns few of a large fleet's ranks."""

    def __init__(self, nodes: Iterable[Node]) -> None:
        self._nodes: dict[str, list[Node]] = {}
        self._jobs: dict[str, Job | None] = {}
        for node in nodes:
            for name in jobs_on(node):
                self._nodes.setdefault(name, []).append(node)

    def get(self, name: str) -> Job | None:
        if name not in self._jobs:
            self._jobs[name] = next((j for j in jobs(self._nodes.get(name, ())) if j.name == name), None)
        return self._jobs[name]

    def on(self, node: Node) -> list[Job]:
        """Return the jobs that a node has a process of, by name."""
        return [job for name in sorted(jobs_on(node)) if (job := self.get(name))]


def jobs_on(node: Node) -> set[str]:
    """Return the jobs that a node is known to have a process of, alive or dead."""
    return set(map(_JOB, node.status.ranks + node.missed if node.status else node.missed))


def superseded_ranks(node: Node, jobs: Iterable[Job]) -> list[tuple[Rank, Rank]]:
    """Return a node's processes whose rank another process now holds, each paired with that holder.

    Such a process trains no further: it is a handover's source awaiting release, or was presumed dead and
    came back.
    """
    ranks_by_job = {job.name: job.ranks for job in jobs}
    found = [(rank, _holder(rank, ranks_by_job.get(rank.job, []))) for rank in ranks_of(node)]
    gone = ("finished", "lost")
    return [(old, now) for old, now in found if old.session != now.session and old.state not in gone]


def _holder(process: Rank, ranks: list[Rank]) -> Rank:
    """Return who holds the process's rank among a job's sorted ranks; itself if nobody does."""
    index = bisect_left(ranks, process.rank, key=attrgetter("rank"))
    return ranks[index] if index < len(ranks) and ranks[index].rank == process.rank else process


def spares(nodes: Iterable[Node]) -> list[Spare]:
    """Return all spare processes, by node."""
    nodes = list(nodes)
    found = [_spare(node, spare) for node in nodes if node.status for spare in node.status.spares]
    hot = {spare.session for spare in found if spare.following and spare.following.state == "hot"}
    if not hot:
        return found
    ranks = (rank for node in nodes if node.status for rank in node.status.ranks)
    stale = hot.intersection(session for rank in ranks for session in rank.protection.given_up)
    why = "dropped by its rank because it did not answer"
    return [msgspec.structs.replace(s, state="lost", why=why) if s.session in stale else s for s in found]


def _claim(rank: Rank, lead: Rank) -> tuple[float, ...]:
    """Return the sort key of a process's claim to its rank. `lead` is an active process, if there is one.

    Agents also report earlier runs with the same job name, in any generation. So among inactive processes,
    the one closest to the job's current position wins; once all have ended, the one that trained last.
    """
    if rank.state in ACTIVE_STATES:
        return 2, rank.protection.resuming, rank.epoch, rank.step
    if lead.state in ACTIVE_STATES:
        return 1, 0 <= rank.epoch - lead.epoch <= 1, -abs(rank.step - lead.step), rank.epoch
    return 0, rank.t_step_unix_s, rank.state == "finished", rank.epoch, rank.step


def _rank(node: Node, rank: RankStatus) -> Rank:
    state = rank.state if rank.connected or rank.state not in ("training", "standing") else "lost"
    return Rank(
        job=rank.job,
        rank=rank.rank,
        node=node.name,
        session=rank.session,
        pid=rank.pid,
        epoch=rank.epoch,
        step=rank.step,
        state=state if node.reachable else "unknown",
        ward=rank.ward,
        gpus=rank.gpus,
        step_s_median=rank.step_s_median,
        startup_s=rank.startup_s,
        t_step_unix_s=rank.t_step_unix_s,
        loss=rank.loss,
        no_loss=rank.no_loss,
        protection=rank.protection,
        seat=rank.seat,
        owner=rank.owner,
        stopped_unix_s=rank.stopped_unix_s,
        split=rank.split,
    )


def _synchronous_state(ranks: list[Rank], *, whole: bool) -> str:
    """Return the state of a job without quorum steps. `whole`: every rank is reported or was dropped."""
    states = {rank.state for rank in ranks}
    resuming = [rank.protection.resuming and rank.state == "training" for rank in ranks]
    if not whole:
        return "incomplete"
    if any(resuming):
        return "resuming" if all(resuming) else "incomplete"
    if states <= {"training", "finished"}:
        return "finished" if states == {"finished"} else "training"
    is_stalled = "standing" in states and states <= {"standing", "unknown", *GIVEN_UP}
    return "standing" if is_stalled else "incomplete"


def _job(name: str, world_size: int, reported: list[Rank]) -> Job:
    newest = max(reported, key=lambda rank: _claim(rank, rank))
    held: dict[int, Rank] = {}
    for rank in reported:
        if rank.rank not in held or _claim(rank, newest) > _claim(held[rank.rank], newest):
            held[rank.rank] = rank
    absent = newest.protection.absent
    ranks = [held[rank] for rank in sorted(held) if rank not in absent]
    ranks = [rank for rank in ranks if rank.rank < world_size or rank.state in ACTIVE_STATES] or ranks
    if newest.protection.quorum and (voices := _voices(ranks)):
        quorum = quorum_of(voices)
        state = job_state(quorum, voices)
    else:
        quorum, state = None, _synchronous_state(ranks, whole=len(ranks) + len(absent) == world_size)
    return Job(
        name=name,
        world_size=world_size,
        epoch=max(rank.epoch for rank in ranks),
        step=max(rank.step for rank in ranks),
        ranks=ranks,
        absent=absent,
        quorum=quorum,
        state=state,
    )


def _voices(ranks: list[Rank]) -> list[Voice]:
    return [Voice(rank.state, rank.step, status) for rank in ranks if (status := rank.protection.quorum)]


def _spare(node: Node, spare: SpareStatus) -> Spare:
    state, why = spare.state if spare.connected else "lost", ""
    if not node.reachable:
        state, why = "unknown", f"{node.name} does not answer"
    elif spare.connected and spare.following and spare.following.standby:
        state = "standby"
    elif state == "parked" and node.status and (node.status.quarantined or node.status.cordoned):
        state = "quarantined" if node.status.quarantined else "cordoned"
        why = f"by {node.status.cordon_owner or 'unknown'}: {node.status.cordon_reason or 'no reason given'}"
    return Spare(
        node=node.name,
        session=spare.session,
        state=state,
        why=why,
        rack=node.status.rack if node.status else node.rack,
        gpus=spare.gpus,
        facts=spare.facts,
        environment=spare.environment,
        following=spare.following,
        seat=spare.seat,
        owner=spare.owner,
        tenant=spare.tenant,
    )
