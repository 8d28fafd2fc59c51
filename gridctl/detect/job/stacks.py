"""Group the stacks of a hung job's processes, the odd ones first. Pure."""

import re
import zlib
from collections import defaultdict
from collections.abc import Iterable, Sequence

import msgspec

from gridagent.common.plural import plural
from gridagent.wire.runner import Activity, Stack
from gridctl.model.fleet import join_names
from gridctl.rules.diagnosis import clean

_GROUPS_MAX, _FRAMES_SHOWN = 12, 3
_OF_LIBRARY = re.compile(r"/(?:site|dist)-packages/|/lib/python[0-9.]+t?/|/gridagent/|^<")
#: Up to a package's or the standard library's own name.
_ROOT = re.compile(r"^.*/(?:(?:site|dist)-packages|lib/python[0-9.]+t?)/")
#: A rank that is here waits for others.
_WAITS = re.compile(r"/torch/(?:distributed|autograd)/|/gridagent/train/")
_FETCHES = re.compile(r"/torch/utils/data/")
_STATES = {"T": "is stopped by a signal", "t": "is held by a debugger", "D": "waits in the kernel"}


class Taken(msgspec.Struct, frozen=True):
    """What one rank's runner has answered. `stacks` is empty if it could not."""

    rank: int
    node: str
    activity: Activity
    stacks: Sequence[Stack]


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
            return bool(self.frames) and all(_OF_LIBRARY.search(f) for f in _above_loop(self.frames))
        is_in_library = bool(self.frames) and bool(_WAITS.search(self.frames[0]))
        return is_in_library or all(taken.activity.in_collective for taken in self.of)


def _above_loop(frames: Sequence[str]) -> Sequence[str]:
    """A forked worker still has the frames of its parent, below its own."""
    return next((frames[:at] for at, frame in enumerate(frames) if frame.endswith(" in _bootstrap")), frames)


def groups_of(taken: Iterable[Taken]) -> list[Group]:
    """Return the ranks that do not wait, then the busy workers, then the rest; the fewest first."""
    found: dict[tuple[tuple[str, ...], str, bool], list[Taken]] = defaultdict(list)
    for one in taken:
        for stack in one.stacks or [Stack(0, [], "", is_rank=True)]:
            frames = tuple(stack.frames if stack.is_rank else _above_loop(stack.frames))
            found[frames, "" if frames else stack.state, stack.is_rank].append(one)
    groups = [Group(of, *key) for key, of in found.items()]
    return sorted(groups, key=lambda group: (group.waits, not group.are_ranks, len(group.ranks), group.ranks))


def odd_rank(groups: Sequence[Group]) -> Taken | None:
    """Return the one rank that does not wait, if all others do."""
    of_ranks = [group for group in groups if group.are_ranks]
    odd = [taken for group in of_ranks if not group.waits for taken in group.of]
    return odd[0] if len(odd) == 1 and len(of_ranks) > 1 else None


def headline(groups: Sequence[Group]) -> str:
    """Say in a few words where it hangs; "" if no stack is known."""
    if not any(group.frames for group in groups):
        return ""
    first = groups[0]
    is_fetching = any(map(_FETCHES.search, first.frames))
    workers = (g for g in groups if not (g.are_ranks or g.waits) and set(g.ranks) & set(first.ranks))
    group = next(workers, first) if is_fetching else first
    own = next((frame for frame in group.frames if not _OF_LIBRARY.search(frame)), "")
    return _sentence(group, [own or group.frames[0]] if group.frames else [])


def place(groups: Sequence[Group]) -> str:
    """Return what is equal for two hangs at the same lines of the script, whichever ranks are there."""
    own = {
        frame
        for group in groups
        if group.are_ranks
        for frame in group.frames
        if not _OF_LIBRARY.search(frame)
    }
    return f"{zlib.crc32(ascii(sorted(own)).encode()):08x}"


def lines(groups: Sequence[Group]) -> list[str]:
    """Return one sentence for each group."""
    shown = [_sentence(group, _telling(group.frames)) + _collectives(group) for group in groups[:_GROUPS_MAX]]
    more = len(groups) - len(shown)
    return [*shown, *([f"{plural(more, 'more place')} are left out"] if more else [])]


def _telling(frames: Sequence[str]) -> list[str]:
    """Return the innermost frame, and the innermost ones of the script's own code."""
    own = [frame for frame in frames[1:] if not _OF_LIBRARY.search(frame)]
    return [*frames[:1], *own][: _FRAMES_SHOWN + 1]


def _sentence(group: Group, frames: Sequence[str]) -> str:
    ranks = join_names(map(str, group.ranks))
    nodes = join_names(dict.fromkeys(taken.node for taken in group.of))
    is_one = len(group.of) == 1
    who = f"{'rank' if len(group.ranks) == 1 else 'ranks'} {ranks} on {nodes}"
    if not group.are_ranks:
        who = f"{'a worker' if is_one else f'{len(group.of)} workers'} of {who}"
    if not frames:
        return f"{who}: no stack, since it {_STATES.get(group.state, 'has not answered')}"
    verb = ("waits" if is_one else "wait") if group.waits else ("is" if is_one else "are")
    return f"{who} {verb} at {', from '.join(map(_short, frames))}"


def _short(frame: str) -> str:
    is_library = bool(_ROOT.match(frame))
    return clean(_ROOT.sub("", frame) if is_library else frame.rpartition("/")[2])


def _collectives(group: Group) -> str:
    """Say what the flight recorder has counted."""
    counts = {taken.activity.collectives for taken in group.of}
    if not group.are_ranks or len(counts) > 1 or (count := min(counts)) < 0:
        return ""
    return f" ({'in' if group.of[0].activity.in_collective else 'after'} collective {count})"
