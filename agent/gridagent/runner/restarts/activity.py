"""Watch a rank from outside. The controller compares all ranks, and decides whether the job hangs."""

import os
from collections import deque
from collections.abc import Callable
from typing import Protocol

from msgspec.structs import replace

from gridagent.job.ports import Clock
from gridagent.runner.child import Child
from gridagent.runner.restarts.checkpoints import CheckpointWatch
from gridagent.runner.restarts.progress import ProgressMeter, Sample
from gridagent.runner.tree import Process, Traffic
from gridagent.wire.runner import Activity, AwaitCheckpoint

SAMPLE_S = 1.0
#: Only a rank's first processes are checked for open files. A data loader's workers come later, and write no
#: checkpoints.
_WRITERS_MAX = 4
#: Looking for checkpoints takes at most this share of the time, unless a restart waits for one.
_LOOK_SHARE = 0.002
#: A checkpoint is complete once no rank has written to it for `_SAVED_S`. For a script that saves all the
#: time, any moment without an open file counts after `_SAVED_S_MAX`.
_SAVED_S, _SAVED_S_MAX = 3.0, 10.0
_POLL_S = 0.05
#: What is known of a rank beyond the life of its process.
_KEPT = (
    "longest_quiet_s",
    "checkpoint_unix_s",
    "checkpoint_every_s",
    "trained_unix_s",
    "new_checkpoint_unix_s",
)
_Files = dict[str, tuple[int, int]]


class Probe(Protocol):
    """What the kernel says of a process. The module `tree` is the real one."""

    def read_process(self, pid: int) -> Process | None: ...

    def traffic(self, pid: int, *, of_main_thread: bool = False) -> Traffic: ...

    def queued_s(self, pid: int) -> float: ...

    def waits_for_child(self, pid: int) -> bool: ...

    def written_files(self, pid: int) -> _Files: ...


