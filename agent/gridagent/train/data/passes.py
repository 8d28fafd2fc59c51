"""The script's passes over its loaders: one for each `for batch in session.batches(loader)`.

After an abort the script reruns what follows a step. If that left a pass with `break`, it leaves the new pass
too, in which the step was aborted. So that pass is kept open, and the script gets it again.
"""

from collections import Counter
from collections.abc import Callable
from typing import Any

from gridagent.train.data.feeds import Feed, Feeds
from gridagent.train.data.loops import Loops
from gridagent.train.data.trail import FetchLog
from gridagent.train.loaders.adapters import unwrapped
from gridagent.train.rank.inventory import RankState
from gridagent.train.rank.saved_objects import Packed, read_loaders
from gridagent.train.state.rng import Rng


class Passes:
    """Opens and closes the feeds of `session.batches`. `give_up` ends the process for a reason."""

    def __init__(self, state: RankState, feeds: Feeds, loops: Loops, give_up: Callable[[str], None]) -> None:
        self._state, self._feeds, self._loops, self._give_up = state, feeds, loops, give_up
        self.trail = FetchLog()
        self._readers: Counter[Feed] = Counter()
        self._unfinished: set[int] = set()  #: ids of the loaders whose last fetch gave a batch
        self._after_break: dict[Feed, Rng] = {}  #: opened since the boundary, and the random states before
        self._kept: dict[Feed, dict[str, Packed]] = {}  #: those of an aborted step, and their positions
        self.detours: set[Feed] = set()  #: read on the way back to them, as by an evaluation

    def open(self, loader: Any, *, between_steps: bool) -> Feed:
        """Begin a pass, or return to the kept one."""
        feed = next((f for f in self._kept if unwrapped(f.loader) is unwrapped(loader)), None)
        if feed is None:
            rng, feed = Rng.read(self._state.generators), self._feeds.open(loader)
            if self._kept:
                self.detours.add(feed)
            elif id(feed.loader) in self._unfinished:
                self.trail.restarted()
                if between_steps:
                    self._after_break[feed] = rng
        elif self._position(feed) != self._kept[feed]:
            self._give_up(
                "after the aborted step the script left its epoch a second time and changed its loader, so"
                " samples would be skipped or repeated: count with session.epochs(), and do not reset the"
                " loader"
            )
        self._readers[feed] += 1
        return feed

    def close(self, feed: Feed) -> None:
        """End a pass, unless it is kept."""
        self._readers[feed] -= 1
        if not self._readers[feed]:
            del self._readers[feed]
            self._after_break.pop(feed, None)
            self._feeds.close(feed)

    def next(self, feed: Feed, *, in_attempt: bool) -> Any:
        """Fetch a batch. Raises `StopIteration`."""
        self._unfinished.discard(id(feed.loader))
        batch = self._feeds.next(feed)
        if any(feed.loader is loader for loader in self._state.loaders.values()):
            self._unfinished.add(id(feed.loader))
            self.trail.fetched(in_attempt=in_attempt)
        return batch

    def at_boundary(self) -> None:
        """Note that a step has ended, or that the state was replaced."""
        self._after_break = {}
        self.trail.clear()
        self._loops.at_boundary()

    def keep(self) -> None:
        """Prepare for the script to rerun what followed the last step."""
        if self._after_break and not self._kept:
            self._kept = {feed: self._position(feed) for feed in self._after_break}
            self._readers.update(self._kept.keys())
            self._loops.step_back()

    def release(self) -> list[Rng]:
        """Note that the script is back at the step. Return the random states before the kept passes."""
        kept, self._kept, self.detours = self._kept, {}, set()
        rngs = [self._after_break[feed] for feed in kept if feed in self._after_break]
        for feed in kept:
            self.close(feed)
        self._loops.step_forward()
        return rngs

    def _position(self, feed: Feed) -> dict[str, Packed]:
        rng = Rng.read(self._state.generators)
        try:
            return read_loaders({"loader": feed.loader})
        except Exception:  # from the loader's own code; reported where its state is needed
            return {}
        finally:
            rng.put_back()
