"""Handle a collective whose peer died: it never raises into DDP, it aborts the step.

DDP does not recover from an exception that a collective raises within its forward or backward pass.
So while a step is an attempt, the first failure is recorded, the inner groups of all forwarding
groups are dropped at once, and every later collective returns finished work until `reset`.

Dropping closes gloo's sockets, which unblocks the ranks that are not neighbours of the dead one:
they would wait for the timeout (gloo's `abort` wakes no waiter). This works only if the old works are
released too, because they hold the sockets; hence `TolerantWork`, which releases its own. Waits that
gloo never ends are abandoned: see waits.py.

NCCL's kernels wait for a dead peer until they are aborted, and then end as if they had succeeded. So gloo's
connections are watched while any is in flight, and results count only after `confirm_device`: once for
all gradients, and during the update for each collective.
"""

import functools
import math
import re
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from datetime import timedelta
from queue import SimpleQueue
from types import FrameType
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from gridagent.errors import GridagentError
from gridagent.train.collectives import nccl, sockets
from gridagent.train.collectives.device_work import DeviceWork, InFlight
from gridagent.train.collectives.fake_group import work_of
from gridagent.train.collectives.no_compile import untraced
from gridagent.train.collectives.waits import EndCallback, Waits
from gridagent.train.common import device, trace
from gridagent.train.common.costs import GUARD_TIME

#: Polling interval for waits that have not ended.
_POLL_S = 0.05
#: While all connections are open, the watch is woken by what concerns it. A wake-up costs 0.2 ms.
_CALM_S = 1.0
#: gloo never reads a connection to its end if the next message is for a work that has failed.
_UNREAD_S = 1.0
#: A wait for these that times out does no harm. One for a send or a receive closes the connection.
_WAITS_WITH_TIMEOUT = frozenset(("allreduce", "broadcast", "allgather", "barrier"))
_DIRECT_WAIT = timedelta(seconds=_POLL_S)
_LOST_IN_COLLECTIVE = "the connection to a peer was lost during a collective"
#: Collectives that fail in the call itself if a peer is gone; the others only enqueue there.
_FAIL_IN_CALL = frozenset(("send", "recv", "recv_anysource", "monitored_barrier"))
#: gloo finds these wrong arguments late, and raises the same type as for a dead peer.
_WRONG_ARGUMENTS = re.compile(
    r"Cannot use ReduceOp|Unhandled ReduceOp|Invalid scalar type|takes a single tensor|tensor has to be"
)
#: Collectives whose first argument is output only. It is zeroed if they fail.
OUTPUT_FIRST = ("allgather", "all_gather", "_allgather", "alltoall", "all_to_all", "gather", "recv",
                "reduce_scatter", "_reduce_scatter", "scatter")  # fmt: skip
#: A caller below one of these files is a library's own machinery, which no exception may reach.
_TORCH_INTERNAL_PATHS = (
    "/torch/nn/parallel/",
    "/torch/distributed/fsdp/",
    "/torch/autograd/",
    "/deepspeed/runtime/",
    "/torch/nn/modules/_functions.py",
)
_OWN_FILES = ("/gridagent/train/collectives/group.py", "/gridagent/train/collectives/failures.py")
DDP_FILE = "/torch/nn/parallel/distributed.py"


class StepAborted(BaseException):
    """The running step is aborted because a peer is gone, and will be repeated. Do not catch it.

    Not an `Exception`: a script that catches those would keep training in the middle of an aborted step.
    """


class CollectiveError(GridagentError, RuntimeError):
    """A wait for other ranks failed. Any other error is this process's own, and no reason to stall."""


