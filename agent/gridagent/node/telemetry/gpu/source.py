"""A source that reads all GPUs of a node through the vendor's library, in a child process.

A call into the driver may never return, so each read has a deadline. A child that misses it is killed and
abandoned, since it may be unkillable. That GPU counts as silent and is retried with growing pauses, while a
new child reads the others. The source yields:

* `sample` of `gpu:N`: the recording format's metrics, null where there is no value, and `lost` (1: the GPU
  is lost). If all are null, `lost` too, the driver does not respond. Every `slow_s` it adds firmware
  counters and the GPU's identity. N is the library's first index for the GPU and follows its PCI address.
* `log` under the source's name: "driver unresponsive: ...", a GPU lost or no longer listed, driver errors;
  and NVML's Xids in the kernel's format, if the agent reads no kernel log.
* `note`: why the source has no data (no driver, no library); it retries by itself.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator, Sequence

import msgspec

from gridagent.common.backoff import backoff_s
from gridagent.common.plural import plural
from gridagent.node.telemetry import STARTING, WORKING, Condition, Reading
from gridagent.node.telemetry.gpu.process import Child, ChildGone, Children
from gridagent.node.telemetry.gpu.worker import (
    Answer,
    Failed,
    Identity,
    Message,
    Notice,
    Processes,
    Ready,
    XidEvent,
)
from gridagent.wire import NO_PACKAGE, NO_READING

#: With this many hung children, a silent GPU is not retried.
HUNG_MAX = 3
#: With this many, no child is started at all.
CHILDREN_MAX = 8
_ERRORS_CHARS_MAX = 400
_NOTICES_MAX = 64
_RELEASE_POLL_S = 0.1


class Timing(msgspec.Struct, frozen=True, kw_only=True):
    """Polling intervals and timeouts. Only tests override them."""

    interval_s: float = 1.0
    slow_s: float = 10.0  #: between two reads of counters that firmware keeps
    read_s: float = 5.0  #: for one GPU
    start_s: float = 30.0  #: for the library's start: without NVIDIA's persistence mode it wakes every GPU
    lost_s: float = 30.0  #: silent on the bus, for a library that has no status for a lost GPU
    pause_min_s: float = 1.0
    pause_max_s: float = 60.0
    relist_s: float = 600.0  #: while a GPU is missing; rare because the library's start touches all GPUs


class _Backoff:
    """An exponential backoff: doubles with each consecutive failure."""

    def __init__(self, timing: Timing) -> None:
        self._timing = timing
        self._failures = 0
        self.until_s = float("-inf")

    def fail(self, now_s: float) -> None:
        self._failures += 1
        self.until_s = now_s + backoff_s(self._failures, self._timing.pause_min_s, self._timing.pause_max_s)

    def succeed(self) -> None:
        self._failures = 0
        self.until_s = float("-inf")


class _Gpu:
    """The state of one GPU, kept across child processes."""

    def __init__(self, number: int, timing: Timing, slow_at_s: float) -> None:
        self.number = number
        self.identity = Identity()
        self.slow_at_s = slow_at_s
        self.metrics: dict[str, None] = {}  #: the metrics queried so far
        self.backoff = _Backoff(timing)
        self.silent = False
        self.answers: bool | None = None  #: whether its last read told anything; None: not read yet
        self.lost = False
        self.listed = True
        self.errors = ""

    @property
    def device(self) -> str:
        return f"gpu:{self.number}"

    def __str__(self) -> str:
        return f"{self.device} ({self.identity.pci})" if self.identity.pci else self.device

    def blank(self) -> Reading:
        """Return a sample in which every value, including `lost`, is unknown."""
        self.answers = False
        return Reading("sample", {"device": self.device, "v": {**self.metrics, "lost": None}})


class Gpus:
    """Polls all GPUs that `LIBRARY` lists. Never blocks and never ends by itself.

    `command` is the module that reads them, with its arguments; `expected` is how many there should be.
    """

    NAME: str  #: of the source
    LIBRARY: str  #: its display name
    TOOL: str  #: the vendor's command that shows the driver's state
    LOST: str  #: why a GPU counts as lost

    def __init__(self, command: Sequence[str], expected: int, timing: Timing | None) -> None:
        self.driver = ""  #: its version, once the library has started
        self.processes: dict[str, Processes] = {}  #: by device, as last listed; they are not streamed
        self.kernel_log_is_read: Callable[[], bool] = lambda: False  #: then that reports the Xids
        self._problem: Condition | None = None  #: why the library's last start gave no GPUs
        self._expected = expected
        self._timing = timing or Timing()
        self._children = Children(command)
        self._child: Child | None = None
        self._backoff = _Backoff(self._timing)
        self._reported_state = ""  #: the source's last reported state
        self._reported_notices: set[str] = set()  #: the children's notices that were already reported
        self._known: dict[str, _Gpu] = {}  #: by PCI address
        self._by_index: list[_Gpu | None] = []  #: by the library's index in the current child
        self._to_poll: list[int] = []  #: indices still to be polled in this interval
        self._tick_s = 0.0
        self._identified = False  #: whether the current child has identified every GPU
        self._relist_s = 0.0
        self._slow_floor_s = 0.0  #: earliest slow read of an unidentified GPU, which may have just had one
        self._release_requests = 0  #: number of callers inside `release_gpus`
        self._released = asyncio.Event()  #: set while no process of this source has a GPU open

    async def __aiter__(self) -> AsyncIterator[Reading]:
        try:
            while True:
                for reading in await self._tick():
                    yield reading
        finally:
            self._drop_child()

    def condition(self) -> Condition:
        """Return whether any GPU is read. `absent`: the library or its driver is missing, or lists no GPU."""
        answers = [gpu.answers for gpu in self._by_index if gpu is not None and gpu.answers is not None]
        if self._problem or not answers:
            return self._problem or STARTING
        return WORKING if any(answers) else self._with_remedy("failed", f"{self.LIBRARY} gets no values")

    def _with_remedy(self, state: str, text: str, code: str = NO_READING) -> Condition:
        remedy = "" if code == NO_PACKAGE else f"; check the driver with `{self.TOOL}`"
        return Condition(state, text + remedy, code)

    @property
    def listed(self) -> int:
        """How many GPUs the library listed at its last start."""
        return len(self._by_index)

    async def await_children(self, limit_s: float) -> None:
        """After the iteration, wait until the killed children are gone. A hung one may never be."""
        until_s = _now_s() + limit_s
        while self._children.reap() and _now_s() < until_s:
            await asyncio.sleep(_RELEASE_POLL_S)

    def identities(self) -> dict[int, Identity]:
        """Return the identity of each GPU that was ever read, by its number."""
        return {gpu.number: gpu.identity for gpu in self._known.values()}

    @contextlib.asynccontextmanager
    async def release_gpus(self, limit_s: float) -> AsyncIterator[None]:
        """Keep all GPUs closed within the block, as a GPU reset requires.

        Raises `TimeoutError`, e.g. if a hung driver keeps a process from exiting.
        """
        self._release_requests += 1
        try:
            try:
                await asyncio.wait_for(self._released.wait(), limit_s)
            except TimeoutError as error:
                raise TimeoutError(f"{self.NAME} still has a GPU open after {limit_s:g} s") from error
            yield
        finally:
            self._release_requests -= 1

    async def _stay_released(self) -> list[Reading]:
        self._drop_child()
        if self._children.reap() == 0:
            self._released.set()
        await asyncio.sleep(_RELEASE_POLL_S)
        return []

    async def _tick(self) -> list[Reading]:
        """Run one tick: start a child, read one GPU, or wait for an event until the next interval."""
        if self._release_requests:
            return await self._stay_released()
        self._released.clear()
        child, now_s = self._child, _now_s()
        if child is None:
            return await self._start(now_s)
        try:
            if self._to_poll:
                return await self._read(child, self._to_poll.pop(0), now_s)
            if now_s < self._tick_s:
                message = await child.receive(self._tick_s)
                return [] if message is None else list(self._handle_unsolicited(message))
        except ChildGone as gone:
            return list(self._failed(f"the {self.LIBRARY} reader process has ended: {gone}", _now_s()))
        if why := self._why_closed():
            return list(self._failed(why, now_s, "absent"))
        if now_s >= self._relist_s and self._is_incomplete():
            self._drop_child()  # only a new child can see a GPU that comes back
            return []
        self._tick_s = max(self._tick_s + self._timing.interval_s, now_s)
        self._to_poll = self._due(now_s)
        polled = [self._by_index[index] for index in self._to_poll]
        return [gpu.blank() for gpu in self._known.values() if gpu not in polled]

    def _why_closed(self) -> str:
        """Return why the library must not stay open now, or ""."""
        return ""

    async def _start(self, now_s: float) -> list[Reading]:
        if now_s < self._backoff.until_s or self._children.reap() >= CHILDREN_MAX:
            await asyncio.sleep(self._timing.interval_s)
            return [gpu.blank() for gpu in self._known.values()]
        limit_s = self._timing.start_s
        until_s = now_s + limit_s
        reader = f"the {self.LIBRARY} reader process"
        try:
            child = self._child = await self._children.start()
            while not isinstance(message := await child.receive(until_s), Ready):
                if message is None:
                    text = f"driver unresponsive: {self.LIBRARY} has not started within {limit_s:g} s"
                    return [self._log(text), *self._failed(text, _now_s())]
                if isinstance(message, Failed):
                    code = NO_PACKAGE if message.lacks_package else NO_READING
                    return list(self._failed(message.text, _now_s(), "absent", code))
        except ChildGone as gone:
            return list(self._failed(f"{reader} has ended: {gone}", _now_s()))
        except OSError as error:
            return list(self._failed(f"{reader} cannot be started: {error}", _now_s()))
        self.driver = message.driver
        self._problem = None if message.gpus else self._with_remedy("absent", f"{self.LIBRARY} lists no GPU")
        self._identified = False
        self._tick_s = _now_s()
        self._relist_s = self._tick_s + self._timing.relist_s
        if len(self._by_index) != message.gpus:  # the indices have shifted: identify the GPUs again
            self._by_index = [None] * message.gpus
            self._slow_floor_s = max((gpu.slow_at_s for gpu in self._known.values()), default=now_s)
        driver = f", driver {message.driver}" if message.driver else ""
        readings = list(self._report_state(f"reading {plural(message.gpus, 'GPU')}{driver}"))
        if readings and message.gpus < self._expected:
            readings.append(
                self._log(f"the driver lists {plural(message.gpus, 'GPU')}, {self._expected} expected")
            )
        return readings

    def _report_state(self, text: str) -> Iterator[Reading]:
        """Report the source's state if it has changed."""
        if text != self._reported_state:
            self._reported_state = text
            yield self._note(text)

    def _is_incomplete(self) -> bool:
        return len(self._by_index) < max(self._expected, 1) or any(
            gpu.lost or not gpu.listed for gpu in self._known.values()
        )

    def _failed(
        self, text: str, now_s: float, state: str = "failed", code: str = NO_READING
    ) -> Iterator[Reading]:
        """Abandon the child, back off, and report why."""
        self._drop_child()
        self._backoff.fail(now_s)
        self._problem = self._with_remedy(state, text, code)
        yield from self._report_state(text)

    def _drop_child(self) -> None:
        if self._child is not None:
            self._children.abandon(self._child)
        self._child, self._to_poll = None, []

    def _due(self, now_s: float) -> list[int]:
        """Return the indices to poll now. Silent GPUs come last, and not at all while too many hang."""
        may_hang = self._children.reap() < HUNG_MAX
        silent = [i for i, gpu in enumerate(self._by_index) if gpu is not None and gpu.silent]
        retries = [i for i in silent if may_hang and now_s >= self._silent_until_s(i)]
        return [i for i in range(len(self._by_index)) if i not in silent] + retries

    def _silent_until_s(self, index: int) -> float:
        gpu = self._by_index[index]
        return gpu.backoff.until_s if gpu is not None else float("-inf")

    async def _read(self, child: Child, index: int, now_s: float) -> list[Reading]:
        gpu = self._by_index[index] = self._by_index[index] or self._new(index)
        slow = now_s >= gpu.slow_at_s
        if slow:
            gpu.slow_at_s = now_s + self._timing.slow_s
        child.send(f"{index} {'slow' if slow else 'fast'}")
        readings: list[Reading] = []
        until_s = now_s + self._timing.read_s
        try:
            while not isinstance(message := await child.receive(until_s), Answer):
                if message is None:
                    text = f"{gpu} did not answer within {self._timing.read_s:g} s"
                    return [*readings, *self._no_answer(gpu, text, _now_s())]
                readings += self._handle_unsolicited(message)
        except ChildGone as gone:  # blame this GPU, not the source: the others can still be read
            text = f"the process reading {gpu} has ended: {gone}"
            return [*readings, *self._no_answer(gpu, text, _now_s())]
        self._backoff.succeed()
        gpu = self._by_index[index] = self._match_identity(gpu, message.identity)
        readings += self._handle_answer(gpu, message, slow)
        if not self._identified and None not in self._by_index:
            self._identified = True
            readings += self._compare_lists()
        return readings

    def _new(self, index: int) -> _Gpu:
        """Create the record of a GPU known only by the library's index."""
        taken = {gpu.number for gpu in [*self._known.values(), *self._by_index] if gpu is not None}
        number = next(n for n in [index, *range(len(taken) + 1)] if n not in taken)
        return _Gpu(number, self._timing, self._slow_floor_s)

    def _match_identity(self, gpu: _Gpu, identity: Identity) -> _Gpu:
        """Return the GPU at this PCI address: the library's indices shift when a GPU is lost."""
        pci = identity.pci
        if not pci:
            return gpu
        found = self._known.get(pci)
        if found is None:
            found = gpu if not gpu.identity.pci else self._new(gpu.number)
        found.slow_at_s = max(found.slow_at_s, gpu.slow_at_s)
        found.identity = identity
        self._known[pci] = found
        return found

    def _no_answer(self, gpu: _Gpu, reason: str, now_s: float) -> Iterator[Reading]:
        gpu.silent = True
        gpu.backoff.fail(now_s)
        self._drop_child()
        yield self._log(f"driver unresponsive: {reason}")
        yield gpu.blank()

    def _handle_answer(self, gpu: _Gpu, answer: Answer, slow: bool) -> Iterator[Reading]:
        if answer.v.get("processes") is not None:
            self.processes[gpu.device] = answer.processes
        gpu.metrics.update(dict.fromkeys(answer.v))
        gpu.backoff.succeed()
        gpu.answers = answer.lost is not None or any(value is not None for value in answer.v.values())
        if gpu.answers:
            lost = bool(answer.lost)
            if gpu.silent or gpu.lost != lost:
                state = f"is lost: {self.LOST}" if lost else "answers again"
                yield self._log(f"{gpu} {state}")
            gpu.silent, gpu.lost = False, lost
        about = (
            {"device": gpu.device, "pci": gpu.identity.pci} if gpu.identity.pci else {"device": gpu.device}
        )
        if slow:
            about.update(msgspec.to_builtins(gpu.identity))
            errors = "; ".join(f"{name}: {text}" for name, text in answer.errors.items())
            if errors != gpu.errors:
                gpu.errors = errors
                yield self._log(f"{gpu}: {errors[:_ERRORS_CHARS_MAX] or 'no more errors'}")
        known = None if answer.lost is None else int(answer.lost)
        yield Reading("sample", {**about, "v": {**answer.v, "lost": known}})

    def _compare_lists(self) -> Iterator[Reading]:
        for gpu in self._known.values():
            listed = gpu in self._by_index
            if gpu.listed and not listed:
                yield self._log(f"{gpu} is no longer listed by the driver")
            gpu.listed = listed

    def _handle_unsolicited(self, message: Message) -> Iterator[Reading]:
        if isinstance(message, XidEvent) and not self.kernel_log_is_read():
            where = f"PCI:{message.pci.rpartition('.')[0]}{' ' if message.mig else ''}{message.mig}"
            yield self._log(f"NVRM: Xid ({where}): {message.xid}, reported by NVML without the kernel's text")
        elif (
            isinstance(message, Notice)
            and message.text not in self._reported_notices
            and len(self._reported_notices) < _NOTICES_MAX
        ):
            self._reported_notices.add(message.text)
            yield self._note(message.text)

    def _log(self, line: str) -> Reading:
        return Reading("log", {"source": self.NAME, "line": line})

    def _note(self, text: str) -> Reading:
        return Reading("note", {"text": f"{self.NAME}: {text}"})


def _now_s() -> float:
    return asyncio.get_running_loop().time()
