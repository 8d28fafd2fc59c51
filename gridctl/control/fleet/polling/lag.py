"""Measure how far the controller is behind, so that its own slowness is not taken for a node's silence."""

import asyncio
import logging
import statistics
from collections import deque
from collections.abc import Callable

from gridctl.model.display.lag import lag_warning

TICK_S = 0.25
#: Half of the silence after which a node is probed.
LAGGING_S = 2.0
#: A delay is remembered for this many turns, in which the backlog is read.
TURNS = 16
#: Shorter delays are usual on a busy host, and endanger no timeout.
_STALL_MIN_S = 0.5
#: In a longer one, the controller may have been suspended together with its job, as by Slurm.
_HALT_MIN_S = 5.0
_HALTS_MAX = 16
#: Late batches from fewer nodes say more about those nodes than about the controller.
_NODES_MIN = 16

log = logging.getLogger("gridctl.control")


class Lag:
    """Watches the event loop's delay, and the median age of the nodes' batches when they are read."""

    def __init__(self, clock: Callable[[], float], tick_s: float = TICK_S) -> None:
        self._tick_s = tick_s
        self._clock = clock
        self._due_s = float("inf")
        self._delays_s = deque([0.0], maxlen=TURNS)
        self._ages_s = deque([0.0], maxlen=TURNS)
        self._peak_s = self._stalled_s = 0.0
        self._halts: deque[tuple[float, float]] = deque(maxlen=_HALTS_MAX)  #: when each began and ended
        self.batch_ages_s: dict[str, float] = {}  #: by node, in this turn; the streams' readers fill it
        self.backlog_s: Callable[[], float] = float  #: for how long a batch that was read has waited, at most
        self.samples_shed = 0  #: since the start

    @property
    def lag_s(self) -> float:
        """The longest recent delay; 0 while the controller keeps up."""
        lag_s = max(self._peak_s, self._clock() - self._due_s)
        return round(lag_s, 1) if lag_s >= LAGGING_S else 0.0

    @property
    def unread_s(self) -> float:
        """What nodes sent within this many seconds may not have been read yet."""
        return sum(self._delays_s) + self._delay_s() + max(self._ages_s) if self.lag_s else 0.0

    @property
    def stalled_s(self) -> float:
        """The total time for which the event loop has stood still."""
        delay_s = self._delay_s()
        return self._stalled_s + (delay_s if delay_s >= _STALL_MIN_S else 0.0)

    def halted_s(self, within_s: float) -> float:
        """Return how much of the last `within_s` seconds the event loop has spent in long halts."""
        now_s = self._clock()
        halts = [*self._halts, (self._due_s, now_s)] if self._delay_s() >= _HALT_MIN_S else self._halts
        return sum(max(0.0, ended_s - max(began_s, now_s - within_s)) for began_s, ended_s in halts)

    async def run(self) -> None:
        while True:
            self.turn()
            await asyncio.sleep(self._tick_s)

    def turn(self) -> None:
        """Take one measurement; the next is due in `tick_s`."""
        lagged, ages_s = self._peak_s >= LAGGING_S, self.batch_ages_s
        self._stalled_s = self.stalled_s
        self._delays_s.append(self._delay_s())
        if self._delays_s[-1] >= _HALT_MIN_S:
            self._halts.append((self._due_s, self._clock()))
        age_s = statistics.median(ages_s.values()) if len(ages_s) >= _NODES_MIN else 0.0
        self._ages_s.append(max(age_s, self.backlog_s()))
        ages_s.clear()
        self._peak_s, self._due_s = max(*self._delays_s, *self._ages_s), self._clock() + self._tick_s
        if self.lag_s and not lagged:
            log.warning("%s", lag_warning(self.lag_s))
        elif lagged and not self.lag_s:
            log.info("the controller has caught up; samples shed so far: %s", self.samples_shed)

    def _delay_s(self) -> float:
        return max(0.0, self._clock() - self._due_s)