class FailureHandler:
    """Records the first failure of this process's collectives, and completes the later ones locally."""

    def __init__(self, drop: Callable[[], list[Any]], peers: Callable[[], sockets.Sockets]) -> None:
        self._peers = peers  #: the connections to all other ranks
        self._drop = drop  #: takes the inner groups and pending works out of all groups, and returns them
        self._lock = threading.Lock()
        self.works: set[weakref.ref[TolerantWork]] = set()  #: a `WeakSet` would run Python for each
        self._ends = sockets.EndWatch()
        self._dropping: threading.Thread | None = None
        self._dropped: sockets.Sockets = {}
        self._aborted = threading.Event()
        self._waits = Waits()
        self.guarded = InFlight()
        self.unguarded = InFlight()  #: started outside of an attempt, so nothing would notice their abort
        self.trainer = threading.get_ident()  #: the training thread
        self.between: Any = None  #: the `CollectiveLog` of the code between two steps
        self.armed = False  #: an attempt is running
        self.failure = ""  #: the first failure since the last `reset`
        self.got_placeholder = False  #: the training thread was given a placeholder result
        self.buckets_got_placeholder = False  #: DDP's exchange of its bucket layout got one too
        self.left_early = False  #: an aborted step was left early, so that DDP still waits for gradients
        #: Called with the frame about to get a placeholder result. May raise `StepAborted`: see step/ddp.py.
        self.exit: Callable[[FrameType], None] = lambda _caller: None
        #: A wait fails once it has lasted this long after a peer's connection ended.
        self.grace_s = math.inf
        #: Set on all ranks that run attempts: one that finishes early must not look dead to the others.
        self.leaves_together = False
        threading.Thread(target=self._watch, name="gridagent-peers", daemon=True).start()

    def wait(self, wait: Callable[[], object]) -> None:
        """Block until a work's `wait` returns. Raises `CollectiveError` if it, or anything else, fails."""
        outcome: SimpleQueue[str] = SimpleQueue()
        self._waits.wait_in_thread(self._begin(outcome.put), wait)
        del wait
        if why := outcome.get():
            raise CollectiveError(why)

    def wait_for(self, work: Any, method: str, timeout: timedelta = timedelta(0)) -> None:
        """Like `wait`. Most collectives end at once, and handing them to a thread would double their time."""
        if method in _WAITS_WITH_TIMEOUT and type(work) is dist.Work and not timeout:
            try:
                work.wait(_DIRECT_WAIT)
            except RuntimeError:  # it goes on; or it has failed, and says so again
                pass
            else:
                return
        held = [functools.partial(work.wait, timeout)]  # no name may keep it while the wait is abandoned
        del work
        self.wait(held.pop())

    def confirm_device(self) -> None:
        """Block until the current stream has run its work, with no abort. Raises `CollectiveError`."""
        if (event := device.record_event()) is None:
            return
        try:
            if not event.query():
                self.wait(event.synchronize)
        finally:
            event.query()  # raises an error of our own device as such
        self.guarded.prune()
        if self.grace_s and self._disconnected():  # a peer that aborts may feed our kernel garbage
            self.fail(_LOST_IN_COLLECTIVE)
        if self.failure:
            raise CollectiveError(self.failure)

    def can_survive(self) -> bool:
        """Return whether a collective that fails now belongs to something that can be repeated."""
        between = self.between
        return (
            self.armed or not self.grace_s or bool(between and between.recording and not between.incomplete)
        )

    def _disconnected(self) -> bool:
        return (peers := self._peers()) != sockets.still_open(peers)

    def future(self, inner: Any, method: str, args: tuple[Any, ...], thread: int) -> Any:
        """Return a future with the value of `inner`, or with the first argument once anything has failed."""
        devices = {one.device for one in tensors_in(args) if not one.is_cpu} if _has_accelerator() else ()
        result: Any = torch._C.Future(list(devices))  # as gloo's own; its subclass takes far longer to make

        def failed(_why: str) -> None:
            self._mark_placeholder(thread)
            result.set_result(args[0] if args else [])

        def settle(done: Any) -> None:
            if self._waits.take(key) is None:  # abandoned, perhaps many generations ago
                return
            try:
                value = done.value()
            except Exception as error:
                if self.is_wrong_call(error):
                    torch.futures.Future.set_exception(result, error)
                    return
                self.fail(f"{method}: {error}")
                failed(self.failure)
            else:
                result.set_result(value)

        key = self._begin(failed)
        inner.add_done_callback(settle)
        return result

    def _begin(self, ended: EndCallback) -> object:
        key = self._waits.begin(ended)
        if self.failure:
            self._waits.end(key, self.failure)
        return key

    def _watch(self) -> None:
        """Detect a peer's death that gloo does not report."""
        since_s: dict[object, float] = {}
        while True:
            has_ended = self._ends.wait(self._peers(), _POLL_S, _CALM_S)
            now_s, pending = time.monotonic(), self._waits.pending()
            is_queued = bool(self.guarded)  # asking the device could hang
            disconnected = has_ended and (pending or is_queued) and self._disconnected()
            since_s = {key: since_s.get(key, now_s) for key in pending if disconnected}
            late = any(now_s - since_s[key] > self.grace_s for key in since_s.keys() & self._waits.pending())
            if late or (is_queued and disconnected):
                self.fail(_LOST_IN_COLLECTIVE)

    def follow_peers(self) -> None:
        """Call it once the groups have changed: the watch keeps the connections open that it waits on."""
        self._ends.wake()

    def is_step_aborted(self) -> bool:
        """Return whether the step is aborted before its update."""
        return self.armed and not self.grace_s and bool(self.failure)

    def guard(self, work: Any, method: str, args: tuple[Any, ...]) -> "TolerantWork":
        """Wrap work that was just started."""
        guarded = TolerantWork(self, work, method, args)
        if isinstance(work, DeviceWork):
            self.unguarded.prune()
            self.guarded.add(work)
        return guarded

    def is_failure(self, method: str, error: Exception) -> bool:
        """Return whether an error of the call itself means that a peer is gone. Wrong arguments do not."""
        lost = bool(self.failure) or isinstance(error, dist.DistError) or method in _FAIL_IN_CALL
        return lost and not self.is_wrong_call(error)

    def fail_in_call(self, method: str, error: Exception) -> bool:
        """Record an error of the call itself and return True, if it means that a peer is gone."""
        if is_failure := self.is_failure(method, error):
            self.fail(f"{method}: {error}")
        return is_failure

    def is_wrong_call(self, error: Exception) -> bool:
        """Return whether the caller's arguments caused a collective's error, which a retry would not cure."""
        return not self.failure and bool(_WRONG_ARGUMENTS.search(str(error)))

    def fail(self, why: str) -> None:
        """Record a failure and drop all inner groups. Returns at once; may be called from any thread."""
        with self._lock:
            if self.failure:
                return
            self.unguarded.prune()
            if self.unguarded:
                nccl.end_process(why)
            self.guarded.clear()
            self.failure = why
            dropped = self._drop()
            self._dropped, self._aborted = sockets.for_groups(dropped), threading.Event()
            self.follow_peers()
            dropped += [work.detach() for ref in self.works.copy() if (work := ref()) is not None]
            # Destroying a group waits for its works, and this may be running in a work's callback.
            self._dropping = threading.Thread(
                target=_destroy_groups,
                args=(dropped, self._aborted),
                name="gridagent-drop-groups",
                daemon=True,
            )
            self._dropping.start()
        for key in self._waits.pending():
            self._waits.end(key, why)
        trace.info("aborted all groups: %s", why)  # last, so that a slow stderr delays no waiter

    def finished(self, method: str, args: tuple[Any, ...]) -> Any:
        """Return finished work in place of a collective. Raises `StepAborted` if the script called it."""
        self.note_placeholder(method, args, threading.get_ident())
        fill(method, args)
        return None if method == "monitored_barrier" else finished_work(args)

    def note_placeholder(self, method: str, args: tuple[Any, ...], thread: int) -> None:
        """Record that a caller is about to get a placeholder. Raises `StepAborted` if it is the script."""
        self._mark_placeholder(thread)
        frame = sys._getframe(1)
        if method == "broadcast" and is_bucket_layout(frame, args):
            self.buckets_got_placeholder = True
        if caller := _caller(frame):
            self.exit(caller)
        if called_by_script(frame):
            raise StepAborted(f"a collective failed: {self.failure}")

    def _mark_placeholder(self, thread: int) -> None:
        others = {t.ident for t in threading.enumerate() if not t.name.startswith("Dummy-")} - {self.trainer}
        if thread not in others:  # the training thread, or autograd's own, which Python does not know
            self.got_placeholder = True

    def wait_until_dropped(self, timeout_s: float) -> bool:
        """Wait until no work of the dropped groups can write any more. Return False on timeout."""
        with self._lock:
            dropping = self._dropping
        began_s = busy_s = time.monotonic()
        while dropping is not None:
            dropping.join(_POLL_S)
            sockets.sever(self._dropped)
            now_s, unread = time.monotonic(), sockets.still_open(self._dropped)
            if not (dropping.is_alive() or unread):
                break
            if not (self._aborted.is_set() and sockets.workers_idle()):
                busy_s = now_s
            if now_s - busy_s > (_UNREAD_S if unread else 2 * _POLL_S):
                break
            if now_s - began_s > timeout_s:
                return False
            time.sleep(0.001)
        device.synchronize_all()
        return True

    def reset(self) -> None:
        """Clear the failure once new inner groups are in place."""
        with self._lock:
            self.failure, self._dropping = "", None
            self.got_placeholder = self.buckets_got_placeholder = self.left_early = False
        self.follow_peers()


