"""Quorum steps: their settings, a replica's status, and how a new process is admitted to a job."""

import math
from collections.abc import Mapping
from typing import Annotated

import msgspec

from gridagent.wire.message import Message

#: The variable that turns quorum steps on, and the prefix of their other settings.
QUORUM = "GRIDAGENT_QUORUM"
#: Code of a `Blocker`: the job takes quorum steps, so that its ranks cannot be handed over.
QUORUM_STEPS = "quorum-steps"
PublicKey = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]


class QuorumSettings(Message):
    """The same on all ranks of a job."""

    needed: int = 0  #: replicas that must contribute to a step; 0: a majority
    grace_s: float = 0.05  #: how long a step that has its quorum waits for the others
    staleness_steps: int = 2  #: how old a late gradient may be; 0: it is dropped
    timeout_s: float = 5.0  #: the silence after which a replica is left out
    record: str = ""  #: the record's folder; "": quorum-record/JOB
    replay: str = ""  #: the folder of a record to replay
    hang_s: float = 60.0  #: how long a script may stand still behind the others before it counts as hung

    @classmethod
    def from_environment(cls, env: Mapping[str, str]) -> "QuorumSettings | None":
        """Return None for a synchronous job. Raises `ValueError`."""
        if not is_wanted(env):
            return None
        needed, usual = env.get(QUORUM, "").strip() or "majority", cls()
        if needed != "majority" and not (needed.isascii() and needed.isdigit() and int(needed)):
            raise ValueError(f"{QUORUM} is {needed!r}: set it to `majority` or to a number of replicas")
        return cls(
            needed=0 if needed == "majority" else int(needed),
            grace_s=_number(env, "GRACE_S", usual.grace_s, 0, 3600),
            staleness_steps=int(_number(env, "STALENESS", usual.staleness_steps, 0, 100)),
            timeout_s=_number(env, "TIMEOUT_S", usual.timeout_s, 0.1, 3600),
            hang_s=_number(env, "HANG_S", usual.hang_s, 0.1, 86_400),
            record=env.get(f"{QUORUM}_RECORD", ""),
            replay=env.get(f"{QUORUM}_REPLAY", ""),
        )

    def needed_of(self, replicas: int) -> int:
        """Return the quorum of a job of this size. Raises `ValueError`."""
        majority = replicas // 2 + 1
        if self.needed and not majority <= self.needed <= replicas:
            raise ValueError(
                f"a quorum of {self.needed} does not fit {replicas} replicas: it must be more than half of"
                f" them, and at most all. Set {QUORUM} to `majority`, which is {majority}"
            )
        return self.needed or majority


def is_wanted(env: Mapping[str, str]) -> bool:
    """Return whether the environment asks for quorum steps."""
    return bool(env.get(QUORUM) or env.get(f"{QUORUM}_REPLAY"))


def _number(env: Mapping[str, str], suffix: str, default: float, least: float, most: float) -> float:
    text = env.get(name := f"{QUORUM}_{suffix}") or str(default)
    try:
        value = type(default)(text)
    except ValueError:
        value = math.nan
    if not least <= value <= most:
        kind = "a whole number" if isinstance(default, int) else "a number"
        raise ValueError(f"{name} is {text!r}: set it to {kind} from {least} to {most}")
    return value


class QuorumStatus(Message):
    """The job as one rank sees it. Replica r has the ranks from r * `ranks_per_replica`."""

    replica: int
    replicas: int
    needed: int
    ranks_per_replica: int = 1
    left_out: list[int] = []  #: replicas that it does not hear, or that are hung
    late: list[int] = []  #: other replicas that have missed most of the recent steps
    stalled: bool = False  #: fewer replicas take part than are needed
    late_applied: int = 0  #: late gradients in the steps that this process has seen
    skipped_steps: int = 0  #: steps for which this process has computed no gradient
    staleness_steps: int = 0
    record: str = ""
    replaying: bool = False
    hung: list[int] = []  #: of `left_out`: they vote, but their script has stopped


class Peer(Message):
    """How to reach and recognise the process of a rank."""

    rank: int
    key: PublicKey
    incarnation: int = 0  #: rises whenever its replica is replaced
    host: str = ""
    port: int = 0  #: 0: admitted, but it has not called yet


class Admit(Message):
    """Command `admit`, to any live rank: let these processes replace a dead replica. Returns a `Ticket`."""

    keys: dict[int, PublicKey]  #: by rank, for all ranks of the replica


class Ticket(Message):
    """What an admitted process needs to find the job. It holds no secret."""

    run: Annotated[str, msgspec.Meta(pattern=r"\A[0-9A-Za-z-]{1,64}\Z")]
    ranks_per_replica: int
    peers: list[Peer]  #: by rank, with the admitted processes
