"""Send to the node's buddy that part of a rank's slots which no other node holds.

A thread for each rank watches the header of its slots, where the rank names the steps that all ranks have
agreed on. The rank never waits for it: a slot that is overwritten meanwhile is left out.
"""

import contextlib
import math
import statistics
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from urllib.parse import urlencode

import msgspec

from gridagent.common.backoff import backoff_s
from gridagent.common.identity import IdentityError
from gridagent.common.lanes.client import PeerClient, Request
from gridagent.common.local import slot_memory
from gridagent.common.local.slot_memory import SendingCost
from gridagent.common.log_level import trace_log
from gridagent.node.ops.slot_parts import Extent
from gridagent.node.ops.slot_store import RankSlots, Reading, SlotStore, Staged
from gridagent.wire import Holder, RankStatus, plain
from gridagent.wire.protection import SlotPart

#: The header is read twice in a step, within these bounds.
_LOOK_S_MIN, _LOOK_S_MAX = 0.02, 0.25
_RETRY_S_MIN, _RETRY_S_MAX = 1.0, 60.0
_COSTS_KEPT = 5
#: The buddy works about as much as the sender.
_WORKERS = 2
_FAILURES = (OSError, ValueError, IdentityError, msgspec.MsgspecError)


class SlotSender:
    """Sends the slots of one rank. The event loop sets `buddy` and `step_s`."""

    def __init__(self, store: SlotStore, series: str, rank: int, connect: Callable[[Holder], PeerClient]):
        self.buddy: Holder | None = None  #: None: no node may have this rank's plain state
        self.step_s = 0.0
        self.sent_steps = 0  #: between the slots that arrive; 0: the last one has not
        self._store = store
        self._series = series
        self._rank = rank
        self._connect = connect
        self._peer: tuple[Holder, PeerClient] | None = None
        self._lineage = ""  #: of which the peer may have copies
        self._has_common = False
        self._last: object = None  #: the newest slot that was due
        self._costs: deque[SendingCost] = deque(maxlen=_COSTS_KEPT)
        self._cost = SendingCost(0.0, 0.0)
        self._failures = 0
        self._retry_s = 0.0

    @property
    def lag_steps(self) -> int:
        """The steps that may end before a slot has arrived."""
        return math.ceil((self._look_s + self._cost.link_s) / self.step_s) if self.step_s else 0

    @property
    def _look_s(self) -> float:
        return min(max(self.step_s / 2, _LOOK_S_MIN), _LOOK_S_MAX)

    def run(self) -> None:
        """Send until the agent holds the rank's slots no more."""
        try:
            while self.look():
                time.sleep(self._look_s)
        finally:
            self.sent_steps = 0
            self._disconnect()

    def look(self) -> bool:
        """Send what is new. Return whether more may come."""
        slots = self._store.of_rank(self._series, self._rank)
        try:
            reading = slots.read() if slots else None
            self._withdraw_unless(reading.lineage if reading and reading.order.steps > 0 else "")
            if slots and reading:
                self._send_newest(slots, reading)
        except _FAILURES as error:
            trace_log.info("a slot of rank %d was not sent: %s", self._rank, error)
            self.sent_steps = 0
            self._has_common = False
            self._failures += 1
            self._retry_s = time.monotonic() + backoff_s(
                self._failures, first_s=_RETRY_S_MIN, max_s=_RETRY_S_MAX
            )
        return slots is not None

    def _withdraw_unless(self, lineage: str) -> None:
        """Have the peer drop the copies of slots that their rank doubts, or that another node now gets."""
        if self._peer is None or (self._peer[0], self._lineage) == (self.buddy, lineage):
            return
        self.sent_steps = 0
        self._has_common = False
        if self._peer[0] != self.buddy:
            with contextlib.suppress(*_FAILURES):  # a recovery no longer believes a former buddy
                self._put(SlotPart(self._series, self._rank), tuple)
            self._disconnect()
            self._failures = 0
            self._retry_s = 0.0
        elif time.monotonic() >= self._retry_s:
            self._put(SlotPart(self._series, self._rank), tuple)
            self._disconnect()

    def _send_newest(self, slots: RankSlots, reading: Reading) -> None:
        order, buddy = reading.order, self.buddy
        if order.steps <= 0:
            self.sent_steps = 0
            slots.kept = []
            return
        if order.is_rare and order.steps != self.sent_steps:  # this node may have no slot of a sent step yet
            self.sent_steps = 0
        due = [slot for slot in reading.slots if not slot.step % order.steps]
        newest = max(due, key=lambda slot: (slot.generation, slot.step), default=None)
        if newest is None or (reading.lineage, newest) == self._last:
            return
        self._last = (reading.lineage, newest)
        can_send = buddy is not None and time.monotonic() >= self._retry_s
        if not (can_send or order.is_rare):  # the loss of another node needs a rare slot of this one too
            return
        began = _clocks()
        staged = slots.stage(reading, newest, self._store.room)
        staging_s = _since(began)
        if staged is None or buddy is None or not can_send:
            self.sent_steps = 0
            if staged is None:
                self._note_cost(slots, staging_s)
            return
        self._send_common(buddy, reading, staged)
        began = _clocks()
        part = SlotPart(self._series, self._rank, reading.lineage, newest.generation, newest.step)
        self._send(part, staged.sent, order.doubled_slot_bytes)
        self._note_cost(slots, SendingCost(*map(sum, zip(staging_s, _since(began), strict=True))))
        self._failures = 0
        self.sent_steps = order.steps

    def _send_common(self, buddy: Holder, reading: Reading, staged: Staged) -> None:
        """It needs no check: it changes only with the lineage, and then no slot may follow it."""
        if self._has_common:
            return
        self._disconnect()
        self._peer = (buddy, self._connect(buddy))
        self._lineage = reading.lineage
        part = SlotPart(self._series, self._rank, reading.lineage, staged.slot.generation)
        omitted_bytes = reading.order.doubled_common_bytes
        self._send(part, reading.common.without(omitted_bytes), omitted_bytes)
        slots = self._store.of_rank(self._series, self._rank)
        if slots is None or slots.read().lineage != reading.lineage:
            raise OSError("the rank has given up these slots")
        self._has_common = True

    def _send(self, part: SlotPart, body: Extent, omitted_bytes: int) -> None:
        self._put(
            msgspec.structs.replace(part, bytes=body.size_bytes, omitted_bytes=omitted_bytes), body.pieces
        )

    def _put(self, part: SlotPart, body: Callable[[], Iterable[memoryview]]) -> None:
        assert self._peer is not None
        self._peer[1].send(Request("PUT", f"/v1/slot/kept?{urlencode(plain(part))}", part.bytes, body))

    def _note_cost(self, slots: RankSlots, cost: SendingCost) -> None:
        self._costs.append(cost)
        self._cost = SendingCost(*map(statistics.median, zip(*self._costs, strict=True)))
        slot_memory.tell_sending_cost(slots.descriptor, self._cost)

    def _disconnect(self) -> None:
        if self._peer is not None:
            self._peer[1].close()
        self._peer = None


