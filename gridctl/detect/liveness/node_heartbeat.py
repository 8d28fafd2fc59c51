"""One node's signs of life: when it was heard, in which rhythm, who else reaches it, whether it works.

All times are by the reader's clock.
"""

import math

from gridctl.detect.liveness.heartbeat import Observers, Rhythm
from gridctl.rules.tables import Heartbeat

#: Records of a node without heartbeats that are nearer to each other than this are one sign of life.
_TOGETHER_S = 1.0


class Pulse:
    """The rhythm is that of its heartbeats; of a node that has none, that of whatever it tells."""

    __slots__ = (
        "_busy_from_unix_s",
        "_limits",
        "_rhythm",
        "beats",
        "busy_unix_s",
        "heard_unix_s",
        "observers",
    )

    def __init__(self, limits: Heartbeat) -> None:
        self.heard_unix_s = -math.inf
        self.beats = False  #: it has sent a heartbeat
        self.observers = Observers()
        self._limits = limits
        self._rhythm = Rhythm()
        self.busy_unix_s = -math.inf  #: when a GPU was last seen in use
        self._busy_from_unix_s: dict[str, float] = {}  #: GPU -> since when each of its samples was busy

    @property
    def heard(self) -> bool:
        return self.heard_unix_s > -math.inf

    def hear(self, now_unix_s: float) -> None:
        """It has told something."""
        if now_unix_s > self.heard_unix_s:
            if not self.beats and now_unix_s - self.heard_unix_s >= _TOGETHER_S:
                self._rhythm.beat(now_unix_s, self._limits)
            self.heard_unix_s = now_unix_s

    def beat(self, first_unix_s: float, every_s: float = 0.0, times: int = 1) -> None:
        """What it has told was a heartbeat, or a row of them."""
        if not self.beats:
            self.beats, self._rhythm = True, Rhythm()
        self._rhythm.beats(first_unix_s, every_s, times, self._limits)

    def probed(self, observer: str, answered: bool, now_unix_s: float) -> None:
        """Another node has tried to reach it."""
        self.observers.probe(observer, answered, now_unix_s, self.heard_unix_s)

    def overdue(self, now_unix_s: float) -> bool:
        """Should it have been heard by now? Far less than `silent_s` asks for."""
        return self.heard and self._rhythm.overdue(now_unix_s - self.heard_unix_s, self._limits)

    def silent_s(self, now_unix_s: float) -> float:
        """For how long nothing was heard; 0 where that is not too long, or the node was never heard of."""
        silent_s = now_unix_s - self.heard_unix_s
        if self.heard and (self._rhythm.silent(silent_s, self._limits) or self.missed_by(now_unix_s)):
            return silent_s
        return 0.0

    def phi(self, silent_s: float) -> float:
        """See `Rhythm.phi`."""
        return self._rhythm.phi(silent_s, self._limits)

    @property
    def reached(self) -> bool:
        """Has it answered somebody in this silence?"""
        return self.observers.answered_s > self.heard_unix_s + self._limits.silent_s

    def missed_by(self, now_unix_s: float) -> list[str]:
        """Who cannot reach it in this silence, if they are enough and it has lasted long enough."""
        limits = self._limits
        if now_unix_s - self.heard_unix_s < limits.gone_s or self.reached or not self.overdue(now_unix_s):
            return []
        others = self.observers.failing(limits.misses, self.heard_unix_s)
        return others if len(others) >= limits.observers else []

    def loaded(self, gpu: str, busy: bool) -> None:
        """A GPU says whether it is in use."""
        if busy:
            self.busy_unix_s = self.heard_unix_s
            self._busy_from_unix_s.setdefault(gpu, self.heard_unix_s)
        else:
            self._busy_from_unix_s.pop(gpu, None)

    def booted(self) -> None:
        """No GPU is in use since before."""
        self._busy_from_unix_s.clear()

    def busy(self, since_unix_s: float) -> bool:
        """Was a GPU in use at that time, in every sample since, and is that known of a sample after it?"""
        if self.busy_unix_s < since_unix_s:
            return False
        return any(begin_unix_s <= since_unix_s for begin_unix_s in self._busy_from_unix_s.values())