class Monitor:
    """Samples what a rank's processes do, and looks for the job's checkpoints.

    It samples in a thread of its own, since a file system that hangs must not delay the runner. The runner's
    main thread sets `child` and `looks`, and any thread may read `activity`.
    """

    def __init__(self, checkpoints: CheckpointWatch, clock: Clock, probe: Probe) -> None:
        self._clock = clock
        self._probe = probe
        self._latest: tuple[Child | None, Activity] = None, Activity()
        self.child: Child | None = None  #: None: no rank runs, or it is suspended
        self.looks = False  #: Whether to look for the job's checkpoints. One rank is enough for that.
        self._urgent = False
        self._ended = clock.event()
        self._checkpoints = checkpoints
        self._look_s = 0.0
        self._saved_unix_s = 0.0  #: when a framework last saved for gridctl
        self._progress = ProgressMeter()
        self._usage: dict[int, tuple[float, int]] = {}  #: pid -> CPU time used or waited for, bytes moved
        clock.start_thread(self._run)

    def activity_of(self, child: Child | None) -> Activity:
        """Return the activity, without what was seen of an earlier process."""
        seen, activity = self._latest
        if seen is not child:
            return Activity(**{name: getattr(activity, name) for name in _KEPT})
        step, loss = child.output.iteration if child else (0, None)
        for report in child.level_reports.values() if child else ():
            if report.step:
                step, loss = report.step, report.loss
        if child is None:
            return activity
        timeout_s, awaited = child.waiting
        return replace(
            activity, step=step, loss=loss, split=child.split, timeout_s=timeout_s, awaited=awaited
        )

    @property
    def activity(self) -> Activity:
        return self._latest[1]

    def forget_child(self) -> None:
        """Stop watching the rank's process, and look for checkpoints at once.

        Whether the attempt made progress may depend on its last checkpoint.
        """
        if self.child:
            self._note_saves(self.child)
            self.child = None
            self._ended.set()

    def look_soon(self) -> None:
        """Look for checkpoints at the next sample, whatever that costs."""
        self._look_s = 0.0

    def await_checkpoint(
        self, order: AwaitCheckpoint, before_unix_s: float, runs: Callable[[], bool]
    ) -> bool:
        """Wait for a checkpoint, and return whether one came within `order.wait_s`.

        Args:
            order: With `next`, wait until a new checkpoint begins. Otherwise wait until writing has ceased.
            before_unix_s: The time of the last checkpoint that is already known.
            runs: Returns whether the rank still runs. The wait ends when it does not.
        """
        self._urgent = True
        began_s = wrote_s = self._clock.monotonic_s()
        try:
            while runs() and (now_s := self._clock.monotonic_s()) < began_s + order.wait_s:
                activity = self.activity
                if activity.saving or activity.checkpoint_unix_s != before_unix_s:
                    if order.next:
                        return True
                    before_unix_s = activity.checkpoint_unix_s
                    wrote_s = now_s
                is_due = now_s - wrote_s > _SAVED_S or now_s - began_s > _SAVED_S_MAX
                if is_due and not (order.next or activity.saving):
                    return True
                self._clock.sleep(_POLL_S)
        finally:
            self._urgent = False
        return False

    def _run(self) -> None:
        scans_s = deque([0.0], maxlen=2)
        while True:
            if has_ended := self._ended.wait(SAMPLE_S / 4 if self._urgent else SAMPLE_S):
                self._ended.clear()
            if self.looks and (has_ended or self._urgent or self._clock.monotonic_s() >= self._look_s):
                began_s = self._clock.monotonic_s()
                self._checkpoints.scan((lambda: None) if has_ended else self._written_bytes)
                # A file system that has stalled once must not put the next look off for hours.
                scans_s.append(self._clock.monotonic_s() - began_s)
                self._look_s = began_s + min(scans_s) / _LOOK_SHARE
            child = self.child
            self._latest = child, self._sample(child, self._clock.unix_s())

    def _note_saves(self, child: Child) -> None:
        saved_unix_s = (report.saved_unix_s for report in child.level_reports.values())
        self._saved_unix_s = max([self._saved_unix_s, *saved_unix_s])

    def _written_bytes(self) -> int | None:
        """Return how much the rank has written, other than its output; None if that is unknown."""
        if (child := self.child) is None:
            return None if self._ended.is_set() else 0
        total = sum(self._probe.traffic(process.pid).written for process in child.tree.processes())
        is_known = self._probe.read_process(child.pid) and os.access(f"/proc/{child.pid}/io", os.R_OK)
        return total - child.output.size_bytes if is_known else None

    def _sample(self, child: Child | None, now_unix_s: float) -> Activity:
        before = self.activity
        is_new = child is not self._latest[0]
        if is_new:
            self._progress = ProgressMeter(before.longest_quiet_s)
        processes = child.tree.processes() if child else []
        files = _written_files(self._probe, processes)
        saved = {path: mark for path, mark in files.items() if self._checkpoints.holds(path)}
        self._checkpoints.learn(saved)
        states = {process.state for process in processes}
        collectives, in_collective = child.collectives if child else (-1, False)
        progress = self._progress
        if child:
            self._note_saves(child)
            progress.take(self._observe(child, processes, files, saved, collectives))
        progressed = child is None or progress.has_progressed
        busy = progressed or progress.has_worked or "D" in states
        return Activity(
            progress_unix_s=now_unix_s if progressed else before.progress_unix_s,
            busy_unix_s=now_unix_s if busy else before.busy_unix_s,
            longest_quiet_s=progress.longest_quiet_s,
            rhythm_s=progress.rhythm_s,
            stopped_unix_s=((not is_new and before.stopped_unix_s) or now_unix_s) if "T" in states else 0.0,
            traced="t" in states or bool(child and child.is_debugged),
            collectives=collectives,
            in_collective=in_collective,
            saving=bool(saved),
            checkpoint_unix_s=max(self._checkpoints.written_unix_s, self._saved_unix_s),
            checkpoint_every_s=self._checkpoints.every_s,
            quiet_s=round(progress.quiet_s, 1),
            trained_unix_s=now_unix_s if child and progress.has_trained else before.trained_unix_s,
            new_checkpoint_unix_s=self._checkpoints.named_unix_s,
        )

    def _observe(
        self, child: Child, processes: list[Process], files: _Files, saved: _Files, collectives: int
    ) -> Sample:
        trainers = child.trainers(processes)
        traffic = {process.pid: self._probe.traffic(process.pid) for process in processes}
        # On an overloaded node, or under a CPU limit, a process that computes gets little CPU time.
        usage = {p.pid: (p.cpu_s + self._probe.queued_s(p.pid), sum(traffic[p.pid])) for p in processes}
        last = self._usage
        self._usage = usage
        cpu_s = {pid: usage[pid][0] - last[pid][0] for pid in usage.keys() & last.keys()}
        own_cpu_s = sum(cpu_s.get(pid, 0.0) for pid in trainers)
        own = [self._probe.traffic(pid, of_main_thread=True) for pid in trainers]
        return Sample(
            t_s=self._clock.monotonic_s(),
            collectives=collectives,
            own_marks=([counts.written for counts in own], saved) if any(map(any, own)) else None,
            all_marks=(child.output.size_bytes, files, sum(counts.stored for counts in traffic.values())),
            stacks_bytes=sum(map(child.stacks_bytes, trainers)),
            own_cpu_s=own_cpu_s,
            other_cpu_s=sum(cpu_s.values()) - own_cpu_s,
            moved_bytes=sum(usage[pid][1] - last[pid][1] for pid in cpu_s),
            waits_for_child=collectives < 0 and any(map(self._probe.waits_for_child, trainers)),
            is_held=child.report.stalled or any(process.state == "T" for process in processes),
            step=child.step,
        )


def _written_files(probe: Probe, processes: list[Process]) -> _Files:
    """Return the files that are open for writing, except the agent's notes, which are no progress."""
    files = {k: v for p in processes[:_WRITERS_MAX] for k, v in probe.written_files(p.pid).items()}
    own = os.path.dirname(os.environ.get("GRIDAGENT_SOCKET", "/-/"))
    return {path: mark for path, mark in files.items() if not path.startswith(f"{own}/exits/")}
