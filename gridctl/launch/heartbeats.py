"""The leader's view of the other launchers: their heartbeats, and which of them have ceased."""

from collections.abc import Collection
from pathlib import Path

from gridagent.job.timeouts import NODE_LOST_S
from gridagent.wire.heartbeats import Member
from gridctl.common.job_folder import BEAT_S
from gridctl.launch.election import Silence
from gridctl.launch.ports import Ports
from gridctl.launch.records import Start

#: A heartbeat is fresh for so many of the leader's looks.
_FRESH_LOOKS = 3
#: A signal for the whole job has reached every node within so many of its heartbeats.
_ALONE_BEATS = 4


class Heartbeats:
    """Only for the leader's thread.

    Args:
        own: the leader's node. While its heartbeat cannot be written, the others' silence says nothing.
        lost: the nodes that the last leader has found lost.
    """

    def __init__(
        self, folder: Path, start: Start, own: str, lost: Collection[str], period_s: float, ports: Ports
    ) -> None:
        self._ports = ports
        self.members = {
            name: Member(name=name, position=at, index=start.indexes[at], busy=1)
            for at, name in enumerate(start.nodes)
        }
        self._folder = folder
        self._own = own
        self._lost_before = lost
        self._period_s = period_s
        self._lost_s = NODE_LOST_S + 2 * (period_s - BEAT_S)
        self._silences: dict[str, Silence] = {}
        self._at_failure: dict[str, Member] = {}  #: the heartbeats as they were when a failure first showed
        self._at_signal: dict[str, dict[str, Member]] = {}  #: likewise, by the node that has got a signal

    def read(self) -> None:
        """Raises `OSError`."""
        for name in self._ports.files.names(self._folder):
            if found := self._ports.files.read(self._folder / name, Member):
                self.members[name] = found
        can_see = self._is_fresh(self._own)
        for name, member in self.members.items():
            if name not in self._silences:
                was_lost = name in self._lost_before and name != self._own
                self._silences[name] = Silence(
                    self._ports.clock, self._period_s, member, self._lost_s if was_lost else 0.0
                )
            self._silences[name].observe(member, counts=can_see or name == self._own)
        has_failure = any(member.failure for member in self.live)
        self._at_failure = (self._at_failure or dict(self.members)) if has_failure else {}
        for member in self.live:
            if member.signal and member.name not in self._at_signal:
                self._at_signal[member.name] = dict(self.members)

    def add(self, member: Member) -> None:
        """Write the first heartbeat of a node that joins. Raises `OSError`."""
        self._ports.files.overwrite(self._folder / member.name, member)
        self.members[member.name] = member

    def silent_s(self, name: str) -> float:
        silence = self._silences.get(name)
        return silence.silent_s if silence else 0.0

    @property
    def live(self) -> list[Member]:
        """Those that have neither left nor are lost, by position."""
        live = (m for m in self.members.values() if not (m.has_left or self._is_lost(m.name)))
        return sorted(live, key=lambda member: member.position)

    @property
    def gone(self) -> list[Member]:
        """All others."""
        live = {member.name for member in self.live}
        return [member for member in self.members.values() if member.name not in live]

    @property
    def gone_without_ranks(self) -> list[str]:
        """The names of those that were spares, or that a restart has replaced."""
        attempt = self.attempt
        return sorted(member.name for member in self.gone if member.is_spare or member.attempt < attempt)

    @property
    def attempt(self) -> int:
        """The newest in which any node has started a rank."""
        return max(member.attempt for member in self.members.values())

    @property
    def fresh(self) -> list[Member]:
        """The live ones whose heartbeat says what they do now; none while the leader's own stands still."""
        return [m for m in self.live if self._is_fresh(m.name)] if self._is_fresh(self._own) else []

    def told_alone(self, beats: int = _ALONE_BEATS) -> list[str]:
        """Return the nodes with a signal, after which another has gone on for more beats without one."""
        going_on = [member for member in self.fresh if not (member.signal or member.is_done)]
        return [
            name
            for name, before in sorted(self._at_signal.items())
            if any(m.name in before and m.beat > before[m.name].beat + beats for m in going_on)
        ]

    @property
    def is_any_unheard_since_failure(self) -> bool:
        """Whether a node with ranks has not written a heartbeat since some rank's failure first showed."""
        return any(m.busy and not m.failure and m == self._at_failure.get(m.name) for m in self.live)

    def _is_lost(self, name: str) -> bool:
        return name != self._own and self.silent_s(name) >= self._lost_s

    def _is_fresh(self, name: str) -> bool:
        return self.silent_s(name) < _FRESH_LOOKS * self._period_s
