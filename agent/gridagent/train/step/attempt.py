"""A repeatable training step: `with session.attempt():` encloses all the work on one batch.

If a peer dies, the step is aborted on all ranks, and each rank blocks until its process groups are rebuilt.
It then repeats the step or, if some rank has already applied the step, applies it too. A *vote* decides
between the two: each rank enters the vote once per step, when its gradients are complete and before anything
is applied.

A step may have several batches. Its *window* begins with the first batch after `end_step`, and a repeated
step starts from the state that was saved there.

Voting and saving cost time in every step. A job with snapshots can do without both (`goes_back`): a death
then takes all its ranks back to a snapshot. The same happens after a death in a step that cannot be undone.
Between the two lies `sends_once`: the ranks vote, but send their state only at a step's end, without waiting.
"""

import functools
import logging
from collections.abc import Callable
from typing import Any, Protocol

from gridagent.train import trace
from gridagent.train.collectives.failures import CollectiveError, FailureHandler, StepAborted
from gridagent.train.costs import Stopwatch
from gridagent.train.data.feeds import Feed, Feeds
from gridagent.train.data.loops import Loops
from gridagent.train.data.passes import Passes
from gridagent.train.errors import SessionError
from gridagent.train.exit import requeue
from gridagent.train.output_guard import OUTPUTS
from gridagent.train.runtime import Runtime
from gridagent.train.state.inventory import StateError
from gridagent.train.state.rng import Rng
from gridagent.train.step.batches import StepBatches
from gridagent.train.step.between_steps import CollectiveLog
from gridagent.train.step.buddy_exchange import BuddyExchange, world_call
from gridagent.train.step.ddp import can_disarm, disarm
from gridagent.train.step.eligibility import all_eligible, ineligible_reason
from gridagent.train.step.fsdp import forget_step, make_eval_reset
from gridagent.train.step.hooks import StepHooks
from gridagent.train.step.probe import GradientProbe
from gridagent.train.step.progress import Stage, StepProgress
from gridagent.train.step.script_checks import CallsBetweenSteps, FirstStepsCheck, LoopCheck, RerunGuard
from gridagent.train.step.stall import Stall
from gridagent.train.step.undo import Window
from gridagent.train.variables.variables import HIDDEN_WRITE, plain_name

_log = logging.getLogger("gridagent.train")
#: How long a wait may last once a peer's connection has ended: during the vote, and after it. No peer can
#: finish a step before this rank votes. After the vote a peer may finish, and exit normally.
_VOTE_GRACE_S, _TAIL_GRACE_S = 5.0, 60.0
#: Ranks that do not vote leave together, so a connection that ends is a death at any time.
_NO_VOTE_GRACE_S = 0.05
_NOT_KEPT = "it keeps nothing to undo a step with, to stay within its budget"
_NOT_SENT = "the job was interrupted around an update, before all ranks had sent their new state"
_UPDATE_BEGUN = "a collective failed after its update had begun"


