"""Create, connect, watch and abort NCCL backends. On ROCm, RCCL has the same name and class."""

import contextlib
import os
import sys
import threading
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import ProcessGroup, Store

from gridagent.train import device
from gridagent.train.collectives.keyed_store import KeyedStore

_HANDLING = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
#: What switches torch's own error handling on, and its default.
_SWITCHES = {_HANDLING: "3", "TORCH_NCCL_DESYNC_DEBUG": "0"}
#: With these, torch's threads poll the store. A `KeyedStore` needs the GIL, which they must not ask for while
#: the interpreter exits.
_POLLERS = {"TORCH_NCCL_DUMP_ON_TIMEOUT": "1", "TORCH_NCCL_PROPAGATE_ERROR": "0"}
_DUMP_S = 2.0
_creating = threading.Lock()


@dataclass(frozen=True, slots=True)
class Settings:
    """What a group's backend keeps from one generation to the next."""

    name: str = ""
    ranks: Sequence[int] = ()  #: in the job
    high_priority: bool = False
    config: Any = None  #: of the script's `pg_options`


def is_usable() -> bool:
    """Return whether this process has an accelerator that NCCL serves."""
    return dist.is_nccl_available() and device.accelerator_type() in dist.Backend.backend_capability["nccl"]


def create(store: Store, rank: int, size: int, timeout: timedelta, settings: Settings) -> Any:
    """Return a backend that only records its errors: torch's would end the survivors of a dead rank."""
    options: Any = dist.ProcessGroupNCCL.Options(settings.high_priority)
    options._timeout = timeout
    options.group_name, options.global_ranks_in_group = settings.name, list(settings.ranks)
    if settings.config is not None:
        options.config = settings.config
    with _creating:
        before = {name: _setting(name) for name in _SWITCHES}
        if isinstance(getattr(store, "_underlying_non_prefix_store", store), KeyedStore):
            before |= {name: os.environ.get(name, default) for name, default in _POLLERS.items()}
        os.environ.update(dict.fromkeys(before, "0"))
        try:
            return dist.ProcessGroupNCCL(store, rank, size, options)
        finally:
            os.environ.update(before)  # never unset: that would race with getenv in NCCL's threads


def _setting(name: str) -> str:
    return os.environ.get(name) or os.environ.get(name.removeprefix("TORCH_")) or _SWITCHES[name]


def backends_of(inners: Iterable[Any]) -> Iterator[Any]:
    """Yield the NCCL backend of each inner group that has one."""
    for inner in inners:
        group = getattr(inner, "survivors_group", inner)
        if dist.is_nccl_available() and isinstance(group, ProcessGroup):
            backends = map(group._get_backend, group._device_types)
            yield from (backend for backend in backends if isinstance(backend, dist.ProcessGroupNCCL))


def first_error(inners: Iterable[Any]) -> str:
    """Return the error or timeout that torch's watchdog has found in one of the groups, or ""."""
    for backend in backends_of(inners):
        if (error := backend.get_error().name) != "SUCCESS":
            return f"NCCL reports {error} in process group {backend.options.group_name}"
    return ""


def abort(inners: Iterable[Any]) -> None:
    """Abort the groups' communicators, which ends their kernels and frees their device memory."""
    if backends := list(backends_of(inners)):
        with device.selected():
            backends[0]._group_start()  # one by one they can wait for each other: pytorch issue 119797
            try:
                for backend in reversed(backends):
                    backend.abort()
            finally:
                backends[0]._group_end()


def abort_in_background(inners: list[Any]) -> None:
    """Abort groups that are no longer used. Their destructors would do it while training waits."""
    if any(backends_of(inners)):
        threading.Thread(target=abort, args=(inners,), name="gridagent-abort", daemon=True).start()


def prove(inner: Any, *, eager: bool) -> None:
    """Connect a group and reduce a device tensor over it. May block forever, or raise `RuntimeError`.

    Args:
        eager: the script gave a `device_id`. torch then also runs single sends on this communicator.
    """
    if eager:
        for backend in backends_of([inner]):
            backend.eager_connect_single_device(device.current())
    total = torch.full((1,), inner.rank() + 1, dtype=torch.int64, device=device.current())
    inner.allreduce([total]).wait()
    if (found := total.item()) != (expected := inner.size() * (inner.size() + 1) // 2):
        raise RuntimeError(f"an all-reduce on the device gave {found}, not {expected}")


def dump_flight_recorder() -> None:
    """Write the recent collectives where torch would. It does so only while a process's first group lives."""
    if os.environ.get("TORCH_NCCL_DUMP_ON_TIMEOUT", "1").lower() not in ("0", "n", "no", "f", "false"):
        writer = threading.Thread(target=_dump, name="gridagent-dump", daemon=True)
        writer.start()
        writer.join(_DUMP_S)  # it queries the device, which may hang


def _dump() -> None:
    with contextlib.suppress(OSError, RuntimeError, ValueError):
        cache = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
        prefix = os.environ.get("TORCH_FR_DUMP_TEMP_FILE") or os.environ.get(
            "TORCH_NCCL_DEBUG_INFO_TEMP_FILE"
        )
        path = Path(f"{prefix or f'{cache}/torch/comm_lib_trace_rank_'}{dist.get_rank()}")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(torch._C._distributed_c10d._dump_nccl_trace(includeStackTraces=False))  # type: ignore[attr-defined]


def wants_exit_on_error() -> bool:
    """Return whether the job's own setting has a process end after an NCCL error."""
    with _creating:
        return _setting(_HANDLING) != "0"


def end_process(why: str) -> None:
    """End as torch's watchdog does, before the script can use the result of a failed collective."""
    with contextlib.suppress(OSError, ValueError):
        print(
            f"gridagent: {why}; no step can be repeated here, so this process ends",
            file=sys.stderr,
            flush=True,
        )
    dump_flight_recorder()
    os.abort()
