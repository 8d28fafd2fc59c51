"""Gather the evidence that a job has lost a node, for `gridagent.job.evidence`. Pure.

A node that cannot be heard is lost only once the job is blocked. Until then it is merely unprotected.
"""

from collections.abc import Iterator, Sequence

from gridagent.job.evidence import blocked_after_s, rule
from gridagent.job.timeouts import FENCE_S
from gridagent.wire.rulings import Action, Evidence, Ground
from gridctl.detect.job.observation import JobObservation
from gridctl.model.fleet import GIVEN_UP, Node, Rank
from gridctl.model.recovery.ladder import Fault
from gridctl.model.recovery.launches import Runner

#: A stalled job waits this long for a silent node, whose agent may be restarting.
SILENT_S = 6.0
#: By now a node that its peers miss has suspended its blocked ranks, so waiting for a link gains little.
MISSED_S = FENCE_S + 5.0


def lost(observed: JobObservation) -> Iterator[Fault]:
    """Yield a fault for each lost node."""
    missed = _missed(observed)
    silent = {r.node.name for r in observed.holders.values() if not r.node.reachable}
    silent |= {
        rank.node for rank in observed.ranks if rank.state == "unknown" and not _is_replaced(observed, rank)
    }
    if has_unknown_rank(observed):  # its node has never answered this controller, or has rebooted
        silent |= missed.keys() - observed.lost_without_ranks or missed.keys()
    silent = set(filter(observed.needs, silent & observed.nodes.keys()))
    for name in sorted(silent):
        node = observed.nodes[name]
        since_unix_s = missed.get(name) or node.seen_unix_s
        silent_s = observed.now_unix_s - since_unix_s
        if name in missed:
            is_gone = silent_s > MISSED_S or name in observed.down
        else:
            is_gone = name in observed.down and not _is_heard_by_runner(observed, name)
        is_blocked = observed.is_stalled or (is_gone and _is_blocked(observed, name))
        text = f"{name} {'has lost its ranks' if node.reachable else 'does not answer'}"
        evidence = Evidence(Ground.UNHEARD, text, is_blocked=is_blocked)
        if silent_s > SILENT_S and rule(Action.RESTART, evidence).acts:
            # A job may train on for long after a node has fallen silent.
            blocked_unix_s = max(since_unix_s, observed.stepped_unix_s)
            # Nodes that fail together pass the limit a poll apart, and only the first fault is journaled.
            yield _fault(observed, evidence, blocked_unix_s, name, sorted(silent - {name}))


def lost_without_trace(observed: JobObservation) -> Iterator[Fault]:
    """Find ranks that nobody misses, because the last controller took their ended runners off the rosters.

    That happens when the node that runs the controller is shut down.
    """
    launch = observed.launch
    unseen = sorted(filter(observed.needs, observed.lost_unseen))
    if not (launch and unseen and has_unknown_rank(observed)):
        return
    known = {runner.of.id for runner in launch.runners}
    if all(peer.runner in known for runner in launch.answering for peer in runner.of.peers):
        name, *others = unseen
        since_unix_s = min(observed.stepped_unix_s or observed.now_unix_s, observed.watched_unix_s)
        is_blocked = observed.is_stalled or _is_blocked(observed, name)
        evidence = Evidence(Ground.UNHEARD, f"{name} does not answer", is_blocked=is_blocked)
        if rule(Action.RESTART, evidence).acts:
            yield _fault(observed, evidence, since_unix_s, name, others)


def heard_nodes(nodes: Sequence[Node]) -> set[str]:
    """Return the nodes whose agents answer or were not asked yet, or whose runners answer another runner."""
    reachable = [node for node in nodes if node.reachable]
    runners = [one for node in reachable if node.status for one in node.status.runners if one.connected]
    asked = {peer.node for runner in runners for peer in runner.peers if peer.node not in runner.missing}
    return asked | {node.name for node in nodes if node.reachable or not node.polled}


def _started_unix_s(observed: JobObservation) -> float:
    """Return since when the ranks in sight have run. A node may have been silent for long before."""
    holders = (runner for runner in observed.holders.values() if runner.answers)
    return min((runner.local(runner.of.started_unix_s) for runner in holders), default=0.0)


