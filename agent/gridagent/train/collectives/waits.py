"""Wait for collectives in a way that can be abandoned.

gloo forgets a message that is half sent or half read when its connection ends (`Pair::signalException`):
its waiter blocks until the group's timeout, and nothing wakes it. With tensors of megabytes, every second
death is of that kind. So the training thread never waits inside gloo; other threads do that for it.
"""

import threading
from collections.abc import Callable
from queue import SimpleQueue

import torch

from gridagent.train.common import device

#: Called when a wait ends, with the reason for its failure or "".
EndCallback = Callable[[str], None]


class Waits:
    """The open waits. Each ends once: through its work, or because all are abandoned."""

    def __init__(self) -> None:
        self._open: dict[object, EndCallback] = {}
        self._idle: list[SimpleQueue[Callable[[], None]]] = []

    def begin(self, ended: EndCallback) -> object:
        """Register a wait and return its key."""
        self._open[key := object()] = ended
        return key

    def take(self, key: object) -> EndCallback | None:
        """Claim a wait and return its callback; None if it was claimed already."""
        return self._open.pop(key, None)

    def end(self, key: object, why: str) -> None:
        if (ended := self.take(key)) is not None:
            ended(why)

    def pending(self) -> set[object]:
        return set(self._open)

    def wait_in_thread(self, key: object, wait: Callable[[], object]) -> None:
        """Run `wait` in another thread, and end `key` once it has returned or raised."""
        # Waiting makes the current stream wait, and some works copy their result only then.
        stream = torch.accelerator.current_stream(device.current()) if device.current() else None
        try:
            inbox = self._idle.pop()
        except IndexError:  # no executor: its threads are joined at exit, and one of these may never end
            inbox = SimpleQueue()
            threading.Thread(target=_serve, args=(inbox,), name="gridagent-wait", daemon=True).start()
        held = [wait]  # released before the waiter continues: a work holds its group's sockets

        def job() -> None:
            why = ""
            try:
                with device.on_stream(stream):
                    held.pop()()
            except Exception as error:
                why = str(error) or repr(error)
            self._idle.append(inbox)
            self.end(key, why)

        inbox.put(job)


def _serve(inbox: SimpleQueue[Callable[[], None]]) -> None:
    with torch.inference_mode():  # in which any tensor may be written to
        while True:
            inbox.get()()
