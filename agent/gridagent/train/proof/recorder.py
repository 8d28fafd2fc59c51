"""The rank's end of shadow steps. It never waits for the spare's computation, only for the link."""

import contextlib
import queue
import threading
from collections.abc import Callable, Collection
from typing import Any

import torch
from torch import Tensor

from gridagent.train.common import device
from gridagent.train.proof import tape
from gridagent.train.proof.comparison import PendingMark
from gridagent.train.proof.tape import Call, End, Message, StepEnd
from gridagent.train.rank.inventory import RankState
from gridagent.train.transport.interface import Transport

#: The rank waits this long for the link to take something, and then trains on without the proof.
_STALL_S = 10.0
_Item = tuple[Callable[[], Message], list[Tensor], torch.Event | None]


class Recorder:
    """Records from its creation, at a step boundary, for `steps` steps. Any error only ends the recording."""

    def __init__(self, state: RankState, transport: Transport, steps: int, skipped: Collection[str]) -> None:
        self.is_recording = True
        self.is_paused = False  #: the rank saves a checkpoint, which the spare does not
        self.done = threading.Event()  #: all is sent, or `error` says why not
        self.error = ""
        self.sent_bytes = self.peak_bytes = 0
        self._state, self._transport, self._steps_left, self._skipped = state, transport, steps, skipped
        self._trainer, self._calls = threading.get_ident(), 0
        self._pending: dict[int, Callable[[], None]] = {}
        self._queue: queue.SimpleQueue[_Item] = queue.SimpleQueue()
        self._room, self._queued_bytes = threading.Condition(), 0
        # A copy that fits now could make the step run out of memory at its peak.
        self._device_bytes = (device.spare_bytes() or 0) // 2
        threading.Thread(target=self._send_all, name="gridagent-tape", daemon=True).start()

    def record(self, group: Any, method: str, args: tuple[Any, ...]) -> Callable[[], None] | None:
        """Note a collective that is about to start. Return what to call once it has completed."""
        if not self.is_recording or self.is_paused:
            return None
        try:
            if (found := tape.describe(group, method, args, self._trainer, self._skipped)) is None:
                return None
            markings = list(map(PendingMark, found.sent))
        except Exception as error:
            self.end(f"cannot record {method}: {error}")
            return None
        index, self._calls = self._calls, self._calls + 1
        results = [tensor for tensor in found.results if tensor.layout == torch.strided]

        def put() -> None:
            self._put(lambda: Call(index, found.name, [marking.finish() for marking in markings]), results)

        if len(results) < len(found.results):
            self.end("the job exchanges sparse tensors")
        if not results:
            put()
            return None
        self._pending[index] = put
        return lambda: self._pending.pop(index, lambda: None)()

    def step_ended(self, step: int, loss: Any) -> None:
        """Record the state after step `step`."""
        if not self.is_recording:
            return
        try:
            markings, random = tape.mark_state(self._state, loss)
        except RuntimeError as error:  # out of memory, or a dtype without these kernels
            self.end(f"cannot read the state: {str(error).partition('.')[0]}")
            return
        calls, self._steps_left = self._calls, self._steps_left - 1
        self._put(
            lambda: StepEnd(step, calls, {name: one.finish() for name, one in markings.items()}, random), []
        )
        if not self._steps_left:
            self.end("the script does not wait for one of its collectives" if self._pending else "")

    def end(self, why: str, *, may_retry: bool = False) -> None:
        """Stop recording. May be called from any thread."""
        if self.is_recording:
            self.is_recording, self._pending = False, {}
            self._queue.put((lambda: End(why, may_retry), [], None))

    def _put(self, message: Callable[[], Message], results: list[Tensor]) -> None:
        size_bytes = sum(tensor.nbytes for tensor in results)
        bytes_max = tape.RANK_BYTES_MAX
        if not all(tensor.is_cpu for tensor in results):
            bytes_max = min(bytes_max, self._device_bytes)
            if size_bytes > self._device_bytes:
                self.end(
                    f"training leaves too little of its GPU's memory for a copy of {size_bytes >> 20} MiB"
                )
        with self._room:
            while self.is_recording and self._queued_bytes and self._queued_bytes + size_bytes > bytes_max:
                if not self._room.wait(_STALL_S):
                    self.end(f"the spare took nothing for {_STALL_S:g} s")
            if not self.is_recording:
                return
            self._queued_bytes += size_bytes
            self.peak_bytes = max(self.peak_bytes, self._queued_bytes)
        try:
            self._queue.put((message, [tensor.detach().clone() for tensor in results], device.record_event()))
        except RuntimeError as error:  # out of memory
            self.end(f"cannot keep a collective's result: {str(error).partition('.')[0]}")

    def _send_all(self) -> None:
        try:
            while self._send_next():
                pass
        except Exception as error:  # the spare is gone
            self.error = str(error) or type(error).__name__
            self.end(self.error)
            with contextlib.suppress(queue.Empty):
                while True:
                    self._queue.get_nowait()
        with self._room:
            self._room.notify_all()
        self.done.set()

    def _send_next(self) -> bool:
        make, results, ready = self._queue.get()
        with device.after(ready, "proofs"):
            tape.send(self._transport, message := make(), results)
        with self._room:
            self._queued_bytes -= (size_bytes := sum(tensor.nbytes for tensor in results))
            self.sent_bytes += size_bytes
            self._room.notify_all()
        return not isinstance(message, End)
