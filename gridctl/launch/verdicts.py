"""Decide from the launchers' heartbeats when a job is over, and with which status. Pure.

What becomes of a rank that fails is the controller's decision. These rules cover what it cannot see or do.
A heartbeat that stands still may only mean that the folder fails, so it ends no job that is not blocked.
"""

import signal
from collections.abc import Sequence

from msgspec.structs import replace

from gridagent.wire.exits import EXIT_LEFT, EXIT_REQUEUE
from gridagent.wire.rulings import Action, Evidence, Ground, rule
from gridctl.launch.records import Member, RunnerExit, Stop

#: By then the ladder has restarted the job on the nodes that are left, or cannot.
WITHOUT_RANKS_S = 180.0
#: A person at the terminal sends these. SIGTERM may be for one node alone.
_CANCELS = (signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
_GIVEN_UP = (EXIT_REQUEUE, EXIT_LEFT)
_KILLED = 128 + signal.SIGKILL


def stop_for(status: int, ground: Ground, why: str, *, is_blocked: bool = False) -> Stop | None:
    """Return the order to end all ranks, if the evidence suffices."""
    ruling = rule(Action.END, Evidence(ground, why, is_blocked=is_blocked))
    return Stop(status, why, ruling) if ruling.acts else None


def why_stop(
    live: Sequence[Member],
    gone: Sequence[Member],
    *,
    world_size: int,
    unprotected: str,
    without_ranks_s: float,
    may_lack_node: bool = False,
) -> Stop | None:
    """Return the order to end all ranks, if one is due.

    Args:
        gone: the members that were lost, or have left, since the job was last protected.
        unprotected: why the controller would not recover the job; "" if it would.
        without_ranks_s: for how long no runner has had a rank.
        may_lack_node: some node has not been heard since a rank has failed, so its loss may be the cause.
    """
    if ordered := next((m.stop for m in live if m.stop and all(binds(m.stop, one) for one in live)), None):
        return ordered
    if cancelled := next((member for member in live if member.signal in _CANCELS), None):
        name = signal.Signals(cancelled.signal).name
        return Stop(128 + cancelled.signal, f"the launcher on {cancelled.name} has received {name}")
    exits = [one for member in live for one in member.exits if not one.was_signalled]
    if sum(one.has_finished for one in exits) >= world_size:
        return Stop(0, "")
    if advice := advice_of(exits):
        return stop_for(EXIT_REQUEUE, Ground.EXIT, advice)
    if unstarted := next((one for one in exits if one.never_started and one.status), None):
        return stop_for(unstarted.status, Ground.EXIT, "a rank could not be started")
    if unrecovered := _why_unrecovered(live, gone, world_size, unprotected, may_lack_node=may_lack_node):
        return unrecovered
    if any(member.busy for member in live):
        return None
    if exits:  # only spares are left, which the controller may not know of yet
        return _stop_of_spares(live)
    is_overdue = without_ranks_s > WITHOUT_RANKS_S
    return stop_for(EXIT_REQUEUE, Ground.UNHEARD, "no node that is left has a rank", is_blocked=is_overdue)


def advice_of(exits: Sequence[RunnerExit]) -> str:
    """Return why the job has ended and what to do, if only a person can make it go on; else ""."""
    return next((one.advice for one in exits if one.advice), "")


def _stop_of_spares(live: Sequence[Member]) -> Stop:
    status = status_of([one for member in live for one in member.exits])
    attempt = max(member.attempt for member in live)
    if not status and (killed := next((one for one in live if one.cut_short_attempt == attempt), None)):
        return Stop(EXIT_REQUEUE, f"a rank on {killed.name} was killed while the others were finishing")
    return Stop(status, "")


def _why_unrecovered(
    live: Sequence[Member], gone: Sequence[Member], world_size: int, unprotected: str, *, may_lack_node: bool
) -> Stop | None:
    """Return the order for a fault that no controller will see."""
    if unprotected and (lost := _why_lost(live, gone)):
        return lost
    failed = None if may_lack_node else _why_failed(live, world_size, is_unprotected=bool(unprotected))
    return failed and _requeued_if_rank_is_lost(failed, live, world_size)


def _why_lost(live: Sequence[Member], gone: Sequence[Member]) -> Stop | None:
    for member in gone:
        why = f"{member.name} was lost while the job was unprotected"
        if member.has_left and any(one.status for one in member.exits):  # those of spares are 0
            return stop_for(EXIT_REQUEUE, Ground.EXIT, why)
        is_blocked = any(one.busy and one.is_blocked for one in live)
        if member.busy and (stop := stop_for(EXIT_REQUEUE, Ground.UNHEARD, why, is_blocked=is_blocked)):
            return stop
    return None


def _without_left_behind(live: Sequence[Member], world_size: int) -> Sequence[Member]:
    """A node that was cut off may still hold the failure for which the job has been restarted without it.

    A spare that has taken a rank live names no attempt either, but the others then lack that rank.
    """
    attempt = max((member.attempt for member in live), default=0)
    newest = [member for member in live if member.attempt == attempt]
    return newest if sum(member.busy for member in newest) >= world_size else live


def _why_failed(live: Sequence[Member], world_size: int, *, is_unprotected: bool) -> Stop | None:
    if any(member.signal for member in live):  # the others' ranks fail over the loss of its own
        return None
    live = _without_left_behind(live, world_size)
    failures = [(m.failure, m.name) for m in live if m.failure and (is_unprotected or m.agent_problem)]
    if failures:
        (_, status), name = min(failures)
        return _stop_unprotected(status, f"a rank on {name}")
    statuses = (one.status for member in live for one in member.exits if not one.was_signalled)
    if is_unprotected and (failed := next(filter(None, statuses), 0)):
        return _stop_unprotected(failed, "a rank")
    return None


def _stop_unprotected(status: int, rank: str) -> Stop | None:
    """A kill is not the script's failure, so its job can be continued."""
    if status == _KILLED:
        return stop_for(EXIT_REQUEUE, Ground.EXIT, f"{rank} was killed while the job was unprotected")
    return stop_for(status, Ground.EXIT, f"{rank} has failed while the job was unprotected")


def _requeued_if_rank_is_lost(stop: Stop, live: Sequence[Member], world_size: int) -> Stop:
    """Ranks fail over a node that is lost, or that was cut off and has given its own ranks up."""
    statuses = [one.status for member in live for one in member.exits]
    ranks = sum(member.busy for member in live) + sum(status not in _GIVEN_UP for status in statuses)
    return replace(stop, status=EXIT_REQUEUE) if ranks < world_size else stop


def why_notice_stops(live: Sequence[Member], told_alone: Sequence[str], nodes_min: int) -> Stop | None:
    """Return the order to save while all ranks are still there, if too few nodes would be left for them."""
    leaving = [member.name for member in live if member.name in told_alone and member.busy]
    if not leaving or sum(not member.signal for member in live) >= nodes_min:
        return None
    return Stop(EXIT_REQUEUE, f"{leaving[0]} was told to end, and no spare can take its ranks")


def why_never_protected(live: Sequence[Member], lost: Sequence[Member]) -> Stop | None:
    """Return the order for a job that has lost ranks before any controller had seen them all.

    Nobody can fence or replace ranks that were never seen, so only another start helps.
    """
    had_ranks = max(
        (member for member in lost if member.busy), key=lambda member: member.attempt, default=None
    )
    if had_ranks is None or any(member.has_roster for member in live):
        return None
    why = f"{had_ranks.name} was lost before the job's controller had seen it"
    return stop_for(EXIT_REQUEUE, Ground.UNHEARD, why, is_blocked=is_blocked(live))


def is_blocked(live: Sequence[Member]) -> bool:
    """Return whether a rank is known not to train, or none is left."""
    with_ranks = [member for member in live if member.busy]
    return not with_ranks or any(member.is_blocked for member in with_ranks)


def binds(stop: Stop, own: Member) -> bool:
    """Return whether a node follows an order now.

    A leader that did not hear the node may have taken it for lost, although its ranks train on.
    """
    if (
        stop.ruling is None
        or stop.ruling.evidence.ground is not Ground.UNHEARD
        or own.name not in stop.unheard
    ):
        return True
    return stop_for(stop.status, Ground.UNHEARD, stop.why, is_blocked=own.is_blocked) is not None


def is_ending(heard: Sequence[Member]) -> bool:
    """Return whether the whole job ends, so that a node that has got a signal should stay to the end.

    `heard` are the members whose heartbeats are fresh. Any other may have the signal too.
    """
    return all(member.signal or member.is_done for member in heard)


def status_of(exits: Sequence[RunnerExit]) -> int:
    """Return the job's status. It is 0 only if a runner has seen the training end by itself."""
    statuses = [one.status for one in exits if not one.was_signalled]
    if failed := next((status for status in statuses if status not in (0, EXIT_REQUEUE)), 0):
        return failed
    has_succeeded = 0 in statuses or any(one.has_finished for one in exits)
    is_cut_short = EXIT_REQUEUE in statuses or any(one.status and not one.has_finished for one in exits)
    return 0 if has_succeeded and not is_cut_short else EXIT_REQUEUE
