"""The recovery ladder: what can be wrong with a job, the ways to get it going, and the record of both."""

import enum
import signal

import msgspec

from gridagent.wire.levels import Lowering
from gridagent.wire.rulings import Evidence, Ground


class RecoveryMethod(enum.Enum):
    """A way to get a job going. In this order, best first, they are the ladder.

    Args:
        label: What the journal calls it.
        rungs: The rungs under which its runs are journaled. Methods with the same rungs share their tries.
        tries_max: How often it may be tried in one recovery.
        is_live: The surviving ranks must be able to wait in their processes.
    """

    #: This only turns a hang into a stall.
    FENCE = "fence", ("fence",), 3, True
    LIVE = "live recovery", ("snapshot", "standby"), 3, True
    RESTART = "restart", ("restart",), 4, False
    #: Live, on a spare that is known to differ from the rank.
    DIFFERING = "live recovery on a spare that differs", ("snapshot", "standby"), 3, True
    SHRINK = "shrink", ("shrink",), 2, True
    SMALLER = "restart on fewer nodes", ("restart",), 4, False

    def __init__(self, label: str, rungs: tuple[str, ...], tries_max: int, is_live: bool) -> None:
        self.label = label
        self.rungs = rungs
        self.tries_max = tries_max
        self.is_live = is_live


#: Kinds of the incidents that the ladder opens. It also continues those of `detect/job/dead_ranks.py`.
JOB_FAILED = "job_failed"
JOB_HUNG = "job_hung"
NODE_LOST = "node_lost"
SCRIPT_FAILED = "script_failed"
KINDS = (JOB_FAILED, JOB_HUNG, NODE_LOST, SCRIPT_FAILED)
#: The code of a "gave-up" that holds only for as long as no rung is possible.
NO_RUNG = "no-rung"
#: The code of a "gave-up" after which another start would end alike. Its text says what to do instead.
NEEDS_PERSON = "needs-person"
#: The kind of fault of a restarted job that could load none of its checkpoints.
NOT_RESTORED = "not_restored"
#: The rule of the finding that lists a hung job's stacks.
STACKS_RULE = "job.stacks"
#: Where neither steps nor checkpoints can be seen, an attempt that lasts this long counts as progress.
_BLIND_PROGRESS_S = 60.0
#: The event with which a job that has failed by growing is sent back to its earlier size.
UNDOES_GROWTH = "undoes-growth"
#: The event with which a job is restarted one level lower, in case that gridctl makes it fail.
LOWERS = "lowers"
#: The event with which a run has given the job all its ranks again, and that with which this was in vain.
RESUMES, FAILED_AGAIN = "resumes", "failed-again"
#: After a run this long, even a rewritten file shows that the job has got further.
_LONG_RUN_S = 3600.0
_KILLS = (signal.SIGKILL, signal.SIGTERM)


