"""Check what gridagent and its simulation assume of CUDA and NCCL: `wire/rehearsal.py` has the list.

usage: python -m gridagent.train.rehearsal.assumptions NAME, as RANK 0 and 1 of a job. It exits with 0 if the
assumption holds, and its last line is what rank 0 has found. Some hang if they do not hold.
"""

import os
import subprocess
import sys
import threading
import time
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from gridagent.train.collectives import nccl
from gridagent.wire.session import COMMUNICATOR_BYTES

_MIB = 1 << 20
#: Half a second or so.
_CYCLES = 500_000_000


class Checks:
    """One method for each. It returns a finding or nothing, or raises. They use torch alone."""

    def __init__(self, rank: int) -> None:
        self._rank, self._gpu = rank, torch.get_device_module()
        self._device = torch.device(torch.accelerator.current_accelerator().type, rank)  # type: ignore[union-attr]
        self._gpu.set_device(self._device)

    def devices(self) -> None:
        gpu, own = self._gpu, self._rank
        before = [gpu.get_rng_state(own), gpu.get_rng_state(1 - own), torch.get_rng_state()]
        drawn = torch.rand(4, device=self._device)
        after = [gpu.get_rng_state(own), gpu.get_rng_state(1 - own), torch.get_rng_state()]
        _expect([*map(torch.equal, before, after)] == [False, True, True], "a draw changes other generators")
        gpu.set_rng_state(before[0], own)
        _expect(
            torch.equal(drawn, torch.rand(4, device=self._device)), "a restored generator draws otherwise"
        )
        seen, leaf = list[Any](), self._ones().requires_grad_()
        leaf.register_hook(lambda _: seen.append(threading.current_thread() is threading.main_thread()))
        torch.autograd.backward((leaf * 2).sum())
        _run_in_threads(lambda: seen.append(gpu.current_device()))
        _expect(seen == [False, 0], "backward has no thread of its own, or a thread inherits its device")

    def queued(self) -> None:
        """Rank 1 joins the all-reduce only when rank 0 has seen all that a pending one looks like."""
        dist.init_process_group("nccl")
        store, value = dist.distributed_c10d._get_default_store(), self._ones()
        dist.all_reduce(value)
        later, pinned, side = self._ones().add_(value), torch.zeros(1).pin_memory(), torch.Stream()
        self._gpu.synchronize()
        if self._rank == 1:
            store.get("seen")
        work = dist.all_reduce(value, async_op=True)
        work.wait()
        pinned.copy_(later.add_(value), non_blocking=True)
        if self._rank == 0:
            found = (work.get_future().done(), work.is_completed(), pinned.item())
            _expect(found == (True, False, 0), f"future, work and copy of a pending collective are {found}")
            with side:
                _expect(later.item() == 3, "another stream waits for it")
            store.set("seen", "")
        _expect((later.item(), pinned.item()) == (7, 7), "its result is wrong")

    def aborts(self) -> None:
        groups = self._outlive_rank_1(groups=2)
        time.sleep(0.3)
        self._abort(groups)

    def watchdog(self) -> str:
        os.environ["TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC"] = "10"
        (group,) = self._outlive_rank_1(timeout_s=0.2)
        while (error := self._backend(group).get_error().name) == "SUCCESS":
            time.sleep(0.01)
        began_s = time.monotonic()
        try:
            dist.all_reduce(self._ones())
        except RuntimeError:
            error += ", and the next collective raises"
        _expect(time.monotonic() - began_s < 10, "the next collective waits for the watchdog")
        self._abort([group])
        return str(error)

    def connecting(self) -> None:
        options: Any = dist.ProcessGroupNCCL.Options()
        if nccl.is_rewritten():
            options.lazy_init = True
        dist.init_process_group("nccl", pg_options=options)
        store, empty = dist.distributed_c10d._get_default_store(), self._ones(0)
        _expect(not is_connected(self._backend()), "a group connects before its first use")
        dist.all_reduce(empty)
        _expect(is_connected(self._backend()), "an empty all-reduce does not connect")
        if self._rank == 0:  # a kernel would wait for rank 1
            dist.all_reduce(empty)
            self._gpu.synchronize()
            store.set("seen", "")
        store.get("seen")
        dist.barrier()

    def memory(self) -> str:
        dist.init_process_group("nccl")
        dist.all_reduce(value := self._ones())
        self._ones(64 * _MIB)
        self._gpu.synchronize()
        cached_bytes = self._free_bytes()
        torch.accelerator.empty_cache()
        _expect((free_bytes := self._free_bytes()) > cached_bytes, "emptying the cache frees nothing")
        dist.all_reduce(value, group=dist.new_group())
        value.item()
        taken_bytes = free_bytes - self._free_bytes()
        dist.barrier()
        return f"a second one takes {taken_bytes // _MIB} MiB; plans count on {COMMUNICATOR_BYTES // _MIB}"

    def allocator(self) -> None:
        self._ones()
        native: Any = torch._C
        native._accelerator_setAllocatorSettings(wanted := "expandable_segments:True")
        _expect(native._accelerator_getAllocatorSettings() == wanted, "the settings stay as they were")
        _expect(self._ones(_MIB).sum().item() == _MIB, "memory does not work afterwards")

    def sums(self) -> None:
        dist.init_process_group("nccl")
        torch.manual_seed(self._rank)
        first = torch.randn(4 * _MIB, device=self._device)
        dist.all_reduce(second := first.clone(), group=dist.new_group())
        dist.all_reduce(first)
        _expect(torch.equal(first, second), "another communicator rounds differently")
        dist.barrier()

    def algorithms(self) -> None:
        os.environ.pop("NCCL_ALGO", None)
        torch.use_deterministic_algorithms(True)
        dist.init_process_group("nccl")
        found = subprocess.check_output(["sh", "-c", "echo $NCCL_ALGO"], text=True).strip()
        _expect(found == "^NVLS", f"it is {found or 'unset'}")
        dist.barrier()

    def crossing_sends(self) -> None:
        _record_errors_only()
        dist.init_process_group("nccl")
        peer, sent = 1 - self._rank, self._ones(16 * _MIB)
        for work in (dist.isend(sent, peer), dist.irecv(torch.empty_like(sent), peer)):
            work.wait()  # type: ignore[union-attr]
        time.sleep(0.3)
        is_stuck = not self._gpu.current_stream().query()
        self._abort([None])
        _expect(is_stuck, "they complete")

    def queries(self) -> None:
        event = self._gpu.current_stream().record_event()
        self._gpu._sleep(4 * _CYCLES)
        (waiting := threading.Thread(target=self._gpu.current_stream().synchronize)).start()
        time.sleep(0.1)
        began_s = time.monotonic()
        event.query()
        _expect(time.monotonic() - began_s < 0.3, "it waits for that thread")
        waiting.join()

    def _outlive_rank_1(self, groups: int = 1, timeout_s: float = 600.0) -> list[Any]:
        """Return groups in each of which a kernel waits for rank 1, which is gone."""
        _record_errors_only()
        dist.init_process_group("nccl")
        made = [None, *(dist.new_group() for _ in range(groups - 1))]
        for group in made:
            dist.all_reduce(self._ones(), group=group)
            self._gpu.synchronize()
        if self._rank == 1:
            os._exit(0)
        time.sleep(0.5)
        for group in made:
            named: Any = group or dist.group.WORLD
            named.set_timeout(timedelta(seconds=timeout_s))
            dist.all_reduce(self._ones(), group=group, async_op=True)
        return made

    def _abort(self, groups: list[Any]) -> None:
        _run_in_threads(*(self._backend(group).abort for group in groups))
        self._gpu.synchronize()
        _expect(self._ones().item() == 1, "the device does not work after the abort")

    def _backend(self, group: Any = None) -> Any:
        world: Any = dist.group.WORLD
        return (group or world)._get_backend(self._device)

    def _ones(self, count: int = 1) -> Tensor:
        return torch.ones(count, device=self._device)

    def _free_bytes(self) -> int:
        return int(self._gpu.mem_get_info(self._device)[0])


def is_connected(backend: Any) -> bool:
    """Return whether an NCCL backend has a communicator."""
    return bool(backend.supports_splitting if nccl.is_rewritten() else backend._is_initialized())


def _expect(holds: bool, otherwise: str) -> None:
    if not holds:
        raise AssertionError(otherwise)


def _record_errors_only() -> None:
    os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "0"


def _run_in_threads(*functions: Any) -> None:
    threads = [threading.Thread(target=function) for function in functions]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def main(name: str) -> None:
    """Run one check, and exit without closing groups whose peer may be gone."""
    try:
        status, text = 0, getattr(Checks(int(os.environ["RANK"])), name)() or ""
    except Exception as error:
        status, text = 1, str(error).strip().partition("\n")[0] or type(error).__name__
    print(f"\n{text}", flush=True)
    if status == 0:
        time.sleep(0.5)  # the peer may still need this process's store
    os._exit(status)


if __name__ == "__main__":
    main(sys.argv[1])
