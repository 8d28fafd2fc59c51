"""Poll a probe in a thread and with a deadline, so that a hung read cannot block the event loop.

It is a daemon thread: a read that never returns delays neither other sources nor the agent's exit.
"""

import asyncio
import contextlib
import queue
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator

from gridagent.node.telemetry import ABSENT, STARTING, WORKING, Condition, Reading
from gridagent.node.telemetry.host.sysfs import Tree, note, printable

DEADLINE_S = 5.0
#: How long a stopping source waits for the probe to save its position.
CLOSE_S = 1.0
_ERRORS_MAX = 20
#: A log without news has its position saved only this often.
_QUIET_S = 2.0
#: A log that cannot be read, as the kernel's by most users, is tried this many times less often.
_CLOSED_FACTOR = 5
#: A probe that can signal its news is read this often without any.
_SIGNALLED_S = 1.0


class Probe:
    """Reads one kind of file. `read` runs in a thread and may block; a probe has one caller at a time."""

    INTERVAL_S = 5.0  #: between two reads, unless agent.toml overrides it
    INTERVAL_MIN_S = 0.1  #: the lower bound for that override
    HAS_CURSOR = False  #: whether `acknowledge` must be called
    more = False  #: set by a read if more data is available at once

    def __init__(self, tree: Tree, clock: Callable[[], float] = time.monotonic) -> None:
        self.tree, self.clock = tree, clock

    def descriptor(self) -> int:
        """Return a descriptor that becomes readable when there is news; -1 if there is none."""
        return -1

    def read(self) -> list[Reading]:
        """Return the current readings; [] if the node has no such hardware. May raise `OSError`."""
        raise NotImplementedError

    def condition(self, readings: list[Reading]) -> Condition:
        """Return whether the source works, given the last read's results."""
        samples = [reading.v["v"] for reading in readings if reading.kind == "sample"]
        if any(value is not None for values in samples for value in values.values()):
            return WORKING
        if self.tree.last_error:
            return Condition("failed", f"{self.tree.last_error}: run the agent as root")
        return (
            Condition("failed", f"{self.tree.source} reads no values: check its driver")
            if samples
            else ABSENT
        )

    def acknowledge(self) -> list[Reading]:
        """Acknowledge that the last read's results are in the spool. Runs in the thread, like `read`."""
        return []

    def close(self) -> None:
        """Save what the next start needs."""


async def _until_readable(descriptor: int, timeout_s: float) -> None:
    """Return at once for -1, and for a regular file, which cannot be waited for."""
    loop, woken = asyncio.get_running_loop(), asyncio.Event()
    try:
        loop.add_reader(descriptor, woken.set)
    except (OSError, ValueError):
        return
    timer = loop.call_later(timeout_s, woken.set)
    try:
        await woken.wait()
    finally:
        timer.cancel()
        loop.remove_reader(descriptor)


