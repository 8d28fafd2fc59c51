"""Decide from the launchers' heartbeats when a job is over, and with which status. Pure.

What becomes of a rank that fails is the controller's decision. These rules cover what it cannot see or do.
"""

import signal
from collections.abc import Sequence

from gridagent.wire.exits import EXIT_REQUEUE
from gridctl.launch.records import Member, RunnerExit, Stop

#: By then the ladder has restarted the job on the nodes that are left, or cannot.
WITHOUT_RANKS_S = 180.0
#: A person at the terminal sends these. SIGTERM may be for one node alone.
_CANCELS = (signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)


def why_stop(
    live: Sequence[Member],
    gone: Sequence[Member],
    *,
    world_size: int,
    unprotected: str,
    without_ranks_s: float,
) -> Stop | None:
    """Return the order to end all ranks, if one is due.

    Args:
        gone: the members that were lost, or have left, since the job was last protected.
        unprotected: why the controller would not recover the job; "" if it would.
        without_ranks_s: for how long no runner has had a rank.
    """
    if ordered := next((member.stop for member in live if member.stop), None):
        return ordered
    if cancelled := next((member for member in live if member.signal in _CANCELS), None):
        name = signal.Signals(cancelled.signal).name
        return Stop(128 + cancelled.signal, f"the launcher on {cancelled.name} has received {name}")
    exits = [one for member in live for one in member.exits if not one.was_signalled]
    if sum(one.has_finished for one in exits) >= world_size:
        return Stop(0, "")
    if unstarted := next((one for one in exits if one.never_started and one.status), None):
        return Stop(unstarted.status, "a rank could not be started")
    if unrecovered := _why_unrecovered(live, gone, is_unprotected=bool(unprotected)):
        return unrecovered
    if any(member.busy for member in live):
        return None
    if exits:  # only spares are left, which the controller may not know of yet
        return Stop(status_of([one for member in live for one in member.exits]), "")
    return (
        Stop(EXIT_REQUEUE, "no node that is left has a rank") if without_ranks_s > WITHOUT_RANKS_S else None
    )


def _why_unrecovered(live: Sequence[Member], gone: Sequence[Member], *, is_unprotected: bool) -> Stop | None:
    """Return the order for a fault that no controller will see."""
    failures = [(m.failure, m.name) for m in live if m.failure and (is_unprotected or m.agent_problem)]
    if failures:
        (_, status), name = min(failures)
        return Stop(status, f"a rank on {name} has failed while the job was unprotected")
    if not is_unprotected:
        return None
    statuses = (one.status for member in live for one in member.exits if not one.was_signalled)
    if failed := next(filter(None, statuses), 0):
        return Stop(failed, "a rank has failed while the job was unprotected")
    if lost := next((member for member in gone if member.busy or member.signal), None):
        return Stop(EXIT_REQUEUE, f"{lost.name} was lost while the job was unprotected")
    return None


def why_never_protected(live: Sequence[Member], lost: Sequence[Member]) -> Stop | None:
    """Return the order for a job that has lost ranks before any controller had seen them all.

    Nobody can fence or replace ranks that were never seen, so only another start helps.
    """
    if any(member.has_roster for member in live):
        return None
    # A node may only have lost the job's folder, and then its ranks train on.
    is_stalled = any(member.failure for member in live) or not any(member.busy for member in live)
    had_ranks = next((member for member in lost if member.busy), None)
    if had_ranks is None or not is_stalled:
        return None
    return Stop(EXIT_REQUEUE, f"{had_ranks.name} was lost before the job's controller had seen it")


def is_ending(live: Sequence[Member]) -> bool:
    """Return whether the whole job ends, so that a node that has got a signal should stay to the end."""
    return all(member.signal or member.is_done for member in live)


def status_of(exits: Sequence[RunnerExit]) -> int:
    """Return the job's status. It is 0 only if a runner has seen the training end by itself."""
    statuses = [one.status for one in exits if not one.was_signalled]
    if failed := next((status for status in statuses if status not in (0, EXIT_REQUEUE)), 0):
        return failed
    has_succeeded = 0 in statuses or any(one.has_finished for one in exits)
    is_cut_short = EXIT_REQUEUE in statuses or any(one.status and not one.has_finished for one in exits)
    return 0 if has_succeeded and not is_cut_short else EXIT_REQUEUE
