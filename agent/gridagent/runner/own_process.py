"""The runner's own process: its signals, its sleep between two looks, and its exit."""

import contextlib
import ctypes
import os
import select
import signal
from collections.abc import Callable
from types import FrameType

from gridagent.node.output.capture import drain
from gridagent.runner.child import Attachment, Child
from gridagent.runner.placement.requeue import requeue_if_due
from gridagent.runner.relay import Witness

_PR_SET_CHILD_SUBREAPER = 36


class OwnProcess:
    """Create it in the main thread, before any child. Only `wake` is for other threads too.

    Args:
        attachment: How its commands will be started.
        may_requeue: Whether the Slurm job that it runs in is that of its rank.
    """

    def __init__(self, attachment: Attachment, *, may_requeue: bool = True) -> None:
        self.pid = os.getpid()
        self._may_requeue = may_requeue
        self._reader, self._writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self.witness = Witness(own_session=attachment is not Attachment.SAME_GROUP)
        if attachment is Attachment.WATCHED:
            ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)

    def catch(self, number: int, handler: Callable[[int, FrameType | None], None]) -> None:
        signal.signal(number, handler)

    def wait(self, timeout_s: float, child: Child | None) -> None:
        """Sleep until `wake`, a signal, a child's exit or a report of `child`."""
        news = select.poll()
        news.register(self._reader, select.POLLIN)
        if child and (inbox := child.inbox_to_wait_on):
            news.register(inbox, select.POLLIN)
        if any(descriptor == self._reader for descriptor, _ in news.poll(1e3 * timeout_s)):
            os.read(self._reader, 1 << 16)

    def wake(self) -> None:
        with contextlib.suppress(BlockingIOError):
            os.write(self._writer, b"\0")

    def prepare_exit(self, status: int, signal_count: Callable[[], int]) -> None:
        """Have Slurm requeue the job if `status` asks for that, and pass the last output on."""
        if self._may_requeue:
            requeue_if_due(status, signal_count)
        drain()


def die_of(number: int) -> None:
    """End this process by a signal, as its rank has ended. Launchers report a signal by its name."""
    import resource

    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # the core dump is the rank's
    with contextlib.suppress(OSError):
        signal.signal(number, signal.SIG_DFL)
    os.kill(os.getpid(), number)
