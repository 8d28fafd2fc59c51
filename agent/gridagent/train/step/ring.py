"""Which rank keeps whose buddy state."""

import functools
import os
from dataclasses import dataclass

from gridagent.common.local.environment import ranks_per_node


@dataclass(frozen=True, slots=True)
class Neighbours:
    """A rank's neighbours in the ring. Both are the rank itself if it is alone."""

    buddy: int  #: the rank that keeps this rank's state
    peer: int  #: the rank whose state this rank keeps
    buddy_index: int  #: the buddy's index in the process group of the ranks that are present
    peer_index: int


def shift(world_size: int) -> int:
    """Return the offset from a rank to its buddy, which is on another node if nodes are filled in order."""
    on_node = ranks_per_node(os.environ, world_size)
    return on_node if 0 < on_node < world_size else 1


@functools.lru_cache(maxsize=1)
def neighbours(rank: int, world_size: int, offset: int, absent: tuple[int, ...]) -> Neighbours:
    """Return a rank's neighbours in the ring of the ranks that are not `absent`."""
    present = sorted(set(range(world_size)) - set(absent))
    if absent:  # a longer way round would lead back to the rank's own node
        offset = min(offset, len(present) // 2)
    buddy, peer = ((present.index(rank) + step) % len(present) for step in (offset, -offset))
    return Neighbours(present[buddy], present[peer], buddy, peer)
