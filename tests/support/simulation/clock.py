"""A virtual clock, and the processes and threads that run on it.

Only one thread runs at a time. It runs until it waits, and then the thread that is due next takes over, in an
order that depends on the seed alone. These threads are greenlets, since real ones would spend most of the
time handing over.
"""

import asyncio
import heapq
import itertools
import random
import signal
import sys
import traceback

from greenlet import getcurrent, greenlet

#: The wall time at which the monotonic clock shows zero.
EPOCH_UNIX_S = 1_800_000_000.0
BEGIN_S = 1000.0
#: Above any real pid, so that no real process can be meant.
_FIRST_PID = 5_000_000
#: A loop that never waits lets the clock move after so many turns.
_TURNS_MAX = 200


class Clock:
    """The simulation's `job.ports.Clock`. It holds the time, and the threads that wait."""

    def __init__(self) -> None:
        self.now_s = BEGIN_S
        self.thread: Thread | None = None  #: that runs now
        self.process: Process | None = None  #: in whose name it runs
        self.random = random.Random(0)
        self.errors: list[str] = []  #: tracebacks of threads that have crashed
        self.pids = itertools.count(_FIRST_PID)
        self.order = itertools.count()
        self._due: list[tuple[float, int, Thread, int]] = []

    def monotonic_s(self) -> float:
        return self.now_s

    def unix_s(self) -> float:
        return EPOCH_UNIX_S + self.now_s

    def event(self) -> "Event":
        return Event()

    def lock(self) -> "Lock":
        return Lock()

    def start_thread(self, work) -> "Thread":
        thread = Thread(work)
        thread.start()
        return thread

    def token_hex(self, size_bytes: int) -> str:
        """As `secrets.token_hex`, but it follows from the seed."""
        return random.randbytes(size_bytes).hex()

    def adopt_main_thread(self, process: "Process") -> None:
        self.thread = Thread(process=process)
        self.thread.stack = getcurrent()
        self.process = process

    def sleep(self, length_s: float) -> None:
        until_s = self.now_s + length_s
        self.wait(length_s)
        while self.now_s < until_s:
            self.wait(until_s - self.now_s)

    def wait(self, timeout_s: float | None) -> None:
        """Let other threads run, until this one is woken or the time has passed."""
        thread = self.thread
        if timeout_s is not None:
            self.wake(thread, max(0.0, timeout_s))
        self.pass_on()

    def wake(self, thread: "Thread", after_s: float = 0.0) -> None:
        """End a thread's present wait. It gets a core after a delay, which is longer on a busy machine."""
        delay_s = thread.process.machine.delay_s * self.random.random()
        heapq.heappush(self._due, (self.now_s + after_s + delay_s, next(self.order), thread, thread.waits))

    def pass_on(self) -> None:
        """Go on in the thread that is due next."""
        while True:
            due_s, _, thread, waits = heapq.heappop(self._due)
            if waits == thread.waits and thread.process.status is None:
                self.now_s = max(self.now_s, due_s)
                if not thread.process.is_stopped:
                    break
                thread.process.held.append(thread)
        thread.waits += 1
        before = self.thread
        self.thread = thread
        self.process = thread.process
        if thread.loop is not before.loop:
            asyncio._set_running_loop(thread.loop)
        thread.stack.switch()


CLOCK = Clock()


class Event:
    """As `threading.Event`."""

    def __init__(self) -> None:
        self._is_set = False
        self._waiting: list[Thread] = []

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        while self._waiting:
            CLOCK.wake(self._waiting.pop())

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout: float | None = None) -> bool:
        if not self._is_set:
            thread = CLOCK.thread
            self._waiting.append(thread)
            CLOCK.wait(timeout)
            if thread in self._waiting:
                self._waiting.remove(thread)
        return self._is_set


class Thread:
    """As `threading.Thread`. That of a process which has ended just never runs again."""

    def __init__(self, target=None, args=(), process=None, **_) -> None:
        self.process = process or CLOCK.process
        self.waits = 0  #: how often it has been resumed; a wake-up counts only for the wait that it was for
        self.stack = greenlet(self._run)
        self.loop: Loop | None = None  #: that it runs. Python keeps only one for all greenlets.
        self._work = lambda: target(*args)
        self._ended = Event()

    def start(self) -> None:
        CLOCK.wake(self)

    def is_alive(self) -> bool:
        return not self._ended.is_set()

    def join(self, timeout: float | None = None) -> None:
        self._ended.wait(timeout)

    def _run(self) -> None:
        try:
            self._work()
        except BaseException:
            CLOCK.errors.append(f"{self.process.name}: {traceback.format_exc()}")
        self._ended.set()
        self.waits = -1
        CLOCK.pass_on()


