"""Write a rank's state into the next of its slots."""

import contextlib
import functools
import mmap
import os
import queue
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from io import FileIO
from operator import attrgetter

import torch
from torch import Tensor

from gridagent import wire
from gridagent.common.host.memory import STEP_BYTES, MemoryClaim
from gridagent.common.local.slot_memory import HEADER_BYTES, SLOT_COUNT, Header, Slot
from gridagent.train.common import device
from gridagent.train.rank.inventory import StateEntry
from gridagent.train.slots import slot_format
from gridagent.train.slots.device_copy import DeviceCopy, Stalls
from gridagent.train.slots.direct_copy import DirectCopy
from gridagent.train.slots.slot_format import Common, Record
from gridagent.train.transport import partial
from gridagent.train.transport.splitting import Split

#: A record may grow by this factor and by so many bytes, as it does with a history of losses.
_RECORD_GROWTH, _RECORD_SLACK_BYTES = 1.25, 1 << 20
#: Less is copied sooner than another thread would have woken.
_BESIDE_BYTES_MIN = 1 << 20
_version = attrgetter("_version")


class SlotLayout:
    """Which of a rank's tensors go where. It keeps none of them. Pure.

    Args:
        first: Names the series and the rank.
        residents: The entries of `QuickInventory.names`.
        others: All other entries, as a measure of their size.
        split: What other ranks store.
        frozen: The names of the parameters that do not change.
        facts: See `Common`.
    """

    def __init__(
        self,
        first: wire.Snapshot,
        residents: Sequence[StateEntry],
        others: Sequence[StateEntry],
        split: Split,
        frozen: Collection[str],
        facts: dict[str, str],
    ) -> None:
        elsewhere = set(split.elsewhere)
        own = [at for at, entry in enumerate(residents) if entry.name not in elsewhere]
        # These three hold indices of residents.
        self.frozen = [at for at in own if residents[at].name in frozen]
        #: Only an optimizer's step writes them. A script may write all else at any time.
        self.moments = [at for at in own if _is_moment(residents[at])]
        self.at_boundary = sorted(set(own).difference(self.frozen, self.moments))
        doubled = set(split.doubled)
        unchanging = [residents[at] for at in self.frozen]
        frozen_places, self.frozen_bytes, in_common_bytes = slot_format.place_doubled_first(
            unchanging, doubled
        )
        changing = [residents[at] for at in (*self.at_boundary, *self.moments)]
        places, self.residents_bytes, in_slot_bytes = slot_format.place_doubled_first(changing, doubled)
        self.moments_bytes = sum(residents[at].nbytes for at in self.moments)
        self.common = Common(
            series=first.series,
            rank=first.rank,
            frozen=frozen_places,
            residents=places,
            elsewhere=split.elsewhere,
            sharers=split.sharers,
            facts=facts,
            doubled_bytes=(in_common_bytes, in_slot_bytes),
            rest_bytes=sum(one.nbytes for one in residents if one.name in elsewhere or one.name in doubled),
        )
        self.common_bytes = slot_format.aligned(self.frozen_bytes + slot_format.described_bytes(self.common))
        record_bytes = int(_RECORD_GROWTH * slot_format.place(others)[1]) + _RECORD_SLACK_BYTES
        self.slot_bytes = self.residents_bytes + slot_format.aligned(record_bytes)

    @property
    def size_bytes(self) -> int:
        """Of the whole memory."""
        return self.start_bytes(SLOT_COUNT)

    def can_stand_for(self, other: "SlotLayout") -> bool:
        """Return whether both put each tensor into the same place, and this one has room for the record."""
        is_alike = (self.common, self.at_boundary, self.moments) == (
            other.common,
            other.at_boundary,
            other.moments,
        )
        return is_alike and self.slot_bytes >= other.slot_bytes - _RECORD_SLACK_BYTES // 2

    def start_bytes(self, index: int) -> int:
        """Return where a slot begins."""
        return HEADER_BYTES + self.common_bytes + index * self.slot_bytes


def _is_moment(entry: StateEntry) -> bool:
    return entry.category == "optimizer" and partial.is_trained(entry)


