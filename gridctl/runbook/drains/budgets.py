"""Choose the pods that must not be evicted."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping

from gridctl.model.cluster.drains import Budget
from gridctl.model.cluster.kubernetes import KubePod
from gridctl.model.fleet import ACTIVE_STATES, Node
from gridctl.runbook.drains.course import has_reported

_TAKING = ("specialising", "warm", "taken")


def covers(budgets: Mapping[str, Budget], pod: KubePod) -> bool:
    """`budgets` are by the UID of their Job."""
    budget = budgets.get(pod.owner.uid) if pod.owner else None
    return budget is not None and pod.live and pod.index in budget.indexes


def wanted_budgets(
    pods: Iterable[KubePod],
    nodes: Mapping[str, Node],
    present: Mapping[str, Budget],
    sessions: Collection[str],
    released: Collection[str],
) -> dict[str, Budget]:
    """Return the budgets that should exist. A pod whose agent is silent or restarting keeps its guard.

    Args:
        sessions: processes that a swap needs, whatever their state.
        released: nodes whose pods are let go, whatever they hold.
    """
    needed = {uid for node in nodes.values() for uid in _needed_pods(node, sessions)}
    unsure = {name for name, node in nodes.items() if not has_reported(node)}
    indexes: dict[tuple[str, str, str], set[int]] = defaultdict(set)
    for pod in pods:
        if pod.owner is None or pod.index is None or not pod.live or pod.deleting or pod.node in released:
            continue
        if pod.uid in needed or (pod.node in unsure and covers(present, pod)):
            indexes[pod.namespace, pod.owner.name, pod.owner.uid].add(pod.index)
    return {
        uid: Budget(namespace=namespace, job=job, job_uid=uid, indexes=frozenset(found))
        for (namespace, job, uid), found in indexes.items()
    }


def _needed_pods(node: Node, sessions: Collection[str]) -> Iterator[str]:
    if node.status is None:
        return
    for rank in node.status.ranks:
        if rank.seat.pod and (rank.session in sessions or (rank.connected and rank.state in ACTIVE_STATES)):
            yield rank.seat.pod.uid
    for spare in node.status.spares:
        standby = spare.following and spare.following.standby  # the job outlives its eviction
        taking = spare.connected and spare.state in _TAKING and not standby
        if spare.seat.pod and (taking or spare.session in sessions):
            yield spare.seat.pod.uid
