"""Keep a rank's state after every few steps in a *slot*: shared memory that its node's agent holds too.

A slot is far cheaper than a snapshot. It is neither hashed, encrypted nor sent, and it discovers nothing:
it follows a *basis*. That is the list of the state's tensors, and the stripe of them that this rank stores.
Each snapshot leaves one, or else `checkpoint/slot_rounds.py` does. Once the state no longer fits it, slots
wait for the next.

Slots are only a short cut. A rank that doubts them clears them, and the job uses a snapshot or a checkpoint.
"""

import math
import os
import statistics
import threading
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain, starmap

import torch
from msgspec.structs import replace
from torch import Tensor

from gridagent import wire
from gridagent.common.host.memory import SLOTS_FREE_SHARE, SLOTS_LIMIT_SHARE, limit_and_free_bytes
from gridagent.common.local.agent_link import LinkError
from gridagent.train.collectives import nccl
from gridagent.train.common import device, trace
from gridagent.train.common.costs import CostMeter, Stopwatch
from gridagent.train.common.guard import ErrorBoundary
from gridagent.train.rank.inventory import (
    FILE_ENDS,
    FINGERPRINT,
    VARIABLES,
    StateEntry,
    StateError,
    tree_entries,
)
from gridagent.train.rank.peek import Peek
from gridagent.train.rank.quick_inventory import QuickInventory, StructureChanged
from gridagent.train.rank.runtime import Runtime
from gridagent.train.slots.overlap import Overlap
from gridagent.train.slots.sending import Sending
from gridagent.train.slots.slot_format import NoRoom
from gridagent.train.slots.slot_ring import SlotLayout, SlotRing
from gridagent.train.slots.unchanged import FrozenWeights, untrained_parameters
from gridagent.train.transport import partial, splitting
from gridagent.train.transport.splitting import Split

_AGENT_S = 10.0
#: Training waits this long for small slots to be allocated.
_AWAITED_BYTES_MAX, _AWAITED_S = 256 << 20, 1.0
#: The first write to each slot maps its pages, and is not counted.
_UNCOUNTED, _COSTS_MIN, _COSTS_KEPT = 3, 3, 15
#: The interval is changed only once it is off by more than this factor.
_DRIFT = 1.25
#: A rank asks for a basis out of turn so often. Then it waits for those that are due.
_ASKS_MAX = 6
#: A state that keeps changing in ways that only a close look finds gets no slots.
_MISSES_MAX = 4
#: In the first steps of a process, close looks find what its script changes at all.
_DISCOVERY_STEPS = 16


@dataclass(frozen=True, slots=True)
class _Basis:
    inventory: QuickInventory
    frozen: FrozenWeights
    arrays: Peek  #: at the script's arrays that have not changed


