"""Create, connect, watch and abort NCCL backends. On ROCm, RCCL has the same name and class.

From torch 2.16 on, `ProcessGroupNCCL` is the rewritten `ProcessGroupNCCL2`: see `is_rewritten`.
"""

import contextlib
import faulthandler
import os
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import ProcessGroup, Store

from gridagent.common.notice import print_notice
from gridagent.train.collectives import message_sizes
from gridagent.train.collectives.keyed_store import KeyedStore
from gridagent.train.common import device, trace
from gridagent.train.common.set_variables import set_variables
from gridagent.wire.session import COMMUNICATOR_BYTES

_HANDLING = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
#: What switches torch's own error handling on, and its default.
_SWITCHES = {_HANDLING: "3", "TORCH_NCCL_DESYNC_DEBUG": "0"}
#: With these, torch's threads poll the store. A `KeyedStore` needs the GIL, which they must not ask for while
#: the interpreter exits.
_POLLERS = {"TORCH_NCCL_DUMP_ON_TIMEOUT": "1", "TORCH_NCCL_PROPAGATE_ERROR": "0"}
#: After an error torch's watchdog sleeps four times this long for its own dump, and no collective can start.
_SLEEP, _SLEEP_DEFAULT_MS, _SLEEP_MS = "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC", "15000", "10"
_ALGORITHMS, _DETERMINISTIC_ALGORITHMS = "NCCL_ALGO", "^NVLS"
_DUMP_S = 2.0
#: What `create` sets itself, and what ties a backend to another of its generation.
_OWN_OPTIONS = ("backend", "global_ranks_in_group", "group_name", "split_color", "split_from")
_creating, _emptied = threading.Lock(), threading.Event()


@dataclass(frozen=True, slots=True)
class Settings:
    """What a group's backend keeps from one generation to the next."""

    name: str = ""
    ranks: Sequence[int] = ()  #: in the job
    high_priority: bool = False
    options: Mapping[str, Any] = field(default_factory=dict, repr=False)  #: see `options_of`; may hold a key
    device: torch.device | None = None  #: the script's `device_id`
    is_first: bool = False  #: the script is making the group, and waits for it


def options_of(given: Any) -> dict[str, Any] | None:
    """Return the values of a script's `pg_options`; None if those are not NCCL's."""
    if not isinstance(given, dist.ProcessGroupNCCL.Options):
        return None
    names = [name for name in dir(given) if not name.startswith("_") and name not in _OWN_OPTIONS]
    members = {name: getattr(type(given), name, None) for name in names}
    return {name: getattr(given, name) for name in names if getattr(members[name], "fset", None)}


def is_rewritten() -> bool:
    """Return whether this torch's backend is `ProcessGroupNCCL2`.

    That one belongs to one device, connects when it is made unless it is told otherwise, runs single sends on
    the group's communicator, and raises from each collective after an error.
    """
    return dist.is_nccl_available() and dist.ProcessGroupNCCL is getattr(dist, "ProcessGroupNCCL2", None)


def connects_at_creation(settings: Settings) -> bool:
    """Return whether torch would have connected this group before its first use."""
    if is_rewritten():
        return not settings.options.get("lazy_init")
    return settings.device is not None


def device_for(settings: Settings, rank: int) -> torch.device:
    """Return the device of a rewritten backend. If nobody has named one, guess as torch does."""
    if known := settings.device or device.current():
        return known
    index = int(os.environ.get("LOCAL_RANK", settings.ranks[rank] if settings.ranks else rank))
    return torch.device(device.accelerator_type(), index % device.count())


def is_usable() -> bool:
    """Return whether this process has an accelerator that NCCL serves."""
    return dist.is_nccl_available() and device.accelerator_type() in dist.Backend.backend_capability["nccl"]


def create(store: Store, rank: int, size: int, timeout: timedelta, settings: Settings) -> Any:
    """Return a backend that only records its errors: torch's would end the survivors of a dead rank."""
    options: Any = dist.ProcessGroupNCCL.Options(settings.high_priority)
    options._timeout = timeout
    options.group_name, options.global_ranks_in_group = settings.name, list(settings.ranks)
    for name, value in settings.options.items():
        setattr(options, name, value)
    bound: tuple[torch.device, ...] = ()
    if is_rewritten():
        bound = (device_for(settings, rank),)
        if not settings.is_first:  # nothing interrupts NCCL while it connects: see `connect`
            options.lazy_init = True
    with _creating:
        before = {name: _setting(name) for name in _SWITCHES}
        if isinstance(getattr(store, "_underlying_non_prefix_store", store), KeyedStore):
            before |= {name: os.environ.get(name, default) for name, default in _POLLERS.items()}
        before[_SLEEP] = os.environ.get(_SLEEP, _SLEEP_DEFAULT_MS)
        set_variables(dict.fromkeys(before, "0") | {_SLEEP: _SLEEP_MS})
        if torch.are_deterministic_algorithms_enabled() and _ALGORITHMS not in os.environ:
            set_variables({_ALGORITHMS: ""})  # all of them, where torch would choose: see `choose_algorithms`
            _emptied.set()
        try:
            return dist.ProcessGroupNCCL(store, rank, size, options, *bound)
        finally:
            set_variables(before)  # never unset: a getenv in NCCL's threads could then miss a variable