class SlotRing:
    """The mapped memory. Create it in any thread, since that takes a while; use it in the training thread.

    Raises `OSError` if the memory does not fit.
    """

    def __init__(self, layout: SlotLayout, file: FileIO) -> None:
        self.layout = layout
        self.is_filled = False  #: the common part is written
        self.trouble: Exception | None = None  #: of a copy beside a step
        self.copy_s = 0.0  #: the processor time of the last such copy
        self.stalls = Stalls()  #: stays empty on the CPU
        self._map = mmap.mmap(file.fileno(), layout.size_bytes)
        try:
            _allocate(file, layout.size_bytes)
        except OSError:
            self._map.madvise(mmap.MADV_REMOVE)
            raise
        memory = memoryview(self._map)
        self._address = torch.frombuffer(memory, dtype=torch.uint8).data_ptr()
        self.header = Header(memory)
        self._common = memory[HEADER_BYTES : layout.start_bytes(0)]
        self._slots = [
            memory[layout.start_bytes(at) : layout.start_bytes(at + 1)] for at in range(SLOT_COUNT)
        ]
        self._places = [
            [slot_format.tensor_at(slot, placed) for placed in layout.common.residents]
            for slot in self._slots
        ]
        self._starts_bytes = [layout.start_bytes(at) for at in range(SLOT_COUNT)]
        self._held: list[dict[int, bytes]] = [{} for _ in self._slots]  #: see `write_entries`
        self._direct = DirectCopy(self._slots, layout.common.residents)
        self._next = 0
        self._device_copy: DeviceCopy | None = None  #: the last one, until an update has been held for it
        self._copies: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._is_idle = threading.Event()
        self._is_idle.set()
        self._is_queued = False  #: a copy, since the last `wait`
        threading.Thread(target=self._run_copies, name="gridagent-slots", daemon=True).start()
        # Last, so that no error leaves it pinned. A fork is harmless, since shared pages are never copied.
        self.is_pinned = device.pin(self._address, layout.size_bytes)

    def at_boundary(self) -> contextlib.AbstractContextManager[None]:
        """Enclose the reading of the state, and its `write`."""
        return self._at_boundary_of_device() if device.current() else contextlib.nullcontext()

    @contextlib.contextmanager
    def _at_boundary_of_device(self) -> Iterator[None]:
        self.stalls.begin_slot()
        with self.stalls:
            device.gather_streams()  # a side stream of the script may still write, for instance an EMA
            yield

    def fill_common(self, residents: Sequence[Tensor]) -> None:
        """Write what all slots share."""
        layout = self.layout
        device.wait_for_pinned(residents)
        places = [slot_format.tensor_at(self._common, placed) for placed in layout.common.frozen]
        _copy(places, [residents[at] for at in layout.frozen])
        self.header.common_bytes = slot_format.finish(self._common, layout.common, layout.frozen_bytes)
        self.is_filled = True

    def write(
        self,
        generation: int,
        step: int,
        residents: Sequence[Tensor],
        others: Sequence[StateEntry],
        *,
        overlaps: bool,
        is_sound: Callable[[], bool],
    ) -> None:
        """Overwrite the oldest slot. Raises `NoRoom`.

        Args:
            generation: The job's.
            step: The steps that are done.
            residents: From `QuickInventory.read`, as are `others`.
            others: See there.
            overlaps: The moments may be copied beside the next step. Call `hold_update` before its update.
            is_sound: Asked after the copy: whether the work behind this state is known to have succeeded.
        """
        if self._is_queued:
            self.wait()
        layout, index = self.layout, self._next
        part, places, held = self._slots[index], self._places[index], self._held[index]
        self.header.clear(index)
        has_device = device.current() is not None
        if has_device:
            placed, end_bytes, left = _write_host_entries(part, others, layout.residents_bytes, held)
        else:
            placed, end_bytes = slot_format.write_entries(part, others, layout.residents_bytes, held)
        size_bytes = slot_format.finish(part, Record(generation, step, time.time(), placed), end_bytes)
        slot = Slot(step, generation, self._starts_bytes[index], size_bytes)
        is_beside = overlaps and layout.moments_bytes >= _BESIDE_BYTES_MIN
        tensors = list(map(residents.__getitem__, layout.at_boundary))
        moments = list(map(residents.__getitem__, layout.moments))
        now, later = (tensors, moments) if is_beside else (tensors + moments, [])
        if has_device:
            places = [slot_format.tensor_at(part, one) for one in placed[len(placed) - len(left) :]] + places
            copy = DeviceCopy(places, left + now, later, is_pinned=self.is_pinned)
            self._device_copy = copy if is_beside else None
            finish = copy.finish
        else:
            versions = list(map(_version, moments))
            if not self._direct.copy(index, now):
                _copy(places[: len(now)], now)
            finish = functools.partial(_finish_host_copy, places, later, moments, versions)
        self._next = (index + 1) % SLOT_COUNT
        if is_beside or has_device:
            self._is_queued = True
            self._is_idle.clear()
            self._copies.put(functools.partial(self._commit, index, slot, finish, is_sound))
        else:
            self._commit(index, slot, finish, is_sound)

    def _commit(
        self, index: int, slot: Slot, finish: Callable[[], bool], is_sound: Callable[[], bool]
    ) -> None:
        if finish() and is_sound():
            self.header.commit(index, slot)

    @property
    def is_copying(self) -> bool:
        return not self._is_idle.is_set()

    def hold_update(self) -> None:
        """Let no later write to the rank's tensors overtake a copy. On a device, the host does not wait."""
        if device.current() is None or device.is_capturing():
            self.wait()
        elif (copy := self._device_copy) is not None:
            with self.stalls:
                copy.hold_update()
            self._device_copy = None

    def wait(self) -> None:
        """Wait until the last slot is committed or discarded, and no copy reads the rank's tensors."""
        self._is_idle.wait()
        self._is_queued = False

    def clear(self) -> None:
        """Mark all slots as empty."""
        self.wait()
        for index in range(SLOT_COUNT):
            self.header.clear(index)
        self.header.withdraw()

    def close(self) -> None:
        """Free the memory, although the agent and forked loader workers may still have it open."""
        self.clear()
        self._copies.put(None)
        if self.is_pinned:
            self.is_pinned = False
            device.unpin(self._address)  # pinned pages would stay taken
        with contextlib.suppress(OSError):
            self._map.madvise(mmap.MADV_REMOVE)

    def _run_copies(self) -> None:
        while copy := self._copies.get():
            began_s = time.thread_time()
            try:
                copy()
            except Exception as error:
                self.trouble = error
            del copy  # it holds the rank's tensors
            self.copy_s = time.thread_time() - began_s
            self._is_idle.set()


