"""State shared by the parts of a session: rank, step, and the training thread's mailbox."""

import os
import queue
import threading
import time
from collections.abc import Callable
from typing import Any

import torch.distributed as dist

from gridagent import wire
from gridagent.common.local.agent_link import Link
from gridagent.common.local.environment import skipped_steps
from gridagent.train.common import trace
from gridagent.train.common.guard import ErrorBoundary
from gridagent.train.errors import SessionError
from gridagent.train.rank.inventory import RankState
from gridagent.train.rank.mailbox import Mailbox
from gridagent.train.rank.process import Context
from gridagent.train.rank.saved_files import SavedFiles
from gridagent.train.rank.written_files import WrittenFiles
from gridagent.wire.preemption import Preemption


class Runtime:
    """The shared state. It holds no reference to the parts.

    Args:
        hello: returns the status that the agent gets whenever it changes.
        enter_generation: called with a new generation's number once it has started with this process in it.
        restored: called when the process has taken a state.
    """

    def __init__(
        self,
        context: Context,
        state: RankState,
        hello: Callable[[], wire.Hello],
        enter_generation: Callable[[int], None],
        restored: Callable[[], None] = lambda: None,
    ) -> None:
        self.level = context.level
        self.is_live = context.is_live
        self.registry = context.registry
        self.identity = context.identity
        self.startup = context.startup
        self.spare = context.spare  #: the order with which it began as a spare; it stays after the takeover
        self._restored = restored
        self.state = state
        self.hello = hello
        self.enter_generation = enter_generation
        self.rank, self.world_size = (
            (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
        )
        self.job = os.environ.get("GRIDAGENT_JOB", "job")
        self.tenant = os.environ.get("GRIDAGENT_TENANT") or wire.DEFAULT_TENANT
        self.link: Link | None = None
        self.has_agent = False  #: the process has a link, even if this session must not use it
        spare = context.warms_up_for
        earlier = context.last_run
        self.resuming = context.waits_for_checkpoint
        #: The generation in which all processes of the job started this run together.
        self.first_generation: int = earlier.generation if earlier else 0
        self.saved_files = SavedFiles(context.registry.recording.run, self.rank)
        self.written_files = WrittenFiles(context.registry.recording.run, self.rank, lambda: self.step)
        self.is_resized = False  #: it has just loaded the checkpoint of another number of ranks
        self.generation = spare.epoch if spare else self.first_generation
        #: The generation that it is about to enter. Finding its place in the data first can take minutes.
        self.admitted_generation = 0
        self.step: int = spare.step if spare else earlier.step if earlier else 0
        self.micro = 0
        #: The steps whose updates `step/skips.py` drops.
        self.skips: list[int] = earlier.skips if earlier else skipped_steps(os.environ)
        self.is_owner = not (spare or self.resuming)
        self.takeovers = 0
        self.doubts: list[str] = []  #: see `Protection`
        self.frozen = False  #: this process gave its rank away and waits to be released
        self.in_cutover = False  #: a handover's deadlines limit how long the training thread waits
        self.aborted = False  #: the training thread is blocked in an aborted step
        self.waits_until_unix_s = 0.0  #: when it then gives up
        self.absent: list[int] = []  #: ranks that the job continues without
        self.preemption: Preemption | None = None
        self.untested = ""  #: a library and its release, of which only a proof can tell that it moves
        self.leaving = ""  #: why all ranks have stopped to be started again, however the script ends
        self.boundary_s = time.perf_counter()  #: when the running step began
        self.stores: list[Any] = earlier.stores if earlier else []  #: the live one, and its server if ours
        #: Once the run has ended: the checkpoints' settings and history, for the next one.
        self.checkpoints: tuple[wire.Saving | None, list[tuple[int, str]]] = None, []
        self.mailbox = Mailbox(
            lacks_rank=lambda: not self.is_owner or self.frozen, is_aborted=lambda: self.aborted
        )
        #: After an error in this, a move or a restore may miss part of the state.
        self.tracking = ErrorBoundary("tracking of the script's state")
        self._hello_guard = ErrorBoundary("status report")
        self._hello_lock = threading.Lock()
        trace.follow(self)

    @property
    def agent(self) -> Link:
        """`link`, for work that a command of the agent has caused."""
        assert self.link is not None
        return self.link

    def report_saved(self, path: str | os.PathLike[str], size_bytes: int | None) -> None:
        """Report a checkpoint that the script has written to the agent, if there is one."""
        if self.link is not None:
            self.saved_files.note(self.step, path)
            name = os.fsencode(path).decode(errors="replace")
            args = {"step": self.step, "path": name, "bytes": size_bytes}
            self.link.send(wire.Ask(id=0, kind="saved", args=args))

    def set_blocked(self, blocked: bool) -> None:
        """Mark the training thread as blocked in an aborted step, or as running, and tell the agent."""
        self.mailbox.set_blocked(blocked)
        self.send_hello()

    def at_boundary(self, work: Callable[[], Any], timeout_s: float = 60.0) -> Any:
        """Run `work` in the training thread at the next boundary, or at once if its step was aborted."""
        done: queue.SimpleQueue[tuple[bool, Any]] = queue.SimpleQueue()

        def job() -> None:
            try:
                done.put((True, work()))
            except Exception as error:
                done.put((False, error))

        self.mailbox.post(job)
        try:
            ok, value = done.get(timeout=timeout_s)
        except queue.Empty:
            raise SessionError(f"no step boundary was reached within {timeout_s:.0f} s") from None
        if not ok:
            raise value
        return value

    def take_over(self, step: int) -> None:
        """Continue as the rank from `step`. Call it once all of the rank's state is in place."""
        self.step = step
        self.takeovers += 1
        self._restored()
        self.boundary_s = time.perf_counter()

    def drop_references(self) -> None:
        """Drop all that leads to the script's objects. Threads and exit handlers keep a runtime for good."""
        self.link = None
        with self._hello_guard:
            hello = self.hello()
            self.hello = lambda: hello
        self.state = RankState()
        self.enter_generation, self._restored = lambda _: None, lambda: None

    def send_hello(self) -> None:
        """Send the agent the current `hello`. May be called from any thread."""
        if (link := self.link) is not None:
            with self._hello_guard, self._hello_lock:  # otherwise an older hello might arrive last
                link.flush()  # first, because the agent takes the step from the last message
                link.send(self.hello())
