"""Split a rank's time into data, compute and waiting, by samples of its main thread.

Synchronous training makes all ranks' steps equally long. The slow rank is the one that waits least. Samples
need no change of the script and never wait for the device; so time on a GPU counts as waiting.
"""

from __future__ import annotations

import contextlib
import gc
import os
import sys
import time

TYPE_CHECKING = False  # importing typing would slow the start of every Python
if TYPE_CHECKING:
    from types import CodeType
    from typing import Any

    #: A running function, its instruction and line, and its module's variables.
    Place = tuple[CodeType, int, int | None, dict[str, Any]]

SAMPLE_S = 0.04
#: A longer gap means that the process was stopped.
_GAP_S_MAX = 2.0
_RECENT_S = 10.0
_CACHED_MAX = 1 << 14
_OF_PLACE = ("f_code", "f_lasti", "f_lineno", "f_globals")
COMPUTE, DATA, WAITING, _LIBRARY = range(4)
#: Patterns. This module loads in every Python, so it imports what it needs only in a rank.
_OF_DATA = (
    r"/(?:torch/utils/data|torchdata|datasets|webdataset|streaming|litdata)/|/accelerate/data_loader"
    r"|:(?:__next__|__getitem__|_?(?:get|next|load|fetch|read)_?(?:batch|data)\w*)$"
)
_OF_LIBRARY = r"/(?:torch|gridagent|deepspeed|megatron|accelerate)/"
_OF_PIPELINE = r"/pipelining/|/pipeline_parallel/|/runtime/pipe/|distributed_c10d.py:i?(?:send|recv)$"
_PIPELINE_GROUP = r"^(?:PIPELINE_MODEL_PARALLEL_GROUP|mesh_(?:pp|pipeline)\w*)$"
_WAITS = r"\.(?:wait|synchronize|item|tolist|cpu)\("


def stack_of(thread_id: int, attributes: tuple[str, ...] = _OF_PLACE) -> list[Any]:
    """Return where a thread is, the innermost call first. Nothing else may read another thread's frames.

    Each item has these attributes of a frame; by default, it is a `Place`.

    In Python 3.11, asking for a frame may start a garbage collection. The other thread can run meanwhile, and
    leave that frame: the process then crashes or deadlocks. So the collector is off, and everything happens
    within one call of `list`, which runs no bytecode and so lets no other thread in.
    """
    from itertools import accumulate, chain, compress, repeat, takewhile
    from operator import attrgetter, methodcaller

    if not getattr(sys, "_is_gil_enabled", lambda: True)():
        return []
    call = methodcaller("__call__")
    was_enabled: list[bool] = []
    innermost = map(methodcaller("get", thread_id), map(call, [sys._current_frames]))
    frames = takewhile(bool, accumulate(chain(innermost, repeat("f_back")), getattr))
    steps: Any = chain(
        map(was_enabled.append, map(call, [gc.isenabled])),
        map(call, [gc.disable]),
        map(attrgetter(*attributes), frames),
        map(call, compress([gc.enable], was_enabled)),
    )
    try:
        return list(filter(None, steps))
    except BaseException:
        if any(was_enabled):
            gc.enable()
        raise


