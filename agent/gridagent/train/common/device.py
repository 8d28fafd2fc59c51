"""The rank's accelerator, through `torch.accelerator`: CUDA, ROCm and any other take the same lines.

Before torch 2.9 that module lacks much, and the device's own, such as `torch.cuda`, stands in for it.

The current device and stream belong to a thread, and a new thread starts on device 0, which is another
rank's. So the session binds the rank's device here, and other threads enter it with `selected` or `after`.
Without a bound device, as in a CPU job on a GPU node, nothing here touches an accelerator.
"""

import contextlib
import ctypes
import functools
import os
import threading
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import Tensor

_PREFETCHED = "_gridagent_prefetched"
#: cudaHostRegisterPortable: the memory is pinned for every device.
_PORTABLE = 1
_bound: torch.device | None = None


def accelerator_type() -> str:
    """Return the type of the accelerator that this process can use, such as "cuda"; "" if there is none."""
    if not _has_common_module():
        kind = torch._C._get_accelerator().type  # the one that torch was built for
        return kind if kind != "cpu" and torch.get_device_module(kind).is_available() else ""
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    return accelerator.type if accelerator else ""


def _has_common_module() -> bool:
    return hasattr(getattr(torch, "accelerator", None), "memory_reserved")


def _runtime() -> Any:
    """Return the module that has the functions for streams and memory."""
    return torch.accelerator if _has_common_module() else torch.get_device_module()


def count() -> int:
    """Return the number of accelerators that this process sees."""
    return int(_runtime().device_count()) if accelerator_type() else 0


def current_index() -> int:
    """Return the index of the calling thread's current accelerator."""
    return int(module().current_device())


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
    if _bound is None:
        return contextlib.nullcontext()
    select = torch.accelerator.device_index if _has_common_module() else _runtime().device
    return select(_bound.index)


def free_bytes() -> int | None:
    """Return the device memory that no process has reserved; None on the CPU."""
    return int(module().mem_get_info(_bound)[0]) if _bound else None


def spare_bytes() -> int | None:
    """Return the device memory that training leaves at its peak; None on the CPU."""
    if _bound is None:
        return None
    cache_bytes = int(_runtime().memory_reserved(_bound) - _runtime().max_memory_allocated(_bound))
    return (free_bytes() or 0) + max(0, cache_bytes)


def is_capturing() -> bool:
    """Return whether the calling thread records a CUDA graph. Call it only for work on the accelerator."""
    return bool(torch.get_device_module().is_current_stream_capturing())


def _stream_of(device: torch.device) -> torch.Stream:
    stream: torch.Stream = _runtime().current_stream(device)
    return stream


def record_event() -> torch.Event | None:
    """Return an event that completes once the work queued on the calling thread's stream has run."""
    return _stream_of(_bound).record_event() if _bound else None


def new_event(*, is_timed: bool = False) -> torch.Event:
    """Like `record_event`, but of the same class in every torch. Only for a rank that has a device."""
    with selected():
        event = torch.Event(_bound, enable_timing=is_timed)
        event.record()
    return event


def sleep_until_idle() -> None:
    """Like `synchronize`, but leave the core to others meanwhile: CUDA's usual wait spins."""
    if _bound:
        with selected():
            event = torch.get_device_module(_bound).Event(blocking=True)
            event.record()
            event.synchronize()


def synchronize() -> None:
    """Wait until the calling thread's stream has run its work. Other streams are not waited for."""
    if _bound:
        _stream_of(_bound).synchronize()


def synchronize_all() -> None:
    """Wait until every stream of the rank's device has run its work."""
    if _bound:
        _runtime().synchronize(_bound)


def follow(streams: Iterable[torch.Stream]) -> None:
    """Make the calling thread's stream wait for what these have been given. The host does not wait."""
    for stream in streams:
        if stream.device == _bound and not is_capturing():
            _stream_of(_bound).wait_stream(stream)


def gather_streams() -> bool:
    """Make the calling thread's stream wait for what all streams have been given, also unknown ones.

    Returns whether the device sees to that. With a driver that cannot, the host has waited.
    """
    if _call_for_context("cuCtxRecordEvent", event := new_event()):
        with selected():
            event.wait()
        return True
    synchronize_all()
    return False


def hold_streams(event: torch.Event) -> None:
    """Make all later work of all streams wait for a `new_event`. If the driver cannot, the host waits."""
    if not _call_for_context("cuCtxWaitEvent", event):
        event.synchronize()


def _call_for_context(name: str, event: torch.Event) -> bool:
    """Call a function that NVIDIA's driver has since CUDA 12.5, and torch lacks. Return whether it worked."""
    driver = _nvidia_driver()
    if not hasattr(driver, name):
        return False
    context = ctypes.c_void_p()
    with selected():
        if driver.cuCtxGetCurrent(ctypes.byref(context)) or not context:
            return False
        return not getattr(driver, name)(context, ctypes.c_void_p(event.event_id))


@functools.cache
def _nvidia_driver() -> Any:
    """Return the driver's library if torch has loaded it, or None."""
    try:
        return ctypes.CDLL("libcuda.so.1", mode=os.RTLD_NOLOAD)
    except OSError:
        return None


def has_pinned(tensors: Iterable[Tensor]) -> bool:
    """Return whether one of these is in host memory to which a queued copy may still write."""
    return _bound is not None and any(tensor.is_cpu and tensor.is_pinned() for tensor in tensors)


def wait_for_pinned(tensors: Iterable[Tensor]) -> None:
    """Wait for the device if the host could otherwise read one of these too early."""
    if has_pinned(tensors):
        synchronize_all()


def keep_for_stream(tensors: Iterable[Tensor]) -> None:
    """If the memory of these is freed, let nothing reuse it before the calling thread's stream is done."""
    if _bound:
        stream = _stream_of(_bound)
        for tensor in tensors:
            if tensor.device == _bound:
                tensor.record_stream(stream)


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
    before = _stream_of(stream.device)
    _runtime().set_stream(stream)
    try:
        yield
    finally:
        _runtime().set_stream(before)


@functools.cache
def _side_stream(device: torch.device, _purpose: str) -> torch.Stream:
    # Streams come from shared pools, and DDP's callbacks cycle through all those of normal priority.
    make = torch.Stream if _has_common_module() else _runtime().Stream
    return make(device, priority=-1)


def prefetched(copy: Tensor) -> Tensor:
    """Start to bring a small copy, which is never written to, onto the host, for `on_host`. Return it."""
    if not copy.is_cpu and _bound and not is_capturing():
        stream = _stream_of(copy.device)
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


def pin(address: int, size_bytes: int) -> bool:
    """Pin host memory that is mapped already, and return whether that worked. `unpin` it before it is freed.

    A forked process inherits the mapping and not the pin, so it must not call `unpin`.
    """
    return _call_runtime("cudaHostRegister", address, size_bytes, _PORTABLE)


def unpin(address: int) -> None:
    """Undo `pin`. No queued copy may use the memory any more."""
    _call_runtime("cudaHostUnregister", address)


def _call_runtime(name: str, *arguments: int) -> bool:
    """Call CUDA's runtime in a new thread: an error stays in its thread, whose next kernel raises it."""
    if _bound is None or not hasattr(own := torch.get_device_module(_bound), "cudart"):
        return False
    statuses = []

    def call() -> None:
        with contextlib.suppress(RuntimeError), selected():
            statuses.append(int(getattr(own.cudart(), name)(*arguments)))

    thread = threading.Thread(target=call, name="gridagent-pin", daemon=True)
    thread.start()
    thread.join()
    return statuses == [0]
