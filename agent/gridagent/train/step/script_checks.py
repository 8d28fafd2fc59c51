"""Checks of whether the script's own code lets a rank go on after an aborted step."""

from collections import deque
from typing import Any

from gridagent.train.collectives.group import GroupRegistry
from gridagent.train.data.feeds import Feeds
from gridagent.train.data.loops import Loops
from gridagent.train.rank.inventory import RankState
from gridagent.train.rank.saved_objects import Packed, read_loaders
from gridagent.train.state.rng import Rng

#: Collectives between two steps are usual if they follow more than this share of so many recent steps.
_BETWEEN_SHARE_MAX, _BETWEEN_STEPS = 0.2, 50


class LoopCheck:
    """Tells whether the script's own loop would get the right batches after an aborted step."""

    def __init__(self, feeds: Feeds, loops: Loops) -> None:
        self._feeds = feeds
        self._loops = loops
        self._has_ended_step = False  #: a step has ended in this process since its state was last replaced
        self._attempts_before = 0  #: the number of attempts in the previous step

    def step_ended(self, attempts: int) -> None:
        """Note a step that was applied."""
        self._has_ended_step = True
        self._attempts_before = attempts

    def state_replaced(self) -> None:
        """Note that the rank goes back."""
        self._has_ended_step = False

    def resume_blocker(self, attempts: int, fed_attempts: int) -> str:
        """Return why the loop could not resume if the step were aborted; "" if no reason is known.

        Args:
            attempts: Those of the running step.
            fed_attempts: Those of them that got their batch from `session.batches`.
        """
        counted = self._loops.counts_steps
        if counted and max(attempts, self._attempts_before) > 1:
            return "within session.steps(), one session.attempt() must enclose all micro-batches of a step"
        # A loop without batches restarts a step only if that step is a single attempt.
        # A registered loader that the script reads by itself would give the repeated step another batch.
        repeated_anyway = attempts == 1 and (counted or not self._feeds.used) and self._feeds.all_read()
        if fed_attempts < attempts and self._has_ended_step and not repeated_anyway:
            return "its batch did not come through session.batches()"
        return ""


class StrayLoaders:
    """Finds the registered loaders that a step reads through the script's own iterator.

    A rollback restores such a loader, but cannot reopen that iterator.
    """

    def __init__(self, state: RankState) -> None:
        self._state = state
        self._fed: set[int] = set()  #: the ids of the loaders that are read through the session
        self._positions: dict[str, Packed] = {}  #: of the others, as the step began

    def fetched(self, loader: Any) -> None:
        """Note a loader that is read through the session."""
        self._fed.add(id(loader))

    def step_begun(self) -> None:
        """Note where the other loaders are."""
        self._positions = self._read_others()

    def take_blocker(self) -> str:
        """Return which of them have advanced since; "" if none has."""
        before = self._positions
        self._positions = {}
        now = self._read_others() if before else {}
        strayed = [name for name, position in now.items() if position != before.get(name, position)]
        return f"batches of {', '.join(strayed)} do not come through session.batches()" if strayed else ""

    def _read_others(self) -> dict[str, Packed]:
        state = self._state
        others = {name: loader for name, loader in state.loaders.items() if id(loader) not in self._fed}
        if not others or len(others) == len(state.loaders):  # what is read is composed of registered loaders
            return {}
        rng = Rng.read(state.generators)
        try:
            return read_loaders(others)
        except Exception:  # from the loader's own code; reported where its state is needed
            return {}
        finally:
            rng.put_back()


class CallsBetweenSteps:
    """Counts how often the script calls collectives between two steps."""

    def __init__(self, registry: GroupRegistry) -> None:
        self._registry = registry
        #: For each recent step, whether the script called collectives between the previous step and this one.
        self._recent: deque[bool] = deque(maxlen=_BETWEEN_STEPS)
        #: `registry.calls` at the boundary, until the next attempt.
        self._calls_at_boundary: int | None = None

    @property
    def are_usual(self) -> bool:
        """Whether it does so after many steps, or nothing is known yet."""
        return not self._recent or sum(self._recent) > _BETWEEN_SHARE_MAX * len(self._recent)

    def at_boundary(self) -> None:
        """Begin to count."""
        self._calls_at_boundary = self._registry.calls

    def attempt_begun(self) -> None:
        """Stop counting, if this is the first attempt since the boundary."""
        if self._calls_at_boundary is not None:
            self._recent.append(self._registry.calls != self._calls_at_boundary)
            self._calls_at_boundary = None