def choose_algorithms() -> None:
    """Do what torch does when the script makes a group. A later generation must not do it again."""
    if torch.are_deterministic_algorithms_enabled() and (_ALGORITHMS not in os.environ or _emptied.is_set()):
        set_variables({_ALGORITHMS: os.environ.get(_ALGORITHMS) or _DETERMINISTIC_ALGORITHMS})


def _setting(name: str) -> str:
    return os.environ.get(name) or os.environ.get(name.removeprefix("TORCH_")) or _SWITCHES[name]


def backends_of(inners: Iterable[Any]) -> Iterator[Any]:
    """Yield the NCCL backend of each inner group that has one."""
    for inner in inners:
        group = getattr(inner, "survivors_group", inner)
        group = getattr(group, "torchs_group", group)
        if dist.is_nccl_available() and isinstance(group, ProcessGroup):
            backends = map(group._get_backend, group._device_types)
            yield from (backend for backend in backends if isinstance(backend, dist.ProcessGroupNCCL))


def first_error(inners: Iterable[Any]) -> str:
    """Return the error or timeout that torch's watchdog has found in one of the groups, or ""."""
    for backend in backends_of(inners):
        if (error := backend.get_error().name) != "SUCCESS":
            return f"NCCL reports {error} in process group {backend.options.group_name}"
    return ""


def has_own_group_failed() -> bool:
    """Return whether torch's watchdog has found an error in one of torch's own groups. Before 2.7: False."""
    can_tell = hasattr(getattr(dist, "ProcessGroupNCCL", None), "get_error")
    return can_tell and bool(first_error(list(dist.distributed_c10d._world.pg_map)))


def abort(inners: Iterable[Any]) -> None:
    """Abort the groups' communicators, which ends their kernels and frees their device memory."""

    def abort_one(backend: Any) -> None:
        try:
            with device.selected():
                backend.abort()
        except RuntimeError as error:
            trace.info("a communicator was not aborted cleanly: %s", error)

    # An abort waits for the device, where another communicator's kernel may spin: pytorch issue 119797.
    # NCCL's groups are no help, since torch aborts in a thread of its own.
    threads = [
        threading.Thread(target=abort_one, args=(backend,), name="gridagent-abort", daemon=True)
        for backend in backends_of(inners)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def abort_in_background(inners: list[Any]) -> None:
    """Abort groups that are no longer used. Their destructors would do it while training waits."""
    if any(backends_of(inners)):
        trace.info("aborting the communicators of %s unused groups", len(inners))
        threading.Thread(target=abort, args=(inners,), name="gridagent-abort", daemon=True).start()


def make_room(communicators: int) -> str:
    """Free the allocator's cache, if NCCL needs that memory. Describe a shortage, or return ""."""
    needed_bytes = communicators * COMMUNICATOR_BYTES
    if (device.free_bytes() or 0) >= 2 * needed_bytes:
        return ""
    if (spare_bytes := device.spare_bytes() or 0) >= needed_bytes:  # else training would run out instead
        torch.accelerator.empty_cache()
        return ""
    return (
        f"training leaves {spare_bytes >> 20} MiB of its GPU's memory, and new communicators may take"
        f" {needed_bytes >> 20} MiB"
    )


def connect(inner: Any, *, eager: bool) -> None:
    """Connect a group without a kernel. May block forever, or raise `RuntimeError`.

    Args:
        eager: the script gave a `device_id`. torch then also runs single sends on this communicator.
    """
    if eager and not is_rewritten():
        for backend in backends_of([inner]):
            backend.eager_connect_single_device(device.current())
    else:  # NCCL discards an empty collective
        inner.allreduce([torch.empty(0, device=device.current())]).wait()


def prove(inner: Any) -> None:
    """Reduce a device tensor over a group, and warm it. May block forever, or raise `RuntimeError`."""
    total = torch.full((1,), inner.rank() + 1, dtype=torch.int64, device=device.current())
    inner.allreduce([total]).wait()
    if (found := total.item()) != (expected := inner.size() * (inner.size() + 1) // 2):
        raise RuntimeError(f"an all-reduce on the device gave {found}, not {expected}")
    for backend in backends_of([inner]):
        message_sizes.warm(inner, backend.options.group_name)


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
    print_notice(f"{why}; no step can be repeated here, so this process ends")
    faulthandler.dump_traceback_later(2 * _DUMP_S, exit=True)  # the dump may hang, and it holds the GIL
    dump_flight_recorder()
    os.abort()
