"""Collectives that are queued on a device: waiting for one only orders streams, and proves nothing."""

import threading
from collections import deque
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from gridagent.train.collectives.no_compile import untraced
from gridagent.train.common import device


class Completion:
    """Tells when a work's kernel has run. Once that was waited for, it keeps none of its tensors."""

    def __init__(self, work: Any, backend: Any = None) -> None:
        self._source, self.is_recorded = work, False
        self._backend = backend  #: the rewritten backend's works point at it, and do not keep it alive
        self.number = 0  #: among its communicator's collectives, from 1; 0 if only some members take part

    def record(self, event: torch.Event) -> None:
        """Go by an event from now on. After an error NCCL calls a work completed while its kernel spins."""
        self._source, self.is_recorded = event, True

    def is_completed(self) -> bool:
        """This holds the GIL, and may hang while another thread waits for the device."""
        source = self._source
        return bool(source.query() if isinstance(source, torch.Event) else source.is_completed())


@untraced
class DeviceWork(dist.Work):
    """NCCL's work. For a synchronous call it returns none, as the kernel is on the caller's stream."""

    def __init__(self, work: Any, target: torch.device, backend: Any = None) -> None:
        super().__init__()
        self._work, self._target, self.completion = work, target, Completion(work, backend)
        if work is None:
            self.wait()

    def wait(self, timeout: timedelta = timedelta(0)) -> bool:
        if self._work is not None:
            self._work.wait(timeout)
        if not self.completion.is_recorded:
            self.completion.record(torch.accelerator.current_stream(self._target).record_event())
        return True

    def is_completed(self) -> bool:
        return self.completion.is_completed()

    def get_future(self) -> Any:
        return self._work.get_future()

    def result(self) -> Any:
        return self._work.result()

    def block_current_stream(self) -> None:
        self.wait()

    synchronize = block_current_stream


class InFlight:
    """The device works that are not known to have completed."""

    def __init__(self) -> None:
        self._works: deque[Completion] = deque()
        self._lock = threading.Lock()

    def __bool__(self) -> bool:
        """Asks the device nothing, so that any thread may."""
        return bool(self._works)

    def add(self, work: DeviceWork) -> None:
        self.prune()
        self._works.append(work.completion)

    def prune(self) -> None:
        """Forget those that have completed."""
        if self._works:
            with self._lock, device.selected():
                while self._works and self._works[0].is_completed():
                    self._works.popleft()

    def clear(self) -> None:
        with self._lock:
            self._works.clear()