class Snapshots(Protocol):
    """What an attempt needs to know of the rank's snapshots."""

    @property
    def are_taken(self) -> bool: ...

    @property
    def goes_back(self) -> bool: ...

    @property
    def sends_once(self) -> bool: ...

    def before_update(self) -> None: ...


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
        snapshots: Says whether the job takes snapshots, and whether it relies on them instead of votes.
        own_time: Measures the time that gridagent adds to a step.
    """

    def __init__(
        self, runtime: Runtime, feeds: Feeds, loops: Loops, snapshots: Snapshots, own_time: Stopwatch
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

        # How the steps run.
        self.used = False  #: the script calls `attempt`
        self.disabled_reason = ""  #: why attempts are disabled although the script calls `attempt`
        self.goes_back = False  #: the running step has no vote, and cannot be undone
        self.restarts = False  #: an adapter restarts an aborted step, wherever it was aborted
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
        self.is_voting = False  #: it waits for the other ranks to end the step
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
        return self._window is not None and not self._runtime.shrunk_for_good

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

    @property
    def may_send_once(self) -> bool:
        """Whether this rank can do without waiting for its peer's state.

        It might notice a death during the update in a collective between two steps, from where only an
        adapter can go back to a snapshot.
        """
        can_go_back = self.restarts or not self._calls_between.has_seen_any
        return can_go_back and not self.buddy_exchange.is_check_due

    def abandon(self) -> None:
        """Prepare a rollback to an earlier step: drop the aborted step, if any, and the buddy states."""
        if self.goes_back:
            if self._step.has_begun:
                self.window.drop_gradients()
        elif self.must_go_back and self._step.has_begun:
            self.window.restore()
        else:
            self.rewind()
        self._step.is_abandoned = self.is_aborted
        self._loop_check.state_replaced()
        self.buddy_exchange.forget()

    def why_votes_are_needed(self) -> str:
        """Return why this rank could not go back to a snapshot after most deaths; "" if it could."""
        if not self.restarts and (why := self._calls_between.rollback_blocker()):
            return why
        return self._first_steps.loop_blocker

    def why_it_goes_back(self) -> str:
        """Return why a peer's death is known to take this rank back to a snapshot, or ""."""
        if self.goes_back:
            return _NOT_KEPT
        return self.known_blocker if self._snapshots.are_taken and not self._first_steps.loop_blocker else ""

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
        if self.goes_back:
            return _NOT_KEPT
        if self._step.stage is Stage.NOT_BEGUN or self._window is None:
            return ""
        if self._step.stage is Stage.UPDATING:
            return _UPDATE_BEGUN
        return self._unrepeatable() or self._window.repeat_blocker()

    def writes_that_peer_may_lack(self) -> list[str]:
        """Return the variables that have hidden writes on this rank, but none in the peer's buddy state."""
        buddy = self.buddy_exchange.store
        variables = self._runtime.state.variables
        peer = buddy.peer_states.get(self._runtime.step) if buddy else None
        return variables.hidden_writes_missing_from(peer.buddy_state.variables) if peer else []

    def check_next_steps(self) -> None:
        """Find out again, as in the first steps, whether a step could be repeated. See `known_blocker`."""
        self._first_steps.start_again()

    def rewind(self) -> None:
        """Restore the state at the start of the window. The step can then only be repeated.

        Raises `StateError` if something changed that cannot be restored.
        """
        if self._step.stage is Stage.NOT_BEGUN or self._window is None:
            return
        if why := self._unrepeatable():
            raise StateError(why)
        self._window.rewind()
        self._step.is_rewound = True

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
                    self._on_first_batch()
                    self._begin(None)
            self._calls_between.attempt_begun()
            self._failures.armed = True
            self._failures.grace_s = 0.0
            if self._step.stage is Stage.NOT_BEGUN:
                self._step.stage = Stage.COMPUTING
            if self._fed_now:
                self._step.fed_attempts += 1
            if not self.goes_back:
                self.probe.begin_batch()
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
            return failures is not None and failures.armed and self._leave(failures, error)
        finally:
            self._inside = False
            if failures is not None:
                failures.armed = False

    def open(self, loader: Any) -> Feed:
        """Begin a pass over `loader`. End it with `passes.close`."""
        return self.passes.open(loader, between_steps=not (self._step.attempts or self.restarts))

    def next(self, feed: Feed) -> Any:
        """Return the feed's next batch, or that of the aborted step again. Raises `StopIteration`."""
        if feed in self.passes.detours:
            return self._feeds.next(feed)
        if not (self.used and self._active()):
            return self.passes.next(feed, in_attempt=self._inside)
        batch = self._next_without_keeping(feed) if self.goes_back else self._next_to_keep(feed)
        if self._inside and not self._fed_now:
            self._fed_now = True
            self._step.fed_attempts += 1
        return batch

    def _next_without_keeping(self, feed: Feed) -> Any:
        batch = self.passes.next(feed, in_attempt=self._inside)
        with self._own_time:
            self._begin(None)
            in_attempt = self._inside and self._step.has_begun
            self._step.batches.add_without_keeping(in_attempt=in_attempt)
        return batch

    def _next_to_keep(self, feed: Feed) -> Any:
        with self._own_time:
            self._on_first_batch()
            again = self._step.batches.pop_repeat(feed.loader)
            before = self._first_steps.variables_before_fetch() if self._step.attempts else None
        batch = again.value if again else self.passes.next(feed, in_attempt=self._inside)
        with self._own_time:
            self._begin(again.rng if again else None)
            variables = (
                self._first_steps.variables_after_fetch(again, before) if self._step.attempts else None
            )
            in_attempt = self._inside and self._step.has_begun
            self._step.batches.add(feed.loader, batch, variables, in_attempt=in_attempt)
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
        if self._failures.got_placeholder or (self.goes_back and self._failures.failure):
            raise StepAborted(f"a collective failed after the update had begun: {self._failures.failure}")
        after_vote()
        if self.enabled and not self.goes_back:
            with self._own_time:
                if why := self._send_final_state():
                    self._failures.fail(why)

    def ended(self) -> None:
        """Close the window of a step that has been counted; the next batch begins a new one."""
        if self._step.has_begun and self._window is not None:
            with self._own_time:
                self._keep_boundary(self._window)
            self._runtime.state.shares.settle(self._runtime.state.shares.now)
            self._loop_check.step_ended(self._step)
        if self._failures is not None:
            self._failures.armed = False
        self._close()

    def _keep_boundary(self, window: Window) -> None:
        if self.goes_back:
            return
        self.probe.step_ended(self._runtime.epoch, self._runtime.step - 1)
        if (read := self.buddy_exchange.ended) is None:
            window.ended()
        else:
            window.ended(read.trees, read.variables, may_compute_marks=self._may_compute_marks())

    def _may_compute_marks(self) -> bool:
        return self._snapshots.sends_once and not (self._first_steps.steps_left or self.known_blocker)

    def between_steps(self) -> None:
        """Start recording what the script does from this boundary until its next batch."""
        self.passes.at_boundary()
        if self.used and self._active():
            assert self._between is not None
            self._follow_agreement()
            self._calls_between.at_boundary()
            self._between.begin()
            self._rerun_guard.at_boundary(can_repeat=not self.goes_back)

    def _follow_agreement(self) -> None:
        """Begin or stop voting if the ranks have agreed to. All ranks switch at the same boundary."""
        assert self._failures is not None
        if self.goes_back == self._snapshots.goes_back:
            return
        self.goes_back = self._snapshots.goes_back
        self._failures.ranks_vote = self._feeds.sampling = not self.goes_back
        self.buddy_exchange.forget()
        trace.info("steps %s from now on", "have no vote" if self.goes_back else "can be undone")
        self._hooks.set_backward_exits(self._failures, goes_back=self.goes_back)

    def stop(self) -> None:
        """Stop recording at the end of training: later collectives fail as they would without gridagent."""
        if self._between is not None:
            self._between.end()
            self.buddy_exchange.collect()
            OUTPUTS.release()

    def let_go(self) -> None:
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
                why = self._confirm_gradients() if self.goes_back else self._enter_vote()
            if why:  # by now nothing holds the works that failed
                self._failures.fail(why)
        if self._failures.failure:
            trace.info("the vote failed (entered=%s): %s", self.entered, self._failures.failure)
            self._block_until_recovery()
            if not self._step.must_apply:
                self._step.stage = Stage.REJECTED
                raise StepAborted("this step was aborted and will be repeated")
        trace.debug(
            "%s: applying the step",
            "another rank saw the vote pass" if self._step.must_apply else "the vote passed",
        )
        if not self.goes_back:
            self.buddy_exchange.applied(self._runtime.step)
            if self._first_steps.steps_left and not self._step.must_apply:
                self._first_steps.check(self._why_loop_cannot_resume, self.repeat_blocker)
        self._step.stage = Stage.UPDATING

    def _enter_vote(self) -> str:
        """Enter the vote and wait for its result. Return what has failed, or ""."""
        trace.debug("entering the vote")
        self.is_voting = True
        why = self._try_vote()
        self.is_voting = False
        return why

    def _confirm_gradients(self) -> str:
        """Check, in place of a vote, that the collectives behind the gradients have succeeded.

        Otherwise the script might save an update made from garbage. Returns what has failed, or "".
        """
        assert self._failures is not None
        self._failures.grace_s = _NO_VOTE_GRACE_S
        try:
            self._own_time.leave_out(self._failures.confirm_device)
        except CollectiveError as error:
            return f"the gradients of step {self._runtime.step}: {error}"
        return ""

    # ---------------------------------------------------------------------------- internals

    def _active(self) -> bool:
        """Return whether this process runs its steps as attempts, and set them up on first use."""
        runtime = self._runtime
        if self._window is not None or self.disabled_reason or not runtime.is_owner:
            return self._window is not None and runtime.is_owner
        self.disabled_reason = ineligible_reason(runtime)
        if (
            runtime.epoch == runtime.first_epoch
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
        self._hooks.set_backward_exits(self._failures, goes_back=self.goes_back)
        runtime.send_hello()

    def _before_optimizer(self, optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        closure = kwargs.get("closure") or any(args[1:])
        if closure and self.restarts:
            return  # the adapter's closure votes
        if closure and self._step.has_begun:
            raise SessionError(
                f"{type(optimizer).__name__}.step() with a closure within session.attempt(): the gradients"
                " must be complete before the optimizer's step"
            )
        self.vote()

    def _on_first_batch(self) -> None:
        """Handle the script's request for a step's first batch, or the start of a step without one."""
        if self._step.attempts or self.goes_back:
            return
        if self._step.is_repeat_due:
            self._rerun_guard.check_random_numbers()
            self._step.is_repeat_due = False
            self._rerun_guard.undo(self.window)
        else:
            self._rerun_guard.at_first_batch()

    def _begin(self, rng: Rng | None) -> None:
        """Open the window at the step's first batch, and restore `rng` if the batch is a repeated one."""
        assert self._window is not None
        assert self._between is not None
        if self._step.attempts == 0:
            self._end_evaluation()
            self._between.end()
            self.buddy_exchange.begun()
            OUTPUTS.release()
        if rng:
            rng.put_back()
        if self._step.attempts == 0 and not self.goes_back:
            self._window.begin(may_compute_marks=self._may_compute_marks())

    def _unrepeatable(self) -> str:
        """Return why the window's batches cannot be repeated; "" if no reason is known."""
        return self._step.batches.reuse_blocker() or self._why_loop_cannot_resume()

    def _why_loop_cannot_resume(self) -> str:
        """Return why the script's loop would not get the right batches after an aborted step."""
        if self.restarts:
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
        if (ended := self.buddy_exchange.ended) and self._loop_check.has_ended_step and not self.restarts:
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

    def _send_final_state(self) -> str:
        """Pass the state at the step's end on to the buddy. Return what has failed, or ""."""
        try:
            if self._snapshots.sends_once:
                self.buddy_exchange.send_in_background(self._runtime.step)
            else:
                self.buddy_exchange.check_tail(loaders=self._step.may_have_fetched_since_vote())
                self.buddy_exchange.exchange_final(self._runtime.step)
        except CollectiveError as error:
            self.buddy_exchange.take_pending_sends()
            return f"the end of step {self._runtime.step}: {error}"
        return ""

    def _try_vote(self) -> str:
        """Exchange buddy states and vote. Return what failed, or "".

        The vote is a barrier: a rank that leaves it knows that all entered it with their peer's buddy state.
        """
        failures = self._runtime.registry.tolerate_failures()
        try:
            self.buddy_exchange.collect()
            sends_once = self._snapshots.sends_once
            if not sends_once:
                self._step.enter_vote()
                if self.enabled:
                    self.buddy_exchange.exchange(self._runtime.step)
            self._own_time.leave_out(failures.confirm_device)  # until then the gradients are only queued
            if sends_once:  # as late as possible, since from here on a death costs the steps since a snapshot
                self._step.enter_vote()
            failures.grace_s = _VOTE_GRACE_S
            works = [world_call("barrier"), *self.buddy_exchange.take_pending_sends()]
            failures.wait(lambda: [work.wait() for work in works])
            failures.grace_s = _TAIL_GRACE_S
        except CollectiveError as error:
            self.buddy_exchange.take_pending_sends()
            return f"the vote on step {self._runtime.step}: {error}"
        return ""

    # ------------------------------------------------------------------------------ blocking

    def _block_until_recovery(self, *, midway: bool = False) -> None:
        """Block in an aborted step and run the jobs that recovery posts, until the groups are rebuilt."""
        runtime = self._runtime
        failures = self._failures
        assert failures is not None
        stall = Stall(runtime, failures)
        if not self.enabled:
            stall.give_up("a job that shrank under an older gridagent cannot lose another rank")
        self.buddy_exchange.collect()
        stall.wait_for_old_groups()
        self._judge_aborted_step(stall.cause)
        stall.announce()  # jobs posted from now on wait for the cleanup below
        if self._step.has_begun and self._window is not None and not self.must_go_back:
            self._rerun_guard.step_aborted(self._window)
        if not self.blocked_between:  # else a forward pass may be under way, which goes on
            forget_step(runtime.state)
        failures.grace_s = _VOTE_GRACE_S  # `disarm`'s own backward pass must not exit early
        if midway or failures.left_early:
            for replica in filter(can_disarm, runtime.state.replicas):
                disarm(replica)
        stall.run_recovery_jobs(self._step)
        stall.end()

    def _judge_aborted_step(self, why_aborted: str) -> None:
        """Decide whether the step can be repeated, or the job must go back. Exits if neither is possible."""
        runtime = self._runtime
        can_go_back = self._snapshots.are_taken
        trouble = self.repeat_blocker() or self._why_state_is_missing()
        if trouble and can_go_back and self.blocked_between and not self.restarts:
            trouble = "the rank was in a collective outside of session.attempt()"
            can_go_back = False
        if trouble and can_go_back and self._step.has_begun and (why := self._why_loop_cannot_resume()):
            trouble = why
            can_go_back = False
        if trouble and not can_go_back:
            text = f"step {runtime.step} was aborted ({why_aborted}) and cannot be repeated: {trouble}"
            requeue(runtime, text)
        if self.goes_back:
            self.must_go_back = trouble
            self.unsent_writes = []
            return
        self.unsent_writes = runtime.state.variables.unsent_writes()
        doubtful = self.unsent_writes or self.writes_that_peer_may_lack()
        if doubtful and can_go_back and not trouble:
            trouble = f"`{plain_name(doubtful[0])}` {HIDDEN_WRITE}"
        if can_go_back and not trouble and (replaced := runtime.state.replaced_tensor()):
            trouble = f"{replaced} is not as a new process builds it"
        self.must_go_back = trouble

    def _why_state_is_missing(self) -> str:
        """Return why a buddy may lack its peer's state at the boundary where the job would go on, or ""."""
        if not self._snapshots.sends_once:
            return ""
        if self.entered or not self.buddy_exchange.has_peer_state(self._runtime.step):
            return _NOT_SENT
        return "" if self._step.has_begun else self.window.boundary_blocker()


def _should_propagate(error: BaseException | None) -> bool:
    """Return whether `error` comes from the script's exit or the user, not from a failed collective."""
    return error is not None and not isinstance(error, Exception | StepAborted)
