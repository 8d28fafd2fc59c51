"""A step that can be aborted: `with session.attempt():` encloses all the work on one batch.

If a peer dies, each rank leaves its step wherever it notices, and blocks until its process groups are
rebuilt. All ranks then go back to the same slot or snapshot. So a step keeps nothing for its own repeat.
"""

import enum
import functools
import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

from gridagent.train.collectives.failures import CollectiveError, FailureHandler, StepAborted
from gridagent.train.common import device, trace
from gridagent.train.common.costs import Stopwatch
from gridagent.train.data.feeds import Feed, Feeds
from gridagent.train.data.loops import Loops
from gridagent.train.data.passes import Passes
from gridagent.train.errors import SessionError
from gridagent.train.injected import FILE_GUARD
from gridagent.train.rank.exit import requeue
from gridagent.train.rank.runtime import Runtime
from gridagent.train.rank.small_state import GradientReset
from gridagent.train.step.between_steps import CollectiveLog
from gridagent.train.step.block_rest import BlockRest
from gridagent.train.step.ddp import can_disarm, disarm
from gridagent.train.step.eligibility import all_eligible, ineligible_reason
from gridagent.train.step.fsdp import forget_step, make_eval_reset
from gridagent.train.step.hooks import StepHooks
from gridagent.train.step.script_checks import CallsBetweenSteps, LoopCheck, StrayLoaders
from gridagent.train.step.stall import Stall

_log = logging.getLogger("gridagent.train")
#: So many steps after each start or restore are checked for what would cost too much to find in every step.
_CHECKED_STEPS = 3
#: How long a wait may last once a peer's connection has ended. Ranks leave together, so that is a death.
_GRACE_S = 0.05
_ABORTED = "this step was aborted and will be repeated"


class Copies(Protocol):
    """What an attempt tells the rank's slots and snapshots."""

    def before_update(self) -> None: ...

    def step_aborted(self) -> None: ...

    def has_present_step(self) -> bool: ...


class Stage(enum.Enum):
    """A step goes from `NOT_BEGUN` to `COMPUTING`, and then to `UPDATING` or `REJECTED`."""

    NOT_BEGUN = enum.auto()  #: the script has begun no attempt since the last step ended or was aborted
    COMPUTING = enum.auto()  #: the script computes gradients
    UPDATING = enum.auto()  #: no collective had failed when the update began
    REJECTED = enum.auto()  #: one had, the rank has gone back, and the attempt has yet to exit


@dataclass(slots=True)
class _Step:
    """How far the running step has come."""

    stage: Stage = Stage.NOT_BEGUN
    attempts: int = 0
    fed_attempts: int = 0  #: those that got their batch from `session.batches`
    has_batch: bool = False  #: one was fetched for the next attempt
    is_abandoned: bool = False  #: the state was replaced while the rank was blocked


