"""A repeatable training step: `with session.attempt():` encloses all the work on one batch.

If a peer dies, the step is aborted on all ranks, and each rank blocks until its process groups are rebuilt.
It then repeats the step or, if some rank has already applied the step, applies it too. A *vote* decides
between the two: each rank enters the vote once per step, when its gradients are complete and before anything
is applied.

A step may have several batches. Its *window* begins with the first batch after `end_step`, and a repeated
step starts from the state that was saved there.

Voting and saving cost time in every step. A job with snapshots can do without both (`goes_back`): a death
then takes all its ranks back to a snapshot. The same happens after a death in a step that cannot be undone.
"""

import contextlib
import functools
import logging
import queue
import time
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

import torch

from gridagent.common.notice import print_notice
from gridagent.local.environment import hold_s
from gridagent.train import trace
from gridagent.train.collectives.failures import CollectiveError, FailureHandler, StepAborted
from gridagent.train.costs import Stopwatch
from gridagent.train.data.batch import Batch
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
from gridagent.train.step.buddy import BuddyExchange, world_call
from gridagent.train.step.ddp import add_backward_exits, add_forward_exits, can_disarm, disarm
from gridagent.train.step.eligibility import all_eligible, ineligible_reason
from gridagent.train.step.fsdp import forget_step, make_eval_reset
from gridagent.train.step.probe import GradientProbe
from gridagent.train.step.undo import Window
from gridagent.train.variables.baseline import Snapshot
from gridagent.train.variables.variables import HIDDEN_WRITE, is_same, plain_name

_log = logging.getLogger("gridagent.train")
#: How many of a process's first steps are checked for anything that would prevent a repeat.
_CHECKED_STEPS = 3
#: How long a wait may last once a peer's connection has ended: during the vote, and after it. No peer can
#: finish a step before this rank votes. After the vote a peer may finish, and exit normally.
_VOTE_GRACE_S, _TAIL_GRACE_S = 5.0, 60.0
#: Ranks that do not vote leave together, so a connection that ends is a death at any time.
_NO_VOTE_GRACE_S = 0.05
_NOT_KEPT = "it keeps nothing to undo a step with, to stay within its budget"
_UPDATE_BEGUN = "a collective failed after its update had begun"
#: A rank that is blocked between two steps of the script's own loop cannot go back to a snapshot. So a job
#: keeps its votes if collectives follow more than this share of its last `_BETWEEN_STEPS` steps.
_BETWEEN_SHARE_MAX, _BETWEEN_STEPS = 0.2, 50
_CALLS_BETWEEN = (
    "the script calls collectives between most steps, from where a rank cannot go back: call them within"
    " session.attempt()"
)


class Snapshots(Protocol):
    """What an attempt needs to know of the rank's snapshots."""

    @property
    def are_taken(self) -> bool: ...

    @property
    def goes_back(self) -> bool: ...

    def before_update(self) -> None: ...


