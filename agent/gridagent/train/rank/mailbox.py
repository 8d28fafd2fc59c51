"""How other threads stop the training thread, and have it do work on the rank's state."""

import queue
import threading
from collections.abc import Callable


class Mailbox:
    """The requests that wait for the training thread.

    While it trains, the thread reads only `has_requests` at the end of a step, and calls `serve` if that is
    set. While it is blocked or has no rank, it runs `jobs` until it gets None.

    Args:
        lacks_rank: returns whether the process has no rank yet, or has given it away.
        is_aborted: returns whether the training thread is in an aborted step.
    """

    def __init__(self, *, lacks_rank: Callable[[], bool], is_aborted: Callable[[], bool]) -> None:
        self._lacks_rank = lacks_rank
        self._is_aborted = is_aborted
        self.lock = threading.Lock()
        self.has_requests = False  #: a request waits for the end of the step
        self.stop_at = -1  #: the step before which the training thread is to block; -1 for none
        self.blocked = False  #: the training thread waits at the boundary, or in an aborted step
        self.jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._boundary_jobs: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._boundary_hooks: list[Callable[[int], bool]] = []

    def post(self, job: Callable[[], None]) -> None:
        """Have the training thread run `job` at the next boundary, or at once if it will reach none."""
        with self.lock:
            aborted = self.blocked and self._is_aborted()
            if aborted or self._lacks_rank():
                self.jobs.put(job)
            else:
                self._boundary_jobs.put(job)
                self.has_requests = True

    def at_each_boundary(self, hook: Callable[[int], bool]) -> None:
        """Call `hook` with the step, in the training thread, at each boundary until it returns True."""
        with self.lock:
            self._boundary_hooks.append(hook)
            self.has_requests = True

    def cancel_stop(self, last_job: Callable[[], None] | None = None) -> None:
        """Cancel the stop: the training thread leaves the boundary after `last_job`, or does not block."""
        with self.lock:
            self.stop_at = -1
            is_waiting = self.blocked or self._lacks_rank()  # the job may change these at once
            self.blocked = False
            if last_job:
                self.jobs.put(last_job)
            if is_waiting:
                self.jobs.put(None)

    def set_blocked(self, blocked: bool) -> None:
        """Mark the training thread as blocked in an aborted step, or as running."""
        with self.lock:
            self.blocked = blocked
            while blocked and not self._boundary_jobs.empty():
                self.jobs.put(self._boundary_jobs.get())

    def run_jobs(self) -> None:
        """Run the jobs that the handover posts, in the training thread, until it is unblocked."""
        while (job := self.jobs.get()) is not None:
            job()

    def serve(self, step: int) -> None:
        """Run the hooks and jobs at the boundary before `step`, and set `blocked` if a stop is due."""
        for hook in self._boundary_hooks.copy():
            if hook(step):
                self._boundary_hooks.remove(hook)
        with self.lock:
            self.blocked = 0 <= self.stop_at <= step
            self.has_requests = self.stop_at >= 0 or bool(self._boundary_hooks)
        self.run_boundary_jobs()

    def run_boundary_jobs(self) -> None:
        """Run the jobs that wait for a boundary, in the training thread."""
        while not self._boundary_jobs.empty():
            self._boundary_jobs.get()()
