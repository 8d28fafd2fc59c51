"""Waiting for collectives in a way that can be given up.

gloo forgets a message that is half sent or half read when its connection ends (`Pair::signalException`):
whoever waits for it sits out the group's time-out, and nothing wakes him. With tensors of megabytes every
second death is of that kind. So the training thread never waits within gloo; other threads do it for it.
"""

import contextlib
import threading
from collections.abc import Callable
from queue import SimpleQueue

import torch

#: Is told how a wait has ended: why it failed, or "".
Ended = Callable[[str], None]


class Waits:
    """The waits that are open. Each ends once: by its work, or because all are given up."""

    def __init__(self) -> None:
        self._open: dict[object, Ended] = {}
        self._idle: list[SimpleQueue[Callable[[], None]]] = []

    def begin(self, ended: Ended) -> object:
        """Returns the wait's key."""
        self._open[key := object()] = ended
        return key

    def take(self, key: object) -> Ended | None:
        """For the one who may end it; None if somebody else has."""
        return self._open.pop(key, None)

    def end(self, key: object, why: str) -> None:
        if (ended := self.take(key)) is not None:
            ended(why)

    def pending(self) -> set[object]:
        return set(self._open)

    def aside(self, key: object, wait: Callable[[], object]) -> None:
        """Ends `key` once `wait` has returned or raised in another thread."""
        # Waiting makes the current stream wait, and some works copy their result only then.
        stream = torch.cuda.current_stream() if torch.cuda.is_initialized() else None
        try:
            inbox = self._idle.pop()
        except IndexError:  # no executor: its threads are joined at exit, and one of these may never end
            inbox = SimpleQueue()
            threading.Thread(target=_serve, args=(inbox,), name="gridagent-wait", daemon=True).start()
        held = [wait]  # let go of before anybody goes on: a work holds its group's sockets

        def job() -> None:
            why = ""
            try:
                with torch.cuda.stream(stream) if stream else contextlib.nullcontext():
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
