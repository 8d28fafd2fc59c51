"""Choose how a job recovers from the death of a rank. Pure."""

from dataclasses import dataclass

from gridagent.wire.protection import Cadence, RecoveryMode

_SHARDED = "; its state has no replica, so a dead rank's part must come from a hot standby or a snapshot"


@dataclass(frozen=True, slots=True, kw_only=True)
class RankFacts:
    """What limits a rank's choice. Each reason is "" if it does not apply."""

    why_no_attempts: str = ""  #: it cannot wait for a dead peer's replacement
    why_votes: str = ""  #: its steps must stay repeatable
    has_snapshot: bool = False  #: of this generation, and the last one was stored
    is_sharded: bool = False


@dataclass(frozen=True, slots=True)
class ModeChoice:
    """A mode, and why it was chosen."""

    mode: RecoveryMode
    reason: str


def why_rank_votes(cadence: Cadence | None, facts: RankFacts) -> str:
    """Return why this rank cannot rely on snapshots, given the controller's order for them; "" if it can."""
    if cadence is None or not cadence.goes_back:
        return "no overhead budget applies to it now"
    return facts.why_votes or ("" if facts.has_snapshot else "it has no current snapshot")


def choose_mode(cadence: Cadence | None, facts: RankFacts, *, do_all_agree: bool = False) -> ModeChoice:
    """Return the rank's mode. `do_all_agree`: at a meeting, no rank had a reason to vote."""
    if facts.why_no_attempts:
        return ModeChoice(RecoveryMode.RESTART, facts.why_no_attempts)
    if do_all_agree:
        return ModeChoice(RecoveryMode.SNAPSHOT, "that takes the least time from each step")
    why = why_rank_votes(cadence, facts) or "not all ranks can rely on snapshots"
    return ModeChoice(RecoveryMode.REPLICA, why + _SHARDED if facts.is_sharded else why)
