"""Decide when a job that is smaller than it may be takes the nodes that have become free. Pure.

Nobody knows how long a job will still run. So it grows once staying small has cost as much as the restart
would: it then never loses more than twice of what the best choice would have.
"""

import itertools
import math
from collections.abc import Collection, Mapping, Sequence

import msgspec

#: No node is taken sooner after it has appeared.
SETTLE_S = 10.0
#: A node that the job has lost more than once waits this much longer for each further loss.
_FLAP_WAIT_S, _FLAP_FACTOR, _FLAP_WAIT_S_MAX = 300.0, 4, 6 * 3600.0


class FreeNode(msgspec.Struct, frozen=True, kw_only=True):
    """A node with room for ranks of the job."""

    ranks: int
    free_s: float  #: for how long it has been so without a break
    losses: int = 0  #: how often the job has lost it lately


def settle_s(losses: int) -> float:
    """Return how long a node must have been free before the job relies on it."""
    if losses < 2:
        return SETTLE_S
    return min(_FLAP_WAIT_S_MAX, _FLAP_WAIT_S * float(_FLAP_FACTOR ** min(losses - 2, 10)))


def payback_s(restart_s: float, ranks: int, larger: int) -> float:
    """Return in how long a job on `ranks` falls behind one on `larger` by the time of a restart."""
    return restart_s * larger / (larger - ranks)


def nodes_to_take(
    ranks: int,
    sizes: Sequence[int],
    free: Mapping[str, FreeNode],
    restart_s: float,
    left_s: float,
    *,
    warm_up_s: float = 0.0,
) -> Collection[str]:
    """Return the free nodes that the job may take now; none while it should stay as it is.

    Args:
        sizes: the numbers of ranks that it may have, largest first.
        restart_s: what growing costs.
        left_s: until its time limit.
        warm_up_s: how long a new node takes to import the script's libraries, while the job trains.
    """
    worthwhile = [size for size in sizes if size > ranks and payback_s(restart_s, ranks, size) < left_s]
    if time_to_wait_s(ranks, worthwhile, free, restart_s, warm_up_s) > 0:
        return ()
    return [name for name, node in free.items() if node.free_s >= settle_s(node.losses)]


def time_to_wait_s(
    ranks: int, sizes: Sequence[int], free: Mapping[str, FreeNode], restart_s: float, warm_up_s: float
) -> float:
    """Return in how long the job may grow, if these nodes stay free; infinity if they are too few.

    A node counts towards a size once it has settled, has warmed up, and has been free for the payback time.
    """
    times_s = [math.inf]
    for larger in (size for size in sizes if size > ranks):
        wait_s = max(payback_s(restart_s, ranks, larger), warm_up_s)
        ready = sorted(
            (max(wait_s, settle_s(node.losses)) - node.free_s, node.ranks) for node in free.values()
        )
        totals = itertools.accumulate(count for _, count in ready)
        times_s += [in_s for (in_s, _), total in zip(ready, totals, strict=True) if ranks + total >= larger]
    return max(0.0, min(times_s))