class Slots:
    """A session's slots. For the training thread. No method raises: an error ends the slots."""

    def __init__(self, runtime: Runtime, meter: CostMeter, overlap: Overlap) -> None:
        self.steps = 0  #: between two slots, as all ranks have agreed; 0: none are taken
        self.working_steps = 0  #: the same, or 0 while slots wait, as of the last agreement
        self.last_step = -1  #: of the newest slot
        self.why_not = ""  #: this process takes none any more
        self.guard = ErrorBoundary("slots", self._give_up, logs=False)
        self.sending = Sending()
        self._runtime = runtime
        self._meter = meter
        self._overlap = overlap
        overlap.waits.append(self.wait)
        self._reported = (0, "")  #: `working_steps` and `why_not`, as the agent knows them
        self._basis: _Basis | None = None  #: None while slots wait for one
        self._ring: SlotRing | None = None
        self._allocating: threading.Thread | None = None
        self._connection = 0  #: to the agent that holds the ring: see `Link.connections`
        self._frozen: FrozenWeights | None = None  #: as in the ring's common part
        self._changing: set[str] = set()  #: the untrained parameters that the script has written to
        self._known_misses = runtime.state.variables.misses
        self._misses = 0
        self._first_step = -1  #: of the first basis
        self._asks = 0
        self._written = 0
        self._has_idle_core = _has_idle_core()  #: as of the last agreement
        self._write_s = 0.0  #: what the last slot has cost the training thread at its boundary
        self._waits = Stopwatch()  #: for its copy
        self._costs_s: deque[float] = deque(maxlen=_COSTS_KEPT)

    # ------------------------------------------------------------------------------- for the agreement

    @property
    def cost_s(self) -> float:
        """What one slot costs training; 0: not measured yet."""
        return statistics.median(self._costs_s) if len(self._costs_s) >= _COSTS_MIN else 0.0

    @property
    def has_basis(self) -> bool:
        return self._basis is not None

    @property
    def is_settling(self) -> bool:
        """Whether this rank is about to get a basis, or to know what a slot costs."""
        return self.asks_for_basis() or (self._basis is not None and not self.cost_s)

    def split_of_each_step(self) -> Split | None:
        """Return what the slots leave to other ranks; None unless every step gets one."""
        if self.steps != 1 or self._basis is None or self._ring is None:
            return None
        return Split(self._ring.layout.common.sharers, self._ring.layout.common.elsewhere)

    def wanted_steps(self, share: float, step_s: float, free_s: float = 0.0) -> int:
        """Return the fewest steps between slots that this share of the time pays for; 0: it takes none.

        They may take `free_s` of each step in any case.
        """
        if not share or self.why_not:
            return 0
        if not (self.cost_s and step_s):
            return max(1, self.steps)
        costs = self._meter.costs
        allowed_s = max(share * step_s - costs.step_s - costs.guards_s, share * step_s / 2, free_s)
        steps = self.cost_s / allowed_s
        if self.steps and (self.steps - 1) / _DRIFT < steps <= self.steps * _DRIFT:
            return self.steps
        return math.ceil(steps)

    def wanted_sent_steps(self, cadence: wire.Cadence, step_s: float) -> int:
        """Return the fewest steps between slots that go to the node's buddy; 0: none."""
        share, snapshot_steps = cadence.slot_share, cadence.memory_steps
        return self.sending.wanted_steps(share, step_s, snapshot_steps, has_idle_core=_has_idle_core())

    def follow_agreement(self, steps: int) -> None:
        """Take a slot after every so many steps from now on, or none."""
        self.steps = steps
        self._has_idle_core = _has_idle_core()
        if not steps:
            self.close()
        self.working_steps = steps if self._basis and self._ring and self.cost_s else 0
        self._meter.slot_s = self.cost_s
        if self._reported != (self.working_steps, self.why_not):
            self._reported = (self.working_steps, self.why_not)
            self._runtime.send_hello()

    def begin_generation(self) -> None:
        """Wait for the new generation's first snapshot. Until then, a recovery may use the old slots."""
        self._basis = None
        self._asks = 0
        self.working_steps = 0

    def asks_for_basis(self) -> bool:
        """Return whether slots wait for a basis that should come out of turn."""
        return self._basis is None and not self.why_not and self._asks < _ASKS_MAX

    # ------------------------------------------------------------------------------- the basis

    def suspend(self) -> None:
        """Take no slot until `take_basis`. The ranks may be about to split their state anew."""
        self._asks = self._asks + 1 if self.steps and self._basis is None else 0
        self._basis = None

    def take_basis(
        self, taken: wire.Snapshot, entries: Sequence[StateEntry], split: Split, facts: dict[str, str]
    ) -> None:
        """Take a whole inventory as the basis, and check that a slot would have had the same."""
        if self.why_not or (self._allocating is not None and self._allocating.is_alive()):
            return  # the agent may be frozen
        with self.guard:
            self._settle()
            self._first_step = taken.step if self._first_step < 0 else self._first_step
            state = self._runtime.state
            self._clear_if_missed()
            residents = [entry for entry in entries if _is_in_table(entry)]
            inventory = QuickInventory(state, residents)
            tensors, others = inventory.read()
            if name := _first_difference(entries, inventory.names, tensors, others):
                raise StateError(f"a slot would have differed from the whole state in {name}")
            frozen = self._check_frozen(residents)
            # Parameters that DDP does not reduce may be equal now, and differ after the next step.
            split = Split() if state.drifting() else splitting.with_witnesses(split, residents, frozen.names)
            others += chain.from_iterable(starmap(tree_entries, state.followed_trees()))
            layout = SlotLayout(taken, residents, others, split, frozen.names, facts)
            self._runtime.written_files.look()
            can_keep_ring = self._can_keep_ring(layout, frozen)
            self._frozen = frozen
            self._basis = _Basis(inventory, frozen, Peek([*state.variables.unchanged_arrays().values()]))
            if not can_keep_ring:
                self._allocate(taken, layout)

    def _check_frozen(self, residents: Sequence[StateEntry]) -> FrozenWeights:
        """Return the weights to leave out of the slots: the same object as before, if that still holds."""
        if self._frozen is not None and (changed := self._frozen.changed()):
            self._changing |= changed
        names = {entry.name for entry in residents} - self._changing
        parameters = {name: one for name, one in untrained_parameters(self._runtime.state) if name in names}
        if self._frozen is not None and self._frozen.is_of(parameters):
            return self._frozen
        return FrozenWeights(parameters)

    def _can_keep_ring(self, layout: SlotLayout, frozen: FrozenWeights) -> bool:
        is_held = self._connection == self._runtime.agent.connections
        ring = self._ring
        return is_held and ring is not None and frozen is self._frozen and ring.layout.can_stand_for(layout)

    def _allocate(self, taken: wire.Snapshot, layout: SlotLayout) -> None:
        self._close_ring()

        def allocate() -> None:
            try:
                args = wire.plain(replace(taken, bytes=layout.size_bytes))
                with self._runtime.agent.request("slots", args, _AGENT_S) as file:
                    _check_planned(layout.size_bytes)  # only now are the last process's slots free
                    self._ring = SlotRing(layout, file)
                    self.sending.attach(self._ring.header, layout)
            except LinkError as error:  # the next basis tries again
                trace.info("the agent gives no memory for slots: %s", error)
                self._basis = None
            except Exception as error:
                if self.sending.gives_up_second_stripe(layout):
                    self._basis = None
                else:
                    self.why_not = str(error)

        self._written = 0
        self._connection = self._runtime.agent.connections
        self._allocating = threading.Thread(target=allocate, name="gridagent-slots", daemon=True)
        self._allocating.start()
        if layout.size_bytes <= _AWAITED_BYTES_MAX:  # so that this boundary has a slot already
            self._allocating.join(_AWAITED_S)

    # ------------------------------------------------------------------------------- in each step

    def step_ended(self) -> None:
        """Write a slot if one is due."""
        basis, ring = self._basis, self._ring
        if basis is None or ring is None or not self.steps:
            return
        if self._runtime.step % self.steps:
            if self._runtime.state.variables.misses != self._known_misses:
                with self.guard:
                    self._clear_if_missed()
            return
        with self.guard:
            self._count_cost(ring)
            began_s = time.thread_time()  # on busy cores, the time that passes is mostly that of others
            try:
                with ring.at_boundary():
                    self._write(basis, ring)
            except (StructureChanged, NoRoom) as error:
                trace.info("slots wait for a basis: %r", error)
                self._basis = None
            self._write_s = time.thread_time() - began_s

    def _count_cost(self, ring: SlotRing) -> None:
        stalls_s = ring.stalls.take_s()
        if self._written > _UNCOUNTED:
            has_idle_core = self._has_idle_core
            beside_s = 0.0 if has_idle_core else ring.copy_s + self.sending.cost_s
            if device.current():  # its stalls include our own time
                self._costs_s.extend(stall_s + beside_s for stall_s in stalls_s)
            else:
                self._costs_s.append(self._write_s + (self._waits.total_s if has_idle_core else beside_s))
        self._waits = Stopwatch()

    def _write(self, basis: _Basis, ring: SlotRing) -> None:
        runtime = self._runtime
        if ring.header.is_revoked:
            raise MemoryError("the node is short of memory")
        if ring.trouble:
            raise ring.trouble
        self._clear_if_missed()
        if self._connection != runtime.agent.connections:  # a new agent does not hold them
            raise StructureChanged
        if basis.frozen.may_have_changed() or basis.arrays.has_changed():
            raise StructureChanged
        residents, others = basis.inventory.read_for_slot(runtime.state.followed_trees())
        if not ring.is_filled:
            ring.fill_common(residents)
        others += runtime.written_files.save()
        overlaps = self._overlap.is_possible()
        ring.write(
            runtime.generation, runtime.step, residents, others, overlaps=overlaps, is_sound=self._is_sound
        )
        self._written += 1
        self.last_step = runtime.step

    def _is_sound(self) -> bool:
        """On a device, the kernels behind an aborted collective run on, and compute garbage."""
        if device.current() is None:
            return True
        if not self._runtime.is_live:
            return not nccl.has_own_group_failed()
        failures = self._runtime.registry.failures
        return failures is None or not failures.failure

    def wait(self) -> None:
        """Let no later write to the live state overtake a slot's copy."""
        if (ring := self._ring) is not None and ring.is_copying:
            with self._waits:
                ring.hold_update()

    def step_aborted(self) -> None:
        """Look for what the slots may have missed. The dead rank's script has most likely done the same."""
        with self.guard:
            self._settle()
            if (ring := self._ring) is not None and ring.header.slots():
                self._runtime.state.variables.look_for_misses()
                self._clear_if_missed()
                if self._frozen is not None and self._frozen.changed():
                    ring.clear()
                    self._basis = None

    def _clear_if_missed(self) -> None:
        misses = self._runtime.state.variables.misses
        if misses != self._known_misses and self._ring is not None and self._written:
            self._ring.clear()
            self._misses += self._runtime.step > self._first_step + _DISCOVERY_STEPS
            if self._misses >= _MISSES_MAX:
                raise StateError("the script keeps changing its variables in ways that slots miss")
        self._known_misses = misses

    # ------------------------------------------------------------------------------- the end

    def close(self) -> None:
        """Free the slots, until the next `take_basis`."""
        self._basis = None
        self._frozen = None
        self._close_ring()

    def leave(self) -> None:
        """Take no more slots, and leave those that are there to a recovery."""
        self._basis = None
        self._settle()
        self.sending.detach()
        self._ring = None

    def _close_ring(self) -> None:
        self._settle()
        self.sending.detach()
        ring = self._ring
        self._ring = None
        if ring is not None:
            ring.close()

    def _settle(self) -> None:
        if self._allocating is not None:
            self._allocating.join()
            self._allocating = None
        if (ring := self._ring) is not None:
            with self._waits:
                ring.wait()

    def _give_up(self, why: str) -> None:
        self.why_not = why
        self.close()


