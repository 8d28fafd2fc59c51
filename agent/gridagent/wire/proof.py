"""Shadow steps: a spare computes a rank's steps beside it, and the two are compared."""

from gridagent.wire.message import Message
from gridagent.wire.session import COPY_STEPS, Member

IDENTICAL, NOISE, DIFFERS, NOT_CHECKED = "identical", "noise", "differs", "not-checked"
#: State that is left behind may first show in the second step, as an optimizer's moments do.
STEPS_MIN = 2
#: Recordings of one proof: an evaluation may cut one short.
TRIES_MAX = 3


def delay_steps(steps: int, earlier_tries: int) -> int:
    """Return the steps between a try's copy and its recording, or each would meet the next evaluation."""
    return earlier_tries * (steps + 1)


def rank_steps_max(steps: int) -> int:
    """Return the most steps that a rank must take for a proof of `steps` steps, with all its tries."""
    return sum(COPY_STEPS + delay_steps(steps, n) + steps for n in range(TRIES_MAX))


class Prove(Message):
    """The command `prove`, which both members get. It returns a `Proof`."""

    handover: str
    job: str
    members: tuple[Member, Member]  #: source, target
    steps: int = STEPS_MIN
    ttl_s: float = 120.0
    recovery: bool = False  #: also try what a recovery after a kill would do
    keeps: bool = False  #: the target keeps steps that differ for a second spare, and tries no others
    referee: bool = False  #: the source is that first spare, and the target is the second


class Proof(Message):
    """What one process has found. Only the target's has a verdict."""

    verdict: str = ""
    text: str = ""  #: where it differs, or why it was not checked
    rank: int = -1
    first_step: int = -1
    steps: int = 0  #: that were compared
    step: int = -1  #: the first that differs
    tensor: str = ""  #: the first that differs
    noise: float = 0.0  #: the relative difference between the spare's own repeats
    results: str = ""  #: digest of all that the spare has computed
    arithmetic: bool = False  #: only numbers differ: the collectives and the random states agree
    spare_erred: bool = False  #: the spare's repeat agrees with the rank, and not with its own first try
    unverified: list[str] = []
    no_recovery: str = ""  #: why a kill would end the job
    recorded_bytes: int = 0
    structure: str = ""  #: see `Protection.structure`