class Sampler:
    """Samples the main thread's stack, and adds up the time spent in each phase.

    One thread calls `sample`, and any thread may call `split`.
    """

    def __init__(self) -> None:
        import threading

        self._main = threading.main_thread()
        self._seconds = [0.0, 0.0, 0.0]  #: by phase
        self._recent = [0.0, 0.0, 0.0]
        self._phase = COMPUTE
        self._waits = 0
        self._is_pipeline = False
        self._stage = -1
        self._sampled_s = 0.0
        self._has_run_ns = 0  #: the main thread's CPU time at the last sample
        self._last_cost_s = 0.0
        self.delay_s = 0.0  #: for how long the samples may have held up the main thread in all
        # By the id of a code object, since its hash is computed anew from all its constants each time.
        self._is_data: dict[int, bool] = {}
        self._places: dict[tuple[int, int], int] = {}
        self._codes: list[CodeType] = []  #: kept, so that no id is used again
        self._folder = f"/proc/self/task/{self._main.native_id}"
        self._queued_before_s = self._queued_s()

    def sample(self) -> None:
        now_s = time.monotonic()
        last_s = self._sampled_s
        self._sampled_s = now_s
        passed_s = now_s - last_s
        phase = self._present_phase()
        if phase is None or passed_s > _GAP_S_MAX:
            self._has_run_ns = 0
            return
        if phase == WAITING and self._phase != WAITING:
            self._waits += 1
        self._phase = phase
        self._seconds[phase] += passed_s
        self._recent = [seconds * (1 - passed_s / _RECENT_S) for seconds in self._recent]
        self._recent[phase] += passed_s

    def split(self) -> list[Any] | None:
        """Return the fields of a `wire.Split`; None before the first sample."""
        if not (recent_s := sum(recent := self._recent)):
            return None
        seconds = [sum(self._seconds), *self._seconds[1:], self._queued_s() - self._queued_before_s]
        shares = [round(recent[phase] / recent_s, 2) for phase in (DATA, WAITING)]
        return [*(round(value, 3) for value in seconds), self._waits, *shares, self._is_pipeline, self._stage]

    def _present_phase(self) -> int | None:
        """A thread that has not run since the last sample is where it was, and has not waited for that."""
        before_ns = self._has_run_ns
        self._has_run_ns = _cpu_time_ns(self._main.native_id or 0)
        is_exact = self._has_run_ns % 1_000_000  # some sandboxes count only whole ticks
        if is_exact and self._has_run_ns == before_ns:
            self._last_cost_s = 0.0
            return self._phase
        self.delay_s += self._last_cost_s
        began_s = time.thread_time()
        stack = stack_of(self._main.ident or 0, ("f_code", "f_lasti"))  # a line's number is slow to find
        phase = self._phase_of(stack) if stack else None
        self._last_cost_s = time.thread_time() - began_s
        if phase == _LIBRARY:  # DDP, for one, waits inside backward(). Reading that frees Python's lock.
            return WAITING if self._is_blocked() else COMPUTE
        return phase

    def _phase_of(self, stack: list[tuple[CodeType, int]]) -> int:
        if len(self._places) + len(self._is_data) > _CACHED_MAX:  # generated code
            self._places = {}
            self._is_data = {}
            self._codes = []
        top, instruction = stack[0]
        key = id(top), instruction
        if (phase := self._places.get(key)) is None:
            phase = self._places[key] = _phase_at(top, instruction)
        if "distributed_c10d" in top.co_filename:  # a loader may broadcast its batches
            if id(top) not in self._is_data:
                self._note(top)
            return phase
        for code, _ in stack:
            is_data = self._is_data.get(id(code))
            if self._note(code) if is_data is None else is_data:
                return DATA
        return phase

    def _note(self, code: CodeType) -> bool:
        """Return whether a function fetches data, and cache the answer."""
        name = f"{code.co_filename}:{code.co_name}"
        if not self._is_pipeline and _has(_OF_PIPELINE, name):
            self._is_pipeline = True
            self._stage = _pipeline_stage()
        self._codes.append(code)
        self._is_data[id(code)] = _has(_OF_DATA, name) and "/torch/nn/" not in name
        return self._is_data[id(code)]

    def _is_blocked(self) -> bool:
        return self._read("stat").rpartition(b")")[2][1:2] == b"S"

    def _queued_s(self) -> float:
        """Return how long the main thread has waited for a CPU."""
        fields = self._read("schedstat").split()
        return int(fields[1]) / 1e9 if len(fields) > 1 else 0.0

    def _read(self, name: str) -> bytes:
        with contextlib.suppress(OSError):
            descriptor = os.open(f"{self._folder}/{name}", os.O_RDONLY)
            try:
                return os.read(descriptor, 128)
            finally:
                os.close(descriptor)
        return b""


def _cpu_time_ns(native_id: int) -> int:
    """Return a thread's CPU time; 0 if it is unknown.

    This is how Linux numbers a thread's clock. `pthread_getcpuclockid` would crash on a stale thread.
    """
    try:
        return time.clock_gettime_ns(~native_id << 3 | 6)
    except OSError:
        return 0


def _pipeline_stage() -> int:
    """Return this rank's place in the pipeline group of Megatron or of a `DeviceMesh`, or -1."""
    with contextlib.suppress(Exception):  # these are not public parts of torch
        for group in list(sys.modules["torch.distributed.distributed_c10d"]._world.pg_map):
            if _has(_PIPELINE_GROUP, group.group_desc):
                return int(group.rank())
    return -1


def _has(pattern: str, text: str) -> bool:
    import re

    return re.search(pattern, text) is not None


def _phase_at(code: CodeType, instruction: int) -> int:
    import dis
    import linecache

    lines = [line for start, line in dis.findlinestarts(code) if start <= instruction and line]
    if lines and _has(_WAITS, linecache.getline(code.co_filename, lines[-1])):
        return WAITING
    return _LIBRARY if _has(_OF_LIBRARY, code.co_filename) else COMPUTE


sampler: Sampler | None = None  #: once this process has joined a job of several ranks


def sample() -> float:
    """Take a sample if this process is a rank among others, and return the time until the next."""
    global sampler
    if sampler is None:
        world = getattr(sys.modules.get("torch.distributed.distributed_c10d"), "_world", None)
        if getattr(world, "default_pg", None) is None or os.environ.get("WORLD_SIZE") == "1":
            return 1.0
        sampler = Sampler()
    sampler.sample()
    # At a fixed rate, the samples could keep meeting the same part of each step.
    return SAMPLE_S * (0.75 + time.monotonic_ns() // 1000 % 97 / 194)


def split() -> list[Any] | None:
    """Return `Sampler.split` of this process."""
    return sampler.split() if sampler else None
