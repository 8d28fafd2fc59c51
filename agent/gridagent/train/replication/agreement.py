"""Let all ranks of a generation agree on when to take a slot or a snapshot.

Orders reach the ranks at different times, but all must store the same steps. So the ranks meet: at the first
boundary of each generation, and then every few seconds. A meeting is one small all-reduce, which also sets
the next one.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass, fields
from typing import Any, cast

import torch
import torch.distributed as dist

from gridagent.train.collectives.failures import CollectiveError
from gridagent.train.collectives.sockets import real_group
from gridagent.train.rank.runtime import Runtime
from gridagent.train.state.packing import memory_of
from gridagent.train.step.ring import ring_of

#: A new order or a new standby takes effect within this time, unless meetings would cost more than the share.
_APART_S, _COST_SHARE = 5.0, 0.0005
#: Distinguishes our messages from the script's own.
_TAG = 0x67726964


@dataclass(frozen=True, slots=True, kw_only=True)
class Proposal:
    """What one rank wants at a meeting, or what all have agreed on."""

    # The least of these counts. So a flag holds only if all ranks set it.
    next_step: int  #: the boundary of the next meeting, at the latest
    token: int = 0  #: random; it names the slots of a job that no controller has given an order
    is_due: bool = False  #: for a snapshot at this boundary
    is_ready: bool = False  #: for a snapshot out of turn
    takes_slots: bool = False
    sends_slots: bool = False  #: to the nodes' buddies
    # The most of these counts. So a flag holds if any rank sets it.
    asks: bool = False  #: for a snapshot out of turn, as after its script's save
    renews: bool = False  #: the basis of the slots
    slot_steps: int = 0  #: between two slots, at least
    sent_steps: int = 0  #: the same for the slots that are sent
    needs_each_step: bool = False  #: a slot after every step, whatever that costs
    needs_whole: bool = False  #: each rank stores all of its state, and no stripe
    waits_for_all: bool = False  #: at every boundary, before the script goes on
    has_recorded: bool = False  #: its start-up recording has grown since its buddy got it

    @property
    def takes_snapshot(self) -> bool:
        return self.is_due or (self.is_ready and self.asks)


_NAMES = [field.name for field in fields(Proposal)]
_SIGNS = [1 if at < _NAMES.index("asks") else -1 for at in range(len(_NAMES))]


class Agreement:
    """The meetings of one generation. All methods run in the training thread, at a boundary.

    A failed exchange drops the process groups, so that all ranks stall.
    """

    def __init__(self, runtime: Runtime) -> None:
        self.generation = runtime.generation
        self.agreed = Proposal(next_step=0)  #: at the last meeting
        self.is_waiting = False  #: for the other ranks
        self._runtime = runtime
        self._last_meeting = (runtime.step, time.monotonic())
        self._shortest_s = float("inf")  #: of the meetings; a longer one has waited for a slow rank
        self._recorded_bytes = 0  #: the size of our start-up recording when the buddy last got it

    @property
    def is_due(self) -> bool:
        """Whether the ranks meet at this boundary."""
        return self.agreed.next_step <= self._runtime.step

    @property
    def has_recorded(self) -> bool:
        """See `Proposal`."""
        return self._runtime.registry.recording.size_bytes != self._recorded_bytes

    def quiet_steps(self) -> int:
        """Return how many steps may pass until the next meeting."""
        last_step, last_s = self._last_meeting
        if last_step == self._runtime.step or self.has_recorded:
            return 1
        step_s = (time.monotonic() - last_s) / (self._runtime.step - last_step)
        cost_s = 0.0 if self._shortest_s == float("inf") else self._shortest_s
        return max(1, int(max(_APART_S, cost_s / _COST_SHARE) / max(step_s, 1e-6)))

    def meet(self, own: Proposal) -> Proposal | None:
        """Return what all ranks agree on; None if one of them is gone."""
        began_s = time.monotonic()
        signed = [sign * getattr(own, name) for name, sign in zip(_NAMES, _SIGNS, strict=True)]
        values = torch.tensor(signed, device="cpu")
        options: Any = dist.AllreduceOptions()
        options.reduceOp = dist.ReduceOp.MIN
        if not self._guarded(lambda: _world_call("allreduce", [values], options).wait()):
            return None
        found = zip(_NAMES, _SIGNS, values.tolist(), strict=True)
        self.agreed = Proposal(**{name: type(getattr(own, name))(sign * n) for name, sign, n in found})
        self._last_meeting = (self._runtime.step, time.monotonic())
        self._shortest_s = min(self._shortest_s, time.monotonic() - began_s)
        if self.agreed.has_recorded and not self._guarded(self._pass_on_recordings):
            return None
        return self.agreed

    def gather(self, values: list[int]) -> list[list[int]]:
        """After `meet`, return these values of every rank; nothing if one of them is gone."""
        own = torch.tensor(values, device="cpu")
        found = [torch.empty_like(own) for _ in range(self._runtime.world_size)]
        if not self._guarded(lambda: _world_call("allgather", [found], [own]).wait()):
            return []
        return [one.tolist() for one in found]

    def wait_for_all(self) -> None:
        """Wait until all ranks have reached this boundary."""
        self._guarded(lambda: _world_call("barrier").wait())

    def _pass_on_recordings(self) -> None:
        """A dead rank's replacement needs what that rank's collectives returned as it started."""
        recording = self._runtime.registry.recording
        own = recording.dump() if self.has_recorded else b""
        self._recorded_bytes = recording.size_bytes
        ring = ring_of(self._runtime)
        if ring.buddy == self._runtime.rank:
            return

        def swap(data: bytes, size_bytes: int) -> bytes:
            received = torch.empty(size_bytes, dtype=torch.uint8, device="cpu")
            works = [_world_call("recv", [received], ring.peer_index, _TAG)] if size_bytes else []
            if data:
                sent = torch.frombuffer(bytearray(data), dtype=torch.uint8)
                works.append(_world_call("send", [sent], ring.buddy_index, _TAG))
            for work in works:
                work.wait()
            return bytes(memory_of(received))

        if theirs := swap(own, int.from_bytes(swap(len(own).to_bytes(8, "big"), 8), "big")):
            recording.peers[ring.peer] = theirs

    def _guarded(self, exchange: Callable[[], object]) -> bool:
        failures = self._runtime.registry.tolerate_failures()
        why = failures.failure
        if not why:
            self.is_waiting = True
            try:
                failures.wait(exchange)
            except CollectiveError as error:
                why = f"the meeting before step {self._runtime.step}: {error}"
            finally:
                self.is_waiting = False
        if why:
            failures.fail(why)
        return not why


def _world_call(method: str, *args: Any) -> Any:
    """Start an operation on the world's inner group and return its work. Raises `CollectiveError`."""
    try:
        return getattr(real_group(cast(Any, dist.group.WORLD).inner), method)(*args)
    except (RuntimeError, AttributeError) as error:  # AttributeError: another thread has dropped the group
        raise CollectiveError(str(error)) from error
