"""Write a checkpoint from the newest slots, if the ranks are slow to reach a common boundary after a notice.

It needs neither the training thread nor a collective. The ranks go on towards their boundary meanwhile, and
a checkpoint there is the newer one.
"""

import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

import msgspec

from gridagent import wire
from gridagent.common.local.agent_link import LinkError
from gridagent.common.notice import print_notice
from gridagent.job.timeouts import KILL_GRACE_S
from gridagent.train.checkpoint.saving import CheckpointSaver
from gridagent.train.common import trace
from gridagent.train.common.job_store import job_store
from gridagent.train.preemption.boundary import StoreAgreement, store_prefix
from gridagent.train.rank.runtime import Runtime
from gridagent.wire.preemption import JobSlots
from gridagent.wire.protection import SLOT
from gridagent.wire.runner import SHUTDOWN_TIMEOUT

#: A rank is not told its grace period, which may be as short as Docker's 10 s. So it waits no longer than
#: this, unless its own write would get in the way of the one at the boundary.
_WAIT_S_MAX = 5.0
#: Of the grace period, so much is left for agreeing and for exiting.
_MARGIN_S = 3.0
#: The pace of what has not been measured, and how much longer than the last one a step may take.
_WRITE_BYTES_PER_S, _STEP_FACTOR = 500e6, 1.5
_OTHER_NODES_S, _AGENT_S, _POLL_S = 3.0, 5.0, 0.05


class Boundary(NamedTuple):
    """The last boundary that a rank has left."""

    step: int = 0
    saved_at: tuple[int, int] = (-1, -1)  #: `CheckpointSaver.begun_at`, as it was then
    step_s: float = 0.0


def wait_for_boundary_s(grace_s: float, write_s: float, boundary_s: float) -> float:
    """Return how long after a notice the write from slots begins. A boundary is expected in `boundary_s`."""
    usable_s = grace_s - _MARGIN_S
    latest_s = usable_s - 2 * write_s  # then both writes fit, even if they share a disk
    is_grace_unknown = write_s > usable_s  # only a longer one can be of any use
    if latest_s < boundary_s and (boundary_s + write_s <= usable_s or is_grace_unknown):
        return boundary_s
    return max(0.0, min(_WAIT_S_MAX, latest_s))


def common_steps(steps_by_rank: Mapping[int, Iterable[int]], generation: int, last: Boundary) -> set[int]:
    """Return the steps of which all these ranks have a slot, and that are worth a checkpoint.

    A boundary that this rank has not left may yet get a checkpoint of the same name.
    """
    saved_generation, saved_step = last.saved_at
    after = saved_step if saved_generation == generation else 0
    by_rank = [{step for step in steps if after < step <= last.step} for steps in steps_by_rank.values()]
    return set.intersection(*by_rank) if by_rank else set()


