"""Call NVML: `python -m gridagent.node.telemetry.gpu.nvml_child [--events]`. See `worker.py`."""

import contextlib
import ctypes
import queue
import sys
import threading
from typing import Any

from gridagent.node.telemetry.gpu.nvidia_driver import load_nvml, why_closed
from gridagent.node.telemetry.gpu.nvml_gpu import GpuReader
from gridagent.node.telemetry.gpu.worker import (
    Answer,
    Notice,
    PackageMissing,
    ParentSocket,
    Unusable,
    XidEvent,
    serve,
)

EVENT_WAIT_MS = 1000
#: While a GPU is lost, every wait for events fails immediately.
EVENT_PAUSE_S = 5.0
#: NVML's instance ID for an event that concerns the whole GPU.
_NO_INSTANCE = 0xFFFFFFFF


class _Events(threading.Thread):
    """Waits for Xids of the added GPUs. Starts at the first `add`; later GPUs join between two waits."""

    def __init__(self, nvml: Any, out: ParentSocket) -> None:
        super().__init__(daemon=True)
        self._nvml, self._out = nvml, out
        self._new: queue.SimpleQueue[GpuReader] = queue.SimpleQueue()
        self._pci: dict[int | None, str] = {}

    def add(self, gpu: GpuReader) -> None:
        self._new.put(gpu)
        if self.ident is None:
            self.start()

    def run(self) -> None:
        nvml = self._nvml
        with contextlib.suppress(OSError):  # the parent is gone, so this process will end too
            try:
                events = nvml.nvmlEventSetCreate()
                while True:
                    self._register(events)
                    self._wait(events)
            except nvml.NVMLError as error:
                self._out.send(Notice(f"cannot get Xid events from NVML: {error}"))

    def _register(self, events: Any) -> None:
        while not self._new.empty() or not self._pci:
            gpu = self._new.get()
            address = ctypes.cast(gpu.handle, ctypes.c_void_p).value
            self._pci[address] = gpu.identity.pci
            try:
                self._nvml.nvmlDeviceRegisterEvents(
                    gpu.handle, self._nvml.nvmlEventTypeXidCriticalError, events
                )
            except self._nvml.NVMLError as error:
                self._out.send(Notice(f"cannot get Xid events for {gpu.identity.pci}: {error}"))

    def _wait(self, events: Any) -> None:
        nvml = self._nvml
        try:
            event = nvml.nvmlEventSetWait(events, EVENT_WAIT_MS)
        except nvml.NVMLError_Timeout:
            return
        except nvml.NVMLError:  # the per-GPU reads report what is wrong
            threading.Event().wait(EVENT_PAUSE_S)
            return
        mig = ""
        if event.gpuInstanceId != _NO_INSTANCE:
            mig = f"GPU-I:{event.gpuInstanceId:02d}"
            if event.computeInstanceId != _NO_INSTANCE:
                mig += f" GPU-CI:{event.computeInstanceId:02d}"
        pci = self._pci.get(ctypes.cast(event.device, ctypes.c_void_p).value, "")
        self._out.send(XidEvent(pci, event.eventData, mig))


class _Watched(GpuReader):
    """A GPU that is registered for Xid events after its first read."""

    def __init__(self, nvml: Any, index: int, events: _Events) -> None:
        super().__init__(nvml, index)
        self._events: _Events | None = events

    def read(self, *, slow: bool) -> Answer:
        answer = super().read(slow=slow)
        if self._events is not None and self.handle is not None:
            self._events.add(self)
            self._events = None
        return answer


def _driver(nvml: Any) -> str:
    """Return the driver's version, or "" if undecodable: it is informational and must not block reads."""
    try:
        return str(nvml.nvmlSystemGetDriverVersion())
    except UnicodeDecodeError:
        return ""


def _start(out: ParentSocket) -> tuple[str, list[GpuReader]]:
    try:
        import pynvml as nvml
    except ImportError as error:
        raise PackageMissing("nvidia-ml-py is missing: in a clone of gridctl, pip install ./agent") from error
    if why := why_closed():
        raise Unusable(why)
    load_nvml()
    try:
        nvml.nvmlInit()
        count, driver = nvml.nvmlDeviceGetCount(), _driver(nvml)
    except nvml.NVMLError as error:
        raise Unusable(f"NVML cannot be used: {error}") from error
    if "--events" not in sys.argv:
        return driver, [GpuReader(nvml, index) for index in range(count)]
    events = _Events(nvml, out)
    return driver, [_Watched(nvml, index, events) for index in range(count)]


if __name__ == "__main__":
    serve(_start)
