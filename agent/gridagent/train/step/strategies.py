"""The two ways in which `Attempts` runs a step: with a vote, or relying on snapshots alone."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

from gridagent.train.collectives.failures import CollectiveError, FailureHandler
from gridagent.train.common import device, trace
from gridagent.train.common.costs import Stopwatch
from gridagent.train.data.feeds import Feed
from gridagent.train.data.passes import Passes
from gridagent.train.rank.inventory import StateError
from gridagent.train.rank.runtime import Runtime
from gridagent.train.state.rng import Rng
from gridagent.train.step.buddy_exchange import BuddyExchange, world_call
from gridagent.train.step.probe import GradientProbe
from gridagent.train.step.progress import Stage, StepProgress
from gridagent.train.step.script_checks import FirstStepsCheck, RerunGuard
from gridagent.train.step.undo import Window
from gridagent.train.variables.variables import HIDDEN_WRITE, plain_name
from gridagent.wire.protection import RecoveryMode

#: How long a wait may last once a peer's connection has ended: during the vote, and after it. No peer can
#: finish a step before this rank votes. After the vote a peer may finish, and exit normally.
VOTE_GRACE_S, _TAIL_GRACE_S = 5.0, 60.0
#: Ranks that do not vote leave together, so a connection that ends is a death at any time.
_NO_VOTE_GRACE_S = 0.05
_NOT_KEPT = "it keeps nothing to undo a step with, to stay within its budget"
_UPDATE_BEGUN = "a collective failed after its update had begun"


class SnapshotSchedule(Protocol):
    """What an attempt needs to know of the rank's snapshots."""

    @property
    def are_taken(self) -> bool: ...

    @property
    def agreed_mode(self) -> RecoveryMode: ...

    def before_update(self) -> None: ...

    def step_aborted(self) -> None: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class StepParts:
    """What `Attempts` shares with its strategies."""

    runtime: Runtime
    snapshots: SnapshotSchedule
    own_time: Stopwatch  #: measures the time that gridagent adds to a step
    passes: Passes
    buddy_exchange: BuddyExchange
    probe: GradientProbe
    first_steps: FirstStepsCheck
    rerun_guard: RerunGuard
    window: Callable[[], Window]
    leave_boundary: Callable[[], None]  #: ends the time between two steps
    why_loop_cannot_resume: Callable[[], str]

    @property
    def failures(self) -> FailureHandler:
        return self.runtime.registry.tolerate_failures()


class Strategy(Protocol):
    """The work in each stage of a step. The methods are listed in the order of their calls."""

    @property
    def mode(self) -> RecoveryMode:
        """The mode of the running step."""

    def next(self, step: StepProgress, feed: Feed, *, is_inside: bool) -> Any:
        """Return the feed's next batch. `is_inside`: an attempt is running. Raises `StopIteration`."""

    def begin_without_batch(self, step: StepProgress) -> None:
        """Begin an attempt that has got no batch from `next`."""

    def attempt_begun(self) -> None:
        """Prepare for the forward and backward pass of one batch."""

    def confirm(self, step: StepProgress) -> str:
        """Find out whether the gradients may be applied. Return what has failed, or ""."""

    def update_begins(self, step: StepProgress) -> None:
        """Note that the step will be applied."""

    def is_update_spoilt(self) -> bool:
        """Return whether a collective has failed since `confirm` in such a way that the step must not end."""

    def send_final_state(self, step: StepProgress) -> str:
        """Pass on the state at the step's end, if the mode needs that. Return what has failed, or ""."""

    def keep_boundary(self) -> None:
        """Keep what is needed of the boundary after a step that has been counted."""

    def repeat_blocker(self, step: StepProgress) -> str:
        """Return why this process cannot repeat the step; "" if no reason is known."""

    def why_it_goes_back(self) -> str:
        """Return why a peer's death is known to take this rank back to a snapshot, or ""."""

    def replica_doubts(self) -> tuple[list[str], str]:
        """Return the variables that a replica would get wrong, and why a snapshot is safer than it, or ""."""

    def abandon(self, step: StepProgress, *, must_go_back: bool) -> None:
        """Drop the aborted step, if any, before a rollback."""


