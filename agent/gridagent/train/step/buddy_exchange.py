"""Carry buddy states (`buddy.py`) between ranks, over the job's world group."""

import contextlib
import logging
import os
import weakref
from collections.abc import Callable
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor

from gridagent.train.collectives.failures import CollectiveError
from gridagent.train.collectives.sockets import real_group
from gridagent.train.rank.inventory import StateError
from gridagent.train.rank.runtime import Runtime
from gridagent.train.rank.saved_objects import Fetched
from gridagent.train.state.fingerprint import BEGUN, MarkFile
from gridagent.train.state.packing import memory_of
from gridagent.train.step.buddy import Boundary, Buddy
from gridagent.train.step.fsdp import replica_shift
from gridagent.train.step.ring import Neighbours, neighbours, shift

_log = logging.getLogger("gridagent.train")
#: Distinguishes buddy messages from the script's own. The remainder of a long message uses the next tag.
_TAG = 0x67726964
_HEAD_BYTES = 8
_INITIAL_CAPACITY_BYTES = 16 << 10  #: of the first message; both ends grow it by the same rule


class BuddyExchange:
    """Sends this rank's buddy state to its buddy, and receives the peer's. For the training thread.

    `store` encodes and keeps the states. It is None until the first vote, and is dropped when the job goes
    back to a snapshot or stops voting.

    Args:
        runtime: The state that the session's parts share.
        fetched: Returns, by loader, the first batch of the running step.
    """

    def __init__(self, runtime: Runtime, fetched: Callable[[], dict[str, Fetched]]) -> None:
        self._runtime = runtime
        self._fetched = fetched
        self._sending: list[Any] = []
        self._receiving: tuple[Tensor, Any] | None = None  #: the next message's buffer and work
        self.store: Buddy | None = None
        replica = replica_shift(runtime.state, runtime.world_size)
        self.shift = replica or shift(runtime.world_size)
        self.sharded = replica == 0  #: our parameters and optimizer state differ from the peer's
        self._group: weakref.ref[Any] | None = None  #: the group of the last exchange
        self._capacity = [
            _INITIAL_CAPACITY_BYTES,
            _INITIAL_CAPACITY_BYTES,
        ]  #: capacity of the outgoing and of the incoming message
        self._recorded_bytes = 0  #: size of our start-up recording when the buddy last got it
        self._marks: MarkFile | None = None
        #: The step and fingerprint of the last boundary, until that step has begun.
        self._mark: tuple[int, str] | None = None

    @property
    def ring(self) -> Neighbours:
        """The rank that stores this rank's buddy state, and the one that sends us its own."""
        runtime = self._runtime
        return neighbours(runtime.rank, runtime.world_size, self.shift, tuple(runtime.absent))

    @property
    def peer_rank(self) -> int:
        """The peer whose buddy state this rank stores; -1 while it has none."""
        return self.ring.peer if self.store and self.store.peer_states else -1

    def exchange(self, step: int) -> None:
        """Send our buddy state and wait for the peer's. Raises `CollectiveError` if a peer is gone.

        There is no need to wait for the send: the buddy does not vote until it has our state.
        """
        store = self._connected_store()
        self._expect()
        payload = store.write(step, self._fetched())
        self._take(step, self._swap_with_recording(payload, self._new_recording()))

    def forget(self) -> None:
        """Drop all states, when the job goes back to a snapshot, or begins or stops voting."""
        self.store = None

    def _take(self, step: int, received: bytes) -> None:
        assert self.store is not None
        try:
            self.store.take(step, received)
        except StateError as error:
            _log.warning("rank %s: %s", self._runtime.rank, error)

    def _connected_store(self) -> Buddy:
        """Return the store, prepared for the present groups. Raises `CollectiveError` if there are none."""
        if self.store is None:
            self.store = Buddy(self._runtime.state)
        inner = dist.group.WORLD.inner  # type: ignore[union-attr]
        if inner is None:
            raise CollectiveError("the process groups were dropped")
        if self._group is None or self._group() is not inner:
            self._group = weakref.ref(inner)  # a strong reference would keep its sockets open
            self._capacity = [_INITIAL_CAPACITY_BYTES, _INITIAL_CAPACITY_BYTES]
            self._recorded_bytes = 0
            self.store.forget_sent()
        return self.store

    def take_pending_sends(self) -> list[Any]:
        """Return and forget the pending sends of our buddy state, which hold the group's sockets."""
        works = self._sending
        self._sending = []
        self._receiving = None
        return works

    def applied(self, step: int) -> None:
        """Record that the vote of `step` succeeded."""
        if self.store is not None:
            self.store.applied(step)

    def check_tail(self, *, loaders: bool) -> None:
        """Run `Buddy.check_tail` and write the mark of the new boundary."""
        if self.store is None:
            return
        if self._has_groups() and self._is_announced(self._runtime.step):
            with contextlib.suppress(CollectiveError):  # `exchange_final` hits the same error
                self._expect()
        self.store.check_tail(loaders=loaders)
        self._write_mark()

    def restate_boundary(self, peer_state: bytes, peer_recording: bytes) -> None:
        """After a shrink: keep what the new peer has sent, and mark our own state with its new shares."""
        self._runtime.registry.recording.peers[self.ring.peer] = peer_recording
        if self.store and self.ended and self.ended.step == self._runtime.step:
            self.store.take_boundary(peer_state)
            had_begun = self._mark is None
            self._write_mark()
            if had_begun:
                self.begun()

    def _write_mark(self) -> None:
        assert self.store is not None
        if self._marks is None:
            self._marks = MarkFile(os.environ.get("GRIDAGENT_SOCKET", ""), self._runtime.identity.session_id)
        if self.store.ended is not None:
            self._mark = (self.store.ended.step, self.store.fingerprint())
            self._marks.write(*self._mark)

    def exchange_final(self, step: int) -> None:
        """Exchange the final buddy states that were announced. Raises like `exchange`."""
        buddy = self.store
        if buddy is None or not self._has_groups():
            self.take_pending_sends()
            return
        receive = self._is_announced(step)
        if buddy.follows or receive:
            received = self._swap(buddy.write_final() if buddy.follows else None, receive=receive)
            self._wait_for_sends()
            if receive:
                with contextlib.suppress(StateError):  # the first state stays, and records what it lacks
                    buddy.take(step, received)

    def _wait_for_sends(self) -> None:
        works = self.take_pending_sends()
        self._runtime.registry.tolerate_failures().wait(lambda: [work.wait() for work in works])

    def _has_groups(self) -> bool:
        """Return whether the groups of the vote have not failed."""
        inner = cast(Any, dist.group.WORLD).inner
        return self._group is not None and inner is not None and self._group() is inner

    def _is_announced(self, step: int) -> bool:
        """Return whether the peer sends a final state for `step`."""
        peer = self.store.peer_states.get(step + 1) if self.store else None
        return peer is not None and peer.buddy_state.followed

    def begun(self) -> None:
        """Note in the mark that the next step has begun."""
        if self._marks is not None and self._mark is not None:
            step, digest = self._mark
            self._mark = None
            self._marks.write(step, digest + BEGUN)

    @property
    def ended(self) -> Boundary | None:
        """The latest boundary as `check_tail` read it; None if it read none."""
        return self.store.ended if self.store is not None else None

    def close(self) -> None:
        """Remove the mark file when this process gives up its rank."""
        if self._marks is not None:
            self._marks.remove()

    def _new_recording(self) -> bytes:
        """Return our start-up recording if it has grown since the buddy got it: a spare needs it."""
        recording = self._runtime.registry.recording
        if recording.size_bytes == self._recorded_bytes:
            return b""
        self._recorded_bytes = recording.size_bytes
        return recording.dump()

    def _swap_with_recording(self, payload: bytes, ours: bytes) -> bytes:
        """Run `_swap`, then exchange the results of `_new_recording`."""
        data = self._swap(len(ours).to_bytes(_HEAD_BYTES, "little") + payload, receive=True)
        sizes = len(ours), int.from_bytes(data[:_HEAD_BYTES], "little")
        if any(sizes):
            out, received = (_host_bytes(size) for size in sizes)
            memory_of(out)[:] = ours
            self._send_and_receive(out, received, _TAG + 2)
            if received.numel():
                self._runtime.registry.recording.peers[self.ring.peer] = bytes(memory_of(received))
        return data[_HEAD_BYTES:]

    def _swap(self, sent: bytes | None, *, receive: bool) -> bytes:
        """Send a payload to the buddy and return the peer's. Takes one message if it fits the capacity."""
        payload = sent or b""
        out = _host_bytes(0)
        received = _host_bytes(0)
        work = None
        if sent is not None:
            out = _host_bytes(_HEAD_BYTES + self._capacity[0])
            first = len(payload).to_bytes(_HEAD_BYTES, "little") + payload[: self._capacity[0]]
            memory_of(out)[: len(first)] = first
        if receive:
            received, work = self._expect()
            self._receiving = None
        self._send_and_wait(out, received, work, _TAG)
        size = int.from_bytes(memory_of(received)[:_HEAD_BYTES], "little")
        data = bytes(memory_of(received)[_HEAD_BYTES : _HEAD_BYTES + size])
        more = [
            max(0, total - capacity)
            for total, capacity in zip((len(payload), size), self._capacity, strict=True)
        ]
        if any(more):
            out, received = (_host_bytes(count) for count in more)
            memory_of(out)[:] = payload[self._capacity[0] :]
            self._send_and_receive(out, received, _TAG + 1)
            data += bytes(memory_of(received))
        self._capacity = [
            max(capacity, 1 << (total - 1).bit_length())
            for capacity, total in zip(self._capacity, (len(payload), size), strict=True)
        ]
        return data

    def _expect(self) -> tuple[Tensor, Any]:
        """Start receiving the next message. Call it early: gloo sends only once the receiver is ready."""
        if self._receiving is None:
            received = _host_bytes(_HEAD_BYTES + self._capacity[1])
            self._receiving = received, self._receive(received, _TAG)
        return self._receiving

    def _receive(self, received: Tensor, tag: int) -> Any:
        if (ring := self.ring).buddy == self._runtime.rank or not received.numel():
            return None
        return world_call("recv", [received], ring.peer_index, tag)

    def _send_and_receive(self, out: Tensor, received: Tensor, tag: int) -> None:
        self._send_and_wait(out, received, self._receive(received, tag), tag)

    def _send_and_wait(self, out: Tensor, received: Tensor, work: Any, tag: int) -> None:
        """Start sending `out`, unless it is empty, and wait for the work that fills `received`."""
        if (ring := self.ring).buddy == self._runtime.rank:  # the job has shrunk to one process
            received.copy_(out)
            return
        if out.numel():
            self._sending.append(world_call("send", [out], ring.buddy_index, tag))
        if work is not None:
            self._runtime.registry.tolerate_failures().wait(work.wait)


def _host_bytes(count: int) -> Tensor:
    return torch.empty(count, dtype=torch.uint8, device="cpu")  # the script may have set a default device


def world_call(method: str, *args: Any) -> Any:
    """Start an operation on the world's inner group and return its work. Raises `CollectiveError`."""
    try:
        return getattr(real_group(cast(Any, dist.group.WORLD).inner), method)(*args)
    except (RuntimeError, AttributeError) as error:  # AttributeError: another thread has dropped the group
        raise CollectiveError(str(error)) from error
