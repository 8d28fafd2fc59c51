"""Watch this machine's training processes for a few seconds. No signal is sent, and nothing is changed."""

import functools
import re
import socket
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

from gridagent.wire.runner import Stack
from gridctl.diagnose.job.frames import is_fetching, is_waiting
from gridctl.rules.tables import DetectPolicy
from gridctl.running import processes, py_spy, roles
from gridctl.running.machine import read_machine
from gridctl.running.processes import Candidate, Use
from gridctl.running.py_spy import Frames, Samples, Unread
from gridctl.running.seen import Look, SeenRank

_Result = TypeVar("_Result")

WATCH_S = 4
_FIRST_STACKS_S, _SAMPLES_S = 2.0, WATCH_S + 2.0
_AT_ONCE = 64
#: A training thread that only polls takes less of a core.
_THREAD_SHARE_MIN = 0.004
#: Idle threads of torch and of trackers take less.
_PROCESS_SHARE_MIN = 0.05
_MOVED_BYTES_MIN = 256 << 10
#: One sample elsewhere may be that of a loop which only polls.
_MOVED_SAMPLES_MIN = 2
_WAITS = re.compile(r"\.(?:wait|synchronize|item|tolist|cpu)\(")
_PLACE = re.compile(r"(.*):([0-9]+) in ")


def look(roots: Sequence[int], policy: DetectPolicy) -> Look:
    """Look at the trees of these processes, or else at all of the caller's. Raises `UsageError`."""
    host = socket.gethostname().partition(".")[0]
    found = processes.candidates(roots)
    with ThreadPoolExecutor(_AT_ONCE) as pool:
        machine = pool.submit(read_machine, host, policy, WATCH_S)
        watch = _Watch(pool, found, host)
        ranks = watch.ranks()
        gpus, findings, unread = machine.result()
    return Look(host=host, ranks=ranks, gpus=gpus, findings=findings, unread=[*watch.unread, *unread])


class _Watch:
    def __init__(self, pool: ThreadPoolExecutor, found: Sequence[Candidate], host: str) -> None:
        self.unread: dict[str, None] = {}
        self._pool = pool
        self._found = found
        self._host = host

    def ranks(self) -> list[SeenRank]:
        until_s = time.monotonic() + _FIRST_STACKS_S
        unclear = [
            one.pid for one in self._found if not (one.is_loader_worker or (one.meeting and one.is_in_group))
        ]
        stacks = self._each(py_spy.stack_of, unclear, until_s)()
        if not (ranks := roles.ranks_among(self._found, stacks)):
            return []
        jobs = roles.jobs_of(ranks, stacks, self._host, [one.pid for one in self._found])
        pids = [one.pid for one in ranks]
        below = {pid: self._workers_of(pid, pids) for pid in pids}
        before = {pid: processes.use_of(pid) for rank in pids for pid in (rank, *below[rank])}
        began_s = time.monotonic()
        sampling = self._each(py_spy.sample, pids, WATCH_S, began_s + _SAMPLES_S, is_needed=True)
        workers = [one.pid for one in self._found if one.is_loader_worker or one.pid in stacks]
        workers = [pid for pid in workers if any(pid in own for own in below.values())]
        numbers = self._numbers(ranks, jobs, began_s + WATCH_S)
        stacks |= self._each(py_spy.stack_of, workers, began_s + WATCH_S)()
        samples = sampling()
        time.sleep(max(0.0, began_s + WATCH_S - time.monotonic()))
        used = {pid: _since(use, processes.use_of(pid)) for pid, use in before.items()}
        return [
            _seen(one, jobs[one.pid], numbers[one.pid], samples.get(one.pid), below[one.pid], stacks, used)
            for one in ranks
            if processes.state_of(one.pid) not in ("", "Z")
        ]

    @staticmethod
    def _workers_of(pid: int, ranks: Sequence[int]) -> list[int]:
        """One rank may have started the others."""
        below = processes.descendants(pid)
        of_others = {one for rank in ranks if rank in below for one in (rank, *processes.descendants(rank))}
        return [one for one in below if one not in of_others]

    def _numbers(self, ranks: Sequence[Candidate], jobs: Mapping[int, str], until_s: float) -> dict[int, int]:
        """Return each process's rank: by its environment, else by its variables, else -1."""

        def distinct(numbers: Mapping[int, int]) -> dict[int, int]:
            counts = Counter((jobs[pid], number) for pid, number in numbers.items())
            return {pid: number if counts[jobs[pid], number] == 1 else -1 for pid, number in numbers.items()}

        numbers = distinct({one.pid: one.rank for one in ranks})
        unknown = [pid for pid, number in numbers.items() if number < 0]
        return distinct(numbers | self._each(py_spy.rank_of, unknown, until_s)())

    def _each(
        self, read: Callable[..., _Result], pids: Sequence[int], *arguments: Any, is_needed: bool = False
    ) -> Callable[[], dict[int, _Result]]:
        """Begin to read these processes, and return a function that waits for those that can be read."""
        futures = {pid: self._pool.submit(read, pid, *arguments) for pid in pids}

        def results() -> dict[int, _Result]:
            found = {}
            for pid, future in futures.items():
                try:
                    found[pid] = future.result()
                except Unread as error:
                    self.unread |= {str(error): None} if is_needed else {}
            return found

        return results


