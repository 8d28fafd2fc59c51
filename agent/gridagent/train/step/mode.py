"""Tell how a job recovers from the death of a rank. Pure."""

from dataclasses import dataclass

from gridagent.wire.protection import RecoveryMode


@dataclass(frozen=True, slots=True)
class ModeChoice:
    """A mode, and why it is not a better one."""

    mode: RecoveryMode
    reason: str = ""


def choose_mode(*, why_no_waiting: str, why_no_slots: str, has_snapshots: bool) -> ModeChoice:
    """Return a rank's mode.

    Args:
        why_no_waiting: Why it cannot wait for a dead peer's replacement; "" if it can.
        why_no_slots: Why it takes no slots any more; "" if it does.
        has_snapshots: Whether it takes snapshots.
    """
    if why_no_waiting:
        return ModeChoice(RecoveryMode.RESTART, why_no_waiting)
    if why_no_slots and not has_snapshots:
        return ModeChoice(RecoveryMode.RESTART, f"it has no snapshots, and no slots: {why_no_slots}")
    return ModeChoice(RecoveryMode.SNAPSHOT)
