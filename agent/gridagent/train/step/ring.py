"""The ring of ranks: each keeps the start-up recording of its peer, for the spare that may replace that."""

import os
from dataclasses import dataclass

from gridagent.common.local.environment import ranks_per_node
from gridagent.train.rank.runtime import Runtime


@dataclass(frozen=True, slots=True)
class Neighbours:
    """A rank's neighbours in the ring. Both are the rank itself if it is alone."""

    buddy: int  #: the rank that keeps this rank's recording
    peer: int  #: the rank whose recording this rank keeps
    buddy_index: int  #: the buddy's index in the process group of the ranks that are present
    peer_index: int


def ring_of(runtime: Runtime) -> Neighbours:
    """Return this rank's neighbours. They are on other nodes, if the nodes are filled in order."""
    on_node = ranks_per_node(os.environ, runtime.world_size)
    offset = on_node if 0 < on_node < runtime.world_size else 1
    return neighbours(runtime.rank, runtime.world_size, offset, tuple(runtime.absent))


def neighbours(rank: int, world_size: int, offset: int, absent: tuple[int, ...]) -> Neighbours:
    """Return a rank's neighbours in the ring of the ranks that are not `absent`."""
    present = [other for other in range(world_size) if other == rank or other not in absent]
    if absent:  # a longer way round would lead back to the rank's own node
        offset = min(offset, len(present) // 2)
    buddy, peer = ((present.index(rank) + step) % len(present) for step in (offset, -offset))
    return Neighbours(present[buddy], present[peer], buddy, peer)