class Lock:
    """As `threading.Lock`, in a `with` statement."""

    def __init__(self) -> None:
        self._is_free = Event()
        self._is_free.set()

    def __enter__(self) -> None:
        while not self._is_free.is_set():
            self._is_free.wait()
        self._is_free.clear()

    def __exit__(self, *_) -> None:
        self._is_free.set()


class Future:
    """As `concurrent.futures.Future`."""

    def __init__(self) -> None:
        self._done = Event()
        self._value = None
        self._error = None

    def __class_getitem__(cls, _item):
        return cls

    def set_result(self, value) -> None:
        self._value = value
        self._done.set()

    def set_exception(self, error) -> None:
        self._error = error
        self._done.set()

    def result(self, timeout: float | None = None):
        if not self._done.wait(timeout):
            raise TimeoutError
        if self._error:
            raise self._error
        return self._value


class Process:
    """A process on a machine, with as much of `subprocess.Popen` as the product uses.

    It dies with the process that has started it. `main` returns its exit status.
    """

    def __init__(self, name: str, machine, main=None, environ=None) -> None:
        self.name = f"{machine.name} {name}"
        self.machine = machine
        self.pid = next(CLOCK.pids)
        self.environ = dict(environ or {})
        self.status: int | None = None
        self.ended_s = float("inf")
        self.is_stopped = False
        self.held: list[Thread] = []  #: threads that are due, while it is stopped
        self.handlers = {}  #: by signal
        self.news = Event()  #: set by a signal, and by whatever else ends the wait of its main thread
        self.ended = Event()
        self.on_exit = []
        self.sender: Process | None = None  #: of the last signal
        self.parent = CLOCK.process if CLOCK.process and CLOCK.process.machine is machine else None
        self.children: list[Process] = []
        if self.parent:
            self.parent.children.append(self)
        if main:
            Thread(self._run, [main], self).start()

    def _run(self, main) -> None:
        try:
            status = main() or 0
        except Exception:
            CLOCK.errors.append(f"{self.name}: {traceback.format_exc()}")
            status = 1
        self.exit(status)

    def poll(self) -> int | None:
        return self.status

    def exit(self, status: int) -> None:
        if self.status is not None:
            return
        self.status = status
        self.ended_s = CLOCK.now_s
        for work in self.on_exit:
            work()
        for child in self.children:
            child.sender = self.sender
            child.exit(-signal.SIGKILL)
        self.ended.set()
        if self.parent:
            self.parent.news.set()

    def send_signal(self, number: int) -> None:
        if self.status is not None:
            return
        self.sender = CLOCK.process
        if number in (signal.SIGSTOP, signal.SIGCONT):
            self.is_stopped = number == signal.SIGSTOP
            while self.held and not self.is_stopped:
                CLOCK.wake(self.held.pop())
        elif number in self.handlers:
            Thread(self._handle, [number], self).start()
        else:
            self.exit(-number)

    def _handle(self, number: int) -> None:
        self.handlers[number](number, None)
        self.news.set()

    def wait_for_news(self, timeout_s: float) -> bool:
        has_news = self.news.wait(timeout_s)
        self.news.clear()
        return has_news


class _Task(asyncio.Task):
    """Sets of tasks must have the same order in each run, and addresses differ."""

    def __init__(self, *args, **options) -> None:
        self._number = next(CLOCK.order)
        super().__init__(*args, **options)

    def __hash__(self) -> int:
        return self._number


class Loop(asyncio.BaseEventLoop):
    """An event loop without sockets. Any thread may call it, since only one runs at a time."""

    def __init__(self) -> None:
        super().__init__()
        self._selector = self
        self._sleeper: Thread | None = None
        self._turns = 0
        self.set_task_factory(lambda loop, work, **options: _Task(work, loop=loop, **options))

    def time(self) -> float:
        return CLOCK.now_s

    def run_forever(self) -> None:
        thread = CLOCK.thread
        thread.loop = self
        try:
            super().run_forever()
        finally:
            thread.loop = None

    def select(self, timeout_s: float | None) -> list:
        self._turns += 1
        if timeout_s != 0 or self._turns > _TURNS_MAX:
            self._turns = 0
            self._sleeper = CLOCK.thread
            CLOCK.wait(timeout_s)
            self._sleeper = None
            sys.set_asyncgen_hooks(self._asyncgen_firstiter_hook, self._asyncgen_finalizer_hook)
        return []

    def call_soon(self, callback, *args, context=None):
        if sleeper := self._sleeper:
            self._sleeper = None
            CLOCK.wake(sleeper)
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon

    def run_in_executor(self, _executor, function, *args):
        future = self.create_future()
        try:
            future.set_result(function(*args))
        except Exception as error:
            future.set_exception(error)
        return future

    def _process_events(self, _events) -> None:
        """There are none."""
