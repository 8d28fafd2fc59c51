"""Flat tensors that hold one rank's ranges of several parameters, as ZeRO keeps its state. Pure."""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Segment:
    """A range of a flattened parameter's elements."""

    start: int  #: in the parameter
    count: int
    offset: int  #: in the flat tensor


@dataclass(frozen=True, slots=True)
class Partition:
    """The layout of one flat tensor. Elements outside of its segments are padding."""

    size: int
    segments: dict[int, Segment]  #: by the parameter's index in its group


def split_each(sizes: Sequence[int], rank: int, ranks: int) -> Partition:
    """Return a rank's partition if every parameter is split among all ranks, as in ZeRO's stage 3."""
    segments = {}
    offset = 0
    for index, size in enumerate(sizes):
        share = math.ceil(size / ranks)
        count = min(share, size - rank * share)
        if count > 0:
            segments[index] = Segment(rank * share, count, offset)
        offset += share
    return Partition(offset, segments)


def split_joined(
    sizes: Iterable[tuple[int, int]], rank: int, ranks: int, *, alignment: int, parameter_alignment: int
) -> Partition:
    """Return a rank's partition if the parameters are first joined into one tensor, as in stages 1 and 2.

    Args:
        sizes: the index and the size of each parameter, in the order in which they are joined.
        alignment: a partition's size is a multiple of this.
        parameter_alignment: each parameter begins at a multiple of this.
    """
    spans = {}
    total = 0
    for index, size in sizes:
        begin = math.ceil(total / parameter_alignment) * parameter_alignment
        total = begin + size
        spans[index] = (begin, total)
    share = math.ceil(total / (alignment * ranks)) * alignment
    own_begin = rank * share
    segments = {}
    for index, (begin, end) in spans.items():
        first = max(begin, own_begin)
        count = min(end, own_begin + share) - first
        if count > 0:
            segments[index] = Segment(first - begin, count, first - own_begin)
    return Partition(share, segments)


def overlaps(source: Partition, target: Partition) -> Iterator[tuple[int, int, int]]:
    """Yield each range that both hold: its offset in `source`, its offset in `target`, and its length."""
    for index, old in source.segments.items():
        if (new := target.segments.get(index)) is None:
            continue
        first = max(old.start, new.start)
        count = min(old.start + old.count, new.start + new.count) - first
        if count > 0:
            yield old.offset + first - old.start, new.offset + first - new.start, count
