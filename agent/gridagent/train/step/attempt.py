"""A repeatable training step: `with session.attempt():` encloses all the work on one batch.

If a peer dies, the step is aborted on all ranks, and each rank blocks until its process groups are rebuilt.
It then repeats the step or, if some rank has already applied the step, applies it too. A *vote* decides
between the two: each rank enters the vote once per step, when its gradients are complete and before anything
is applied.

A step may have several batches. Its *window* begins with the first batch after `end_step`, and a repeated
step starts from the state that was saved there.

Voting and saving cost time in every step. A job with snapshots can do without both: a death then takes all
its ranks back to a snapshot. The same happens after a death in a step that cannot be undone. `mode.py`
chooses between these ways, and `strategies.py` has the work in which they differ.
"""

import functools
import logging
from collections.abc import Callable
from typing import Any

from gridagent.train.collectives.failures import FailureHandler, StepAborted
from gridagent.train.common import trace
from gridagent.train.common.costs import Stopwatch
from gridagent.train.data.feeds import Feed, Feeds
from gridagent.train.data.loops import Loops
from gridagent.train.data.passes import Passes
from gridagent.train.errors import SessionError
from gridagent.train.injected import FILE_GUARD
from gridagent.train.rank.exit import requeue
from gridagent.train.rank.inventory import StateError
from gridagent.train.rank.runtime import Runtime
from gridagent.train.step.batches import StepBatches
from gridagent.train.step.between_steps import CollectiveLog
from gridagent.train.step.buddy_exchange import BuddyExchange
from gridagent.train.step.ddp import can_disarm, disarm
from gridagent.train.step.eligibility import all_eligible, ineligible_reason
from gridagent.train.step.fsdp import forget_step, make_eval_reset
from gridagent.train.step.hooks import StepHooks
from gridagent.train.step.probe import GradientProbe
from gridagent.train.step.progress import Stage, StepProgress
from gridagent.train.step.script_checks import CallsBetweenSteps, FirstStepsCheck, LoopCheck, RerunGuard
from gridagent.train.step.stall import Stall
from gridagent.train.step.strategies import (
    VOTE_GRACE_S,
    SnapshotSchedule,
    SnapshotSteps,
    StepParts,
    Strategy,
    VotingSteps,
)
from gridagent.train.step.undo import Window
from gridagent.wire.protection import RecoveryMode

_log = logging.getLogger("gridagent.train")