class Polled:
    """Turns a probe into a source. Bad or missing files never raise."""

    def __init__(self, probe: Probe, interval_s: float | None = None, deadline_s: float = DEADLINE_S) -> None:
        self.probe, self._source = probe, probe.tree.source
        self.interval_s = max(interval_s or probe.INTERVAL_S, probe.INTERVAL_MIN_S)
        self.deadline_s = deadline_s
        #: Waits until the yielded readings can no longer be lost.
        self.stored: Callable[[], Awaitable[None]] = _no_wait
        self._unacknowledged = False  #: the last read was yielded, but `acknowledge` has not been called yet
        self._metrics: dict[str, dict[str, None]] = {}  #: device -> its metrics reported so far
        self._errors: set[str] = set()
        self._condition = STARTING

    def condition(self) -> Condition:
        """Return whether the last read gave data."""
        return self._condition

    async def __aiter__(self) -> AsyncIterator[Reading]:
        clock = asyncio.get_running_loop().time
        thread = _Thread(self._source)
        call: asyncio.Future[list[Reading]] | None = None
        acknowledge_s = clock()
        try:
            while True:
                start_s = clock()
                call = thread.call(self.probe.read)
                await asyncio.wait([call], timeout=self.deadline_s)
                late = not call.done()
                if late:
                    for reading in self._report_hang():
                        yield reading
                    await asyncio.wait([call])  # no new poll until it returns
                    yield note(self._source, "answers", f"responds again after {clock() - start_s:.0f} s")
                has_news = False
                for reading in self._result(call, late):
                    has_news = True
                    yield reading
                self._unacknowledged = self.probe.HAS_CURSOR and (has_news or start_s >= acknowledge_s)
                if self._unacknowledged:
                    acknowledge_s = start_s + _QUIET_S
                    await self.stored()
                    call = thread.call(self.probe.acknowledge)
                    await asyncio.wait([call])
                    self._unacknowledged = False
                    for reading in call.result():
                        yield reading
                if not (has_news or self.probe.more):
                    await _until_readable(self.probe.descriptor(), _SIGNALLED_S)
                if (left_s := start_s + self._pause_s() - clock()) > 0 or self.probe.more:
                    await asyncio.sleep(0 if self.probe.more else left_s)
        finally:
            if call is not None and (call.done() or self._unacknowledged):
                await self._end(thread)
            thread.stop()

    def _pause_s(self) -> float:
        is_closed = self.probe.HAS_CURSOR and self._condition.state == "failed"
        return self.interval_s * (_CLOSED_FACTOR if is_closed else 1)

    async def _end(self, thread: "_Thread") -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                if self._unacknowledged:
                    await self.stored()
                    await asyncio.wait([thread.call(self.probe.acknowledge)])
        await asyncio.wait([thread.call(self._close)], timeout=CLOSE_S)

    def _close(self) -> list[Reading]:
        self.probe.close()
        return []

    def _report_hang(self) -> Iterator[Reading]:
        path = f"/{self.probe.tree.reading}"
        text = f"reading {path} has not returned after {self.deadline_s:g} s; all its values are unknown"
        self._condition = Condition("failed", printable(f"reading {path} hangs: check its device and driver"))
        yield note(self._source, "hang", text, path=path, deadline_s=self.deadline_s)
        yield from self._null_samples(set(self._metrics))

    def _result(self, call: asyncio.Future[list[Reading]], late: bool) -> Iterator[Reading]:
        """Yield a read's results. After a hang its samples are dropped, because their age is unknown."""
        error = call.exception()
        if error is not None:
            if not isinstance(error, OSError | ValueError | ArithmeticError | LookupError):
                raise error
            self._condition = Condition("failed", f"a read of {self._source} failed: {error!a}")
            if (text := repr(error)) not in self._errors and len(self._errors) < _ERRORS_MAX:
                self._errors.add(text)
                yield note(self._source, "failed", f"a read failed, its values are unknown: {text}")
            yield from self._null_samples(set(self._metrics))
            return
        self._condition = self.probe.condition(call.result())
        seen = set()
        for reading in call.result():
            if reading.kind == "sample":
                if late:
                    continue
                device = reading.v["device"]
                seen.add(device)
                self._metrics.setdefault(device, {}).update(dict.fromkeys(reading.v["v"]))
            yield reading
        yield from self._null_samples(self._metrics.keys() - seen)
        yield from self.probe.tree.pop_notes()

    def _null_samples(self, devices: set[str]) -> Iterator[Reading]:
        """Yield one all-null sample per device, so that stale values do not linger."""
        for device in sorted(devices):
            yield Reading("sample", {"device": device, "v": dict(self._metrics.pop(device))})


async def _no_wait() -> None:
    """Return at once: without a spool there is nothing to wait for."""


class _Thread:
    """Runs calls one at a time in a thread. Needs a running loop."""

    def __init__(self, name: str) -> None:
        self._loop = asyncio.get_running_loop()
        self._calls: queue.SimpleQueue[
            tuple[Callable[[], list[Reading]], asyncio.Future[list[Reading]]] | None
        ]
        self._calls = queue.SimpleQueue()
        threading.Thread(target=self._run, name=f"source-{name}", daemon=True).start()

    def call(self, function: Callable[[], list[Reading]]) -> asyncio.Future[list[Reading]]:
        """Queue a call, which cannot be cancelled."""
        future = self._loop.create_future()
        self._calls.put((function, future))
        return future

    def stop(self) -> None:
        """End the thread after the calls already queued."""
        self._calls.put(None)

    def _run(self) -> None:
        while (job := self._calls.get()) is not None:
            function, future = job
            result: list[Reading] | Exception
            try:
                result = function()
            except Exception as error:
                result = error
            try:
                self._loop.call_soon_threadsafe(_settle, future, result)
            except RuntimeError:  # the loop has ended while this call hung
                return


def _settle(future: asyncio.Future[list[Reading]], result: list[Reading] | Exception) -> None:
    if future.cancelled():
        return
    if isinstance(result, Exception):
        future.set_exception(result)
    else:
        future.set_result(result)