class Attempts:
    """Runs the steps of one session so that they can be aborted and repeated.

    It is also the context manager that `Session.attempt` returns. The first attempt checks whether steps can
    be repeated at all; if not, `disabled_reason` says why, and the steps run unprotected. Otherwise a step
    passes through these states:

    * Between steps: the script's collectives are recorded, so that they can be sent again.
    * Open (`_open`): the window's state is saved, and the script computes gradients.
    * In the vote (`entered`): the gradients are complete, and the rank waits for the other ranks.
    * Voted (`_voted`): the update may be applied. `ended` then closes the window.

    A failed collective aborts the step (`is_aborted`), and the training thread blocks until a recovery
    chooses how to go on: apply the step (`apply`), repeat it (`rewind`), or go back to a snapshot
    (`abandon`).

    The training thread drives these states, and runs the recovery's jobs while it is blocked. Other threads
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
        self._feeds = feeds
        self._loops = loops
        self._snapshots = snapshots
        self._own_time = own_time
        self.entered = False
        self.goes_back = False  #: the running step has no vote, and cannot be undone
        #: For each recent step, whether the script called collectives between the previous step and this one.
        self._calls_between: deque[bool] = deque(maxlen=_BETWEEN_STEPS)
        #: `registry.calls` at the boundary, until the next attempt.
        self._calls_at_boundary: int | None = None
        self._loop_blocker = ""  #: why the script's loop could not resume, as of the last checked step
        self.used = False  #: the script calls `attempt`
        self.disabled_reason = ""  #: why attempts are disabled although the script calls `attempt`
        self.buddy_exchange = BuddyExchange(runtime, lambda: feeds.fetched)
        self.passes = Passes(runtime.state, feeds, loops, functools.partial(requeue, runtime))
        self.probe = GradientProbe(runtime.registry, runtime.send_hello)
        self._runtime = runtime
        self._window: Window | None = None
        self._failures: FailureHandler | None = None
        self._hooks = contextlib.ExitStack()
        self._backward_exits = self._hooks.enter_context(contextlib.ExitStack())
        self._inside = False
        self._open = False  #: the step's window is open, and the script has begun an attempt in it
        self._voted = False
        self._apply = False
        self._aborted = False  #: the vote blocked and then raised
        self._rewound = self._abandoned = False
        self._micros = 0
        self._micros_before = 0  #: the number of attempts in the previous step
        self._fed = 0  #: attempts of this window that got their batch from `batches`
        self._fed_now = False
        self._ended = False  #: a step has ended in this process since its state was last replaced
        self._batches = StepBatches(runtime.state)
        self._between: CollectiveLog | None = None
        self._kept_at_vote = 0
        self._repeats = False  #: the step was aborted, and has not begun again yet
        #: The random states when the last step ended, and when the script first asked for a batch.
        self._rngs: list[Rng] = []
        self.blocked_between = False  #: the training thread is blocked in a collective between two steps
        self.restarts = False  #: an adapter restarts an aborted step, wherever it was aborted
        self.ends_step: Callable[[], None] | None = None  #: called when the next attempt exits
        self._contents = ""  #: checksum, taken at the abort, of the state that is not restored
        self._checks_left = _CHECKED_STEPS
        self._fetch_changes_variables = False
        self.known_blocker = ""  #: why one of the checked steps could not have been repeated
        #: Set while the rank is blocked: why it can only go back to a snapshot, and which variables a replica
        #: would get wrong.
        self.must_go_back = ""
        self.unsent_writes: list[str] = []
        self.is_voting = False  #: the training thread waits for the other ranks to end the step
        self.before_step: Callable[[], None] | None = (
            None  #: in a spare: does what a rank does as a step begins
        )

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

    def abandon(self) -> None:
        """Prepare a rollback to an earlier step: drop the aborted step, if any, and the buddy states."""
        if self.goes_back:
            if self._open:
                self.window.drop_gradients()
        elif self.must_go_back and self._open:
            self.window.restore()
        else:
            self.rewind()
        self._abandoned = self.is_aborted
        self._ended = False
        self.buddy_exchange.store = None

    def why_votes_are_needed(self) -> str:
        """Return why this rank could not go back to a snapshot after most deaths; "" if it could."""
        between = self._calls_between
        if not self.restarts and sum(between) > _BETWEEN_SHARE_MAX * len(between):
            return _CALLS_BETWEEN
        return self._loop_blocker

    def why_it_goes_back(self) -> str:
        """Return why a peer's death is known to take this rank back to a snapshot, or ""."""
        if self.goes_back:
            return _NOT_KEPT
        return self.known_blocker if self._snapshots.are_taken and not self._loop_blocker else ""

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
        if not self.is_aborted or not self.entered or self._rewound:
            raise SessionError("this rank is not blocked in a vote whose step could still be applied")
        self._apply = True
        self._runtime.unblock()

    def repeat_blocker(self) -> str:
        """Return why this process cannot repeat the running step; "" if no reason is known."""
        if self.goes_back:
            return _NOT_KEPT
        if not self._open or self._window is None:
            return ""
        if self._voted:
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
        self._checks_left = _CHECKED_STEPS
        self.known_blocker = ""

    def rewind(self) -> None:
        """Restore the state at the start of the window. The step can then only be repeated.

        Raises `StateError` if something changed that cannot be restored.
        """
        if not self._open or self._window is None:
            return
        if why := self._unrepeatable():
            raise StateError(why)
        self._window.rewind()
        self._rewound = True

    # ------------------------------------------------------------------------ calls of the script

    def __enter__(self) -> "Attempts":
        if self._inside:
            raise SessionError("session.attempt() inside session.attempt(): use one per batch")
        self.used = self._inside = True
        self._runtime.micro = self._micros
        self.passes.trail.attempted()
        if self._active():
            assert self._failures is not None
            self._fed_now = self._batches.use()
            if not self._fed_now:
                with self._own_time:
                    self._on_first_batch()
                    self._begin(None)
            if self._calls_at_boundary is not None:
                self._calls_between.append(self._runtime.registry.calls != self._calls_at_boundary)
                self._calls_at_boundary = None
            self._failures.armed = True
            self._failures.grace_s = 0.0
            self._open = True
            self._fed += self._fed_now
            if not self.goes_back:
                self.probe.begin_batch()
        elif self.before_step and not self._micros:
            self.before_step()
        self._micros += 1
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
        return self.passes.open(loader, between_steps=not (self._micros or self.restarts))

    def next(self, feed: Feed) -> Any:
        """Return the feed's next batch, or that of the aborted step again. Raises `StopIteration`."""
        if feed in self.passes.detours:
            return self._feeds.next(feed)
        if not (self.used and self._active()):
            return self.passes.next(feed, in_attempt=self._inside)
        batch = self._next_without_keeping(feed) if self.goes_back else self._next_to_keep(feed)
        if self._inside and not self._fed_now:
            self._fed_now = True
            self._fed += 1
        return batch

    def _next_without_keeping(self, feed: Feed) -> Any:
        batch = self.passes.next(feed, in_attempt=self._inside)
        with self._own_time:
            self._begin(None)
            self._batches.add_without_keeping(in_attempt=self._inside and self._open)
        return batch

    def _next_to_keep(self, feed: Feed) -> Any:
        with self._own_time:
            self._on_first_batch()
            again = self._batches.pop_repeat(feed.loader)
            before = self._runtime.state.variables.capture() if self._micros and self._checks_left else None
        batch = again.value if again else self.passes.next(feed, in_attempt=self._inside)
        with self._own_time:
            self._begin(again.rng if again else None)
            variables = self._variables_after_fetch(again, before) if self._micros else None
            self._batches.add(feed.loader, batch, variables, in_attempt=self._inside and self._open)
        return batch

    def _variables_after_fetch(self, again: Batch | None, before: Snapshot | None) -> Snapshot | None:
        """Return the script's variables as they are after a batch was fetched, if fetching may change them.

        A repeated batch is not fetched again, so first restore what its data set and collator changed.
        """
        variables = self._runtime.state.variables
        if again and again.variables:
            variables.restore(again.variables)
        if not (before or self._fetch_changes_variables):
            return None
        after = variables.capture()
        self._fetch_changes_variables |= before is not None and not is_same(before, after)
        return after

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
        if not self._open:
            raise SessionError("session.end_step() twice in one session.attempt()")
        self.vote()
        if self._failures.got_placeholder or (self.goes_back and self._failures.failure):
            raise StepAborted(f"a collective failed after the update had begun: {self._failures.failure}")
        after_vote()
        if self.enabled and not self.goes_back:
            with self._own_time:
                has_fetched = len(self._batches.kept) != self._kept_at_vote
                self.buddy_exchange.check_tail(loaders=has_fetched or not self._fed)
                if why := self._try_exchange(self.buddy_exchange.exchange_final):
                    self._failures.fail(why)

    def ended(self) -> None:
        """Close the window of a step that has been counted; the next batch begins a new one."""
        if self._open and self._window is not None:
            with self._own_time:
                self._keep_boundary(self._window)
            self._runtime.state.shares.settle(self._runtime.state.shares.now)
            self._ended = True
            self._micros_before = self._micros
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
            window.ended(read.trees, read.variables)

    def between_steps(self) -> None:
        """Start recording what the script does from this boundary until its next batch."""
        self.passes.at_boundary()
        if self.used and self._active():
            assert self._between is not None
            self._follow_agreement()
            self._calls_at_boundary = self._runtime.registry.calls
            self._between.begin()
            self._rngs = [] if self.goes_back else [Rng.read(self._runtime.state.generators)]

    def _follow_agreement(self) -> None:
        """Begin or stop voting if the ranks have agreed to. All ranks switch at the same boundary."""
        assert self._failures is not None
        if self.goes_back == self._snapshots.goes_back:
            return
        self.goes_back = self._snapshots.goes_back
        self._failures.ranks_vote = self._feeds.sampling = not self.goes_back
        self.buddy_exchange.store = None
        trace.info("steps %s from now on", "have no vote" if self.goes_back else "can be undone")
        self._set_backward_exits(self._failures)

    def _set_backward_exits(self, failures: FailureHandler) -> None:
        """Install the hooks that leave an aborted backward pass early, unless the job goes back anyway.

        Leaving early saves only a part of one step, which is too little for a job that returns to a snapshot.
        """
        self._backward_exits.close()
        if not self.goes_back:
            for hook in add_backward_exits(self._runtime.state, failures, self.probe.take):
                self._backward_exits.enter_context(hook)

    def stop(self) -> None:
        """Stop recording at the end of training: later collectives fail as they would without gridagent."""
        if self._between is not None:
            self._between.end()
            OUTPUTS.release()

    def let_go(self) -> None:
        """Remove all hooks from the script's objects, which its next run may train again.

        Call `stop` first.
        """
        self._hooks.close()
        if self._failures is not None:
            self._failures.between = None

    def _close(self) -> None:
        self._open = self._voted = self._apply = self._aborted = self._rewound = self.entered = False
        self._abandoned = self._repeats = False
        self._micros = self._fed = 0
        self._runtime.state.shares.advanced.clear()
        self._batches = StepBatches(self._runtime.state)

    def vote(self) -> None:
        """Vote before anything is applied. Raises `StepAborted` unless the step is to be applied."""
        if not self._open or self._voted:
            return
        if self._aborted:
            raise StepAborted("this step was aborted and will be repeated")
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
            if not self._apply:
                self._aborted = True
                raise StepAborted("this step was aborted and will be repeated")
        trace.debug(
            "%s: applying the step", "another rank saw the vote pass" if self._apply else "the vote passed"
        )
        if not self.goes_back:
            self.buddy_exchange.applied(self._runtime.step)
            self._warn_if_unrepeatable()
        self._voted = True

    def _enter_vote(self) -> str:
        """Enter the vote and wait for its result. Return what has failed, or ""."""
        self.entered = True
        self._kept_at_vote = len(self._batches.kept)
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

    def _warn_if_unrepeatable(self) -> None:
        """Warn during the first steps if they could not be repeated, rather than only when a peer dies."""
        if self._checks_left and not self._apply:
            self._checks_left -= 1
            self._loop_blocker = self._why_loop_cannot_resume()
            if why := self.repeat_blocker():
                self._checks_left = 0
                self.known_blocker = why
                _log.warning(
                    "if a peer dies in a step like this one, the job exits, unless it has snapshots: %s", why
                )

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
            if runtime.has_agent:
                _log.warning(
                    "steps cannot be repeated, so the job is lost if a peer dies: %s", self.disabled_reason
                )
            return False
        self._failures = self._runtime.registry.tolerate_failures()
        give_up = functools.partial(requeue, runtime)
        self._failures.between = self._between = CollectiveLog(self._failures, self._block, give_up)
        self._window = Window(runtime.state)
        self._end_evaluation = make_eval_reset(runtime.state)
        self._feeds.sampling = True
        hooks = [o.register_step_pre_hook(self._before_optimizer) for o in runtime.state.optimizers.values()]
        for engine in runtime.state.engines:
            engine.before_update = self.vote
        for hook in (*hooks, *add_forward_exits(runtime.state, self._failures)):
            self._hooks.enter_context(hook)
        self._set_backward_exits(self._failures)
        for tree in runtime.state.trees.values():
            if isinstance(tree, torch.amp.GradScaler):
                # On an infinite gradient the scaler skips the optimizer's step, and with it the vote.
                vars(tree)["update"] = self._after_vote(tree.update)
                self._hooks.callback(vars(tree).pop, "update", None)
        runtime.send_hello()
        return True

    def _before_optimizer(self, optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        closure = kwargs.get("closure") or any(args[1:])
        if closure and self.restarts:
            return  # the adapter's closure votes
        if closure and self._open:
            raise SessionError(
                f"{type(optimizer).__name__}.step() with a closure within session.attempt(): the gradients"
                " must be complete before the optimizer's step"
            )
        self.vote()

    def _after_vote(self, function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            self.vote()
            return function(*args, **kwargs)

        return call

    def _on_first_batch(self) -> None:
        """Handle the script's request for a step's first batch, or the start of a step without one."""
        if self._micros or self.goes_back:
            return
        rng = Rng.read(self._runtime.state.generators)
        if not self._repeats:
            self._rngs = [*self._rngs, rng][:2]
            return
        # The step may use random numbers that the script has drawn since the abort.
        if not any(map(rng.same, [*self._rngs, *self.passes.release()])):
            requeue(
                self._runtime, "the script draws different random numbers each time before it fetches a batch"
            )
        self._repeats = False
        self._undo_between()

    def _begin(self, rng: Rng | None) -> None:
        """Open the window at the step's first batch, and restore `rng` if the batch is a repeated one."""
        assert self._window is not None
        assert self._between is not None
        if self._micros == 0:
            self._end_evaluation()
            self._between.end()
            self.buddy_exchange.begun()
            OUTPUTS.release()
        if rng:
            rng.put_back()
        if self._micros == 0 and not self.goes_back:
            self._window.begin()

    def _undo_between(self) -> None:
        """Undo what the script ran twice between the aborted attempt and its batch, e.g. a scheduler step."""
        assert self._window is not None
        try:
            self._window.rewind()
        except StateError as error:
            requeue(
                self._runtime, f"step {self._runtime.step} cannot be repeated: between two attempts, {error}"
            )
        if self._contents != self._window.contents():
            requeue(
                self._runtime,
                "the script changes parameters or the optimizers' state between two attempts, which cannot be"
                " undone: do that within session.attempt()",
            )
        self._contents = ""

    def _unrepeatable(self) -> str:
        """Return why the window's batches cannot be repeated; "" if no reason is known."""
        return self._batches.reuse_blocker() or self._why_loop_cannot_resume()

    def _why_loop_cannot_resume(self) -> str:
        """Return why the script's loop would not get the right batches after an aborted step."""
        if self.restarts:
            return self._batches.untracked_loaders()
        counted = self._loops.counts_steps
        if counted and max(self._micros, self._micros_before) > 1:
            return "within session.steps(), one session.attempt() must enclose all micro-batches of a step"
        # A loop without batches restarts a step only if that step is a single attempt.
        # A registered loader that the script reads by itself would give the repeated step another batch.
        repeated_anyway = self._micros == 1 and (counted or not self._feeds.used) and self._feeds.all_read()
        if self._fed < self._micros and self._ended and not repeated_anyway:
            return "its batch did not come through session.batches()"
        return self._batches.untracked_loaders()

    def _leave(self, failures: FailureHandler, error: BaseException | None) -> bool:
        """Handle the end of an attempt. Return True if the step was aborted and `error` is to be swallowed.

        An aborted step blocks here, unless it already did so in the vote. Afterwards the rank is prepared to
        repeat the step, or to continue from a snapshot.
        """
        if not (failures.failure or self._aborted) or _should_propagate(error):
            return False
        if self._voted and not self._snapshots.are_taken:
            requeue(
                self._runtime,
                f"a collective failed after step {self._runtime.step} was applied ({failures.failure}),"
                " which cannot be repeated",
            )
        if error is not None and not isinstance(error, StepAborted):
            _log.warning("treating this error as a consequence of the failed collective: %r", error)
        if not self._aborted:
            self.entered &= not self._voted  # a step that was applied must not be applied again
            self._block_until_recovery(midway=error is not None)
        if self._abandoned:
            self._start_over()
            return True
        try:
            self.rewind()
        except StateError as cause:
            requeue(self._runtime, f"step {self._runtime.step} cannot be repeated: {cause}")
        trace.info("repeating the aborted step")
        self.probe.step_aborted()
        batches = self._batches.for_repeat()
        self._close()
        self._batches = batches
        self._repeats = True
        # The script now runs what follows a step, as the new process does.
        assert self._between is not None
        self._between.repeat()
        if (ended := self.buddy_exchange.ended) and self._ended and not self.restarts:
            self.window.rewind_further(ended.buffers)
        self._loops.resume(self._runtime.step, restored=False)
        self.passes.trail.rewind()
        self.passes.keep()
        self._rngs = self._rngs or [Rng.read(self._runtime.state.generators)]
        self._rngs[0].put_back()
        return True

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
        if self._abandoned:
            self._start_over()
            raise StepAborted("the job was rolled back to an earlier step")

    def _try_exchange(self, exchange: Callable[[int], None]) -> str:
        try:
            exchange(self._runtime.step)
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
            if self.enabled:
                self.buddy_exchange.exchange(self._runtime.step)
            self._own_time.leave_out(failures.confirm_device)  # until then the gradients are only queued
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
        until_s = time.monotonic() + hold_s(self._runtime.startup.took_s)
        why = failures.failure
        if not self.enabled:
            requeue(runtime, f"a job that shrank under an older gridagent cannot lose another rank ({why})")
        if failures.buckets_got_placeholder:
            requeue(runtime, f"DDP's exchange of its bucket layout failed ({why}), which cannot be repeated")
        if not failures.wait_until_dropped(hold_s()):
            requeue(runtime, f"collectives of the old groups did not finish within {hold_s():g} s ({why})")
        self._judge_aborted_step(why)
        left_s = max(0.0, until_s - time.monotonic())
        runtime.waits_until_unix_s = time.time() + left_s
        remedy = f"until recovery (`gridctl fix {runtime.job}`), for at most {left_s:.0f} s"
        print_notice(f"step {runtime.step} was aborted; rank {runtime.rank} is blocked {remedy}: {why}")
        runtime.aborted = True
        runtime.set_blocked(True)  # jobs posted from now on wait for the cleanup below
        if self._open and self._window is not None and not self.must_go_back:
            self._contents = self._window.contents()
        if not self.blocked_between:  # else a forward pass may be under way, which goes on
            forget_step(runtime.state)
        failures.grace_s = _VOTE_GRACE_S  # `disarm`'s own backward pass must not exit early
        for replica in filter(can_disarm, runtime.state.replicas if midway or failures.left_early else []):
            disarm(replica)
        self._run_recovery_jobs(failures, until_s)
        runtime.aborted = False
        runtime.set_blocked(False)

    def _judge_aborted_step(self, why_aborted: str) -> None:
        """Decide whether the step can be repeated, or the job must go back. Exits if neither is possible."""
        runtime = self._runtime
        can_go_back = self._snapshots.are_taken
        trouble = self.repeat_blocker()
        if trouble and can_go_back and self.blocked_between and not self.restarts:
            trouble = "the rank was in a collective outside of session.attempt()"
            can_go_back = False
        if trouble and can_go_back and self._open and (why := self._why_loop_cannot_resume()):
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

    def _run_recovery_jobs(self, failures: FailureHandler, until_s: float) -> None:
        runtime = self._runtime
        why = failures.failure
        while True:
            try:
                job = runtime.jobs.get(timeout=max(0.0, until_s - time.monotonic()))
            except queue.Empty:
                if runtime.frozen:  # its rank was handed over, and the release is late
                    until_s = time.monotonic() + hold_s()
                    continue
                if runtime.in_cutover or not runtime.jobs.empty():  # a cutover has its own deadlines
                    until_s = time.monotonic() + 1.0
                    continue
                waited_s = hold_s(self._runtime.startup.took_s)
                requeue(runtime, f"the process groups were not rebuilt within {waited_s:g} s ({why})")
            if job is not None:
                job()
            elif self._apply or not failures.failure:
                break
            else:  # The wake-up was for a handover that was under way. No rank can resume without groups.
                runtime.set_blocked(True)


def _should_propagate(error: BaseException | None) -> bool:
    """Return whether `error` comes from the script's exit or the user, not from a failed collective."""
    return error is not None and not isinstance(error, Exception | StepAborted)