def _clocks() -> SendingCost:
    return SendingCost(time.monotonic(), _WORKERS * time.thread_time())


def _since(began: SendingCost) -> SendingCost:
    now = _clocks()
    return SendingCost(now.link_s - began.link_s, now.processor_s - began.processor_s)


class SlotSenders:
    """The senders of a node. For the event loop."""

    def __init__(self, store: SlotStore, connect: Callable[[Holder], PeerClient]) -> None:
        self._store = store
        self._connect = connect
        self._running: dict[tuple[str, int], tuple[SlotSender, threading.Thread]] = {}

    def follow(self, ranks: Iterable[RankStatus], slots_buddy: Callable[[str], str]) -> None:
        """Give each rank that wants one a sender.

        Args:
            ranks: With vetted orders.
            slots_buddy: Returns the node to which an operator lets the slots of a series go.
        """
        self._running = {key: pair for key, pair in self._running.items() if pair[1].is_alive()}
        for rank in ranks:
            if not (order := rank.protection.replication) or not (slots := self._slots_of(rank)):
                continue
            key = (order.series, rank.rank)
            if key not in self._running and slots.read().order.steps > 0:
                sender = SlotSender(self._store, *key, self._connect)
                thread = threading.Thread(target=sender.run, name="gridagent-slot-sender", daemon=True)
                thread.start()
                self._running[key] = (sender, thread)
            if key in self._running:
                sender = self._running[key][0]
                is_allowed = order.buddy and order.buddy == slots_buddy(order.series)
                sender.buddy = Holder(order.buddy, order.buddy_url) if is_allowed else None
                sender.step_s = rank.step_s_median

    def described(self, rank: RankStatus) -> RankStatus:
        """Return the status with how often the rank's slots reach the buddy."""
        order = rank.protection.replication
        running = self._running.get((order.series, rank.rank)) if order and self._slots_of(rank) else None
        if running is None or not (steps := running[0].sent_steps):
            return rank
        protection = msgspec.structs.replace(
            rank.protection, sent_slot_steps=steps, sent_slot_lag_steps=running[0].lag_steps
        )
        return msgspec.structs.replace(rank, protection=protection)

    def _slots_of(self, rank: RankStatus) -> RankSlots | None:
        order = rank.protection.replication
        slots = self._store.of_rank(order.series, rank.rank) if order else None
        return slots if slots and slots.writer == rank.session else None
