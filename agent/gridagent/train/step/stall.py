"""The wait of a rank whose step was aborted."""

import os
import queue
import time

from gridagent.common.local.environment import hold_s
from gridagent.common.notice import print_notice
from gridagent.train.collectives.failures import FailureHandler
from gridagent.train.rank.exit import requeue
from gridagent.train.rank.runtime import Runtime
from gridagent.wire.runner import TELLS_FAULTS


class Stall:
    """One wait of the training thread, from a failed collective until the rank can go on.

    The wait has a deadline, which counts from the creation of this object. The process exits once it passes.
    """

    def __init__(self, runtime: Runtime, failures: FailureHandler) -> None:
        self._runtime = runtime
        self._failures = failures
        self._until_s = time.monotonic() + hold_s(runtime.startup.took_s)
        self.cause = failures.failure

    def give_up(self, why: str) -> None:
        """Exit, so that the job is started again."""
        requeue(self._runtime, f"{why} ({self.cause})")

    def wait_for_old_groups(self) -> None:
        """Wait until the old groups' collectives have ended. Exits if new groups could not replace them."""
        if self._failures.buckets_got_placeholder:
            why = f"DDP's exchange of its bucket layout failed ({self.cause}), which cannot be repeated"
            requeue(self._runtime, why)
        if not self._failures.wait_until_dropped(hold_s()):
            self.give_up(f"collectives of the old groups did not finish within {hold_s():g} s")

    def announce(self) -> None:
        """Tell the user and the agent that the rank is blocked. A recovery may post jobs from now on."""
        runtime = self._runtime
        left_s = max(0.0, self._until_s - time.monotonic())
        runtime.waits_until_unix_s = time.time() + left_s
        remedy = f"until recovery (`gridctl fix {runtime.job}`), for at most {left_s:.0f} s"
        if TELLS_FAULTS not in os.environ:
            print_notice(
                f"step {runtime.step} was aborted; rank {runtime.rank} is blocked {remedy}: {self.cause}"
            )
        runtime.aborted = True
        runtime.set_blocked(True)

    def run_recovery_jobs(self) -> None:
        """Run the jobs that a recovery posts, until the groups are rebuilt."""
        runtime = self._runtime
        failures = self._failures
        until_s = self._until_s
        why = failures.failure
        while True:
            try:
                job = runtime.mailbox.jobs.get(timeout=max(0.0, until_s - time.monotonic()))
            except queue.Empty:
                if runtime.frozen:  # its rank was handed over, and the release is late
                    until_s = time.monotonic() + hold_s()
                    continue
                # A cutover has its own deadlines.
                if runtime.in_cutover or not runtime.mailbox.jobs.empty():
                    until_s = time.monotonic() + 1.0
                    continue
                waited_s = hold_s(runtime.startup.took_s)
                requeue(runtime, f"the process groups were not rebuilt within {waited_s:g} s ({why})")
            if job is not None:
                job()
            elif not failures.failure:
                break
            else:  # The wake-up was for a handover that was under way. No rank can resume without groups.
                runtime.set_blocked(True)

    def end(self) -> None:
        """Tell the agent that the rank runs again."""
        self._runtime.aborted = False
        self._runtime.set_blocked(False)
