"""The machine's clock and threads, as a `job.ports.Clock`."""

import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager


class SystemClock:
    """Only an entry point or a default should name this class. All else is passed its clock."""

    def monotonic_s(self) -> float:
        return time.monotonic()

    def unix_s(self) -> float:
        return time.time()

    def sleep(self, length_s: float) -> None:
        time.sleep(length_s)

    def event(self) -> threading.Event:
        return threading.Event()

    def lock(self) -> AbstractContextManager[object]:
        return threading.Lock()

    def start_thread(self, work: Callable[[], object]) -> threading.Thread:
        thread = threading.Thread(target=work, daemon=True)
        thread.start()
        return thread


SYSTEM_CLOCK = SystemClock()
