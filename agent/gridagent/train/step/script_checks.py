"""Checks of whether the script's own code lets a rank go on after an aborted step."""

import logging
from collections import deque
from collections.abc import Callable

from gridagent.train.collectives.group import GroupRegistry
from gridagent.train.data.feeds import Feeds
from gridagent.train.data.loops import Loops
from gridagent.train.data.passes import Passes
from gridagent.train.loaders.batch import Batch
from gridagent.train.rank.exit import requeue
from gridagent.train.rank.inventory import StateError
from gridagent.train.rank.runtime import Runtime
from gridagent.train.state.rng import Rng
from gridagent.train.step.progress import StepProgress
from gridagent.train.step.undo import Window
from gridagent.train.variables.baseline import Snapshot
from gridagent.train.variables.variables import is_same

_log = logging.getLogger("gridagent.train")
#: How many of a process's first steps are checked for anything that would prevent a repeat.
_CHECKED_STEPS = 3
#: A rank that is blocked between two steps of the script's own loop cannot go back to a snapshot. So a job
#: keeps its votes if collectives follow more than this share of its last `_BETWEEN_STEPS` steps.
_BETWEEN_SHARE_MAX = 0.2
_BETWEEN_STEPS = 50
_CALLS_BETWEEN = (
    "the script calls collectives between most steps, from where a rank cannot go back: call them within"
    " session.attempt()"
)


class FirstStepsCheck:
    """Learns from a process's first steps what would cost too much to find out in every step."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self.steps_left = _CHECKED_STEPS
        self.blocker = ""  #: why one of the checked steps could not have been repeated
        self.loop_blocker = ""  #: why the script's loop could not resume, as of the last checked step
        self._fetch_changes_variables = False

    def start_again(self) -> None:
        """Check the next steps as if they were the first."""
        self.steps_left = _CHECKED_STEPS
        self.blocker = ""

    def check(self, loop_blocker: Callable[[], str], repeat_blocker: Callable[[], str]) -> None:
        """Warn now if the running step could not be repeated, rather than only when a peer dies."""
        self.steps_left -= 1
        self.loop_blocker = loop_blocker()
        if why := repeat_blocker():
            self.steps_left = 0
            self.blocker = why
            _log.warning(
                "if a peer dies in a step like this one, the job exits, unless it has snapshots: %s", why
            )

    def variables_before_fetch(self) -> Snapshot | None:
        """Return the script's variables in a checked step, for `variables_after_fetch` to compare."""
        return self._runtime.state.variables.capture() if self.steps_left else None

    def variables_after_fetch(self, again: Batch | None, before: Snapshot | None) -> Snapshot | None:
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


class LoopCheck:
    """Tells whether the script's own loop would get the right batches after an aborted step."""

    def __init__(self, feeds: Feeds, loops: Loops) -> None:
        self._feeds = feeds
        self._loops = loops
        self.has_ended_step = False  #: a step has ended in this process since its state was last replaced
        self._attempts_before = 0  #: the number of attempts in the previous step

    def step_ended(self, step: StepProgress) -> None:
        """Note a step that was applied."""
        self.has_ended_step = True
        self._attempts_before = step.attempts

    def state_replaced(self) -> None:
        """Note that the rank goes back to a snapshot."""
        self.has_ended_step = False

    def resume_blocker(self, step: StepProgress) -> str:
        """Return why the loop could not resume if `step` were aborted; "" if no reason is known."""
        counted = self._loops.counts_steps
        if counted and max(step.attempts, self._attempts_before) > 1:
            return "within session.steps(), one session.attempt() must enclose all micro-batches of a step"
        # A loop without batches restarts a step only if that step is a single attempt.
        # A registered loader that the script reads by itself would give the repeated step another batch.
        repeated_anyway = step.attempts == 1 and (counted or not self._feeds.used) and self._feeds.all_read()
        if step.fed_attempts < step.attempts and self.has_ended_step and not repeated_anyway:
            return "its batch did not come through session.batches()"
        return step.batches.untracked_loaders()


class CallsBetweenSteps:
    """Counts how often the script calls collectives between two steps."""

    def __init__(self, registry: GroupRegistry) -> None:
        self._registry = registry
        #: For each recent step, whether the script called collectives between the previous step and this one.
        self._recent: deque[bool] = deque(maxlen=_BETWEEN_STEPS)
        #: `registry.calls` at the boundary, until the next attempt.
        self._calls_at_boundary: int | None = None

    def at_boundary(self) -> None:
        """Begin to count."""
        self._calls_at_boundary = self._registry.calls

    def attempt_begun(self) -> None:
        """Stop counting, if this is the first attempt since the boundary."""
        if self._calls_at_boundary is not None:
            self._recent.append(self._registry.calls != self._calls_at_boundary)
            self._calls_at_boundary = None

    def rollback_blocker(self) -> str:
        """Return why too many deaths would find the rank where it cannot go back to a snapshot, or ""."""
        return _CALLS_BETWEEN if sum(self._recent) > _BETWEEN_SHARE_MAX * len(self._recent) else ""


class RerunGuard:
    """Guards the script's code between two steps, which runs once more before an aborted step is repeated.

    That second run must leave no trace. The guard undoes what it can, and otherwise ends the process.
    """

    def __init__(self, runtime: Runtime, passes: Passes) -> None:
        self._runtime = runtime
        self._passes = passes
        #: The random states when the last step ended, and when the script first asked for a batch.
        self._rngs: list[Rng] = []
        self._contents = ""  #: checksum, taken at the abort, of the state that is not restored

    def at_boundary(self, *, can_repeat: bool) -> None:
        """Keep the random states with which the first run begins."""
        self._rngs = [Rng.read(self._runtime.state.generators)] if can_repeat else []

    def at_first_batch(self) -> None:
        """Keep the random states with which the first run ends."""
        self._rngs = [*self._rngs, Rng.read(self._runtime.state.generators)][:2]

    def step_aborted(self, window: Window) -> None:
        """Take a checksum of what the second run must not change."""
        self._contents = window.contents()

    def restore_random_states(self) -> None:
        """Let the second run draw the same random numbers as the first."""
        self._rngs = self._rngs or [Rng.read(self._runtime.state.generators)]
        self._rngs[0].put_back()

    def check_random_numbers(self) -> None:
        """Exit if the second run drew other random numbers than the first, because the step may use them."""
        rng = Rng.read(self._runtime.state.generators)
        if not any(map(rng.same, [*self._rngs, *self._passes.release()])):
            requeue(
                self._runtime, "the script draws different random numbers each time before it fetches a batch"
            )

    def undo(self, window: Window) -> None:
        """Undo what the script ran twice between the aborted attempt and its batch, e.g. a scheduler step."""
        try:
            window.rewind()
        except StateError as error:
            requeue(
                self._runtime, f"step {self._runtime.step} cannot be repeated: between two attempts, {error}"
            )
        if self._contents != window.contents():
            requeue(
                self._runtime,
                "the script changes parameters or the optimizers' state between two attempts, which cannot be"
                " undone: do that within session.attempt()",
            )
        self._contents = ""