class Attempts:
    """Runs the steps of one session so that they can be aborted.

    It is also the context manager that `Session.attempt` returns. The first attempt checks whether the ranks
    can wait for a recovery at all. If not, `disabled_reason` says why, and the steps run unprotected.

    A failed collective aborts the step (`is_aborted`). The training thread then blocks, and runs the jobs of
    a recovery, one of which replaces the state (`abandon`). Other threads only read this object.

    Args:
        runtime: The state that the session's parts share.
        feeds: Fetches batches from the script's loaders.
        loops: Resumes the script's loops after an aborted step.
        copies: The rank's slots and snapshots.
        own_time: Measures the time that gridagent adds to a step.
    """

    def __init__(
        self, runtime: Runtime, feeds: Feeds, loops: Loops, copies: Copies, own_time: Stopwatch
    ) -> None:
        self._runtime = runtime
        self._loops = loops
        self._copies = copies
        self._own_time = own_time
        self.passes = Passes(runtime.state, feeds)
        self._hooks = StepHooks(runtime.state)
        self._loop_check = LoopCheck(feeds, loops)
        self._stray_loaders = StrayLoaders(runtime.state)
        self._calls_between = CallsBetweenSteps(runtime.registry)
        self._gradients = GradientReset(runtime.state)
        self._block_rest = BlockRest(runtime.state)

        # How the steps run.
        self.used = False  #: the script calls `attempt`
        self.disabled_reason = ""  #: why attempts are disabled although the script calls `attempt`
        self.loop_blocker = ""  #: why the script's loop could not resume, as of the last checked step
        self.adapter_repeats_step = False  #: a framework's adapter does, wherever the step was aborted
        #: In a spare: does what a rank does as a step begins.
        self.before_step: Callable[[], None] | None = None
        self._checks_left = _CHECKED_STEPS

        # Made by `_enable`.
        self._failures: FailureHandler | None = None
        self._between: CollectiveLog | None = None
        self._end_evaluation: Callable[[], None] = lambda: None

        # Where the training thread is.
        self._step = _Step()
        self._inside = False
        self._is_exiting = False
        self._fed_now = False  #: the running attempt got its batch from `batches`
        self.ends_step: Callable[[], None] | None = None  #: called when the next attempt exits
        self.blocked_between = False  #: it is blocked in a collective between two steps

    # ------------------------------------------------------------------- queries and commands

    @property
    def is_aborted(self) -> bool:
        """Whether the training thread is blocked in an aborted step."""
        return self._runtime.aborted

    @property
    def enabled(self) -> bool:
        """Whether this rank blocks and waits for recovery when a peer dies."""
        return self._failures is not None

    @property
    def why_not_enabled(self) -> str:
        """Why this rank does not wait for recovery; "" if it does. It is known once a step has ended."""
        if self.enabled:
            return ""
        if not self._runtime.is_live:
            return ineligible_reason(self._runtime)
        return self.disabled_reason or "its steps do not run within session.attempt()"

    @property
    def broken(self) -> bool:
        """Whether the groups are dropped, so the rank is blocked or will block before it applies a step."""
        return self._failures is not None and bool(self._failures.failure)

    @property
    def is_held(self) -> bool:
        """Whether the rank is blocked in the script's own code between two steps, which it cannot leave.

        It keeps its state, so the other ranks must go back to the very step before which it stands.
        """
        return self.blocked_between and not self.adapter_repeats_step

    @property
    def is_often_held(self) -> bool:
        """Whether a peer's death after its gradients would usually find this rank `is_held`."""
        return not self.adapter_repeats_step and self._calls_between.are_usual

    def unrepeatable_collectives(self) -> str:
        """Return why this rank could not send the collectives since the last step again; "" if it could."""
        if self._between is None or not (kind := self._between.incomplete):
            return ""
        return (
            f"the script used collectives {kind} between the end of the previous step and this step's batch;"
            " a new process would call them alone"
        )

    def abandon(self) -> None:
        """Prepare a rollback to an earlier step: drop the aborted step, if any."""
        if self._step.stage is not Stage.NOT_BEGUN:
            self._gradients.reset()
        self._step.is_abandoned = self.is_aborted
        self._loop_check.state_replaced()
        self.check_next_steps()

    def check_next_steps(self) -> None:
        """Find out again, as in the first steps, whether the loop could resume. See `loop_blocker`."""
        self._checks_left = _CHECKED_STEPS

    # ------------------------------------------------------------------------ calls of the script

    def __enter__(self) -> "Attempts":
        if self._inside:
            raise SessionError("session.attempt() inside session.attempt(): use one per batch")
        step = self._step
        self.used = self._inside = True
        self._runtime.micro = step.attempts
        self.passes.trail.attempted()
        if failures := self._active():
            self._fed_now = step.has_batch
            step.has_batch = False
            step.fed_attempts += self._fed_now
            if not step.attempts:
                self._begin_step()
            failures.armed = True
            failures.grace_s = 0.0
            if step.stage is Stage.NOT_BEGUN:
                step.stage = Stage.COMPUTING
        elif self.before_step and not step.attempts:
            self.before_step()
        step.attempts += 1
        return self

    def __exit__(self, _kind: Any, error: BaseException | None, _trace: Any) -> bool:
        ends_step = self.ends_step
        self.ends_step = None
        failures = self._failures
        self._is_exiting = True
        try:
            if error is None:
                self._block_rest.block_ended()
            if ends_step and error is None:
                try:
                    ends_step()
                except StepAborted as aborted:
                    error = aborted
            self._inside = False
            if not self.adapter_repeats_step:
                self._runtime.written_files.block_ended()
            return failures is not None and self._leave(failures, error)
        finally:
            self._inside = self._is_exiting = False
            if failures is not None:
                failures.armed = False

    def open(self, loader: Any) -> Feed:
        """Begin a pass over `loader`. End it with `passes.close`."""
        return self.passes.open(loader)

    def next(self, feed: Feed) -> Any:
        """Return the feed's next batch. Raises `StopIteration`."""
        batch = self.passes.next(feed, in_attempt=self._inside)
        if self._checks_left:
            self._stray_loaders.fetched(feed.loader)
        if not self._inside:
            self._step.has_batch = True
        elif not self._fed_now:
            self._fed_now = True
            self._step.fed_attempts += 1
        return batch

    def confirm_gradients(self) -> None:
        """Raise `StepAborted` if a collective behind the gradients has failed. Call it before an update.

        Otherwise the script might save an update that was made from garbage.
        """
        step = self._step
        if step.stage is Stage.REJECTED:
            raise StepAborted(_ABORTED)
        if step.stage is not Stage.COMPUTING:
            return
        failures = self._failures
        assert failures is not None
        if not failures.failure:
            self._copies.before_update()
            failures.grace_s = _GRACE_S
            if device.current() and (why := _device_failure(failures)):
                failures.fail(f"the gradients of step {self._runtime.step}: {why}")
        if failures.failure:
            self._block_until_recovery()
            step.stage = Stage.REJECTED
            raise StepAborted(_ABORTED)
        if self._checks_left:
            self._check_step()
        step.stage = Stage.UPDATING

    def end_step(self) -> None:
        """Check the step before it is counted.

        Raises `StepAborted` if the step was aborted, and `SessionError` outside an attempt or on a second
        call in one.
        """
        if not self._inside:
            raise SessionError(
                "session.end_step() outside of session.attempt(): call it as the last line of the block"
            )
        failures = self._failures
        if failures is None or not failures.armed:
            return
        if self._step.stage is Stage.NOT_BEGUN:
            raise SessionError("session.end_step() twice in one session.attempt()")
        self.confirm_gradients()
        if failures.got_placeholder or failures.failure:
            raise StepAborted(f"a collective failed after the update had begun: {failures.failure}")

    def ended(self) -> None:
        """Leave a step that has been counted."""
        if self._failures is not None:
            self._failures.armed = False
            if self._step.stage is not Stage.NOT_BEGUN:
                self._loop_check.step_ended(self._step.attempts)
                if (shares := self._runtime.state.shares).advanced:
                    shares.settle(shares.now)
        self._step = _Step()

    def end_step_returns(self) -> None:
        """Call it as the script gets control back from `end_step`."""
        if not self.enabled or self.adapter_repeats_step:
            return
        if self._is_exiting:
            self._runtime.state.variables.note_inner_calls(are_over=True)
        else:
            self._block_rest.step_ended(is_copied=self._copies.has_present_step())

    def between_steps(self) -> None:
        """Start recording the script's collectives from this boundary until its next attempt."""
        self.passes.trail.clear()
        if self.used and self._active():
            assert self._between is not None
            self._calls_between.at_boundary()
            self._between.begin()

    def stop(self) -> None:
        """Stop recording at the end of training: later collectives fail as they would without gridagent."""
        if self._between is not None:
            self._between.end()
            FILE_GUARD.release()

    def drop_references(self) -> None:
        """Remove all hooks from the script's objects, which its next run may train again.

        Call `stop` first.
        """
        self._hooks.remove()
        if self._failures is not None:
            self._failures.between = None

    # ---------------------------------------------------------------------------- internals

    def _active(self) -> FailureHandler | None:
        """Return the handler of failures if this process runs its steps as attempts; set them up first."""
        runtime = self._runtime
        if not runtime.is_owner:
            return None
        if self._failures is not None or self.disabled_reason:
            return self._failures
        self.disabled_reason = ineligible_reason(runtime)
        if (
            runtime.generation == runtime.first_generation
            and runtime.world_size > 1
            and not all_eligible(runtime, not self.disabled_reason)
        ):
            self.disabled_reason = (
                self.disabled_reason or "another rank reports that its steps cannot run as attempts"
            )
        if not self.disabled_reason:
            self._enable()
        elif runtime.is_live and runtime.has_agent and runtime.world_size > 1:
            _log.warning(
                "steps cannot be repeated, so the job is lost if a peer dies: %s", self.disabled_reason
            )
        return self._failures

    def _enable(self) -> None:
        """From now on, block and wait for recovery when a collective fails."""
        runtime = self._runtime
        self._failures = failures = runtime.registry.tolerate_failures()
        failures.leaves_together = True
        give_up = functools.partial(requeue, runtime)
        failures.between = self._between = CollectiveLog(failures, self._block_between_steps, give_up)
        self._end_evaluation = make_eval_reset(runtime.state)
        self._hooks.add_checks(self._before_optimizer, self.confirm_gradients)
        self._hooks.add_forward_exits(failures)
        runtime.send_hello()

    def _before_optimizer(self, optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        closure = kwargs.get("closure") or any(args[1:])
        if closure and self.adapter_repeats_step:
            return  # the adapter's closure confirms its gradients
        # Any other closure is part of the update: LBFGS changes the weights between its calls.
        self.confirm_gradients()

    def _begin_step(self) -> None:
        """End the time between two steps."""
        assert self._between is not None
        with self._own_time:
            self._calls_between.attempt_begun()
            self._end_evaluation()
            self._between.end()
            FILE_GUARD.release()
            if self._checks_left:
                self._gradients.note_step_start()
                self._stray_loaders.step_begun()

    def _check_step(self) -> None:
        """Warn now if the loop could not resume, rather than only when a peer dies."""
        self._checks_left -= 1
        why = self._why_loop_cannot_resume() or self._stray_loaders.take_blocker()
        if why and why != self.loop_blocker:
            _log.warning("if a peer dies in a step like this one, the job exits: %s", why)
        self.loop_blocker = why

    def _why_loop_cannot_resume(self) -> str:
        if self.adapter_repeats_step or self._step.stage is Stage.NOT_BEGUN or self._block_rest.blocker:
            return self._block_rest.blocker
        return self._loop_check.resume_blocker(self._step.attempts, self._step.fed_attempts)

    def _leave(self, failures: FailureHandler, error: BaseException | None) -> bool:
        """Handle the end of an attempt. Return True if the step was aborted and `error` is to be swallowed.

        An aborted step blocks here, unless it already did so before its update. So does a step that has
        ended, unless an adapter runs the loop: this is the last place from which the rank can go back.
        """
        is_rejected = self._step.stage is Stage.REJECTED
        if not (failures.failure or is_rejected) or _should_propagate(error):
            return False
        if self.adapter_repeats_step and not failures.armed:
            return False
        if error is not None and not isinstance(error, StepAborted):
            _log.warning("treating this error as a consequence of the failed collective: %r", error)
        if not is_rejected:
            self._block_until_recovery(midway=error is not None)
        self._start_over()
        return True

    def _start_over(self) -> None:
        """Resume the loops after the state was restored to a boundary."""
        trace.info("continuing from a restored state")
        self._step = _Step()
        self._runtime.state.shares.advanced.clear()
        self._loops.resume(self._runtime.step)
        self.between_steps()

    # ------------------------------------------------------------------------------ blocking

    def _block_between_steps(self) -> None:
        """Block until recovery, after a collective between two steps has failed."""
        self.blocked_between = True
        self._block_until_recovery()
        self.blocked_between = False
        if self._step.is_abandoned:
            self._start_over()
            raise StepAborted("the job was rolled back to an earlier step")

    def _block_until_recovery(self, *, midway: bool = False) -> None:
        """Block in an aborted step and run the jobs that recovery posts, until the groups are rebuilt."""
        runtime = self._runtime
        failures = self._failures
        assert failures is not None
        stall = Stall(runtime, failures)
        stall.wait_for_old_groups()
        if why := self._why_no_recovery():
            requeue(runtime, f"step {runtime.step} was aborted ({stall.cause}) and cannot be repeated: {why}")
        self._copies.step_aborted()
        stall.announce()  # jobs posted from now on wait for the cleanup below
        if not self.blocked_between:  # else a forward pass may be under way, which goes on
            forget_step(runtime.state)
        failures.grace_s = _GRACE_S  # `disarm`'s own backward pass must not exit early
        if midway or failures.left_early:
            for replica in filter(can_disarm, runtime.state.replicas):
                disarm(replica)
        stall.run_recovery_jobs()
        if not (self._step.is_abandoned or self.blocked_between):
            stall.give_up(f"the job has gone on, but nothing has replaced the aborted step {runtime.step}")
        stall.end()

    def _why_no_recovery(self) -> str:
        why = self._why_loop_cannot_resume() or self.loop_blocker
        return why or (self.unrepeatable_collectives() if self.is_held else "")


def _device_failure(failures: FailureHandler) -> str:
    """Wait for the device, on which the gradients are only queued. Return what has failed, or ""."""
    try:
        failures.confirm_device()
    except CollectiveError as error:
        return str(error)
    return ""


def _should_propagate(error: BaseException | None) -> bool:
    """Return whether `error` comes from the script's exit or the user, not from a failed collective."""
    return error is not None and not isinstance(error, Exception | StepAborted)