class SnapshotSteps:
    """Steps without a vote, which keep nothing: a death takes all ranks back to a snapshot."""

    mode = RecoveryMode.SNAPSHOT

    def __init__(self, parts: StepParts) -> None:
        self._parts = parts

    def next(self, step: StepProgress, feed: Feed, *, is_inside: bool) -> Any:
        batch = self._parts.passes.next(feed, in_attempt=is_inside)
        with self._parts.own_time:
            self.begin_without_batch(step)
            step.batches.add_without_keeping(in_attempt=is_inside and step.has_begun)
        return batch

    def begin_without_batch(self, step: StepProgress) -> None:
        if not step.attempts:
            self._parts.leave_boundary()

    def attempt_begun(self) -> None:
        pass

    def confirm(self, step: StepProgress) -> str:
        """Check that the collectives behind the gradients have succeeded.

        Otherwise the script might save an update made from garbage.
        """
        parts = self._parts
        failures = parts.failures
        failures.grace_s = _NO_VOTE_GRACE_S
        try:
            if device.current():
                parts.own_time.leave_out(failures.confirm_device)
        except CollectiveError as error:
            return f"the gradients of step {parts.runtime.step}: {error}"
        return ""

    def update_begins(self, step: StepProgress) -> None:
        pass

    def is_update_spoilt(self) -> bool:
        failures = self._parts.failures
        return failures.got_placeholder or bool(failures.failure)

    def send_final_state(self, step: StepProgress) -> str:
        return ""

    def keep_boundary(self) -> None:
        pass

    def repeat_blocker(self, step: StepProgress) -> str:
        return _NOT_KEPT

    def why_it_goes_back(self) -> str:
        return _NOT_KEPT

    def replica_doubts(self) -> tuple[list[str], str]:
        return [], _NOT_KEPT

    def abandon(self, step: StepProgress, *, must_go_back: bool) -> None:
        if step.has_begun:
            self._parts.window().drop_gradients()