def _is_replaced(observed: JobObservation, rank: Rank) -> bool:
    """A silent session seems the newest if its successor is silent too, or had no step left to make."""
    if (holder := observed.holders.get(rank.rank)) is None:
        return _is_outdated(observed, rank)
    return holder.local(holder.of.started_unix_s) > observed.nodes[rank.node].seen_unix_s > 0


def _is_outdated(observed: JobObservation, rank: Rank) -> bool:
    """Return whether it is the last word of a lost node that had no rank of the newest attempt."""
    return rank.state == "unknown" and rank.node in observed.lost_without_ranks


def _fault(
    observed: JobObservation, evidence: Evidence, since_unix_s: float, node: str, others: list[str]
) -> Fault:
    return Fault(
        kind="lost",
        text=evidence.text,
        since_unix_s=max(since_unix_s, _started_unix_s(observed)),
        node=node,
        also_lost=others,
        evidence=evidence,
    )


def _missed(observed: JobObservation) -> dict[str, float]:
    """Return since when each node has not answered the job's runners."""
    missed: dict[str, float] = {}
    for runner in observed.launch.answering if observed.launch else ():
        for name, since_unix_s in runner.of.missing.items():
            missed[name] = max(missed.get(name, 0.0), runner.local(since_unix_s))
    return missed


def _is_heard_by_runner(observed: JobObservation, name: str) -> bool:
    """Return whether a runner that does not miss the node is one of those that ask it."""
    runners = observed.launch.answering if observed.launch else ()
    return any(peer.node == name for runner in runners for peer in runner.of.peers)


def has_unknown_rank(observed: JobObservation) -> bool:
    """Return whether no node is known to have, or to have had, one of the job's ranks."""
    absent = observed.job.absent if observed.job else ()
    # A dead session may be that of an earlier attempt, whose rank has since run elsewhere.
    current = (rank for rank in observed.ranks if not _is_outdated(observed, rank))
    alive = (rank.rank for rank in current if rank.state not in GIVEN_UP)
    known = {*observed.holders, *alive, *absent}
    seen = {runner.node.name for runner in observed.holders.values()}
    finished = (ranks for node, ranks in observed.finished_nodes.items() if node not in seen)
    count = len(known) + (0 if observed.is_stalled else sum(finished))
    return observed.launch is not None and count < observed.launch.world_size


def _has_just_paused(runner: Runner) -> bool:
    """Return whether the job's folder has shown the runner that all ranks are there, and one only pauses."""
    paused_unix_s = runner.local(runner.of.activity.paused_unix_s)
    return runner.is_running and runner.node.seen_unix_s - paused_unix_s < MISSED_S


def _is_blocked(observed: JobObservation, silent: str) -> bool:
    """Return whether the ranks that can be seen have ceased to get on.

    If none can be seen, that is assumed unless a launcher shows that a silent node with ranks lives.
    It may then be this controller that is cut off.
    """
    nodes = observed.nodes
    if any(map(_has_just_paused, observed.holders.values())):
        return False
    #: For each rank that is seen: for how long it has not got on, and the length of its steps.
    seen = [
        (runner.node.seen_unix_s - runner.together_unix_s, runner.of.activity.rhythm_s)
        for runner in observed.holders.values()
        if runner.is_running
    ]
    seen += [
        (nodes[rank.node].seen_unix_s + nodes[rank.node].skew_s - rank.t_step_unix_s, rank.step_s_median)
        for rank in observed.ranks
        if rank.state == "training"
    ]
    if not seen:
        unheard = {runner.node.name for runner in observed.holders.values() if not runner.node.reachable}
        # A node that is lost leaves folder and network at once. One without a folder may miss a few polls.
        is_brief = bool(observed.beating) and observed.now_unix_s - nodes[silent].seen_unix_s < MISSED_S
        return not is_brief and {silent, *unheard}.isdisjoint(observed.beating)
    return all(apart_s - observed.halted_s(apart_s) > blocked_after_s(step_s) for apart_s, step_s in seen)
