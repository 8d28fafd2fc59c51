"""One replica's way through a step: begin, exchange the gradient, end, and catch up if it is behind."""

import time

from gridagent.common.notice import print_notice
from gridagent.train.common import trace
from gridagent.train.errors import SessionError
from gridagent.train.quorum.eligibility import refuse
from gridagent.train.quorum.gradients import Gradients
from gridagent.train.quorum.messages import Decision
from gridagent.train.quorum.reading import QuorumReader, Seeds
from gridagent.train.quorum.replica import Replica
from gridagent.train.quorum.shared_state import Copy, SharedState
from gridagent.train.quorum.watch import QuorumWatchdog
from gridagent.train.rank.inventory import StateEntry
from gridagent.train.rank.runtime import Runtime


class QuorumStepper:
    """Takes one replica through its quorum steps, in the training thread."""

    def __init__(self, runtime: Runtime, replica: Replica, watch: QuorumWatchdog) -> None:
        self._runtime, self._replica, self._watch = runtime, replica, watch
        self._seeds = Seeds(runtime.state.generators)
        self.reading, self.shared = QuorumReader(self._seeds), SharedState(runtime.state)
        self._gradients = Gradients(runtime.state)
        self.samples = 0  #: in all steps before this one
        self.counted: list[int | None] = []  #: samples of each batch of this step
        self.stated: int | None = None  #: what the script says instead
        self.decision: Decision | None = None  #: the last that this process has applied
        self.has_begun = self._is_reduced = False
        self.is_adrift = False  #: it has missed the step's mean, so that its update will be overwritten
        self._copy: Copy | None = None
        self._began_s = 0.0

    def begin(self) -> list[StateEntry]:
        """Begin a step, and return the state."""
        if self._copy:  # again: the donor has run the script's code between the steps already
            self._load(self._copy)
        self._copy, self.has_begun, self._began_s = None, True, time.perf_counter()
        self._seeds.set(self._runtime.step)
        return self.shared.offer(self._runtime.step, self.samples, self.reading.positions)

    def reduce(self) -> None:
        """Replace this replica's gradient by the step's mean. Raises `SessionError`."""
        if not self.has_begun:
            refuse("a loop that cannot skip steps", "loop over session.batches() or session.steps()")
        if self._is_reduced:
            refuse(
                "a second synchronised backward pass in one step",
                "run all but the last under no_sync() (FSDP: set_requires_gradient_sync(False)), and call"
                " session.end_step() after each optimizer step",
            )
        step, own = self._runtime.step, self._gradients.read()
        counted = sum(1 if count is None else count for count in self.counted) if self.counted else 1
        trace.debug("entering the vote")
        with self._watch.waiting():
            samples = counted if self.stated is None else self.stated
            mean = self._replica.reduce(step, samples, own, time.perf_counter() - self._began_s)
        self.shared.withdraw()
        self._is_reduced, self.is_adrift, self.decision = True, mean is None, None
        if mean is None:
            trace.info("missed the vote: the job is ahead")
            return
        self.decision, shard = mean
        trace.debug("the vote passed with %s", self.decision.parts)
        if shard.fingerprint != own.fingerprint:
            raise SessionError(
                f"at step {step}, the parameters of rank {self._runtime.rank} differ from another replica's."
                " Either may have drifted."
                " Pass Session all that the update depends on, count with session.step, and base no update"
                " on a replica's own loss or random numbers"
            )
        self._gradients.write(shard)

    def weigh(self, samples: int) -> None:
        """Raises `SessionError`."""
        if self._is_reduced or not (samples >= 0 and samples % 1 == 0):
            raise SessionError(
                f"session.weigh({samples}): pass a count, before the step's last backward pass"
            )
        self.stated = (self.stated or 0) + int(samples)

    def require_mean(self, *_: object) -> None:
        """Raise `SessionError` unless the step's gradients were exchanged."""
        if not self._is_reduced:
            refuse(
                "a step without a synchronised backward pass",
                "run the wrapped model and backward(), outside no_sync(), before each optimizer step",
            )

    def end(self) -> None:
        """End the step, and move to the job's. Raises `SessionError`."""
        self.require_mean()
        self._runtime.step += 1
        self.samples += sum(part.samples for part in self.decision.parts) if self.decision else 0
        self.reading.step_ended()
        self.has_begun, self._is_reduced, self.counted, self.stated = False, False, [], None
        step = self._runtime.step
        self.catch_up(required=self.is_adrift)
        if self._copy and not (self._runtime.rank or self._watch.skipped_steps):
            print_notice(
                "rank 0 is behind and skips steps: log and save if `0 in session.ranks`, not if `rank == 0`"
            )
        self._watch.skipped_steps += self._runtime.step - step

    def catch_up(self, *, required: bool) -> None:
        """Take another replica's state if the job is ahead."""
        with self._watch.waiting():
            self._copy = self._replica.newer_state(self._runtime.step, required=required)
        if self._copy:
            self._load(self._copy)
            self.is_adrift, self.decision = False, None

    def _load(self, copy: Copy) -> None:
        self.shared.load(copy)
        self._runtime.step, self.samples, self.reading.positions = copy.step, copy.samples, copy.positions
