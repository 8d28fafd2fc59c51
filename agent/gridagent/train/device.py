"""The rank's accelerator, through `torch.accelerator`: CUDA, ROCm and any other take the same lines.

The current device and stream belong to a thread, and a new thread starts on device 0, which is another
rank's. So the session binds the rank's device here, and other threads enter it with `selected` or `after`.
Without a bound device, as in a CPU job on a GPU node, nothing here touches an accelerator.
"""

import contextlib
import functools
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import Tensor

_PREFETCHED = "_gridagent_prefetched"
_bound: torch.device | None = None


def accelerator_type() -> str:
    """Return the type of the accelerator that this process can use, such as "cuda"; "" if there is none."""
    found = torch.accelerator.current_accelerator(check_available=True)
    return found.type if found else ""


def bind(device: torch.device | None) -> None:
    """Set the rank's device."""
    global _bound
    _bound = device


def current() -> torch.device | None:
    """Return the rank's device, in any thread; None if it trains on the CPU."""
    return _bound


def module() -> Any:
    """Return the accelerator's module, such as `torch.cuda`."""
    return torch.get_device_module(accelerator_type() or "cpu")


def selected() -> contextlib.AbstractContextManager[Any]:
    """Make the rank's device the calling thread's current one."""
    return torch.accelerator.device_index(_bound.index) if _bound else contextlib.nullcontext()


def free_bytes() -> int | None:
    """Return the device memory that no process has reserved; None on the CPU."""
    return int(module().mem_get_info(_bound)[0]) if _bound else None


def spare_bytes() -> int | None:
    """Return the device memory that training leaves at its peak; None on the CPU."""
    if _bound is None:
        return None
    cache_bytes = torch.accelerator.memory_reserved(_bound) - torch.accelerator.max_memory_allocated(_bound)
    return (free_bytes() or 0) + max(0, cache_bytes)


def is_capturing() -> bool:
    """Return whether the calling thread records a CUDA graph. Call it only for work on the accelerator."""
    return bool(torch.get_device_module().is_current_stream_capturing())


def record_event() -> torch.Event | None:
    """Return an event that completes once the work queued on the calling thread's stream has run."""
    return torch.accelerator.current_stream(_bound).record_event() if _bound else None


def synchronize() -> None:
    """Wait until the calling thread's stream has run its work. Other streams are not waited for."""
    if _bound:
        torch.accelerator.current_stream(_bound).synchronize()


def synchronize_all() -> None:
    """Wait until every stream of the rank's device has run its work."""
    if _bound:
        torch.accelerator.synchronize(_bound)


def follow(streams: Iterable[torch.Stream]) -> None:
    """Make the calling thread's stream wait for what these have been given. The host does not wait."""
    for stream in streams:
        if stream.device == _bound and not is_capturing():
            torch.accelerator.current_stream(_bound).wait_stream(stream)


@contextlib.contextmanager
def after(event: torch.Event | None, purpose: str = "copies") -> Iterator[None]:
    """Queue the block's device work on a side stream, behind `event` but not behind later training.

    Each `purpose` has its own stream. Call `synchronize` inside the block before its results are used, or
    its tensors freed, elsewhere.
    """
    if _bound is None:
        yield
        return
    with selected(), on_stream(stream := _side_stream(_bound, purpose)):
        if event is not None:
            stream.wait_event(event)
        yield


@contextlib.contextmanager
def on_stream(stream: torch.Stream | None) -> Iterator[None]:
    """Make `stream` the calling thread's current one. Unlike `with stream:`, threads may share it."""
    if stream is None:
        yield
        return
    before = torch.accelerator.current_stream(stream.device)
    torch.accelerator.set_stream(stream)
    try:
        yield
    finally:
        torch.accelerator.set_stream(before)


@functools.cache
def _side_stream(device: torch.device, _purpose: str) -> torch.Stream:
    # Streams come from shared pools, and DDP's callbacks cycle through all those of normal priority.
    return torch.Stream(device, priority=-1)


def prefetched(copy: Tensor) -> Tensor:
    """Start to bring a small copy, which is never written to, onto the host, for `on_host`. Return it."""
    if not copy.is_cpu and _bound and not is_capturing():
        stream = torch.accelerator.current_stream(copy.device)
        vars(copy)[_PREFETCHED] = copy.to("cpu", non_blocking=True), stream.record_event(), stream
    return copy


def on_host(tensor: Tensor) -> Tensor:
    """Return a tensor's values on the host. All that were `prefetched` together take one wait."""
    if (found := vars(tensor).get(_PREFETCHED)) is None:
        return tensor.cpu()
    values: Tensor
    values, event, stream = found
    if event is not None and not event.query():
        stream.synchronize()
    vars(tensor)[_PREFETCHED] = values, None, None
    return values


def pinned(size_bytes: int) -> Tensor:
    """Return host bytes that the device copies to and from directly. Pinning is slow: reuse them."""
    with selected():
        return torch.empty(size_bytes, dtype=torch.uint8, device="cpu", pin_memory=_bound is not None)