def _allocate(file: FileIO, size_bytes: int) -> None:
    """Take the pages now. If a step touched one that is not to be had, the kernel would kill the rank."""
    claim = MemoryClaim(size_bytes, "the slots", is_optional=True)
    for start_bytes in range(0, size_bytes, STEP_BYTES):
        count_bytes = min(STEP_BYTES, size_bytes - start_bytes)
        os.posix_fallocate(file.fileno(), start_bytes, count_bytes)
        claim.filled(count_bytes)


def _write_host_entries(
    part: memoryview, entries: Sequence[StateEntry], start_bytes: int, held: dict[int, bytes]
) -> tuple[list[slot_format.Placed], int, list[Tensor]]:
    """Like `write_entries`, but return a device's tensors instead of waiting for each. They come last."""
    tensors = {entry.name: entry.data for entry in entries if isinstance(entry.data, Tensor)}
    device.wait_for_pinned(tensors.values())
    left = {name: tensor for name, tensor in tensors.items() if not tensor.is_cpu}
    on_host = [entry for entry in entries if entry.name not in left]
    placed, end_bytes = slot_format.write_entries(part, on_host, start_bytes, held)
    later, end_bytes = slot_format.place((entry for entry in entries if entry.name in left), end_bytes)
    return placed + later, end_bytes, list(left.values())


def _finish_host_copy(
    places: list[Tensor], later: list[Tensor], moments: list[Tensor], versions: list[int]
) -> bool:
    """Copy what has been left for `later`, and return whether the moments are whole."""
    if later:
        _copy(places[-len(later) :], later)
    return list(map(_version, moments)) == versions


def _copy(places: list[Tensor], tensors: list[Tensor]) -> None:
    if places:
        with torch.inference_mode():
            torch._foreach_copy_(places, tensors)
