"""The state of nodes and jobs at one second of a scenario."""

import random

from gridctl.model.health.findings import WatchedNode
from gridctl.simulate.layout import uptime_s
from gridctl.simulate.story import Patch, Silence
from gridctl.simulate.values import HealthyReadings

_CHECKPOINT_STEPS = 50


class Actor:
    """A simulated node: its boot id, its active anomalies and its rank."""

    def __init__(self, index: int, facts: WatchedNode, chance: random.Random) -> None:
        self.index = index
        self.name = facts.name
        self.gpus = [f"gpu:{number}" for number in range(facts.gpus)]
        self.sound = HealthyReadings(facts, chance)
        self.boot = f"{chance.getrandbits(32):08x}"
        self.beats = 0
        self.dense = 0
        self.told_until_s = 0  #: its regular records are skipped until then
        self.patches: list[Patch] = []
        self.silences: list[Silence] = []
        self.rank: tuple[Job, int] | None = None
        self.own_rank: tuple[Job, int] | None = None
        self._chance = chance
        self._up_since_s = -uptime_s(facts.name)
        self._lines = chance.randint(1000, 90_000)
        self._form = chance.randrange(2)

    def rebooted(self, t_s: float) -> None:
        self.boot = f"{self._chance.getrandbits(32):08x}"
        self.beats = 0
        self._up_since_s = t_s - 40.0
        self._lines = 900

    def kernel_line(self, t_s: float, message: str) -> str:
        """Format a message in this node's kernel log style: /dev/kmsg or dmesg."""
        self._lines += 1
        up_s = t_s - self._up_since_s
        if self._form:
            return f"[{up_s:12.6f}] {message}"
        return f"3,{self._lines},{round(up_s * 1e6)},-;{message}"

    def silent(self, t_s: float) -> bool:
        return any(silence.begin <= t_s < silence.end for silence in self.silences)

    def missed(self, observer: str, t_s: float) -> bool:
        """Return whether `observer` gets no reply from this node."""
        return any(
            silence.begin <= t_s < silence.end
            and (silence.missed_by is None or observer in silence.missed_by)
            for silence in self.silences
        )

    def idle(self) -> bool:
        return self.rank is None or self.rank[0].stopped > 0


class Job:
    """A simulated training job. After a stop it resumes from its last checkpoint."""

    def __init__(self, name: str, chance: random.Random) -> None:
        self.name = name
        self.step_s = round(chance.uniform(4.0, 20.0), 1)
        self.stopped = 0  #: number of active causes that stop it
        self.hung = 0  #: number of active causes that hang it, with busy GPUs
        self.no_number = 0
        self._steps = chance.randint(2000, 40_000)
        self._since_s = 0.0

    def step(self, t_s: float) -> int:
        return self._steps + max(0, int((t_s - self._since_s) / self.step_s))

    def change(self, member: str, by: int, t_s: float) -> None:
        """Add `by` to the counter `member`: `stopped`, `hung` or `no_number`."""
        was_stalled = self.stopped or self.hung
        setattr(self, member, getattr(self, member) + by)
        stalled = self.stopped or self.hung
        if stalled and not was_stalled:
            self._steps = self.step(t_s) // _CHECKPOINT_STEPS * _CHECKPOINT_STEPS
        elif was_stalled and not stalled:
            self._since_s = t_s
