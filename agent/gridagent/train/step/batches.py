"""The batches of the running step, kept so that they can be given out again if the step is aborted."""

from collections import deque
from typing import Any

from gridagent.train.data.batch import Batch, places
from gridagent.train.state.inventory import RankState
from gridagent.train.state.rng import Rng
from gridagent.train.step.buddy import Packed, read_loaders


class StepBatches:
    """Of one step. `again` holds those of the aborted step before, by loader."""

    def __init__(self, state: RankState) -> None:
        self.kept: list[Batch] = []
        self._state = state
        self._waiting: dict[int, Batch] = {}  #: by loader: fetched, and no attempt has begun with it yet
        self._again: dict[int, deque[Batch]] = {}
        self._positions: dict[str, Packed] = {}  #: where the other loaders were as the step began

    def add(self, loader: Any, batch: Any, *, in_attempt: bool) -> None:
        """Keep a batch that is about to be given out. Outside an attempt the script may still skip it."""
        if not (self.kept or self._waiting):
            self._positions = self._others(loader)
        self._waiting[id(loader)] = Batch.of(id(loader), batch, Rng.read(self._state.generators))
        if in_attempt:
            self.use()

    def use(self) -> bool:
        """Count the batches that were fetched last as the step's. Returns whether there were any."""
        waiting, self._waiting = self._waiting, {}
        self.kept += waiting.values()
        return bool(waiting)

    def again(self, loader: Any) -> Batch | None:
        """Take the next batch of `loader` that has to be given out again."""
        waiting = self._again.get(id(loader))
        return waiting.popleft() if waiting else None

    def for_repeat(self) -> "StepBatches":
        """Return the batches of the same step's next try."""
        repeat = StepBatches(self._state)
        for batch in (*self.kept, *(batch for waiting in self._again.values() for batch in waiting)):
            repeat._again.setdefault(batch.loader, deque()).append(batch)
        return repeat

    def trouble(self) -> str:
        """Return why they cannot be given out again; "" if they can, as far as is known."""
        changed = (why for batch in self.kept if (why := batch.trouble()))
        return next(changed, "") or self._shared() or self._strayed()

    def _shared(self) -> str:
        seen: set[int] = set()
        for batch in self.kept:
            if seen & (own := places(batch.marks)):
                return "the loader gives each batch in the memory of the one before"
            seen |= own
        return ""

    def _others(self, fed: Any) -> dict[str, Packed]:
        """Read where the other loaders are, without drawing random numbers."""
        state = self._state
        others = {name: loader for name, loader in state.loaders.items() if loader is not fed}
        if not others or len(others) == len(state.loaders):  # `fed` is made of registered ones
            return {}
        rng = Rng.read(state.generators)
        try:
            return read_loaders(others)
        except Exception:  # of the loader's own code; whoever needs its state will say so
            return {}
        finally:
            rng.put_back()

    def _strayed(self) -> str:
        """Has a registered loader moved whose batches were not kept?"""
        if not self._positions:
            return ""
        loaders, fed = self._state.loaders, {batch.loader for batch in self.kept}
        now = self._others(next(loader for name, loader in loaders.items() if name not in self._positions))
        strayed = [
            name for name in now if id(loaders[name]) not in fed and now[name] != self._positions[name]
        ]
        return f"batches of {', '.join(strayed)} do not come through session.batches()" if strayed else ""
