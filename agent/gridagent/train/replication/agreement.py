"""Let all ranks of a generation agree on when to take a snapshot, and on the mode of recovery.

Orders reach the ranks at different times, but all must change their collectives at the same step. So every
generation begins with votes. Each rank counts itself in the job's store once it has its order, and the last
one names the first boundary for a meeting. A meeting is one small all-reduce, which also sets the next one.
A process of an earlier release never counts itself, so that its job keeps its votes.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

from gridagent.train.collectives.failures import CollectiveError
from gridagent.train.common.job_store import job_store
from gridagent.train.rank.runtime import Runtime
from gridagent.train.step.buddy_exchange import world_call
from gridagent.train.step.mode import ModeChoice

#: A new order or a new standby takes effect within this time, unless meetings would cost more than the share.
_APART_S, _COST_SHARE = 5.0, 0.0005
#: Names the form of a meeting's message too.
_MEETINGS = "gridagent/meetings-3"


@dataclass(frozen=True, slots=True)
class Proposal:
    """What one rank wants at a meeting. The outcome is what all want."""

    takes_snapshot: bool  #: at this boundary
    goes_back: bool  #: from now on, the ranks do without votes
    next_step: int  #: the boundary of the next meeting, at the latest
    is_ready: bool = False  #: for a snapshot out of turn
    asks: bool = False  #: for one, as after its script's save. It is taken if all are ready
    slot_steps: int = 0  #: between two slots, at least; 0: there are none
    sent_steps: int = 0  #: the same for the slots that go to the nodes' buddies


class SnapshotAgreement:
    """The meetings of one generation. All methods run in the training thread, at a boundary.

    A failed exchange drops the process groups, so that the next step is aborted on all ranks.
    """

    def __init__(self, runtime: Runtime) -> None:
        self.generation = runtime.generation
        self.choice: ModeChoice | None = None  #: what has followed from the last meeting
        self._runtime = runtime
        self._key = ""  #: in the store, once this rank has counted itself
        self._next_step: int | None = None
        self._last_meeting = (runtime.step, time.monotonic())
        self._shortest_s = float("inf")  #: of the meetings; a longer one has waited for a slow rank

    @property
    def has_begun(self) -> bool:
        """Whether all ranks take part."""
        return self._next_step is not None

    @property
    def is_between_meetings(self) -> bool:
        """Whether the next meeting is at a later boundary than this."""
        return self._next_step is not None and self._runtime.step < self._next_step

    def is_due(self, series: str) -> bool:
        """Return whether the ranks meet at this boundary."""
        if self._next_step is None:
            self._guarded(lambda: self._look_for_first_meeting(series))
        return self._next_step is not None and self._next_step <= self._runtime.step

    def quiet_steps(self) -> int:
        """Return how many steps may pass until the next meeting."""
        last_step, last_s = self._last_meeting
        step_s = (time.monotonic() - last_s) / max(1, self._runtime.step - last_step)
        cost_s = 0.0 if self._shortest_s == float("inf") else self._shortest_s
        return max(1, int(max(_APART_S, cost_s / _COST_SHARE) / max(step_s, 1e-6)))

    def meet(self, own: Proposal) -> Proposal | None:
        """Return what all ranks want; None if one of them is gone."""
        began_s = time.monotonic()
        wishes = [own.takes_snapshot, own.is_ready, not own.asks, own.goes_back]
        intervals = [own.slot_steps, -own.slot_steps, own.sent_steps, -own.sent_steps]
        values = torch.tensor([*wishes, own.next_step, *intervals], device="cpu")
        options: Any = dist.AllreduceOptions()
        options.reduceOp = dist.ReduceOp.MIN
        if not self._guarded(lambda: world_call("allreduce", [values], options).wait()):
            return None
        are_all_due, are_all_ready, asks_nobody, goes_back, self._next_step, *intervals = values.tolist()
        fewest, most, fewest_sent, most_sent = intervals
        sent_steps = -most_sent if fewest_sent else 0
        slot_steps = -most if fewest else 0
        takes_snapshot = are_all_due or (are_all_ready and not asks_nobody)
        self._last_meeting = (self._runtime.step, time.monotonic())
        self._shortest_s = min(self._shortest_s, time.monotonic() - began_s)
        return Proposal(
            bool(takes_snapshot),
            bool(goes_back),
            self._next_step,
            slot_steps=slot_steps,
            sent_steps=sent_steps,
        )

    def gather(self, values: list[int]) -> list[list[int]]:
        """After `meet`, return these values of every rank; nothing if one of them is gone."""
        own = torch.tensor(values, device="cpu")
        found = [torch.empty_like(own) for _ in range(self._runtime.world_size)]
        if not self._guarded(lambda: world_call("allgather", [found], [own]).wait()):
            return []
        return [one.tolist() for one in found]

    def _look_for_first_meeting(self, series: str) -> None:
        """The vote of the next step lies between the last rank's entry and everybody's next look."""
        runtime = self._runtime
        store = job_store()
        if not self._key:
            self._key = f"{_MEETINGS}/{series}/{runtime.registry.recording.run}/{self.generation}"
            if store.add(self._key, 1) == runtime.world_size - len(runtime.absent):
                store.set(f"{self._key}/first", str(runtime.step + 1))
        if store.check([f"{self._key}/first"]):
            self._next_step = int(store.get(f"{self._key}/first"))

    def _guarded(self, exchange: Callable[[], object]) -> bool:
        failures = self._runtime.registry.tolerate_failures()
        why = failures.failure
        if not why:
            try:
                failures.wait(exchange)
            except CollectiveError as error:
                why = f"the meeting before step {self._runtime.step}: {error}"
        if why:
            failures.fail(why)
        return not why
