"""The batches of the running step, kept so that they can be repeated if the step is aborted."""

from collections import deque
from typing import Any

from gridagent.train.loaders.batch import Batch, tensor_addresses
from gridagent.train.rank.inventory import RankState
from gridagent.train.rank.saved_objects import Packed, read_loaders
from gridagent.train.state.rng import Rng
from gridagent.train.variables.baseline import Snapshot


class StepBatches:
    """Keeps the batches of one step, and hands them out again if the step is repeated."""

    def __init__(self, state: RankState) -> None:
        self.kept: list[Batch] = []
        self._state = state
        self._waiting: dict[int, Batch] = {}  #: by loader: fetched, but not yet used by an attempt
        self._has_fetched = False  #: a batch was fetched but neither kept nor used by an attempt yet
        self._to_repeat: dict[int, deque[Batch]] = {}
        self._positions: dict[str, Packed] = {}  #: where the other loaders were as the step began

    def add(self, loader: Any, batch: Any, variables: Snapshot | None, *, in_attempt: bool) -> None:
        """Keep a batch that the script is about to get. Outside an attempt the script may still skip it."""
        if not (self.kept or self._waiting):
            self._positions = self._other_positions(loader)
        self._waiting[id(loader)] = Batch.capture(
            id(loader), batch, Rng.read(self._state.generators), variables
        )
        if in_attempt:
            self.use()

    def add_without_keeping(self, *, in_attempt: bool) -> None:
        """Like `add`, in a step that cannot be repeated."""
        self._has_fetched = not in_attempt

    def use(self) -> bool:
        """Count the most recently fetched batches as the step's. Return whether there were any."""
        waiting = self._waiting
        self._waiting = {}
        self.kept += waiting.values()
        has_fetched = self._has_fetched
        self._has_fetched = False
        return bool(waiting) or has_fetched

    def pop_repeat(self, loader: Any) -> Batch | None:
        """Pop the next batch of `loader` that has to be repeated, if any."""
        waiting = self._to_repeat.get(id(loader))
        return waiting.popleft() if waiting else None

    def for_repeat(self) -> "StepBatches":
        """Return a new `StepBatches` for the repeat of this step, with all its batches queued."""
        repeat = StepBatches(self._state)
        for batch in (*self.kept, *(batch for waiting in self._to_repeat.values() for batch in waiting)):
            repeat._to_repeat.setdefault(batch.loader, deque()).append(batch)
        return repeat

    def reuse_blocker(self) -> str:
        """Return why the kept batches cannot be used again; "" if no reason is known."""
        changed = (why for batch in self.kept if (why := batch.reuse_problem()))
        return next(changed, "") or self._reused_memory()

    def _reused_memory(self) -> str:
        seen: set[int] = set()
        for batch in self.kept:
            if seen & (own := tensor_addresses(batch.marks)):
                return "the loader reuses the previous batch's memory for each batch"
            seen |= own
        return ""

    def _other_positions(self, fed: Any) -> dict[str, Packed]:
        """Read the positions of the loaders other than `fed`, leaving the random states unchanged."""
        state = self._state
        others = {name: loader for name, loader in state.loaders.items() if loader is not fed}
        if not others or len(others) == len(state.loaders):  # `fed` is composed of registered loaders
            return {}
        rng = Rng.read(state.generators)
        try:
            return read_loaders(others)
        except Exception:  # from the loader's own code; reported where its state is needed
            return {}
        finally:
            rng.put_back()

    def untracked_loaders(self) -> str:
        """Return which registered loaders advanced without their batches being kept; "" if none did."""
        if not self._positions:
            return ""
        loaders = self._state.loaders
        fed = {batch.loader for batch in self.kept}
        now = self._other_positions(
            next(loader for name, loader in loaders.items() if name not in self._positions)
        )
        strayed = [
            name for name in now if id(loaders[name]) not in fed and now[name] != self._positions[name]
        ]
        return f"batches of {', '.join(strayed)} do not come through session.batches()" if strayed else ""
