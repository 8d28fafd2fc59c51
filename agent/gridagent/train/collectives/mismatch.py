"""Find ranks that wait for each other in different collectives, within seconds instead of at the timeout.

State that matters only now and then escapes a proof, and shows as such a deadlock after a move. A rank that
has waited for a while says so in the store. Only if all ranks do, and no collective has all its members, is
it one.

The device is never asked: that holds the GIL, and some drivers answer only once the trainer's wait is over.
A collective on the device is known to be incomplete if a member has not queued it, or has queued another.
"""

import contextlib
import os
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping

import msgspec
import torch
from torch.distributed import distributed_c10d as c10d

import gridagent
from gridagent.train.collectives.group import ForwardingGroup, GroupRegistry
from gridagent.train.collectives.tally import named, poll_interval_s
from gridagent.train.injected import stack_of

_POLL_S, _WAITED_S = 0.5, 2.0
#: The longer a rank has waited, the less often it says so: its peer may well be evaluating.
_BACK_OFF = 0.1
_LIBRARIES = (
    os.path.dirname(gridagent.__file__) + os.sep,
    os.path.dirname(torch.__file__) + os.sep,
    os.path.dirname(os.__file__) + os.sep + "queue.py",
)
MEETING = "the end of its step"


#: Its name, first member and size. All members would make what rank 0 reads grow with the job's square.
Group = tuple[str, int, int]


class Waiting(msgspec.Struct, frozen=True):
    """What one rank waits for."""

    step: int
    where: str
    #: The incomplete collectives of the host.
    calls: tuple[tuple[Group, str], ...]
    #: See `ForwardingGroup.queued`.
    queued: tuple[tuple[Group, int, list[tuple[int, str]]], ...] = ()


def _incomplete(waiting: Mapping[int, Waiting]) -> dict[int, list[tuple[Group, str]]]:
    """Return each rank's collectives that are incomplete for certain: of the device, a group's first."""
    counts: dict[Group, list[int]] = defaultdict(list)
    methods: dict[tuple[Group, int], set[str]] = defaultdict(set)
    for group, count, calls in (queued for one in waiting.values() for queued in one.queued):
        counts[group].append(count)
        for number, method in calls:
            methods[group, number].add(method)
    reached = {group: min(found) if len(found) == group[2] else 0 for group, found in counts.items()}
    incomplete = {rank: list(one.calls) for rank, one in waiting.items()}
    for rank, one in waiting.items():
        for group, _, calls in one.queued:
            stuck = [
                (group, name) for at, name in calls if at > reached[group] or len(methods[group, at]) > 1
            ]
            incomplete[rank] += stuck[:1]
    return incomplete


def deadlock(waiting: Mapping[int, Waiting]) -> str:
    """Describe the deadlock of all ranks of a job; "" if one of their collectives can complete."""
    incomplete = _incomplete(waiting)
    callers = Counter(call for calls in incomplete.values() for call in set(calls))
    methods = {method for _, method in callers}
    if (
        not all(incomplete.values())
        or any(count >= size for ((_, _, size), _), count in callers.items())
        or {"send", "recv"} <= methods
    ):
        return ""
    places: dict[str, list[int]] = defaultdict(list)
    for rank, one in waiting.items():
        what = " and ".join(dict.fromkeys(method for _, method in incomplete[rank]))
        places[f"{what} at {one.where}, in step {one.step}"].append(rank)
    lines = (
        f"{named(ranks)} in {place}" for place, ranks in sorted(places.items(), key=lambda pair: len(pair[1]))
    )
    return f"the ranks wait in different collectives: {'; '.join(lines)}"


def _key(group: ForwardingGroup) -> Group:
    return group.group_name, group.ranks[0], group.size()


class MismatchWatch:
    """A thread in each rank of a job in which one has moved. Each calls `found` with the text."""

    def __init__(
        self,
        registry: GroupRegistry,
        position: Callable[[], tuple[int, int, bool]],
        found: Callable[[str], None],
    ) -> None:
        """`position` returns the generation, the step, and whether the rank waits in a meeting."""
        self._registry, self._position, self._found = registry, position, found
        self._trainer = threading.get_ident()
        self._beats = 0
        self._last_seen: dict[int, tuple[int, Waiting]] = {}
        threading.Thread(target=self._run, name="gridagent-mismatch", daemon=True).start()

    def _run(self) -> None:
        last, since_s = None, time.monotonic()
        while True:
            waited_s = time.monotonic() - since_s
            groups = self._registry.groups()
            time.sleep(max(_POLL_S, _BACK_OFF * waited_s, poll_interval_s(groups[0].size() if groups else 1)))
            del groups
            with contextlib.suppress(RuntimeError, ValueError, LookupError):  # the groups are being replaced
                if (now := (self._position(), self._registry.calls)) != last:
                    last, since_s = now, time.monotonic()
                elif time.monotonic() - since_s >= _WAITED_S:
                    if (waiting := self._waiting()) is None:
                        since_s = time.monotonic()
                    elif text := self._ask(now[0][0], waiting):
                        self._found(text)

    def _waiting(self) -> Waiting | None:
        _, step, is_meeting = self._position()
        groups = self._registry.groups()
        if not groups or any(group.inner is None for group in groups) or self._registry.gate_closed:
            return None
        calls = [(_key(group), method) for group in groups for method in group.incomplete()]
        if is_meeting:
            calls.append((("", 0, groups[0].size()), MEETING))
        queued = tuple((_key(group), *group.queued()) for group in groups)
        numbers = [number for _, _, some in queued for number, _ in some]
        if not (calls or numbers) or 0 in numbers:  # nothing tells whether a send has been received
            return None
        places = ((code.co_filename, line) for code, _, line, _ in stack_of(self._trainer))
        file, line = next((place for place in places if not place[0].startswith(_LIBRARIES)), ("?", 0))
        return Waiting(step, f"{os.path.basename(file)}:{line}", tuple(calls), queued)

    def _ask(self, generation: int, waiting: Waiting) -> str:
        store, world = c10d._get_default_store(), self._registry.groups()[0]
        prefix, self._beats = f"gridagent/waiting/{generation}", self._beats + 1
        store.set(f"{prefix}/{world.rank()}", msgspec.msgpack.encode((self._beats, waiting)))  # type: ignore[arg-type]
        if store.check([f"{prefix}/verdict"]):
            return store.get(f"{prefix}/verdict").decode()
        keys = [f"{prefix}/{rank}" for rank in world.ranks]
        if world.rank() == 0 and store.check(keys) and (text := self._judge(store.multi_get(keys))):
            store.set(f"{prefix}/verdict", text)
            time.sleep(_WAITED_S)  # this process may host the store
            return text
        return ""

    def _judge(self, entries: Iterable[bytes]) -> str:
        """An entry counts only if its rank has written it again, unchanged, since the last look."""
        seen = {
            rank: msgspec.msgpack.decode(data, type=tuple[int, Waiting]) for rank, data in enumerate(entries)
        }
        before = self._last_seen
        if {rank: one for rank, (_, one) in seen.items()} != {rank: one for rank, (_, one) in before.items()}:
            self._last_seen = seen
        elif all(beats > before[rank][0] + 1 for rank, (beats, _) in seen.items()):
            self._last_seen = seen
            return deadlock({rank: one for rank, (_, one) in seen.items()})
        return ""
