"""The one process that a runner runs at a time: a rank or a spare."""

import signal
from collections.abc import Callable, Mapping, Sequence

from gridagent.job.ports import Clock
from gridagent.job.timeouts import SHORT_KILL_GRACE_S
from gridagent.runner.cancellation import Cancellation
from gridagent.runner.child import Child
from gridagent.runner.children import KILL_S, Children
from gridagent.runner.relay import NOTICES
from gridagent.runner.spec import LaunchError


class Worker:
    """Starts, signals, suspends and kills that process. Only for the main thread, and its signal handlers."""

    def __init__(self, children: Children, clock: Clock, cancellation: Cancellation) -> None:
        self.children = children
        self.cancellation = cancellation
        self.child: Child | None = None
        self.is_spare = False  #: as far as is known, `child` has no rank
        self.is_suspended = False
        #: Is called with a process that is gone, before its output is closed.
        self.on_gone: Callable[[], None] = lambda: None
        self._clock = clock
        self._stuck: Child | None = None  #: a former child with a process that could not be killed
        self._grace_until_s = 0.0  #: of a rank that has got SIGTERM from this runner

    @property
    def has_rank(self) -> bool:
        return self.child is not None and not self.is_spare

    @property
    def is_stuck(self) -> bool:
        """Whether a process has outlived SIGKILL. It waits in a driver or a file system, with its GPU."""
        return self._stuck is not None

    @property
    def was_terminated(self) -> bool:
        """Whether `terminate` has signalled it, so that its exit says nothing about the job."""
        return bool(self._grace_until_s)

    @property
    def is_in_grace(self) -> bool:
        """Whether it still runs its handler of that signal. Any thread may ask."""
        child = self.child
        return child is not None and self._clock.monotonic_s() < self._grace_until_s and child.is_terminating

    @property
    def is_stopped(self) -> bool:
        """Whether somebody has stopped one of its processes."""
        return self.child is not None and any(one.state == "T" for one in self.child.tree.processes())

    def start(
        self,
        command: Sequence[str],
        environ: Mapping[str, str],
        *,
        is_spare: bool = False,
        replaces: bool = False,
        is_wrapper: bool | None = None,
    ) -> Child:
        """Start a process, as `Children.start` does. Raises `LaunchError`."""
        if self._stuck:
            raise LaunchError("a process of the last attempt cannot be killed, and may hold the GPU")
        child = self.children.start(command, environ, replaces=replaces, is_wrapper=is_wrapper)
        self.is_spare = is_spare
        self.child = child
        if self.cancellation.is_requested:  # the signal has come too early for it
            self.pass_signal_on(self.cancellation.last_signal)
        return child

    def adopt(self, spare: Child) -> None:
        """Take the spare that has started this runner."""
        self.children.adopt(spare)
        self.is_spare = True
        self.child = spare

    def poll(self) -> int | None:
        """Read its reports, and return its exit status; None while it runs, or if there is none."""
        self.children.reap_orphans()
        self.children.read_warm_reports()
        if self._stuck and self._stuck.tree.kill(0.0):
            self._stuck = None
        return self.child.poll() if self.child else None

    def collect(self, status: int) -> str:
        """Forget the process that has exited with `status`, and return the end of its output."""
        if self.child and status and self.child.is_watched:
            self._kill_tree(self.child)  # its children may hold the GPU
        return self._forget()

    def pass_signal_on(self, number: int) -> None:
        """A notice would kill a spare. One that is not watched may have taken a rank a moment ago."""
        if (child := self.child) and not (self.is_spare and (number in NOTICES or child.is_watched)):
            child.relay.send(number)

    def suspend(self, is_wanted: bool) -> None:
        """Stop its processes with SIGSTOP, or continue them.

        A suspended process cannot write a checkpoint, and loses nothing if only the network was down.
        """
        if self.child and is_wanted != self.is_suspended:
            for _ in range(2):  # again for a process that was forked meanwhile
                self.child.tree.send_signal(signal.SIGSTOP if is_wanted else signal.SIGCONT)
            self.is_suspended = is_wanted

    def terminate(self, grace_s: float) -> None:
        """Give a rank SIGTERM and a grace. One that is suspended or stopped might write too late."""
        child = self.child
        if child is None or self.is_spare or self.was_terminated or not grace_s:
            return
        if self.is_suspended or self.is_stopped:
            return
        if child.report.stalled:
            grace_s = min(grace_s, SHORT_KILL_GRACE_S)
        self._grace_until_s = self._clock.monotonic_s() + grace_s
        child.terminate()

    def kill(self) -> bool:
        """Kill it, and return whether none of its processes is left."""
        is_gone = self.child is None or self._kill_tree(self.child)
        self._forget()
        return is_gone

    def _kill_tree(self, child: Child) -> bool:
        if not (is_gone := child.tree.kill(KILL_S)):
            self._stuck = child
        return is_gone

    def _forget(self) -> str:
        if (child := self.child) is None:
            return ""
        self.child = None
        self.is_spare = False
        self.is_suspended = False
        self._grace_until_s = 0.0
        self.on_gone()
        return self.children.forget(child)
