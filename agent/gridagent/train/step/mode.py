"""Choose how a job recovers from the death of a rank. Pure."""

from dataclasses import dataclass, replace

from gridagent.wire.protection import Cadence, RecoveryMode

#: The modes that rely on snapshots. A rank uses one only once all ranks have accepted it at a meeting.
#: A meeting's message has them in this order.
AGREED_MODES = (RecoveryMode.SNAPSHOT, RecoveryMode.REPLICA_ELSE_SNAPSHOT)
_SHARDED = "; its state has no replica, so a dead rank's part must come from a hot standby or a snapshot"


@dataclass(frozen=True, slots=True, kw_only=True)
class RankFacts:
    """What limits a rank's choice. Each reason is "" if it does not apply."""

    why_no_attempts: str = ""  #: it cannot wait for a dead peer's replacement
    why_votes: str = ""  #: its steps must stay repeatable
    why_waits_for_buddy: str = ""  #: its buddy must have its state before each update
    has_snapshot: bool = False  #: of this generation, and the last one was stored
    is_sharded: bool = False
    accepted: frozenset[RecoveryMode] = frozenset()  #: those of `AGREED_MODES` that all ranks accept


@dataclass(frozen=True, slots=True)
class ModeChoice:
    """A mode, and why it was chosen."""

    mode: RecoveryMode
    reason: str


def wanted_mode(cadence: Cadence | None) -> RecoveryMode:
    """Return the mode that the controller asks for with its order for snapshots, or without one."""
    if cadence is None or not cadence.is_budgeted:
        return RecoveryMode.REPLICA
    if cadence.goes_back:
        return RecoveryMode.SNAPSHOT
    return RecoveryMode.REPLICA_ELSE_SNAPSHOT


def choose_mode(wanted: RecoveryMode, facts: RankFacts) -> ModeChoice:
    """Return the wanted mode if the facts allow it, and otherwise the nearest that they do."""
    if wanted is RecoveryMode.QUORUM:
        return ModeChoice(wanted, "the job has asked for quorum steps")
    if wanted is RecoveryMode.RESTART or facts.why_no_attempts:
        return ModeChoice(RecoveryMode.RESTART, facts.why_no_attempts or "live recovery is turned off")
    if wanted is RecoveryMode.REPLICA:
        return _with_votes(wanted, "no overhead budget applies to it now", facts)
    if facts.why_votes:
        return _with_votes(RecoveryMode.REPLICA, facts.why_votes, facts)
    if not facts.has_snapshot:
        return _with_votes(RecoveryMode.REPLICA, "it has no current snapshot", facts)
    if wanted is RecoveryMode.SNAPSHOT and wanted in facts.accepted:
        why = "repeatable steps would exceed its overhead budget, or no replica is known to work"
        return ModeChoice(wanted, why)
    if facts.why_waits_for_buddy:
        return _with_votes(RecoveryMode.REPLICA, facts.why_waits_for_buddy, facts)
    if RecoveryMode.REPLICA_ELSE_SNAPSHOT not in facts.accepted:
        return _with_votes(RecoveryMode.REPLICA, "not all ranks can rely on snapshots", facts)
    if wanted is RecoveryMode.SNAPSHOT:
        return _with_votes(RecoveryMode.REPLICA_ELSE_SNAPSHOT, "not all ranks can do without votes", facts)
    return _with_votes(wanted, "repeatable steps fit its overhead budget", facts)


def acceptable_modes(wanted: RecoveryMode, facts: RankFacts) -> frozenset[RecoveryMode]:
    """Return those of `AGREED_MODES` that this rank would choose, if all ranks accepted just that one."""
    return frozenset(
        mode
        for mode in AGREED_MODES
        if choose_mode(wanted, replace(facts, accepted=frozenset([mode]))).mode is mode
    )


def _with_votes(mode: RecoveryMode, reason: str, facts: RankFacts) -> ModeChoice:
    return ModeChoice(mode, reason + _SHARDED if facts.is_sharded else reason)