class Attempts:
    """Runs the steps of one session so that they can be aborted and repeated.

    It is also the context manager that `Session.attempt` returns. The first attempt checks whether steps can
    be repeated at all; if not, `disabled_reason` says why, and the steps run unprotected. Otherwise a step
    passes through these stages (`progress.Stage`):

    * `NOT_BEGUN`: the script's collectives are recorded, so that they can be sent again.
    * `COMPUTING`: the window's state is saved. The script computes gradients, and then enters the vote.
    * `UPDATING`: the vote has passed, and the update may be applied. `ended` then closes the window.
    * `REJECTED`: the vote has failed instead, and `StepAborted` takes the script out of the attempt.

    A failed collective aborts the step (`is_aborted`), and the training thread blocks until a recovery
    chooses how to go on: apply the step (`apply`), repeat it (`rewind`), or go back to a snapshot
    (`abandon`).

    The training thread drives these stages, and runs the recovery's jobs while it is blocked. Other threads
    read the state, and the thread that joins a handover calls `apply`.

    Args:
        runtime: The state that the session's parts share.
        feeds: Fetches batches from the script's loaders.
        loops: Resumes the script's loops after an aborted step.
        snapshots: Says whether the job takes snapshots, and on which mode the ranks have agreed.
        own_time: Measures the time that gridagent adds to a step.
    """

    def __init__(
        self, runtime: Runtime, feeds: Feeds, loops: Loops, snapshots: SnapshotSchedule, own_time: Stopwatch
    ) -> None:
        self._runtime = runtime
        self._feeds = feeds
        self._loops = loops
        self._snapshots = snapshots
        self._own_time = own_time
        self.buddy_exchange = BuddyExchange(runtime, lambda: feeds.fetched)
        self.passes = Passes(runtime.state, feeds, loops, functools.partial(requeue, runtime))
        self.probe = GradientProbe(runtime.registry, runtime.send_hello)
        self._hooks = StepHooks(runtime.state, self.probe)
        self._first_steps = FirstStepsCheck(runtime)
        self._loop_check = LoopCheck(feeds, loops)
        self._calls_between = CallsBetweenSteps(runtime.registry)
        self._rerun_guard = RerunGuard(runtime, self.passes)
        parts = StepParts(
            runtime=runtime,
            snapshots=snapshots,
            own_time=own_time,
            passes=self.passes,
            buddy_exchange=self.buddy_exchange,
            probe=self.probe,
            first_steps=self._first_steps,
            rerun_guard=self._rerun_guard,
            window=lambda: self.window,
            leave_boundary=self._leave_boundary,
            why_loop_cannot_resume=self._why_loop_cannot_resume,
        )
        self._voting_steps = VotingSteps(parts)
        self._snapshot_steps = SnapshotSteps(parts)

        # How the steps run.
        self.used = False  #: the script calls `attempt`
        self.disabled_reason = ""  #: why attempts are disabled although the script calls `attempt`
        self._strategy: Strategy = self._voting_steps
        self.adapter_repeats_step = False  #: a framework's adapter does, wherever the step was aborted
        #: In a spare: does what a rank does as a step begins.
        self.before_step: Callable[[], None] | None = None

        # Made by `_enable`.
        self._window: Window | None = None
        self._failures: FailureHandler | None = None
        self._between: CollectiveLog | None = None
        self._end_evaluation: Callable[[], None] = lambda: None

        # Where the training thread is.
        self._step = StepProgress(StepBatches(runtime.state))
        self._inside = False
        self._fed_now = False  #: the running attempt got its batch from `batches`
        self.ends_step: Callable[[], None] | None = None  #: called when the next attempt exits
        self.blocked_between = False  #: it is blocked in a collective between two steps

        # Valid while the rank is blocked.
        self.must_go_back = ""  #: why it can only go back to a snapshot
        self.unsent_writes: list[str] = []  #: the variables that a replica would get wrong

    # ------------------------------------------------------------------- queries and commands

    @property
    def is_aborted(self) -> bool:
        """Whether the training thread is blocked in an aborted step."""
        return self._runtime.aborted

    @property
    def window(self) -> Window:
        """The saved state of the running step. Raises `StateError` if none is saved yet."""
        if self._window is None:
            raise StateError(
                f"this rank's steps do not run as attempts: {self.disabled_reason or 'none has started'}"
            )
        return self._window

    @property
    def enabled(self) -> bool:
        """Whether this rank blocks and waits for recovery when a peer dies."""
        return self._window is not None

    @property
    def why_not_enabled(self) -> str:
        """Why this rank does not wait for recovery; "" if it does. It is known once a step has ended."""
        if self.enabled:
            return ""
        if not self._runtime.is_live:
            return ineligible_reason(self._runtime)
        return self.disabled_reason or "its steps do not run within session.attempt()"

    @property
    def mode(self) -> RecoveryMode:
        """How the running step is protected. After a recovery, that lags the agreed mode until a boundary."""
        return self._strategy.mode if self.enabled else RecoveryMode.RESTART

    @property
    def is_voting(self) -> bool:
        """Whether the rank waits for the others to end the step."""
        return self._voting_steps.is_voting

    @property
    def broken(self) -> bool:
        """Whether the groups are dropped, so the rank is blocked or will block before it applies a step."""
        return self._failures is not None and bool(self._failures.failure)

    @property
    def entered(self) -> bool:
        """Whether this rank has entered the running step's vote, and so could apply it if it is aborted."""
        return self._step.has_entered_vote

    @property
    def known_blocker(self) -> str:
        """Why one of the checked steps could not have been repeated, or ""."""
        return self._first_steps.blocker

    def abandon(self) -> None:
        """Prepare a rollback to an earlier step: drop the aborted step, if any, and the buddy states."""
        self._strategy.abandon(self._step, must_go_back=bool(self.must_go_back))
        self._step.is_abandoned = self.is_aborted
        self._loop_check.state_replaced()
        self.buddy_exchange.forget()

    def why_votes_are_needed(self) -> str:
        """Return why this rank could not go back to a snapshot after most deaths; "" if it could."""
        if not self.adapter_repeats_step and (why := self._calls_between.rollback_blocker()):
            return why
        return self._first_steps.loop_blocker

    def why_it_goes_back(self) -> str:
        """Return why a peer's death is known to take this rank back to a snapshot, or ""."""
        return self._strategy.why_it_goes_back()

    def unrepeatable_collectives(self) -> str:
        """Return why a new process could not repeat the collectives since the last step; "" if it could."""
        if self._between is None or not (kind := self._between.incomplete):
            return ""
        return (
            f"the script used collectives {kind} between the end of the previous step and this step's batch;"
            " a new process would call them alone"
        )

    def apply(self) -> None:
        """Resume and apply the aborted step up to its end, because another rank has applied it.

        The groups need not be rebuilt yet: no collectives follow the vote.
        """
        if not self.is_aborted or not self.entered or self._step.is_rewound:
            raise SessionError("this rank is not blocked in a vote whose step could still be applied")
        self._step.must_apply = True
        self._runtime.mailbox.unblock()

    def repeat_blocker(self) -> str:
        """Return why this process cannot repeat the running step; "" if no reason is known."""
        return self._strategy.repeat_blocker(self._step)

    def writes_that_peer_may_lack(self) -> list[str]:
        """Return the variables that have hidden writes on this rank, but none in the peer's buddy state."""
        return self._voting_steps.writes_that_peer_may_lack()

    def check_next_steps(self) -> None:
        """Find out again, as in the first steps, whether a step could be repeated. See `known_blocker`."""
        self._first_steps.start_again()

    def rewind(self) -> None:
        """Restore the state at the start of the window. The step can then only be repeated.

        Raises `StateError` if something changed that cannot be restored.
        """
        self._voting_steps.rewind(self._step)

    # ------------------------------------------------------------------------ calls of the script

    def __enter__(self) -> "Attempts":
        if self._inside:
            raise SessionError("session.attempt() inside session.attempt(): use one per batch")
        self.used = self._inside = True
        self._runtime.micro = self._step.attempts
        self.passes.trail.attempted()
        if self._active():
            assert self._failures is not None
            self._fed_now = self._step.batches.use()
            if not self._fed_now:
                with self._own_time:
                    self._strategy.begin_without_batch(self._step)
            self._calls_between.attempt_begun()
            self._failures.armed = True
            self._failures.grace_s = 0.0
            if self._step.stage is Stage.NOT_BEGUN:
                self._step.stage = Stage.COMPUTING
            if self._fed_now:
                self._step.fed_attempts += 1
            self._strategy.attempt_begun()
        elif self.before_step and not self._step.attempts:
            self.before_step()
        self._step.attempts += 1
        return self

    def __exit__(self, _kind: Any, error: BaseException | None, _trace: Any) -> bool:
        ends_step = self.ends_step
        self.ends_step = None
        failures = self._failures
        try:
            if ends_step and error is None:
                try:
                    ends_step()
                except StepAborted as aborted:
                    error = aborted
            self._inside = False
            if not self.adapter_repeats_step:
                self._runtime.written_files.block_ended()
            return failures is not None and failures.armed and self._leave(failures, error)
        finally:
            self._inside = False
            if failures is not None:
                failures.armed = False

    def open(self, loader: Any) -> Feed:
        """Begin a pass over `loader`. End it with `passes.close`."""
        return self.passes.open(loader, between_steps=not (self._step.attempts or self.adapter_repeats_step))

    def next(self, feed: Feed) -> Any:
        """Return the feed's next batch, or that of the aborted step again. Raises `StopIteration`."""
        if feed in self.passes.detours:
            return self._feeds.next(feed)
        if not (self.used and self._active()):
            return self.passes.next(feed, in_attempt=self._inside)
        batch = self._strategy.next(self._step, feed, is_inside=self._inside)
        if self._inside and not self._fed_now:
            self._fed_now = True
            self._step.fed_attempts += 1
        return batch

    def end_step(self, after_vote: Callable[[], None]) -> None:
        """Vote if that is still due, and check what changed after the vote. Runs before a step is counted.

        `after_vote` is called once the step is certain to be applied. Raises `StepAborted` if the step was
        aborted, and `SessionError` outside an attempt or on a second call in one.
        """
        if not self._inside:
            raise SessionError(
                "session.end_step() outside of session.attempt(): call it as the last line of the block"
            )
        if self._failures is None or not self._failures.armed:
            after_vote()
            return
        if self._step.stage is Stage.NOT_BEGUN:
            raise SessionError("session.end_step() twice in one session.attempt()")
        self.vote()
        if self._strategy.is_update_spoilt():
            raise StepAborted(f"a collective failed after the update had begun: {self._failures.failure}")
        after_vote()
        if self.enabled:
            with self._own_time:
                if why := self._strategy.send_final_state(self._step):
                    self._failures.fail(why)

    def ended(self) -> None:
        """Close the window of a step that has been counted; the next batch begins a new one."""
        if self._step.has_begun and self._window is not None:
            with self._own_time:
                self._strategy.keep_boundary()
            self._runtime.state.shares.settle(self._runtime.state.shares.now)
            self._loop_check.step_ended(self._step)
        if self._failures is not None:
            self._failures.armed = False
        self._close()

    def between_steps(self) -> None:
        """Start recording what the script does from this boundary until its next batch."""
        self.passes.at_boundary()
        if self.used and self._active():
            assert self._between is not None
            self._follow_agreement()
            self._calls_between.at_boundary()
            self._between.begin()
            self._rerun_guard.at_boundary(can_repeat=self._strategy is self._voting_steps)

    def _follow_agreement(self) -> None:
        """Begin or stop voting if the ranks have agreed to. All ranks switch at the same boundary."""
        assert self._failures is not None
        votes = self._snapshots.agreed_mode is not RecoveryMode.SNAPSHOT
        strategy: Strategy = self._voting_steps if votes else self._snapshot_steps
        if strategy is self._strategy:
            return
        self._strategy = strategy
        self._failures.ranks_vote = votes
        self._feeds.sampling = votes
        self.buddy_exchange.forget()
        trace.info("steps %s from now on", "can be undone" if votes else "have no vote")
        self._hooks.set_backward_exits(self._failures, strategy.mode)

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

    def _close(self, *, repeat: bool = False) -> None:
        """Leave the running step, for its repeat or for another step."""
        state = self._runtime.state
        self._step = self._step.for_repeat() if repeat else StepProgress(StepBatches(state))
        state.shares.advanced.clear()

    def vote(self) -> None:
        """Vote before anything is applied. Raises `StepAborted` unless the step is to be applied."""
        if self._step.stage is Stage.REJECTED:
            raise StepAborted("this step was aborted and will be repeated")
        if self._step.stage is not Stage.COMPUTING:
            return
        assert self._failures is not None
        if not self._failures.failure:
            self._snapshots.before_update()
            with self._own_time:
                why = self._strategy.confirm(self._step)
            if why:  # by now nothing holds the works that failed
                self._failures.fail(why)
        if self._failures.failure:
            trace.info("the vote failed (entered=%s): %s", self.entered, self._failures.failure)
            self._block_until_recovery()
            if not self._step.must_apply:
                self._step.stage = Stage.REJECTED
                raise StepAborted("this step was aborted and will be repeated")
            trace.debug("another rank saw the vote pass: applying the step")
        elif self._strategy is self._voting_steps:
            trace.debug("the vote passed: applying the step")
        self._strategy.update_begins(self._step)
        self._step.stage = Stage.UPDATING

    # ---------------------------------------------------------------------------- internals

    def _active(self) -> bool:
        """Return whether this process runs its steps as attempts, and set them up on first use."""
        runtime = self._runtime
        if self._window is not None or self.disabled_reason or not runtime.is_owner:
            return self._window is not None and runtime.is_owner
        self.disabled_reason = ineligible_reason(runtime)
        if (
            runtime.generation == runtime.first_generation
            and runtime.world_size > 1
            and not all_eligible(runtime, not self.disabled_reason)
        ):
            self.disabled_reason = (
                self.disabled_reason or "another rank reports that its steps cannot run as attempts"
            )
        if self.disabled_reason:
            if runtime.is_live and runtime.has_agent and runtime.world_size > 1:
                _log.warning(
                    "steps cannot be repeated, so the job is lost if a peer dies: %s", self.disabled_reason
                )
            return False
        self._enable()
        return True

    def _enable(self) -> None:
        """From now on, block and wait for recovery when a collective fails."""
        runtime = self._runtime
        self._failures = runtime.registry.tolerate_failures()
        give_up = functools.partial(requeue, runtime)
        self._failures.between = self._between = CollectiveLog(self._failures, self._block, give_up)
        self._window = Window(runtime.state)
        self._end_evaluation = make_eval_reset(runtime.state)
        self._feeds.sampling = True
        self._hooks.add_votes(self._before_optimizer, self.vote)
        self._hooks.add_forward_exits(self._failures)
        self._hooks.set_backward_exits(self._failures, self._strategy.mode)
        runtime.send_hello()

    def _before_optimizer(self, optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        closure = kwargs.get("closure") or any(args[1:])
        if closure and self.adapter_repeats_step:
            return  # the adapter's closure votes
        self.vote()  # any other closure is part of the update: LBFGS changes the weights between its calls

    def _leave_boundary(self) -> None:
        """End the time between two steps, at the first batch of the next."""
        assert self._between is not None
        self._end_evaluation()
        self._between.end()
        self.buddy_exchange.begun()
        FILE_GUARD.release()

    def _why_loop_cannot_resume(self) -> str:
        """Return why the script's loop would not get the right batches after an aborted step."""
        if self.adapter_repeats_step:
            return self._step.batches.untracked_loaders()
        return self._loop_check.resume_blocker(self._step)

    def _leave(self, failures: FailureHandler, error: BaseException | None) -> bool:
        """Handle the end of an attempt. Return True if the step was aborted and `error` is to be swallowed.

        An aborted step blocks here, unless it already did so in the vote. Afterwards the rank is prepared to
        repeat the step, or to continue from a snapshot.
        """
        if not (failures.failure or self._step.stage is Stage.REJECTED) or _should_propagate(error):
            return False
        if self._step.stage is Stage.UPDATING and not self._snapshots.are_taken:
            requeue(
                self._runtime,
                f"a collective failed after step {self._runtime.step} was applied ({failures.failure}),"
                " which cannot be repeated",
            )
        if error is not None and not isinstance(error, StepAborted):
            _log.warning("treating this error as a consequence of the failed collective: %r", error)
        if self._step.stage is not Stage.REJECTED:
            if self._step.stage is Stage.UPDATING:  # a step that was applied must not be applied again
                self._step.has_entered_vote = False
            self._block_until_recovery(midway=error is not None)
        if self._step.is_abandoned:
            self._start_over()
        else:
            self._prepare_repeat()
        return True

    def _prepare_repeat(self) -> None:
        """Take the state and the script's loops back to the start of the aborted step. Exits on failure."""
        try:
            self.rewind()
        except StateError as cause:
            requeue(self._runtime, f"step {self._runtime.step} cannot be repeated: {cause}")
        trace.info("repeating the aborted step")
        self.probe.step_aborted()
        self._close(repeat=True)
        # The script now runs what follows a step, as the new process does.
        assert self._between is not None
        self._between.repeat()
        ended = self.buddy_exchange.ended
        if ended and self._loop_check.has_ended_step and not self.adapter_repeats_step:
            self.window.rewind_further(ended.buffers)
        self._loops.resume(self._runtime.step, restored=False)
        self.passes.trail.rewind()
        self.passes.keep()
        self._rerun_guard.restore_random_states()

    def _start_over(self) -> None:
        """Resume the loops after the state was restored to an earlier boundary."""
        trace.info("continuing from a restored state")
        self.probe.forget()
        self._close()
        self._loops.resume(self._runtime.step, restored=True)
        self.between_steps()

    def _block(self) -> None:
        """Block until recovery, after a collective between two steps has failed."""
        self.blocked_between = True
        self._block_until_recovery()
        self.blocked_between = False
        if self._step.is_abandoned:
            self._start_over()
            raise StepAborted("the job was rolled back to an earlier step")

    # ------------------------------------------------------------------------------ blocking

    def _block_until_recovery(self, *, midway: bool = False) -> None:
        """Block in an aborted step and run the jobs that recovery posts, until the groups are rebuilt."""
        runtime = self._runtime
        failures = self._failures
        assert failures is not None
        stall = Stall(runtime, failures)
        stall.wait_for_old_groups()
        self._judge_aborted_step(stall.cause)
        self._snapshots.step_aborted()
        stall.announce()  # jobs posted from now on wait for the cleanup below
        if self._step.has_begun and self._window is not None and not self.must_go_back:
            self._rerun_guard.step_aborted(self._window)
        if not self.blocked_between:  # else a forward pass may be under way, which goes on
            forget_step(runtime.state)
        failures.grace_s = VOTE_GRACE_S  # `disarm`'s own backward pass must not exit early
        if midway or failures.left_early:
            for replica in filter(can_disarm, runtime.state.replicas):
                disarm(replica)
        stall.run_recovery_jobs(self._step)
        stall.end()

    def _judge_aborted_step(self, why_aborted: str) -> None:
        """Decide whether the step can be repeated, or the job must go back. Exits if neither is possible."""
        runtime = self._runtime
        can_go_back = self._snapshots.are_taken
        trouble = self.repeat_blocker()
        if trouble and can_go_back and self.blocked_between and not self.adapter_repeats_step:
            trouble = "the rank was in a collective outside of session.attempt()"
            can_go_back = False
        if trouble and can_go_back and self._step.has_begun and (why := self._why_loop_cannot_resume()):
            trouble = why
            can_go_back = False
        if trouble and not can_go_back:
            text = f"step {runtime.step} was aborted ({why_aborted}) and cannot be repeated: {trouble}"
            requeue(runtime, text)
        self.unsent_writes, doubt = self._strategy.replica_doubts()
        if can_go_back and not trouble:
            trouble = doubt
        self.must_go_back = trouble


def _should_propagate(error: BaseException | None) -> bool:
    """Return whether `error` comes from the script's exit or the user, not from a failed collective."""
    return error is not None and not isinstance(error, Exception | StepAborted)