class VotingSteps:
    """Steps that can be undone. A rank votes before the update, once it has its peer's buddy state."""

    mode = RecoveryMode.REPLICA

    def __init__(self, parts: StepParts) -> None:
        self._parts = parts
        self.is_voting = False  #: the rank waits for the others to end the step

    # ------------------------------------------------------------------------------ a step's beginning

    def next(self, step: StepProgress, feed: Feed, *, is_inside: bool) -> Any:
        parts = self._parts
        with parts.own_time:
            self._on_first_batch(step)
            again = step.batches.pop_repeat(feed.loader)
            before = parts.first_steps.variables_before_fetch() if step.attempts else None
        batch = again.value if again else parts.passes.next(feed, in_attempt=is_inside)
        with parts.own_time:
            self._begin(step, again.rng if again else None)
            variables = parts.first_steps.variables_after_fetch(again, before) if step.attempts else None
            step.batches.add(feed.loader, batch, variables, in_attempt=is_inside and step.has_begun)
        return batch

    def begin_without_batch(self, step: StepProgress) -> None:
        self._on_first_batch(step)
        self._begin(step, None)

    def attempt_begun(self) -> None:
        self._parts.probe.begin_batch()

    def _on_first_batch(self, step: StepProgress) -> None:
        """Handle the script's request for a step's first batch, or the start of a step without one."""
        rerun_guard = self._parts.rerun_guard
        if step.attempts:
            return
        if step.is_repeat_due:
            rerun_guard.check_random_numbers()
            step.is_repeat_due = False
            rerun_guard.undo(self._parts.window())
        else:
            rerun_guard.at_first_batch()

    def _begin(self, step: StepProgress, rng: Rng | None) -> None:
        """Open the window at the step's first batch, and restore `rng` if the batch is a repeated one."""
        if not step.attempts:
            self._parts.leave_boundary()
        if rng:
            rng.put_back()
        if not step.attempts:
            self._parts.window().begin()

    # ------------------------------------------------------------------------------ the vote and the update

    def confirm(self, step: StepProgress) -> str:
        trace.debug("entering the vote")
        self.is_voting = True
        why = self._try_vote(step)
        self.is_voting = False
        return why

    def _try_vote(self, step: StepProgress) -> str:
        """Exchange buddy states and vote. Return what failed, or "".

        The vote is a barrier: a rank that leaves it knows that all entered it with their peer's buddy state.
        """
        parts = self._parts
        failures = parts.failures
        exchange = parts.buddy_exchange
        try:
            step.enter_vote()
            exchange.exchange(parts.runtime.step)
            parts.own_time.leave_out(failures.confirm_device)  # until then the gradients are only queued
            failures.grace_s = VOTE_GRACE_S
            works = [world_call("barrier"), *exchange.take_pending_sends()]
            failures.wait(lambda: [work.wait() for work in works])
            failures.grace_s = _TAIL_GRACE_S
        except CollectiveError as error:
            exchange.take_pending_sends()
            return f"the vote on step {parts.runtime.step}: {error}"
        return ""

    def update_begins(self, step: StepProgress) -> None:
        parts = self._parts
        parts.buddy_exchange.applied(parts.runtime.step)
        if parts.first_steps.steps_left and not step.must_apply:
            parts.first_steps.check(parts.why_loop_cannot_resume, lambda: self.repeat_blocker(step))

    def is_update_spoilt(self) -> bool:
        return self._parts.failures.got_placeholder

    def send_final_state(self, step: StepProgress) -> str:
        exchange = self._parts.buddy_exchange
        number = self._parts.runtime.step
        try:
            exchange.check_tail(loaders=step.may_have_fetched_since_vote())
            exchange.exchange_final(number)
        except CollectiveError as error:
            exchange.take_pending_sends()
            return f"the end of step {number}: {error}"
        return ""

    def keep_boundary(self) -> None:
        parts = self._parts
        parts.probe.step_ended(parts.runtime.generation, parts.runtime.step - 1)
        if (read := parts.buddy_exchange.ended) is None:
            parts.window().ended()
        else:
            parts.window().ended(read.trees, read.variables)

    # ------------------------------------------------------------------------------ an aborted step

    def repeat_blocker(self, step: StepProgress) -> str:
        if not step.has_begun:
            return ""
        if step.stage is Stage.UPDATING:
            return _UPDATE_BEGUN
        return self._unrepeatable(step) or self._parts.window().repeat_blocker()

    def why_it_goes_back(self) -> str:
        first_steps = self._parts.first_steps
        return first_steps.blocker if self._parts.snapshots.are_taken and not first_steps.loop_blocker else ""

    def replica_doubts(self) -> tuple[list[str], str]:
        state = self._parts.runtime.state
        unsent = state.variables.unsent_writes()
        if doubtful := unsent or self.writes_that_peer_may_lack():
            return unsent, f"`{plain_name(doubtful[0])}` {HIDDEN_WRITE}"
        if replaced := state.replaced_tensor():
            return unsent, f"{replaced} is not as a new process builds it"
        return unsent, ""

    def writes_that_peer_may_lack(self) -> list[str]:
        """Return the variables that have hidden writes on this rank, but none in the peer's buddy state."""
        runtime = self._parts.runtime
        buddy = self._parts.buddy_exchange.store
        peer = buddy.peer_states.get(runtime.step) if buddy else None
        return runtime.state.variables.hidden_writes_missing_from(peer.buddy_state.variables) if peer else []

    def abandon(self, step: StepProgress, *, must_go_back: bool) -> None:
        if must_go_back and step.has_begun:
            self._parts.window().restore()
        else:
            self.rewind(step)

    def rewind(self, step: StepProgress) -> None:
        """Restore the state at the start of the window. Raises `StateError` if that is not possible."""
        if not step.has_begun:
            return
        if why := self._unrepeatable(step):
            raise StateError(why)
        self._parts.window().rewind()
        step.is_rewound = True

    def _unrepeatable(self, step: StepProgress) -> str:
        """Return why the window's batches cannot be repeated; "" if no reason is known."""
        return step.batches.reuse_blocker() or self._parts.why_loop_cannot_resume()
