"""The processes below a runner: the one that runs its command, and a warm Python for the next."""

import contextlib
import os
from collections.abc import Collection, Mapping, Sequence

from gridagent.common.host.memory import limit_and_free_bytes
from gridagent.common.log_level import trace_log
from gridagent.inject.warm import EXIT_NOT_WARM
from gridagent.runner.child import Attachment, Child
from gridagent.runner.hook import for_rank
from gridagent.runner.output import Writer
from gridagent.runner.parking import FAILURES_MAX
from gridagent.runner.placement.place import local_world_size
from gridagent.runner.spec import LaunchError
from gridagent.runner.tree import Tree, descendants

#: A process that has a large GPU mapped takes this long to die. One that takes longer is stuck in its driver.
KILL_S = 30.0
#: About what torch and transformers take.
_WARM_BYTES = 500 * 10**6
#: A node's warm Pythons start if so many times their memory is free, and are ended below the second.
_START_FACTOR, _KEEP_FACTOR = 5, 3


def has_room(ranks: int, *, is_running: bool) -> bool:
    """Return whether the job can spare the memory for a warm Python beside each of a node's ranks."""
    _, free_bytes = limit_and_free_bytes()
    return free_bytes >= ranks * _WARM_BYTES * (_KEEP_FACTOR if is_running else _START_FACTOR)


class Children:
    """Starts and reaps a runner's child processes, and keeps a warm Python for the next start.

    Use it only from the main thread, because a child dies with the thread that started it.

    Args:
        folder: Where commands run; None for the working folder.
        own: Further children of this process, which belong to no command.
        write: Passes their output on; see `Output`.
        attachment: Of the commands.
    """

    def __init__(
        self,
        folder: str | None,
        own: Collection[int],
        write: Writer | None = None,
        attachment: Attachment = Attachment.WATCHED,
    ) -> None:
        self._write = write
        self._attachment = attachment
        self._folder = folder
        self._warm: Child | None = None
        self._warm_ups = 0  #: warm Pythons started since a command was last started
        self._inherited = set(descendants()).difference(own)  #: the user's processes, such as a tee
        self._pids = {*own, *self._inherited}

    def start(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        *,
        replaces: bool = False,
        is_wrapper: bool | None = None,
    ) -> Child:
        """Run a command, in the warm Python if possible. Raises `LaunchError`.

        With `replaces`, the command parks a spare for the rank that has just failed here.
        """
        self._warm_ups = 0
        if (warm := self._warm) and warm.become(command, environment, is_spare=replaces):
            self._warm = None
            trace_log.info("started %s in the warm process %s", command[0], warm.pid)
            return warm
        self.end_warm()
        try:
            child = Child.start(
                command,
                environment,
                self._pids,
                self._folder,
                write=self._write,
                attachment=self._attachment,
                is_wrapper=is_wrapper,
            )
        except OSError as error:
            raise LaunchError(f"cannot run {command[0]}: {error.strerror}") from error
        self._pids.add(child.pid)
        trace_log.info("started %s as process %s", command[0], child.pid)
        return child

    def adopt(self, spare: Child) -> None:
        """Adopt the spare that started this runner. The warm Python does not count as one of its orphans."""
        spare.tree = Tree(spare.pid, self._pids)

    def forget(self, child: Child) -> str:
        """Forget a process that is gone, and return the end of its output."""
        self._pids.discard(child.pid)
        return child.close()

    def keep_warm(self, argv: Sequence[str], *, needs_room: bool) -> None:
        """Start a warm Python, unless there is one, the command can have none, or they keep dying.

        With `needs_room`, there is one only for as long as the job has plenty of memory left.
        """
        if needs_room and not has_room(local_world_size(os.environ), is_running=self._warm is not None):
            self.end_warm()
            self._warm_ups = FAILURES_MAX  # the job may need that memory again at any moment
        elif self._warm is None and self._warm_ups < FAILURES_MAX:
            self._warm_ups += 1
            with contextlib.suppress(OSError):
                self._warm = Child.warm_up(argv, for_rank(os.environ, None), self._pids, self._write)
            self._pids.update([self._warm.pid] if self._warm else [])

    def end_warm(self) -> None:
        if warm := self._warm:
            self._warm = None
            warm.tree.kill(KILL_S)
            self.forget(warm)

    def read_warm_reports(self) -> None:
        """Keep the warm Python's inbox empty, since it tells its level only once, amid its imports."""
        if self._warm:
            self._warm.read_reports()

    def reap_orphans(self) -> None:
        with contextlib.suppress(ChildProcessError):
            while (found := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) is not None:
                if self._warm and found.si_pid == self._warm.pid:
                    if self._warm.poll() == EXIT_NOT_WARM:
                        self._warm_ups = FAILURES_MAX
                    self.end_warm()
                elif found.si_pid in self._inherited:
                    os.waitpid(found.si_pid, 0)
                    self._inherited.remove(found.si_pid)
                    self._pids.remove(found.si_pid)
                elif found.si_pid in self._pids:
                    return
                else:
                    os.waitpid(found.si_pid, 0)