def _is_in_table(entry: StateEntry) -> bool:
    """A tensor among an optimizer's settings, such as a learning rate, is read with those."""
    return partial.is_resident(entry) and (entry.category != "optimizer" or partial.is_trained(entry))


def _first_difference(
    entries: Sequence[StateEntry], names: list[str], residents: list[Tensor], others: list[StateEntry]
) -> str:
    """Return an entry that the quick inventory lacks, adds, or has read differently; "" if there is none.

    Variables and registered objects may hold the time of day, so only their presence counts.
    """
    quick: dict[str, Tensor | bytes] = dict(zip(names, residents, strict=True))
    quick |= {entry.name: entry.data for entry in others}
    for entry in entries:
        found = quick.pop(entry.name, None)
        if entry.name.startswith((FILE_ENDS, FINGERPRINT, VARIABLES)):
            continue
        if found is None or (entry.category != "other" and not _is_same(entry.data, found)):
            return entry.name
    return next((name for name in quick if not name.startswith(VARIABLES)), "")


def _is_same(one: Tensor | bytes, other: Tensor | bytes) -> bool:
    if isinstance(one, bytes) or isinstance(other, bytes):
        return type(one) is type(other) and one == other
    return one.data_ptr() == other.data_ptr() or torch.equal(one, other)


def _local_ranks() -> int:
    return max(1, int(os.environ.get("LOCAL_WORLD_SIZE") or 1))


def _has_idle_core() -> bool:
    """Otherwise a copy beside the step takes its time from training."""
    busy_cores = _local_ranks() * (1 if device.current() else torch.get_num_threads())
    return len(os.sched_getaffinity(0)) > busy_cores


def _check_planned(size_bytes: int) -> None:
    """Raise `MemoryError` unless so much for each of the node's ranks leaves the job enough."""
    limit_bytes, free_bytes = limit_and_free_bytes()
    allowed_bytes = min(SLOTS_LIMIT_SHARE * limit_bytes, SLOTS_FREE_SHARE * free_bytes) / _local_ranks()
    if size_bytes > allowed_bytes:
        raise MemoryError(
            f"they need {size_bytes / 1e6:,.0f} MB of memory for each rank, and may take"
            f" {allowed_bytes / 1e6:,.0f} MB"
        )