@untraced
class TolerantWork(dist.Work):
    """Work whose failure is recorded and not raised, unless the script itself waits for it."""

    def __init__(self, failures: FailureHandler, work: Any, method: str, args: tuple[Any, ...]) -> None:
        super().__init__()
        self._failures = failures
        self._work = work
        self._method = method
        self._args = args
        self._thread = threading.get_ident()
        failures.works.add(weakref.ref(self, failures.works.discard))

    def detach(self) -> Any:
        """Detach and return the inner work. From now on this one counts as finished and failed."""
        work, self._work = self._work, None
        return work

    def wait(self, timeout: timedelta = timedelta(0)) -> bool:
        try:
            if isinstance(self._work, DeviceWork):
                self._work.wait(timeout)
                if self._is_final():
                    self._failures.confirm_device()
                return True
            if self._work is not None:
                self._failures.wait_for(self._work, self._method, timeout)
                return True
        except Exception as error:
            if timeout and not self.is_completed():  # the script's own timeout: a slow peer is not dead
                raise
            if self._failures.is_wrong_call(error):
                raise
            self._failures.fail(f"{self._method}: {error}")
        self._failures.note_placeholder(self._method, self._args, self._thread)
        fill(self._method, self._args)  # else garbage might be read as the size of what comes next
        return True

    def _is_final(self) -> bool:
        """Return whether the result stays in use even if the step is aborted, or the update has begun."""
        layout = self._method == "broadcast" and is_bucket_layout(sys._getframe(), self._args)
        return layout or bool(self._failures.grace_s)

    def is_completed(self) -> bool:
        work = self._work
        return work is None or bool(work.is_completed())

    def is_success(self) -> bool:
        work = self._work
        return work is not None and bool(work.is_success())

    def _source_rank(self) -> int:
        if (work := self._work) is None:
            raise StepAborted(f"a collective failed: {self._failures.failure}")
        return int(work._source_rank())

    def result(self) -> Any:
        return self._args[0]

    def get_future(self) -> Any:
        if isinstance(self._work, DeviceWork) and self._is_final():
            self.wait()
        work = self._work
        if work is None:
            return _future(self._args)
        if isinstance(work, DeviceWork):  # complete since it was queued
            return work.get_future()
        inner = work.get_future()
        began_s = GUARD_TIME.is_on and GUARD_TIME.now_s()
        future = self._failures.future(inner, self._method, self._args, self._thread)
        if began_s:
            GUARD_TIME.count_since(began_s)
        return future


