"""The ranks of one replica act as one: the first speaks for them. Under DDP it is the only one."""

import itertools
import time
from collections.abc import Callable
from typing import Any, TypeVar

import msgspec

from gridagent.train.quorum.gradients import Shard, shards_of
from gridagent.train.quorum.mesh import Mesh
from gridagent.train.quorum.messages import Contribution, Decision, Part
from gridagent.train.quorum.replay import Replay
from gridagent.train.quorum.shared_state import Copy
from gridagent.train.quorum.voter import Voter

_RETRY_S = 0.02
T = TypeVar("T")
Mean = tuple[Decision, Shard] | None


class Replica:
    """All of its ranks call each method. They raise `ChannelError` if one of them is gone."""

    def __init__(self, mesh: Mesh, speaker: Voter | Replay | None) -> None:
        self._mesh, self._speaker = mesh, speaker

    def reduce(self, step: int, samples: int, own: Shard, pace_s: float) -> Mean:
        """Return this rank's shard of the step's mean; None if the job is too far ahead to have it."""

        def speak(pieces: list[tuple[int, Shard]]) -> list[Mean]:
            assert self._speaker is not None
            part = Part(self._mesh.replica, step, sum(count for count, _ in pieces))
            payload = msgspec.msgpack.encode([shard for _, shard in pieces])
            mean = self._speaker.reduce(Contribution(part, payload), pace_s)
            return [(mean[0], shard) for shard in shards_of(mean[1])] if mean else [None] * len(pieces)

        self._mesh.steps_offered = step + 1
        mean = self._together((samples, own), tuple[int, Shard], speak, Mean)
        self._mesh.steps_done = step + 1
        return mean

    def newer_state(self, step: int, *, required: bool) -> Copy | None:
        """Fetch the job's state if it is past `step`, or if `required`. Waits until a replica gives it."""
        for attempt in itertools.count():
            front, donors = self._together(None, None, self._front, tuple[int, list[int]])
            if front <= step and not required:
                break
            if donors:
                donor = self._mesh.counterparts[donors[attempt % len(donors)]]
                data = self._mesh.call(donor, "state", max(front, step))
                copy = msgspec.msgpack.decode(data, type=Copy) if data else None
                if self._together(copy.step if copy else -1, int, _all_equal, bool) and copy:
                    self._mesh.steps_done = copy.step
                    return copy
            time.sleep(_RETRY_S)
        return None

    def _front(self, asking: list[None]) -> list[tuple[int, list[int]]]:
        return [self._speaker.front() if isinstance(self._speaker, Voter) else (0, [])] * len(asking)

    def _together(self, own: Any, kind: Any, decide: Callable[[list[Any]], list[T]], answer_kind: Any) -> T:
        """Have the first rank turn a value of each rank into an answer for each."""
        mesh = self._mesh
        first, *others = mesh.siblings
        if mesh.rank != first:
            mesh.post(first, own)
            answer: T = mesh.take(first, answer_kind)
            return answer
        answer, *answers = decide([own, *(mesh.take(rank, kind) for rank in others)])
        for rank, theirs in zip(others, answers, strict=True):
            mesh.post(rank, theirs)
        return answer


def _all_equal(steps: list[int]) -> list[bool]:
    return [len(set(steps)) == 1] * len(steps)
