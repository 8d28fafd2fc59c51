"""Hand a job's slots to its ranks on this node, which write a checkpoint from them after a notice.

A rank may write for a neighbour that is dead or frozen. Two shards of one rank would spoil the checkpoint, so
each slot goes to the first that asks.
"""

from collections import deque
from collections.abc import Callable, Iterable
from io import FileIO
from typing import Any

import msgspec

from gridagent.errors import OpFailed
from gridagent.node.checkpoint.orders import Orders
from gridagent.node.ops.slot_store import JobUser, SlotStore
from gridagent.node.sessions.state import Session
from gridagent.wire import Ask, RankStatus, Snapshot, plain
from gridagent.wire.preemption import JobSlots

_CLAIMS_KEPT = 4096


class SlotClaims:
    """Answers `job_slots` and `claim_slot`: see `Ask`. `ranks` returns the node's live and ended ranks."""

    def __init__(self, slots: SlotStore, orders: Orders, ranks: Callable[[], Iterable[RankStatus]]) -> None:
        self._slots = slots
        self._orders = orders
        self._ranks = ranks
        self._claimed: deque[str] = deque(maxlen=_CLAIMS_KEPT)

    def answer(self, session: Session, ask: Ask) -> Any:
        """Raises `OpFailed`."""
        try:
            series = self._series_of(session)
            if ask.kind == "job_slots":
                return plain(self._listed(session, series))
            return self._claim(session, series, msgspec.convert(ask.args, Snapshot))
        except (OSError, msgspec.ValidationError) as error:
            raise OpFailed(str(error)) from error

    def _series_of(self, session: Session) -> str:
        own = session.protection
        checkpointing = own.saving.order if own.saving else None
        order = own.replication if own.attempts else checkpointing
        if own.preemption is None:
            raise OpFailed("this rank has no notice of its end")
        if order is None or not self._orders.allows(session.owner, session.job, order):
            raise OpFailed("this rank takes no slots")
        return order.series

    def _listed(self, session: Session, series: str) -> JobSlots:
        """Only the present generation counts: a rollback may have abandoned the slots of an earlier one."""
        steps: dict[int, list[int]] = {
            rank.rank: []
            for rank in self._ranks()
            if (rank.job, rank.epoch) == (session.job, session.epoch) and not rank.protection.sessionless
        }
        for slot in self._slots.listed(series):
            if slot.epoch == session.epoch and slot.rank in steps:
                steps[slot.rank].append(slot.step)
        return JobSlots(series, session.epoch, sorted(steps.items()))

    def _claim(self, session: Session, series: str, wanted: Snapshot) -> FileIO | None:
        if wanted.series != series:
            raise OpFailed("this job has no such slots here")
        if wanted.name in self._claimed:
            return None
        user = JobUser(session.job, session.protection.tenant, session.guest)
        file = self._slots.open_left(wanted, user, is_own=False)
        self._claimed.append(wanted.name)
        return file
