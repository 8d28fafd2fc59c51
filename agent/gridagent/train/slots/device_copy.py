"""Copy a device's tensors into a slot on a side stream, in an order that the device keeps by itself.

    all streams   update |                        | forward, backward          | next update
    side stream          | parameters and buffers | the optimizer's moments |

A script may write a parameter at any time and on any stream, without a trace. So no stream goes on before
those are copied. A second copy on the device would shorten that stall, but take memory that the job may need.
"""

import threading
from collections import deque
from operator import attrgetter

import torch
from torch import Tensor

from gridagent.train.common import device

_STREAM = "slots"
_device = attrgetter("device")
_version = attrgetter("_version")


class DeviceCopy:
    """One slot's copy. Create it at the boundary, after `device.gather_streams`.

    Args:
        places: In the slot: those of `tensors`, and then those of `moments`.
        tensors: No later work of the device overtakes their copy.
        moments: `finish` copies them beside the next step.
        is_pinned: The places are. Otherwise each copy blocks its thread.
    """

    def __init__(
        self, places: list[Tensor], tensors: list[Tensor], moments: list[Tensor], *, is_pinned: bool
    ) -> None:
        sources = tensors + moments
        device.wait_for_pinned(sources)
        self._is_async = is_pinned and _are_plain_copies(sources)
        self._places = places[len(tensors) :]
        # An alias keeps the memory even if the script assigns to `.data`, and shares the version.
        self._moments = list(map(Tensor.detach, moments))
        self._versions = list(map(_version, moments))
        self._is_untouched: bool | None = None
        self._lock = threading.Lock()
        self._is_queued = threading.Event()
        with device.after(device.record_event(), _STREAM):
            self._copied = self._queue(places[: len(tensors)], tensors)
        device.hold_streams(self._copied)

    def finish(self) -> bool:
        """Copy the moments, and wait until all has arrived. Return whether it is whole. For another thread.

        That thread queues the copies too, because a stream that has very many queued blocks its caller.
        """
        try:
            with device.after(None, _STREAM):
                device.keep_for_stream(self._moments)
                self._copied = self._queue(self._places, self._moments)
                self._is_queued.set()
                device.sleep_until_idle()
        finally:
            self._is_queued.set()  # an error must not hold the update up
        return self._judge()

    def hold_update(self) -> None:
        """Make all later work of the device wait for the copy. Call it before the optimizer's step."""
        self._is_queued.wait()
        device.hold_streams(self._copied)
        self._judge()  # from now on, a write changes the versions and yet comes after the copy

    def _judge(self) -> bool:
        """Return whether nothing has written to the moments. The first call decides, and lets them go."""
        with self._lock:
            if self._is_untouched is None:
                self._is_untouched = list(map(_version, self._moments)) == self._versions
                self._moments = []
            return self._is_untouched

    def _queue(self, places: list[Tensor], tensors: list[Tensor]) -> torch.Event:
        try:
            if places:
                with torch.inference_mode():
                    torch._foreach_copy_(places, tensors, non_blocking=self._is_async)
        except BaseException:
            device.synchronize()  # what is queued must not land in a later slot, or in freed memory
            raise
        return device.new_event()


def _are_plain_copies(tensors: list[Tensor]) -> bool:
    """Another device copies on a stream of its own, and torch applies a lazy sign on the host, at once."""
    are_here = set(map(_device, tensors)) <= {device.current(), torch.device("cpu")}
    return are_here and not any(map(Tensor.is_conj, tensors)) and not any(map(Tensor.is_neg, tensors))


class Stalls:
    """Measures for each slot how long training's stream takes over the `with` blocks, by the device's clock.

    That is the time for which it waits for copies, or stands idle while the host works. The step's own work
    does not count, even if the host waits for it within a block. For the training thread.
    """

    def __init__(self) -> None:
        self._slots: deque[list[tuple[torch.Event, torch.Event]]] = deque()
        self._began: torch.Event | None = None

    def begin_slot(self) -> None:
        self._slots.append([])

    def __enter__(self) -> None:
        self._began = device.new_event(is_timed=True)

    def __exit__(self, *_: object) -> None:
        if self._slots and self._began is not None:
            self._slots[-1].append((self._began, device.new_event(is_timed=True)))

    def take_s(self) -> list[float]:
        """Return the sums of the slots that the device has passed since the last call. It does not wait."""
        found = []
        while self._slots and all(ended.query() for _, ended in self._slots[0]):
            found.append(sum(began.elapsed_time(ended) for began, ended in self._slots.popleft()) / 1e3)
        return found