class SlotCheckpoint:
    """One rank's part after one notice. It works in a thread of its own, which outlasts the script.

    Args:
        last: returns the rank's last boundary.
        is_needless: returns whether all ranks have reached their common boundary.
    """

    def __init__(
        self,
        runtime: Runtime,
        saver: CheckpointSaver,
        last: Callable[[], Boundary],
        is_needless: Callable[[], bool],
    ) -> None:
        self._runtime = runtime
        self._saver = saver
        self._last = last
        self._is_needless = is_needless
        self._notice_step = runtime.step
        self._began_s = time.monotonic()
        self._wait_s = self._planned_wait_s()
        self._is_ending = threading.Event()
        self._is_cancelled = False
        self._has_failed = False  #: the script has
        self._is_alone = False  #: as of the last try, other nodes had no notice
        self._thread = threading.Thread(target=self._run, name="gridagent-slot-checkpoint", daemon=False)

    def start(self) -> None:
        self._thread.start()

    def finish(self, *, has_failed: bool = False) -> None:
        """Write now if that is needed, since the process is about to end. Return once it is done."""
        self._has_failed |= has_failed
        self._is_ending.set()
        if self._thread.is_alive():
            self._thread.join()

    def cancel(self) -> None:
        """Begin no write any more."""
        self._is_cancelled = True
        self._is_ending.set()

    def _planned_wait_s(self) -> float:
        given = os.environ.get(SHUTDOWN_TIMEOUT, "")
        grace_s = min(KILL_GRACE_S, float(given)) if given.isdecimal() else KILL_GRACE_S
        write_s = 0.0
        if status := self._saver.status:
            write_s = status.write_s or status.size_bytes / _WRITE_BYTES_PER_S
            write_s += status.frozen_bytes / _WRITE_BYTES_PER_S
        boundary_s = 1.0 + max(0.0, _STEP_FACTOR * self._last().step_s - self._step_age_s())
        return wait_for_boundary_s(grace_s, write_s, boundary_s)

    def _step_age_s(self) -> float:
        return time.perf_counter() - self._runtime.boundary_s

    def _run(self) -> None:
        try:
            self._follow()
        except Exception as error:  # the notice must take its course whatever happens here
            trace.debug("no checkpoint from slots", exc_info=True)
            self._say(f"no checkpoint could be written from its slots: {error}")

    def _follow(self) -> None:
        """A rank that alone has a notice may yet be moved. It writes again if the whole job then stops."""
        has_tried = False
        while not self._is_ending.wait(_POLL_S) and threading.main_thread().is_alive():
            is_due = time.monotonic() >= self._began_s + self._wait_s and self._is_stuck()
            is_last = self._is_job_ending()
            if is_due and (is_last or not has_tried) and self._is_needed():
                has_tried = self._try()
                if has_tried and is_last:
                    return
        self._has_failed |= hasattr(sys, "last_value")  # an exception has ended the script
        is_first = self._is_stuck() and not (has_tried or self._is_alone)
        if (is_first or self._is_job_ending()) and self._is_needed():
            self._try()

    def _is_stuck(self) -> bool:
        return self._runtime.step == self._notice_step or self._step_age_s() >= self._wait_s

    def _is_job_ending(self) -> bool:
        notice = self._runtime.preemption
        return self._has_failed or self._runtime.aborted or bool(notice and notice.stopping)

    def _is_needed(self) -> bool:
        runtime = self._runtime
        if self._is_cancelled or self._is_needless() or runtime.frozen or not runtime.is_owner:
            return False
        return self._saver.outline is not None

    def _try(self) -> bool:
        """Return False if it is worth trying again."""
        if (here := self._slots_here()) is None:
            return True
        steps = common_steps(dict(here.steps), here.epoch, self._last())
        ranks = [rank for rank, _ in here.steps]
        step = max(steps, default=0)
        if len(ranks) < self._runtime.world_size:
            if (agreed := self._agree(step, ranks)) is not None:
                step = agreed
            elif self._is_alone and not self._is_job_ending():
                return False
        if step in steps and (here.epoch, step) != self._saver.begun_at and self._is_needed():
            self._write(here, step, ranks)
        return True

    def _slots_here(self) -> JobSlots | None:
        try:
            return msgspec.convert(self._runtime.agent.request("job_slots", {}, _AGENT_S), JobSlots)
        except LinkError as error:
            trace.info("no slots to write a checkpoint from: %s", error)
            return None

    def _agree(self, step: int, ranks: list[int]) -> int | None:
        """Return the oldest of all nodes' newest steps; None if not all answer. Most often they are equal."""
        runtime = self._runtime
        until_s = time.monotonic() + _OTHER_NODES_S
        name = store_prefix(runtime.generation, "slots")
        try:
            everyone = range(runtime.world_size)
            agreement = StoreAgreement(job_store(), name, runtime.rank, everyone, speaks_for=ranks)
            negated = agreement.greatest("step", -step, lambda: time.monotonic() < until_s)
        except RuntimeError:  # Python 3.12 starts no thread while it ends
            return None
        self._is_alone = negated is None and not agreement.is_broken
        return None if negated is None else -negated

    def _write(self, here: JobSlots, step: int, ranks: list[int]) -> None:
        """Write this rank's shard, and then those that its neighbours have not begun."""
        from gridagent.train.checkpoint.from_snapshot import write_slot

        runtime = self._runtime
        for rank in sorted(ranks, key=lambda rank: rank != runtime.rank):
            wanted = wire.Snapshot(here.series, rank, here.epoch, step, SLOT)
            if (file := runtime.agent.request("claim_slot", wire.plain(wanted), _AGENT_S)) is None:
                continue
            with file:
                write_slot(runtime, self._saver, file, wanted, self._last().step_s)
            if rank == min(ranks):
                self._say(f"no common step boundary has come in time, so step {step} is saved from slots")

    def _say(self, text: str) -> None:
        print_notice(f"rank {self._runtime.rank}, step {self._runtime.step}: {text}")
