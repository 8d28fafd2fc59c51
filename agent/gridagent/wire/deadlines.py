"""The one rule by which progress extends a deadline, and the limits that both ends count on. Pure.

The process, its agent and the controller each wait a little longer than the one before. The rule keeps that
order, so the one that knows most about a failure is still the first to report it.
"""

#: No operation lasts longer, whatever its progress.
OPERATION_S_MAX = 3600.0
#: The operations whose processes report progress.
EXTENSIBLE = frozenset(f"handover.{name}" for name in ("specialise", "rejoin", "prove", "shadow", "cut"))
#: How often progress is reported, at most.
REPORT_S = 0.5
_CAP_FACTOR = 10


def cap_s(deadline_s: float) -> float:
    """Return how long work with this deadline may last if it keeps advancing."""
    return max(deadline_s, min(OPERATION_S_MAX, _CAP_FACTOR * deadline_s))


def allowed_s(deadline_s: float, advanced_s: float) -> float:
    """Return how long work may last that was last seen to advance `advanced_s` after it began; 0: never."""
    return min(cap_s(deadline_s), max(deadline_s, advanced_s + deadline_s / 2))