@functools.cache
def _has_accelerator() -> bool:
    return bool(device.accelerator_type())


def _destroy_groups(dropped: list[Any], aborted: threading.Event) -> None:
    """Destroy dropped groups."""
    if any(nccl.backends_of(dropped)):
        sockets.sever(sockets.for_groups(dropped))
        time.sleep(_POLL_S)  # so that the peers see it before NCCL is aborted
        nccl.abort(dropped)
        nccl.dump_flight_recorder()  # it asks the device, which answers again now
    aborted.set()
    dropped.clear()  # gloo shuts down with its last reference


def _future(args: tuple[Any, ...]) -> Any:
    future: torch.futures.Future[Any] = torch.futures.Future()
    future.set_result(args[0] if args and not isinstance(args[0], torch.device) else [])
    return future


def finished_work(args: tuple[Any, ...]) -> Any:
    """Return completed work whose future holds the first argument, the collective's tensors."""
    return work_of(_future(args))


def fill(method: str, args: tuple[Any, ...]) -> None:
    """Zero the output of a failed collective."""
    if args and method.startswith(OUTPUT_FIRST):
        with torch.no_grad():
            for tensor in tensors_in(args[0]):
                tensor.zero_()


def tensors_in(value: Any) -> Iterator[Tensor]:
    """Yield the tensors of a collective's arguments."""
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, list | tuple):
        for item in value:
            yield from tensors_in(item)


def _caller(frame: FrameType | None) -> FrameType | None:
    """Return the frame that called the collective."""
    while frame is not None and frame.f_code.co_filename.endswith(_OWN_FILES):
        frame = frame.f_back
    return frame


def is_bucket_layout(frame: FrameType | None, args: tuple[Any, ...]) -> bool:
    """Return whether this broadcast is DDP's reducer sending rank 0's gradient order, as int32 vectors.

    That one is called from DDP's own forward; buffers are broadcast through its sync functions.
    """
    frame = _caller(frame)
    if frame is None or not frame.f_code.co_filename.endswith(DDP_FILE):
        return False
    tensors = list(tensors_in(args[0])) if args else []
    of_buffers = any(name in frame.f_code.co_name for name in ("sync", "broadcast"))
    return not of_buffers and [(t.dtype, t.dim()) for t in tensors] == [(torch.int32, 1)]


def called_by_script(frame: FrameType | None) -> bool:
    """Return whether the user's code made this call, rather than DDP or a backward pass."""
    if torch._C._current_graph_task_id() >= 0:  # a device's backward pass has its own thread and stack
        return False
    script = False
    while frame is not None:
        path = frame.f_code.co_filename
        if any(part in path for part in _TORCH_INTERNAL_PATHS):
            return False
        script = script or not path.endswith(_OWN_FILES)
        frame = frame.f_back
    return script
