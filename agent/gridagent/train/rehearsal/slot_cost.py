"""Measure what a slot costs on the first GPU that torch sees, or else on the CPU, and check its bytes.

usage: python -m gridagent.train.rehearsal.slot_cost FOLDER COUNT. Its last line is a `SlotCost` as JSON.
So many processes meet in the folder, and then take their slots together: GPUs may share a link to the host.
"""

import contextlib
import mmap
import os
import statistics
import sys
import time
from collections.abc import Callable
from io import FileIO
from pathlib import Path

import msgspec
import torch
from torch import Tensor, nn

from gridagent import wire
from gridagent.train.common import device
from gridagent.train.common.costs import Stopwatch
from gridagent.train.rank.inventory import RankState, StateEntry, entry_bytes
from gridagent.train.rank.quick_inventory import QuickInventory
from gridagent.train.slots.overlap import Overlap
from gridagent.train.slots.slot_format import MappedSlot
from gridagent.train.slots.slot_ring import SlotLayout, SlotRing
from gridagent.train.transport import partial
from gridagent.train.transport.splitting import Split
from gridagent.wire.rehearsal import SlotCost

#: With Adam's moments, the state has 100 MB.
_LAYERS, _WIDTH = 8, 1024
#: The batch grows until a step is long enough to hide the moments' copy, as a real job's would.
_STEP_S_MIN, _ROWS_MIN, _ROWS_MAX = 0.03, 8, 1 << 15
_WARM_UP_STEPS, _STEPS = 4, 9
_MEETING_S = 60.0
_SERIES = "0" * 16


class SlotTrial:
    """A small model that trains with a real ring of slots. Raises `OSError` if that does not fit."""

    def __init__(self, width: int = _WIDTH) -> None:
        where = device.current() or torch.device("cpu")
        self._model = nn.Sequential(*(nn.Linear(width, width, device=where) for _ in range(_LAYERS)))
        #: Other streams write these, just before the boundary and just after it.
        self._before, self._after = (torch.zeros(width, device=where) for _ in range(2))
        self._model.register_buffer("before", self._before)
        self._model.register_buffer("after", self._after)
        self._optimizer = torch.optim.AdamW(self._model.parameters(), lr=1e-5)
        self._batch = torch.randn(_ROWS_MIN, width, device=where)
        self._step = 0
        state = RankState({"model": self._model, "optimizer": self._optimizer})
        self._overlap = Overlap(state)
        self._overlap.is_possible()  # adds its hook
        self._train()
        residents = list(partial.residents(state).values())
        self._inventory = QuickInventory(state, residents)
        first = wire.Snapshot(_SERIES, 0, 0, self._step)
        tensors, others = self._inventory.read()
        layout = SlotLayout(first, residents, others, Split(), (), {})
        with FileIO(os.memfd_create("gridagent-slots"), "r+") as file:
            file.truncate(layout.size_bytes)
            self._ring = SlotRing(layout, file)
            self._memory = memoryview(mmap.mmap(file.fileno(), layout.size_bytes))
        self._ring.fill_common(tensors)
        self._own_time = Stopwatch()
        self._overlap.waits.append(self._hold_update)

    def measure(self, meet: Callable[[], None]) -> SlotCost:
        """Time steps without slots, and after `meet` with a slot in each. Then check one."""
        self._time_steps(_WARM_UP_STEPS)
        while len(self._batch) < _ROWS_MAX and min(self._time_steps(2)) < _STEP_S_MIN:
            self._batch = self._batch.repeat(2, 1)
        step_s = statistics.median(self._time_steps(_STEPS))
        meet()
        self._time_steps(_WARM_UP_STEPS, self._write)
        self._ring.stalls.take_s()
        self._own_time = Stopwatch()
        step_with_slot_s = statistics.median(self._time_steps(_STEPS, self._write))
        stalls_s = self._ring.stalls.take_s()
        wrong = self._first_wrong_entry()
        is_pinned = self._ring.is_pinned
        return SlotCost(
            state="differs" if wrong else "exact",
            text=wrong,
            state_bytes=self._ring.layout.residents_bytes,
            cost_s=statistics.median(stalls_s) if stalls_s else self._own_time.total_s / _STEPS,
            step_s=step_s,
            step_with_slot_s=step_with_slot_s,
            is_pinned=is_pinned if device.current() else None,
            host_waits=device.current() is not None and not (is_pinned and device.gather_streams()),
        )

    def close(self) -> None:
        self._overlap.close()
        self._ring.close()

    def _time_steps(self, count: int, after_update: Callable[[], None] = lambda: None) -> list[float]:
        times_s = []
        for _ in range(count):
            began_s = time.perf_counter()
            self._train()
            after_update()
            device.synchronize()  # as a script does that logs its loss
            times_s.append(time.perf_counter() - began_s)
        return times_s

    def _train(self) -> None:
        self._model(self._batch).square().mean().backward()
        self._optimizer.step()
        self._optimizer.zero_grad()
        self._step += 1

    def _write(self) -> None:
        with self._own_time, self._ring.at_boundary():
            residents, others = self._inventory.read_for_slot([])
            overlaps = self._overlap.is_possible()
            self._ring.write(0, self._step, residents, others, overlaps=overlaps, is_sound=lambda: True)

    def _hold_update(self) -> None:
        with self._own_time:
            self._ring.hold_update()

    def _first_wrong_entry(self) -> str:
        """Take a slot between writes that would tear it if a wait did not work. Return "" if it is exact."""
        self._train()
        wanted = wire.Snapshot(_SERIES, 0, 0, self._step)
        residents, others = self._inventory.read()
        expected: dict[str, Tensor | bytes] = {entry.name: entry.data for entry in others}
        expected["model/before"] = torch.full_like(self._before, self._step)
        expected["model/after"] = self._after + 0
        for name, tensor in zip(self._inventory.names, residents, strict=True):
            if name not in expected:
                expected[name] = tensor.detach().clone()
        with device.after(device.record_event(), "before a slot"), torch.no_grad():
            for _ in range(_LAYERS):  # keeps this stream busy
                self._model(self._batch)
            self._before.fill_(self._step)
        self._write()
        with device.after(None, "after a slot"):
            self._after.data.fill_(self._step)
        for parameter in self._model.parameters():
            parameter.data.mul_(0.5)
        self._train()
        self._ring.wait()
        if self._ring.trouble:
            raise self._ring.trouble
        found = MappedSlot(self._memory, wanted).entries()
        for name, data in expected.items():
            if name not in found or entry_bytes(found[name]) != entry_bytes(StateEntry(name, "", data)):
                return name
        return ""


def _meet(folder: Path, count: int) -> None:
    (folder / str(os.getpid())).touch()
    until_s = time.monotonic() + _MEETING_S
    while len(os.listdir(folder)) < count and time.monotonic() < until_s:
        time.sleep(0.002)


def main(folder: Path, count: int) -> None:
    """Print the result, also if it is an error."""
    try:
        if kind := device.accelerator_type():
            device.bind(torch.device(kind, 0))
        with contextlib.closing(SlotTrial()) as trial:
            found = trial.measure(lambda: _meet(folder, count))
    except Exception as error:
        _meet(folder, 0)
        found = SlotCost(state="unmeasured", text=str(error).strip().partition("\n")[0] or repr(error))
    print(f"\n{msgspec.json.encode(found).decode()}", flush=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
