"""Decide when a job is over, and with which exit status. No other module does.

Each rule reads one part of the view. `if_over` asks them in the order in which they overrule each other.
"""

import signal
from collections.abc import Mapping, Sequence
from dataclasses import replace

from gridagent.job import timeouts
from gridagent.job.decision import Decision, Verdict
from gridagent.job.evidence import rule
from gridagent.job.status import EXIT_KILLED, EXIT_LEFT, EXIT_REQUEUE, EXIT_STOPPED
from gridagent.job.view import (
    AllRanks,
    Cancel,
    Cause,
    JobView,
    Launcher,
    LostBatchNode,
    Nodes,
    OneRank,
    OwnNode,
    OwnRunner,
    Pod,
    RankEnd,
    SilentHost,
    State,
    Watched,
)
from gridagent.wire.heartbeats import Member, RunnerExit, Stop
from gridagent.wire.rulings import Action, Evidence, Ground

#: A person at the terminal sends these. SIGTERM may be for one node alone.
_CANCELS = (signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
_FAILED = 1
_ALL_FINISHED = "all ranks have finished"


def if_over(view: JobView, now_s: float) -> Decision | None:
    """Return how the asker ends; None while the job runs, or may run again."""
    if view.is_waiting_for_rank:
        return None
    end = _first_end(view, now_s)
    # Whatever its own status, such a rank is not done: a script's handler may exit with 0.
    if end and view.cancel and view.cancel.resumes and view.cancel.has_rank and end.status != EXIT_LEFT:
        return replace(end, status=EXIT_REQUEUE)
    return end


def _first_end(view: JobView, now_s: float) -> Decision | None:
    if view.nodes:
        return _of_nodes(view.nodes, view.ordered)
    if view.ordered:
        return _following(view.ordered)
    return (
        (view.cancel and _of_cancel(view.cancel))
        or (view.runner and _of_runner(view.runner))
        or (view.rank and _of_one_rank(view.rank, now_s))
        or (view.ranks and _of_all_ranks(view.ranks, now_s))
        or (view.pod and _of_pod(view.pod))
        or (view.own_node and _of_own_node(view.own_node))
        or (view.host and _of_silent_host(view.host))
        or (view.watched and _of_watched(view.watched))
        or _of_given_up(view.given_up_status, view.fault)
    )


def _end(status: int, why: str = "", *, is_certain: bool = True) -> Decision:
    return Decision(Verdict.END, status, why, is_certain=is_certain)


def _following(order: Stop) -> Decision:
    return Decision(Verdict.END, order.status, order.why, order.ruling, unheard=order.unheard)


def _end_if_proved(status: int, evidence: Evidence) -> Decision | None:
    ruling = rule(Action.END, evidence)
    return Decision(Verdict.END, status, evidence.text, ruling) if ruling.acts else None


def _end_for_exit(status: int, why: str) -> Decision | None:
    return _end_if_proved(status, Evidence(Ground.EXIT, why))


def _requeue_if_blocked(why: str, *, is_blocked: bool) -> Decision | None:
    """A heartbeat that stands still may only mean that the folder fails."""
    return _end_if_proved(EXIT_REQUEUE, Evidence(Ground.UNHEARD, why, is_blocked=is_blocked))


# ------------------------------------------------------------------------------------------------- any runner


def _of_cancel(cancel: Cancel) -> Decision | None:
    """Perhaps only this node is shutting down, and the job continues."""
    if cancel.is_in_grace_time:
        return None
    if cancel.rank_status is not None:
        return _end(cancel.rank_status, is_certain=False)
    return _end(-cancel.signal if cancel.is_unfinished else 0, is_certain=False)


# ------------------------------------------------------------------------------------- a runner with restarts


def _of_runner(runner: OwnRunner) -> Decision | None:
    state = runner.report.state
    if runner.is_borrowed and state == State.IDLE and not runner.has_process:
        is_done = runner.has_served or runner.in_state_s > timeouts.BORROWED_UNUSED_S
        return _end(0) if is_done else None
    if _has_job_finished(runner):
        return _end(0)
    if state in (State.FINISHED, State.CANCELLED):
        return None
    is_unknown = not (runner.has_roster or runner.has_agent)
    if runner.failure and is_unknown and runner.in_state_s >= timeouts.FIRST_CONTACT_S:
        return _end(runner.failure.status)
    waited_s = {State.IDLE: runner.alone_s, State.RUNNING: runner.suspended_s}.get(
        State(state), runner.in_state_s
    )
    if waited_s <= runner.hold_s:
        return None
    why = f"gridctl has not restarted the job within {runner.hold_s:g} s"
    return _end(_status_on_giving_up(runner), why, is_certain=False)


def _has_job_finished(runner: OwnRunner) -> bool:
    """Return whether a runner whose rank has finished, or that has none, need not wait for its peers."""
    states = {peer.report and peer.report.state for peer in runner.peers}
    are_done = states <= {State.FINISHED, State.IDLE}
    if runner.report.state == State.FINISHED:
        is_needed = runner.in_state_s < timeouts.FINISHED_LINGER_S or not are_done
        return not (runner.has_roster and is_needed and runner.alone_s < runner.hold_s)
    return runner.report.state == State.IDLE and are_done and State.FINISHED in states


def _status_on_giving_up(runner: OwnRunner) -> int:
    """The job may have gone on without this node. `gridctl launch` would take a kill for the script's end."""
    failure = runner.failure
    if failure and not (runner.launcher is Launcher.GRIDCTL and failure.is_from_outside):
        return failure.status
    return EXIT_LEFT if runner.launcher is Launcher.POD else EXIT_REQUEUE


# ------------------------------------------------------------------------------------- a job without restarts


def _of_one_rank(rank: OneRank, now_s: float) -> Decision | None:
    if rank.is_adopted and rank.others_status is not None:
        return _end(rank.others_status)
    if (end := rank.end) is None:
        return None
    if not rank.has_trained:  # so no other process knows this worker
        return _end(0 if end.status == EXIT_LEFT else end.status)
    if rank.is_quorum and end.status:
        return _of_replica(rank, end, now_s)
    if end.status in (0, EXIT_REQUEUE) and not rank.is_silent:
        return _end(end.status)
    due_s = end.heard_s
    is_awaited = end.status == EXIT_LEFT or end.is_recoverable
    if is_awaited and rank.others_status is None and not rank.are_others_dead:
        due_s = max(end.heard_s, rank.others_alive_s) + rank.hold_s
    if now_s < due_s + timeouts.NOTICE_DELAY_S:
        return None
    return _end(EXIT_REQUEUE if end.status == EXIT_LEFT else end.status)


def _of_replica(rank: OneRank, end: RankEnd, now_s: float) -> Decision | None:
    """However a replica has ended, its job fails only if the other replicas do."""
    if rank.others_status == 0:
        return _end(0)
    hold_s = 0.0 if rank.others_status or rank.are_others_dead else rank.hold_s
    due_s = max(end.heard_s, rank.others_alive_s) + hold_s + timeouts.NOTICE_DELAY_S
    return None if now_s < due_s else _end(end.status)


def _of_all_ranks(ranks: AllRanks, now_s: float) -> Decision | None:
    if ranks.hears_only_last_exit:
        return _of_last_exit(ranks, now_s)
    have_all_ended = len(ranks.ends) == ranks.world_size
    is_over = have_all_ended or now_s - ranks.alive_s > timeouts.RANKS_SILENT_S
    finished = sum(not end.status for end in ranks.ends.values())
    if ranks.is_quorum and is_over and 2 * finished > ranks.world_size:
        return _end(0, "a quorum of the replicas has finished")
    if have_all_ended:
        return _first_failure(ranks.ends) or _end(0, _ALL_FINISHED)
    lost_s = _lost_since_s(ranks)
    if now_s < lost_s + ranks.delay_s:
        return None
    # A pod that is cut off sees the same, and must not fail a Job that trains on without it.
    is_proved = any(end.status and not end.is_recoverable for end in ranks.ends.values())
    in_touch = 1 + sum(answered_s > lost_s for answered_s in ranks.answered_s)
    if is_proved or 2 * in_touch > 1 + len(ranks.answered_s):
        return _first_failure(ranks.ends) or _end(EXIT_REQUEUE, "no pod has a rank any more")
    if now_s - lost_s > timeouts.RANKS_SILENT_S:
        why = "most pods do not answer, so it is unknown whether training goes on"
        return _end(EXIT_LEFT, why, is_certain=False)
    return None


def _lost_since_s(ranks: AllRanks) -> float:
    """Return from when the training seems lost, unless news comes."""
    moments_s = [ranks.alive_s + ranks.silent_s]
    for end in ranks.ends.values():
        has_given_up = end.status == EXIT_REQUEUE and not ranks.is_quorum
        if has_given_up or (end.status and not end.is_recoverable):
            moments_s.append(end.heard_s)
    return min(moments_s)


def _of_last_exit(ranks: AllRanks, now_s: float) -> Decision | None:
    if final := next((end for end in ranks.ends.values() if not end.is_recoverable), None):
        return _end(final.status)
    if any(now_s - end.heard_s > ranks.delay_s for end in ranks.ends.values()):
        return _first_failure(ranks.ends, is_certain=False)
    if now_s - ranks.alive_s > ranks.silent_s:  # the script may have failed, so this is no reason to requeue
        return _end(ranks.own_failure or _FAILED, "no more heartbeats: training has ended", is_certain=False)
    return None


def _first_failure(ends: Mapping[int, RankEnd], *, is_certain: bool = True) -> Decision | None:
    """Prefer to name a rank that has failed by itself over one that has given up waiting for it."""
    failed = [(end.status == EXIT_REQUEUE, rank) for rank, end in ends.items() if end.status]
    if not failed:
        return None
    rank = min(failed)[1]
    status = ends[rank].status
    return _end(status, f"rank {rank} exited with status {status}", is_certain=is_certain)


def _of_pod(pod: Pod) -> Decision | None:
    if pod.has_runners:
        return None
    if pod.signal:
        return _end(EXIT_LEFT, f"it received {signal.Signals(pod.signal).name}", is_certain=False)
    if pod.runner_statuses is None:
        return None
    status = next(filter(None, pod.runner_statuses), 0)
    return _end(status, "the job has failed" if status else _ALL_FINISHED, is_certain=status != EXIT_LEFT)


# ----------------------------------------------------------------------------- the leader of `gridctl launch`


def _of_nodes(nodes: Nodes, ordered: Stop | None) -> Decision | None:
    """What becomes of a rank that fails is the controller's decision. These rules cover what it cannot do."""
    live = nodes.live
    are_done = bool(live) and all(member.is_done for member in live)
    if ordered and not are_done:
        return _following(ordered)
    end = _following(ordered) if ordered else _of_heartbeats(nodes)
    # Also after a preemption, whose requeue would undo the person's stop.
    if nodes.stop_request and not (end and end.status == 0):
        return _end(EXIT_STOPPED, nodes.stop_request)
    return (
        end
        or _if_host_leaves(nodes)
        or _if_too_few_stay(nodes)
        or _if_lost_unseen(nodes)
        or (nodes.batch_node and _if_batch_node_is_lost(nodes.batch_node, live))
        or (_end(_status_of(_exits_of(live))) if are_done else None)
    )


def _of_heartbeats(nodes: Nodes) -> Decision | None:
    live = nodes.live
    if order := next((m.stop for m in live if m.stop and all(binds(m.stop, one) for one in live)), None):
        return _following(order)
    if cancelled := next((member for member in live if member.signal in _CANCELS), None):
        name = signal.Signals(cancelled.signal).name
        return _end(128 + cancelled.signal, f"the launcher on {cancelled.name} has received {name}")
    exits = [one for one in _exits_of(live) if not one.was_signalled]
    if sum(one.has_finished for one in exits) >= nodes.world_size:
        return _end(0)
    if advice := advice_of(exits):
        return _end_for_exit(EXIT_REQUEUE, advice)
    if unstarted := next((one for one in exits if one.never_started and one.status), None):
        return _end_for_exit(unstarted.status, "a rank could not be started")
    if unrecovered := _if_lost_unprotected(nodes) or _if_failed_unprotected(nodes):
        return unrecovered
    if any(member.busy for member in live):
        return None
    if exits:  # only spares are left, which the controller may not know of yet
        return _of_spares(live)
    is_overdue = nodes.without_ranks_s > timeouts.WITHOUT_RANKS_S
    return _requeue_if_blocked("no node that is left has a rank", is_blocked=is_overdue)


def _exits_of(members: Sequence[Member]) -> list[RunnerExit]:
    return [one for member in members for one in member.exits]


def advice_of(exits: Sequence[RunnerExit]) -> str:
    """Return why the job has ended and what to do, if only a person can make it go on; else ""."""
    return next((one.advice for one in exits if one.advice), "")


def _status_of(exits: Sequence[RunnerExit]) -> int:
    """Return the job's status. It is 0 only if a runner has seen the training end by itself."""
    statuses = [one.status for one in exits if not one.was_signalled]
    if failed := next((status for status in statuses if status not in (0, EXIT_REQUEUE)), 0):
        return failed
    has_succeeded = 0 in statuses or any(one.has_finished for one in exits)
    is_cut_short = EXIT_REQUEUE in statuses or any(one.status and not one.has_finished for one in exits)
    return 0 if has_succeeded and not is_cut_short else EXIT_REQUEUE


def _of_spares(live: Sequence[Member]) -> Decision:
    status = _status_of(_exits_of(live))
    attempt = max(member.attempt for member in live)
    if not status and (killed := next((one for one in live if one.cut_short_attempt == attempt), None)):
        return _end(EXIT_REQUEUE, f"a rank on {killed.name} was killed while the others were finishing")
    return _end(status)


def _if_lost_unprotected(nodes: Nodes) -> Decision | None:
    is_blocked = any(one.busy and one.is_blocked for one in nodes.live)
    for member in () if nodes.is_protected else nodes.unreplaced:
        why = f"{member.name} was lost while the job was unprotected"
        if member.has_left and any(one.status for one in member.exits):  # those of spares are 0
            return _end_for_exit(EXIT_REQUEUE, why)
        if member.busy and (end := _requeue_if_blocked(why, is_blocked=is_blocked)):
            return end
    return None


def _if_failed_unprotected(nodes: Nodes) -> Decision | None:
    """Ranks also fail over the loss of another node's, which is not the script's failure."""
    if nodes.may_lack_node or any(member.signal for member in nodes.live):
        return None
    status, rank = _unprotected_failure(_without_left_behind(nodes), is_protected=nodes.is_protected)
    if not status:
        return None
    if status == EXIT_KILLED:
        return _end_for_exit(EXIT_REQUEUE, f"{rank} was killed while the job was unprotected")
    kept = sum(one.status not in (EXIT_REQUEUE, EXIT_LEFT) for one in _exits_of(nodes.live))
    has_lost_rank = sum(member.busy for member in nodes.live) + kept < nodes.world_size
    why = f"{rank} has failed while the job was unprotected"
    return _end_for_exit(EXIT_REQUEUE if has_lost_rank else status, why)


def _unprotected_failure(live: Sequence[Member], *, is_protected: bool) -> tuple[int, str]:
    """Return the status of the first failure that no controller will see, or 0; and whose it is."""
    failures = [(m.failure, m.name) for m in live if m.failure and (m.agent_problem or not is_protected)]
    if failures:
        (_, status), name = min(failures)
        return status, f"a rank on {name}"
    statuses = (one.status for one in _exits_of(live) if not (one.was_signalled or is_protected))
    return next(filter(None, statuses), 0), "a rank"


def _without_left_behind(nodes: Nodes) -> Sequence[Member]:
    """A node that was cut off may still hold the failure for which the job has been restarted without it.

    A spare that has taken a rank live names no attempt either, but the others then lack that rank.
    """
    attempt = max((member.attempt for member in nodes.live), default=0)
    newest = [member for member in nodes.live if member.attempt == attempt]
    return newest if sum(member.busy for member in newest) >= nodes.world_size else nodes.live


def _if_host_leaves(nodes: Nodes) -> Decision | None:
    """The job cannot outlive the node that keeps its folder, so the others save and end with it."""
    is_told = any(member.signal and member.name == nodes.host for member in nodes.live)
    if not is_told or is_ending(nodes.live):
        return None
    return _end(EXIT_REQUEUE, f"{nodes.host}, which keeps its folder, was told to end")


def _if_too_few_stay(nodes: Nodes) -> Decision | None:
    """The job saves while all ranks are still there."""
    leaving = [member.name for member in nodes.live if member.name in nodes.told_alone and member.busy]
    if not leaving or sum(not member.signal for member in nodes.live) >= nodes.nodes_min:
        return None
    return _end(EXIT_REQUEUE, f"{leaving[0]} was told to end, and no spare can take its ranks")


def _if_lost_unseen(nodes: Nodes) -> Decision | None:
    """Nobody can fence or replace ranks that no controller has ever seen, so only another start helps."""
    lost = [member for member, silent_s in nodes.lost if member.busy and silent_s > timeouts.FIRST_ROSTER_S]
    if not lost or any(member.has_roster for member in nodes.live):
        return None
    name = max(lost, key=lambda member: member.attempt).name
    why = f"{name} was lost before the job's controller had seen it"
    return _requeue_if_blocked(why, is_blocked=_is_blocked(nodes.live))


def _if_batch_node_is_lost(node: LostBatchNode, live: Sequence[Member]) -> Decision | None:
    if node.silent_s < timeouts.BATCH_NODE_LOST_S or node.has_finished or node.is_heard:
        return None
    if node.silent_s < timeouts.BATCH_NODE_RECOVERY_S and (node.may_yet_save or not node.has_controller):
        return None
    why = f"{node.name} is lost, which ran the batch script"
    return _requeue_if_blocked(why, is_blocked=_is_blocked(live) or not node.may_train)


def _is_blocked(live: Sequence[Member]) -> bool:
    """Return whether a rank is known not to train, or none is left."""
    with_ranks = [member for member in live if member.busy]
    return not with_ranks or any(member.is_blocked for member in with_ranks)


def is_ending(heard: Sequence[Member]) -> bool:
    """Return whether the whole job ends, so that a node that has got a signal should stay to the end.

    `heard` are the members whose heartbeats are fresh. Any other may have the signal too.
    """
    return all(member.signal or member.is_done for member in heard)


# ------------------------------------------------------------------------------ any node of `gridctl launch`


def binds(order: Stop, own: Member) -> bool:
    """Return whether a node follows its leader's order now.

    A leader that did not hear the node may have taken it for lost, although its ranks train on.
    """
    is_for_silence = order.ruling is not None and order.ruling.evidence.ground is Ground.UNHEARD
    return own.is_blocked or not (is_for_silence and own.name in order.unheard)


def accepts(status: int, own: Member, *, is_stopping: bool) -> bool:
    """Return whether the status that a leader has announced holds on a node that it may not have heard."""
    return status == 0 or is_stopping or own.is_blocked or bool(own.signal)


def _of_own_node(node: OwnNode) -> Decision | None:
    own = node.member
    if node.is_superseded:
        return _end(EXIT_LEFT, f"the job has started again without {own.name}")
    if node.lost_host:
        has_finished = bool(own.exits) and all(one.has_finished for one in own.exits)
        return _end(0 if has_finished else node.lost_host.status, node.lost_host.why)
    if own.signal and node.is_told_alone:
        return _end(EXIT_LEFT, f"{own.name} was told to end, and leaves the job")
    if node.leaderless_s > timeouts.LEADERLESS_S:
        why = f"no leader can be heard in {node.folder}, so this is the status of {own.name} alone"
        return _end(own.stop.status if own.stop else _status_of(own.exits), why)
    return None


def _of_silent_host(host: SilentHost) -> Decision | None:
    """Without its folder, a job that is blocked must start again."""
    patience_s = timeouts.NODE_LOST_S if host.has_ranks else timeouts.HOST_LOST_FOR_SPARE_S
    if host.silent_s < (timeouts.NO_HOST_S if host.has_bucket else patience_s):
        return None
    why = f"it has lost {host.name or 'the node'}, which kept its folder"
    return _requeue_if_blocked(why, is_blocked=host.is_blocked)


# ----------------------------------------------------------------------------------------------- a controller


def _of_watched(job: Watched) -> Decision | None:
    if job.has_finished:
        return _end(0, _ALL_FINISHED)
    if job.is_cancelled and not job.may_yet_save:
        return _end(status_for(Cause.CANCELLED), "its launcher or scheduler has ended the job")
    return None


def _of_given_up(status: int, fault: Evidence | None) -> Decision | None:
    """Such a job may yet disprove what it was given up for."""
    if not (status and fault):
        return None
    return _end_if_proved(status, fault) or Decision(Verdict.GO_ON, ruling=rule(Action.END, fault))


def status_for(cause: Cause, script_status: int = 0) -> int:
    """Return the status of a job that is given up. Unless its script is at fault, it can be continued."""
    if cause is Cause.SCRIPT:
        return script_status or _FAILED
    return EXIT_STOPPED if cause is Cause.CANCELLED else EXIT_REQUEUE
