"""Open connections a few at a time: on a busy host, hundreds of handshakes at once all time out."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable

SLOTS = 24
#: A silent node gives up its slot after this long, and goes on waiting without one.
SLOT_S = 0.5


class Pacer:
    """Lets `SLOTS` callers start at a time."""

    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(SLOTS)

    @contextlib.asynccontextmanager
    async def slot(self) -> AsyncIterator[Callable[[], None]]:
        """Wait for a slot, and yield a function that frees it early."""

        def free() -> None:
            if not timer.cancelled():
                timer.cancel()
                self._slots.release()

        await self._slots.acquire()
        timer = asyncio.get_running_loop().call_later(SLOT_S, free)
        try:
            yield free
        finally:
            free()
