"""Group the stacks of a job's processes, the odd ones first. For the watchdog and `diagnose`. Pure."""

import zlib
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from itertools import takewhile

import msgspec

from gridagent.common.plural import plural
from gridagent.wire.runner import Activity, Stack
from gridctl.common.odd_ones import odd_ones
from gridctl.diagnose.job.frames import is_fetching, is_waiting, last_own, own_frames, short
from gridctl.model.fleet import NAMED_MAX, join_names

_GROUPS_MAX, _FRAMES_SHOWN = 12, 3
STATES = {"T": "is stopped by a signal", "t": "is held by a debugger", "D": "waits in the kernel"}


class Taken(msgspec.Struct, frozen=True):
    """The stacks of one rank, its own first. They are empty if they could not be taken."""

    rank: int  #: -1: unknown
    node: str  #: "": unknown
    activity: Activity
    stacks: Sequence[Stack]

    @property
    def pid(self) -> int:
        return self.stacks[0].pid if self.stacks else 0


class Group(msgspec.Struct, frozen=True):
    """Processes that are at the same place."""

    of: list[Taken]  #: once for each process
    frames: tuple[str, ...]
    state: str  #: of those without frames
    are_ranks: bool

    @property
    def ranks(self) -> list[int]:
        return sorted({taken.rank for taken in self.of})

    @property
    def waits(self) -> bool:
        """Whether they only wait for another rank, or as idle workers for their own."""
        if not self.are_ranks:
            return bool(self.frames) and not own_frames(_above_loop(self.frames))
        return is_waiting(self.frames) or all(taken.activity.in_collective for taken in self.of)


def _above_loop(frames: Sequence[str]) -> Sequence[str]:
    """A forked worker still has the frames of its parent, below its own."""
    return list(takewhile(lambda frame: not frame.endswith((" in _bootstrap", "._bootstrap")), frames))


def groups_of(taken: Iterable[Taken]) -> list[Group]:
    """Return the ranks that do not wait, then the busy workers, then the rest; the fewest first."""
    found: dict[tuple[tuple[str, ...], str, bool], list[Taken]] = defaultdict(list)
    for one in taken:
        for stack in one.stacks or [Stack(0, [], "", is_rank=True)]:
            frames = tuple(stack.frames if stack.is_rank else _above_loop(stack.frames))
            found[frames, "" if frames else stack.state, stack.is_rank].append(one)
    groups = [Group(of, *key) for key, of in found.items()]
    return sorted(groups, key=lambda group: (group.waits, not group.are_ranks, len(group.of), group.ranks))


def odd_rank(groups: Sequence[Group]) -> Taken | None:
    """Return the one rank that does not wait, if all others do."""
    of_ranks = [group for group in groups if group.are_ranks]
    odd = [taken for group in of_ranks if not group.waits for taken in group.of]
    return odd[0] if len(odd) == 1 and len(of_ranks) > 1 else None


def odd_groups(groups: Sequence[Group]) -> list[Group]:
    """Return the ranks for which at least as many others wait, or else those that are not where most are."""
    of_ranks = [group for group in groups if group.are_ranks]
    awaited = [group for group in of_ranks if not group.waits]
    if 0 < 2 * sum(len(group.of) for group in awaited) <= sum(len(group.of) for group in of_ranks):
        return awaited
    places = {(at, index): _place_of(one) for at, one in enumerate(of_ranks) for index in range(len(one.of))}
    difference = odd_ones(places)
    return [group for group in of_ranks if _place_of(group) != difference.usual] if difference else []


def _place_of(group: Group) -> tuple[str, ...]:
    """Nodes may have the script in different folders."""
    return tuple(map(short, own_frames(group.frames) or group.frames[:1]))


def count_places(groups: Sequence[Group]) -> int:
    """Return at how many different lines of the script the ranks are."""
    return len({_place_of(group) for group in groups if group.are_ranks})


def cause_of(first: Group, groups: Sequence[Group]) -> Group:
    """Return the busy workers for which a group of ranks waits, or else that group."""
    workers = (g for g in groups if not (g.are_ranks or g.waits) and any(one in first.of for one in g.of))
    return next(workers, first) if is_fetching(first.frames) else first


def headline(groups: Sequence[Group]) -> str:
    """Say in a few words where it hangs; "" if no stack is known."""
    if not any(group.frames for group in groups):
        return ""
    group = cause_of([*odd_groups(groups), *groups][0], groups)
    return _sentence(group, [last_own(group.frames)] if group.frames else [])


def place(groups: Sequence[Group]) -> str:
    """Return what is equal for two hangs at the same lines of the script, whichever ranks are there."""
    own = {frame for group in groups if group.are_ranks for frame in own_frames(group.frames)}
    return f"{zlib.crc32(ascii(sorted(own)).encode()):08x}"


def lines(groups: Sequence[Group]) -> list[str]:
    """Return one sentence for each group."""
    shown = [_sentence(group, _telling(group.frames)) + _collectives(group) for group in groups[:_GROUPS_MAX]]
    more = len(groups) - len(shown)
    return [*shown, *([f"{plural(more, 'more place')} are left out"] if more else [])]


def _telling(frames: Sequence[str]) -> list[str]:
    """Return the innermost frame, and the innermost ones of the script's own code."""
    return [*frames[:1], *own_frames(frames[1:])][: _FRAMES_SHOWN + 1]


def who(taken: Sequence[Taken]) -> str:
    """Name ranks and their nodes. A process whose rank is unknown is named by its id."""
    has_ranks = all(one.rank >= 0 for one in taken)
    numbers = {one.rank if has_ranks else one.pid for one in taken}
    words = ("rank", "ranks") if has_ranks else ("process", "processes")
    nodes = join_names(dict.fromkeys(one.node for one in taken if one.node))
    return f"{words[len(numbers) > 1]} {join_numbers(numbers)}" + (f" on {nodes}" if nodes else "")


def join_numbers(numbers: Collection[int]) -> str:
    """Join the lowest few, and count the rest."""
    named = ", ".join(map(str, sorted(numbers)[:NAMED_MAX]))
    return f"{named} and {len(numbers) - NAMED_MAX} more" if len(numbers) > NAMED_MAX else named


def _sentence(group: Group, frames: Sequence[str]) -> str:
    is_one = len(group.of) == 1
    subject = who(group.of)
    if not group.are_ranks:
        subject = f"{'a worker' if is_one else f'{len(group.of)} workers'} of {subject}"
    if not frames:
        return f"{subject}: no stack, since it {STATES.get(group.state, 'has not answered')}"
    verb = ("waits" if is_one else "wait") if group.waits else ("is" if is_one else "are")
    return f"{subject} {verb} at {', from '.join(map(short, frames))}"


def _collectives(group: Group) -> str:
    """Say what the flight recorder has counted."""
    counts = {taken.activity.collectives for taken in group.of}
    if not group.are_ranks or len(counts) > 1 or (count := min(counts)) < 0:
        return ""
    return f" ({'in' if group.of[0].activity.in_collective else 'after'} collective {count})"
