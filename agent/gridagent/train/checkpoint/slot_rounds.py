"""Let ranks that cannot wait for a dead peer agree on their slots, so that a restart can load them.

They call no collective. In a *round* at a common step, the first rank to write its wish to the job's store
decides for all: how many steps lie between slots, whether to renew their basis, and when the next round is.
With each renewal a rank also posts its checksums. The next one splits the state by those, within the node.
"""

import contextlib
import functools
import math
import os
import platform
import time
from typing import Any

import msgspec

from gridagent import wire
from gridagent.train.checkpoint.saving import CheckpointSaver
from gridagent.train.common.costs import CostMeter
from gridagent.train.common.job_store import StoreTimeout, ask_store
from gridagent.train.rank.provenance import provenance
from gridagent.train.rank.runtime import Runtime
from gridagent.train.slots.taking import Slots
from gridagent.train.transport import partial, splitting

#: Rounds are about so far apart, or so many steps while the ranks measure what a slot costs.
_APART_S, _SETTLING_STEPS = 5.0, 4
#: A renewal finds what slots have missed. It may take this part of their share of the time.
_RENEWAL_SHARE, _RENEWAL_S_MIN = 0.125, 10.0
#: After so many renewals without the checksums of a neighbour, a rank stores all of its state.
_WAITS_MAX = 4
#: A store that does not answer holds up a step, so it is asked again only after so many.
_STORELESS_STEPS = 1024
_KEYS_KEPT = 16


class _Decision(msgspec.Struct, frozen=True, array_like=True):
    slot_steps: int
    renews: bool
    #: A power of two. The next round is at its next multiple, so a rank that has missed one finds the others.
    apart_steps: int


class _Posted(msgspec.Struct, frozen=True, array_like=True):
    """What a rank tells its neighbours."""

    agent: str
    checksums: dict[int, list[int]]  #: by step: of its last two renewals


class SlotRounds:
    """For the training thread of a rank without attempts, whose job restarts if a rank dies."""

    def __init__(self, runtime: Runtime, saver: CheckpointSaver, slots: Slots, meter: CostMeter) -> None:
        self._runtime = runtime
        self._saver = saver
        self._slots = slots
        self._meter = meter
        self._generation = runtime.generation
        self._apart_steps = 1
        self._renew_s = 0.0  #: when the next renewal is due
        self._posted = _Posted(f"{platform.node()} {os.environ.get('GRIDAGENT_SOCKET')}", {})
        self._waits = 0
        self._keys: list[str] = []

    def step_ended(self, *, is_healthy: bool) -> None:
        """Hold a round if one is due. `is_healthy`: the rank's loss is as usual."""
        status, slots = self._saver.status, self._slots
        if status is None or not (status.order.schedule.slot_share or slots.steps):
            return
        if self._generation != self._runtime.generation:  # a rank has a new process, which begins anew
            self._generation = self._runtime.generation
            self._apart_steps = 1
            self._posted = _Posted(self._posted.agent, {})
            slots.begin_generation()
        if not self._runtime.step % self._apart_steps:
            with slots.guard:
                try:
                    self._hold_round(status.order, is_healthy=is_healthy)
                except (StoreTimeout, ConnectionError):
                    self._apart_steps = _STORELESS_STEPS

    def _hold_round(self, order: wire.Checkpointing, *, is_healthy: bool) -> None:
        decision = ask_store(functools.partial(self._decide, self._wish(order.schedule.slot_share)))
        self._apart_steps = decision.apart_steps
        self._slots.follow_agreement(decision.slot_steps)
        if decision.renews and is_healthy and not self._slots.why_not:
            began_s = time.monotonic()
            self._renew(order.series)
            share = _RENEWAL_SHARE * order.schedule.slot_share
            cost_s = time.monotonic() - began_s
            self._renew_s = began_s + max(_RENEWAL_S_MIN, cost_s / share if share else 0.0)

    def _wish(self, share: float) -> _Decision:
        slots = self._slots
        step_s = self._meter.usual_step_s
        steps = slots.wanted_steps(share, step_s)
        if steps and slots.asks_for_basis():
            return _Decision(steps, True, 1)
        renews = bool(steps) and time.monotonic() >= self._renew_s
        if steps and slots.is_settling:
            return _Decision(steps, renews, _SETTLING_STEPS)
        apart_steps = max(_SETTLING_STEPS, _APART_S / (step_s or _APART_S))
        return _Decision(steps, renews, 2 ** math.ceil(math.log2(apart_steps)))

    def _decide(self, wish: _Decision, store: Any) -> _Decision:
        if self._slots.why_not:  # then those of the other ranks are of no use
            store.set(self._key("given-up"), "")
        if store.check([self._key("given-up")]):
            wish = _Decision(0, False, _STORELESS_STEPS)
        key = self._key(f"round-{self._runtime.step}")
        decided = store.compare_set(key, "", msgspec.json.encode(wish))
        if self._runtime.rank == 0:
            self._keys.append(key)
            with contextlib.suppress(RuntimeError):  # not every store can delete
                if len(self._keys) > _KEYS_KEPT:
                    store.delete_key(self._keys.pop(0))
        return msgspec.json.decode(decided, type=_Decision)

    def _renew(self, series: str) -> None:
        runtime, state = self._runtime, self._runtime.state
        self._slots.suspend()
        state.variables.look_closely()
        entries = partial.saved_inventory(state)
        checksums_by_rank: dict[int, list[int]] | None = {}
        if len(self._neighbours()) > 1:
            own = splitting.checksums(entries)
            checksums_by_rank = ask_store(functools.partial(self._exchange, own))
        if checksums_by_rank is None:
            self._waits += 1
            if self._waits < _WAITS_MAX:
                return
        self._waits = 0
        split = splitting.split(entries, runtime.rank, checksums_by_rank or {})
        taken = wire.Snapshot(series, runtime.rank, runtime.generation, runtime.step)
        self._slots.take_basis(taken, entries, split, provenance(runtime.identity))

    def _exchange(self, own: list[int], store: Any) -> dict[int, list[int]] | None:
        """Post these checksums. Return those of the last renewal by rank; None if some are not there."""
        last = dict(list(self._posted.checksums.items())[-1:])
        self._posted = _Posted(self._posted.agent, last | {self._runtime.step: own})
        store.set(self._key(f"checksums-{self._runtime.rank}"), msgspec.json.encode(self._posted))
        keys = {rank: self._key(f"checksums-{rank}") for rank in self._neighbours()}
        if not (last and store.check(list(keys.values()))):
            return None
        (step,) = last
        posted = {rank: msgspec.json.decode(store.get(key), type=_Posted) for rank, key in keys.items()}
        if not all(step in one.checksums for one in posted.values()):
            return None
        return {rank: one.checksums[step] for rank, one in posted.items() if one.agent == self._posted.agent}

    def _neighbours(self) -> range:
        """Return the ranks that were launched on this node, with this one."""
        rank = self._runtime.rank
        first = max(0, rank - int(os.environ.get("LOCAL_RANK") or 0))
        stop = max(rank + 1, first + int(os.environ.get("LOCAL_WORLD_SIZE") or 1))
        return range(first, min(stop, self._runtime.world_size))

    def _key(self, name: str) -> str:
        runtime = self._runtime
        return f"gridagent/slots/{runtime.registry.recording.run}/{runtime.generation}/{name}"