def _since(before: Use, after: Use) -> Use:
    cpu_s = {thread: max(0.0, now_s - before.cpu_s.get(thread, 0.0)) for thread, now_s in after.cpu_s.items()}
    return Use(cpu_s, after.moved_bytes - before.moved_bytes, after.t_s - before.t_s)


def _is_busy(used: Use) -> bool:
    return sum(used.cpu_s.values()) >= _PROCESS_SHARE_MIN * used.t_s or used.moved_bytes >= _MOVED_BYTES_MIN


def _seen(
    process: Candidate,
    job: str,
    rank: int,
    samples: Samples | None,
    workers: Sequence[int],
    stacks: Mapping[int, Frames],
    used: Mapping[int, Use],
) -> SeenRank:
    pid, own = process.pid, used[process.pid]
    seen = samples.stacks if samples else Counter({stacks[pid]: 1} if pid in stacks else {})
    thread = samples.thread_id if samples and samples.thread_id in own.cpu_s else pid
    usual, waiting_share = _usual_place(pid, seen)
    has_moved = seen.total() - max(seen.values(), default=0) >= _MOVED_SAMPLES_MIN
    has_computed = own.cpu_s.get(thread, 0.0) >= _THREAD_SHARE_MIN * own.t_s or _is_busy(own)
    only_spins = process.uses_gpu and waiting_share > 0.5  # CUDA burns a core while it waits
    is_working = has_moved or (has_computed and not only_spins) or any(_is_busy(used[one]) for one in workers)
    is_working |= any(cpu_s and processes.runs_collectives(pid, one) for one, cpu_s in own.cpu_s.items())
    asleep_s = processes.asleep_s(pid, thread)
    if is_fetching(usual):  # a `DataLoader` wakes every few seconds, and so do its idle workers
        asleep_s = max([asleep_s, *(processes.asleep_s(one, one) for one in workers if one in stacks)])
    return SeenRank(
        job=job,
        rank=rank,
        world_size=process.world_size if rank == process.rank else 0,
        stacks=[
            Stack(pid, list(usual), processes.state_of(pid), is_rank=True),
            *(Stack(one, list(stacks[one]), processes.state_of(one)) for one in workers if one in stacks),
        ],
        is_working=is_working,
        waiting_share=round(waiting_share, 2),
        still_s=0.0 if is_working else round(max(own.t_s, asleep_s), 1),
        uses_gpu=process.uses_gpu,
    )


def _usual_place(pid: int, seen: Counter[Frames]) -> tuple[Frames, float]:
    """Return where a process mostly waits, or else mostly works, and the share of its waiting samples."""
    waits_at = functools.cache(functools.partial(_waits_at, pid))
    waits = {frames: is_waiting(frames) or bool(frames and waits_at(frames[0])) for frames in seen}
    share = sum(count for frames, count in seen.items() if waits[frames]) / max(1, seen.total())
    return next((one for one, _ in seen.most_common() if waits[one] == (share > 0.5)), ()), share


def _waits_at(pid: int, frame: str) -> bool:
    """`loss.item()` and `work.wait()` have no frame of their own. An event of Python's has."""
    place = _PLACE.match(frame)
    return bool(place and _WAITS.search(processes.source_line(pid, place[1], int(place[2]))))
