"""What job control needs of the world. The simulation passes in its own of each."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Protocol


class Event(Protocol):
    """As `threading.Event`."""

    def is_set(self) -> bool: ...

    def set(self) -> None: ...

    def clear(self) -> None: ...

    def wait(self, timeout: float | None = None) -> bool: ...


class Thread(Protocol):
    """A thread that has been started."""

    def is_alive(self) -> bool: ...

    def join(self, timeout: float | None = None) -> None: ...


class Clock(Protocol):
    """The time, and all ways to wait for it. `common/clock.py` has the machine's."""

    def monotonic_s(self) -> float:
        """Return the time on a clock that is never set, and that a node's processes share."""

    def unix_s(self) -> float:
        """Return the wall time."""

    def sleep(self, length_s: float) -> None: ...

    def event(self) -> Event:
        """Return a new event, whose timeouts run on this clock."""

    def lock(self) -> AbstractContextManager[object]:
        """Return a new lock, whose holder may wait on this clock."""

    def start_thread(self, work: Callable[[], object]) -> Thread:
        """Run `work` in a thread that does not keep the process alive."""