class Fault(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Why a job makes no progress."""

    #: exception, out_of_memory, signal, status; device; storage; network or connection (a rank lost a peer,
    #: or timed out, and none has a cause of its own); stopped (by a signal); hang; lost (its node);
    #: interrupted (its runner has gone, or a restart did not finish); `NOT_RESTORED`
    kind: str
    text: str  #: such as "rank 3 on n2: killed by SIGKILL"
    since_unix_s: float
    node: str = ""  #: "": no node stands out
    also_lost: list[str] = []  #: if `node` is lost: the job's other nodes that are silent too
    rank: int = -1
    status: int = 0  #: the rank's exit status; negative: a signal's number
    signature: str = ""  #: equal for two errors that are the same; "": the script cannot be its cause
    rule: str = ""  #: of `gridctl diagnose`, if one knows the error
    is_shared: bool = False  #: a rank on another node has failed in the same way
    due_unix_s: float = 0.0  #: of a silence: when to restart, unless the job has gone on by then; 0: never
    launch: str = ""  #: "": the job has no runners
    attempt: int = 0
    level: str = ""  #: the highest that the attempt was allowed; "": its launcher gives none
    epoch: int = 0
    step: int = -1  #: -1: the job reports none
    steps_done: int = 0  #: 0: none, or unknown
    ran_s: float = 0.0  #: since the attempt began
    checkpoint_unix_s: float = 0.0  #: of the job's newest checkpoint; 0: none was seen
    new_checkpoint_unix_s: float | None = None  #: of the newest that has not merely rewritten earlier files
    evidence: Evidence | None = None  #: None: an earlier release has journaled it
    place: str = ""  #: of a hang: a digest of its stacks

    @property
    def is_suspicion(self) -> bool:
        """Whether it is a silence that may end by itself, and for which the user has given no timeout."""
        return bool(self.evidence and self.evidence.wait and not self.evidence.wait.given_s)

    @property
    def is_kill(self) -> bool:
        """Whether a person or the kernel has ended the rank."""
        return self.kind == "signal" and any(self.status in (0, -number, 128 + number) for number in _KILLS)

    @property
    def is_own_end(self) -> bool:
        """Whether the script has ended or blocked itself, as it may do in each run."""
        if self.kind == "signal":
            return not self.is_kill
        return self.is_of_script or bool(self.evidence and self.evidence.ground is Ground.DEADLOCK)

    @property
    def is_of_script(self) -> bool:
        """Whether the script has ended itself, unlike a process that was killed."""
        return self.kind in ("exception", "out_of_memory", "status")

    @property
    def is_outage(self) -> bool:
        """Whether something that the nodes share has failed, and may come back by itself."""
        is_of_fabric = self.kind == "device" and self.is_shared and not self.signature
        return self.kind in ("storage", "network") or is_of_fabric

    @property
    def has_run_long(self) -> bool:
        """Whether its attempt has lasted long enough to count as progress, if nothing else shows that."""
        return self.ran_s > _BLIND_PROGRESS_S

    @property
    def has_trained(self) -> bool:
        """Whether the job had ever got beyond its start."""
        return self.step > 0 or self.checkpoint_unix_s > 0 or self.has_run_long

    def has_progressed(self, before: "Fault") -> bool:
        """Return whether the job got further between an earlier fault and this one."""
        # What the surviving ranks save after a failure is no progress of the next attempt.
        began_unix_s = self.since_unix_s - self.ran_s if self.attempt == before.attempt + 1 else 0.0
        saved_unix_s = self.checkpoint_unix_s
        # A script that saves and then fails, each time alike, only rewrites its files.
        if self.is_own_end and self.ran_s < _LONG_RUN_S and self.new_checkpoint_unix_s is not None:
            saved_unix_s = self.new_checkpoint_unix_s
        if self.step > max(before.step, 0) or saved_unix_s > max(before.since_unix_s, began_unix_s):
            return True
        is_blind = self.step < 0 and not (self.checkpoint_unix_s or before.checkpoint_unix_s)
        return is_blind and self.has_run_long


class LadderEvent(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The value of `ladder` in a journal note, which also has `incident`, `job`, `node` and `text`.

    A recovery is one "trouble", any number of "refused", "waits", "tests", "doubts", `UNDOES_GROWTH`,
    `LOWERS`, "stuck" and "tried", and then `RESUMES`. It ends with "recovered" (the job has made progress),
    `FAILED_AGAIN`, "gave-up" (a person is needed) or "ended" (the job was cancelled, or went on by itself).
    A later "tried" withdraws a "gave-up" whose code is `NO_RUNG`.
    """

    event: str
    rung: str = (
        ""  #: one of a `RecoveryMethod`'s; of "refused" also "smaller", or "requeue" for the job's end
    )
    run: str = ""
    trouble: Fault | None = None  #: of "trouble"
    node: str = ""  #: of "doubts": the next attempt runs without it, to tell the node from the script
    code: str = ""  #: of "refused": that of the refusal
    #: Of "stuck": every rung is refused, and the job is given up then. Of `RESUMES`: a person is paged then.
    due_unix_s: float = 0.0
    status: int = 0  #: of "gave-up": the job's processes are ended with it; 0: they are left to wait
    ranks: int = 0  #: of `UNDOES_GROWTH`: the size to which the job goes back
    lowering: Lowering | None = None  #: of `LOWERS`
    stalled_s: float = 0.0  #: of `RESUMES` and what follows it: from the fault until the run ended
