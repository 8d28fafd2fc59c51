"""The script's passes over its loaders: one for each `for batch in session.batches(loader)`."""

from typing import Any

from gridagent.train.data.feeds import Feed, Feeds
from gridagent.train.data.trail import FetchLog
from gridagent.train.rank.inventory import RankState


class Passes:
    """Opens, reads and closes the feeds of `session.batches`, and notes that in `trail`."""

    def __init__(self, state: RankState, feeds: Feeds) -> None:
        self._state = state
        self._feeds = feeds
        self.trail = FetchLog()
        self._unfinished: set[int] = set()  #: ids of the loaders whose last fetch gave a batch

    def open(self, loader: Any) -> Feed:
        """Begin a pass."""
        feed = self._feeds.open(loader)
        if id(feed.loader) in self._unfinished:
            self.trail.restarted()
        return feed

    def close(self, feed: Feed) -> None:
        """End a pass."""
        self._feeds.close(feed)

    def next(self, feed: Feed, *, in_attempt: bool) -> Any:
        """Fetch a batch. Raises `StopIteration`."""
        loader_id = id(feed.loader)
        self._unfinished.discard(loader_id)
        batch = self._feeds.next(feed)
        if loader_id in map(id, self._state.loaders.values()):
            self._unfinished.add(loader_id)
            self.trail.fetched(in_attempt=in_attempt)
        return batch
