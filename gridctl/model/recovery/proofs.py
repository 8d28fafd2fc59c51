"""What shadow steps have found, and `[proofs]` of policy.toml."""

from collections.abc import Iterable
from typing import Annotated

import msgspec
from msgspec import Meta

from gridagent.wire.proof import DIFFERS, IDENTICAL, NOISE, NOT_CHECKED, STEPS_MIN

#: The kind of finding about a GPU whose results two others contradict.
SILENT_CORRUPTION = "silent_corruption"
#: The blocker of a plan for a job whose last shadow steps differed.
STEPS_DIFFER = "steps-differ"
#: Worst first.
VERDICTS = (DIFFERS, NOT_CHECKED, NOISE, IDENTICAL)


class ProofPolicy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """When a spare computes a rank's steps, `[proofs]`."""

    steps: Annotated[int, Meta(ge=STEPS_MIN, le=100)] = STEPS_MIN  #: of each proof
    before_moves: bool = True  #: before a swap's commit, and before a standby follows its rank
    #: but not if they are predicted to delay the job by more than this
    delay_max_s: Annotated[float, Meta(ge=0, le=86_400)] = 60.0
    #: with auto = "unattended", a job is proved once it has trained for this long
    after_s: Annotated[float, Meta(ge=0, le=30 * 86_400)] = 60.0
    #: with `auto`, all ranks are tested in turn, for at most this share of a job's time; 0: never
    patrol_share: Annotated[float, Meta(ge=0, le=1)] = 0.0


class RankProof(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The shadow steps of one rank."""

    rank: int
    node: str
    spare: str  #: its node
    verdict: str  #: one of `VERDICTS`
    text: str  #: the verdict in words, with the first step and tensor that differ, or the reason
    first_step: int = -1
    steps: int = 0
    step: int = -1  #: the first that differs
    tensor: str = ""
    noise: float = 0.0  #: relative difference between the spare's own repeats
    unverified: list[str] = []
    structure: str = ""  #: see `wire.Protection.structure`
    broke_off: bool = False  #: by an error, so that the next swap does without
    rungs: list[str] = []  #: proved: swap, standby, snapshot (slots too); in the history also "replica"
    obstacle: str = ""  #: why a recovery after a kill is not among them, and what to change
    second_spare: str = ""  #: the node of the spare that computed the steps again, since they differed
    outvoted: str = ""  #: whom the two others contradict: "rank" or "spare"

    @property
    def holds(self) -> bool:
        """Whether a move is proved."""
        return self.verdict in (IDENTICAL, NOISE)

    @property
    def line(self) -> str:
        """The verdict, for a person."""
        head = {DIFFERS: "DIFFERS: ", NOT_CHECKED: "not checked: "}.get(self.verdict, "")
        votes = {
            "rank": f"; a second spare, on {self.second_spare}, agrees with the first",
            "spare": f"; a second spare, on {self.second_spare}, agrees with the rank",
        }
        return f"rank {self.rank}: {head}{self.text}{votes.get(self.outvoted, '')}"


class Proved(msgspec.Struct, frozen=True, omit_defaults=True):
    """The rungs of the ladder that are proved for a job as it is now."""

    rungs: list[str] = []
    why_not: str = ""  #: the others; what to do


def worst(proofs: Iterable[RankProof]) -> str:
    """Return the worst of the verdicts; "" if there is none."""
    return min((proof.verdict for proof in proofs), key=VERDICTS.index, default="")
