"""Schedule node maintenance: first fit into rounds of equal length."""

import math
from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Mapping

import msgspec


class DueNode(msgspec.Struct, frozen=True, kw_only=True):
    """A node that is due for maintenance."""

    node: str
    rack: str = ""
    kind: Hashable = ""  #: spares take the ranks of nodes of their own kind
    ranks: int = 0
    spares: int = 0
    priority: int = 0  #: the highest priority among its jobs
    cost_per_gpu_h_saved: float = math.inf  #: of a deferred decision
    parks: bool = True  #: after maintenance it offers one spare for each process it had
    shrinks: bool = False  #: its jobs go on without it, and need no spare


def order(stop: DueNode) -> tuple[float, bool, int, str]:
    """Return the sort key of a node.

    First the largest saving for its cost; then nodes without ranks, so that a rank moves only once, onto a
    serviced node; then low-priority jobs, which try out the change before the others.
    """
    return stop.cost_per_gpu_h_saved, stop.ranks > 0, stop.priority, stop.node


def rounds(
    stops: Iterable[DueNode], spares: Mapping[Hashable, int], max_parallel: int, per_rack: int
) -> Iterator[tuple[DueNode, int | None]]:
    """Yield each node with its round (from 0), or None if spares are too few.

    `spares` counts all parked spares by kind.
    """
    pool = Counter(spares)
    used: Counter[tuple[Hashable, int]] = Counter()
    first: Counter[Hashable] = Counter()  # per limit, the earliest round that may have room
    for stop in sorted(stops, key=order):
        needs: list[tuple[Hashable, int, int]] = [
            ("all", 1, max_parallel),
            (("rack", stop.rack), 1, per_rack),
        ]
        taken = 0 if stop.shrinks else stop.ranks + stop.spares
        if stop.shrinks:  # one at a time, since a job may have to grow back first
            needs.append(("shrinking", 1, 1))
        if taken:
            if taken > pool[stop.kind]:
                yield stop, None
                continue
            needs.append((("spares", stop.kind), taken, pool[stop.kind]))
        at = max(first[limit, count] for limit, count, _ in needs)
        while any(used[limit, at] + count > capacity for limit, count, capacity in needs):
            at += 1
        for limit, count, capacity in needs:
            used[limit, at] += count
            while used[limit, first[limit, count]] + count > capacity:
                first[limit, count] += 1
        pool[stop.kind] -= 0 if stop.parks else taken
        yield stop, at
