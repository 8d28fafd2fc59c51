"""The timings of a handover, and the coordinator's report made from them.

Nodes' clocks differ, so only durations travel. A member says how long after receiving Arm and Go it blocked.
The coordinator adds that to when it began to send them, which errs towards a longer pause by their delivery.
"""

import time
from collections.abc import Callable
from typing import Any

import msgspec

from gridagent import wire
from gridagent.train.handover.events import Phase
from gridagent.train.handover.messages import Arm, Go, HandoverResult, Message


class CutoverLog:
    """Collects the times of a handover's phases, and what its sources and targets measured."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._times: dict[tuple[str, Phase], float] = {}
        self._heard_s: dict[Phase, float] = {}  #: when Arm and Go arrived, by the coordinator's phase
        self._blocked_s: float | None = None  #: when this process's rank blocked
        self._starts_s: list[float] = []  #: times at which a rank may have been blocked already
        self._ended_s = self._ended_unix_s = 0.0
        self._parts_ms: dict[str, float] = {}
        self._bytes: dict[str, int] = {}  #: by rank, the size of the transferred state
        self._digests: dict[str, dict[str, str]] = {}
        self._key_ids: dict[str, str] = {}
        self._missed: dict[str, None] = {}
        self._transfers: dict[str, wire.Transferred] = {}

    def entered(self, machine: str, phase: Phase) -> None:
        """Record that a state machine of this process entered a phase, before its messages are sent."""
        now_s = self._times.setdefault((machine, phase), self._clock())
        if phase in (Phase.STANDING, Phase.PREPARED):
            self._starts_s.append(now_s)

    def received(self, message: Message) -> None:
        """Record that a message has arrived."""
        if isinstance(message, Arm | Go):
            self._heard_s.setdefault(Phase.ARMED if isinstance(message, Arm) else Phase.GO, self._clock())

    def blocked(self) -> None:
        """Record that this process's rank has stopped at the boundary."""
        if self._blocked_s is None:
            self._blocked_s = self._clock()
            self._starts_s.append(self._blocked_s)

    def blocked_after_s(self) -> dict[int, float]:
        """Return how long after Arm and Go this rank blocked, for the coordinator's `member_blocked`."""
        if self._blocked_s is None:
            return {}
        return {int(phase): self._blocked_s - at_s for phase, at_s in self._heard_s.copy().items()}

    def member_blocked(self, after_s: dict[int, float]) -> None:
        """Record when another rank blocked, given its `blocked_after_s`.

        Each entry of `after_s` yields a time that is slightly too early, so the latest of them is used.
        """
        if after_s:
            self._starts_s.append(max(self._times["chair", Phase(phase)] + s for phase, s in after_s.items()))

    def finished(self) -> None:
        """Record that the last member has been sent the outcome."""
        self._ended_s = self._clock()
        self._ended_unix_s = time.time()

    def measured(self, metrics: dict[str, Any]) -> None:
        """Record the metrics of one end of a transfer. Of several timings, the slowest counts."""
        self._missed |= dict.fromkeys(map(str, metrics.get("missed", ())))
        for part, value in metrics["parts_ms"].items():
            self._parts_ms[part] = max(self._parts_ms.get(part, 0.0), float(value))
            self._starts_s.append(self._clock() - value / 1e3)  # its rank was blocked for at least so long
        rank = str(metrics["rank"])
        self._bytes[rank] = int(metrics["bytes"])
        self._digests[rank] = dict(metrics["digests"])
        self._key_ids[rank] = str(metrics["key_id"])
        if metrics.get("transferred"):
            transferred = msgspec.convert(metrics["transferred"], wire.Transferred)
            if transferred.sent_bytes or rank not in self._transfers:  # the source knows more than a standby
                self._transfers[rank] = transferred

    def report(
        self, handover: str, ended: HandoverResult, session_of: Callable[[str], str]
    ) -> wire.CutReport:
        """Return the report. The pause runs from the first blocked rank; in a stalled job, from Arm."""
        ended_s = self._ended_s
        began_s = max(min([ended_s, *self._starts_s]), self._times.get(("chair", Phase.ARMED), ended_s))
        parts_ms = dict(self._parts_ms)
        committed_s = self._times.get(("chair", Phase.COMMITTED))
        if committed_s is not None:
            parts_ms["switch"] = (ended_s - committed_s) * 1e3
        unencrypted = {rank for rank, sent in self._transfers.items() if sent.transport != "tcp"}
        return wire.CutReport(
            handover=handover,
            outcome=ended.outcome,
            epoch=ended.epoch,
            boundary_step=ended.boundary,
            reason=ended.reason,
            found=list(ended.found),
            parts_ms=parts_ms,
            cut_ms=max(0.0, (ended_s - began_s) * 1e3),
            state_bytes=sum(self._bytes.values()),
            digests=self._digests,
            key_ids={rank: key for rank, key in self._key_ids.items() if rank not in unencrypted},
            transfers=self._transfers,
            missed=list(self._missed),
            owners={str(rank): session_of(party) for rank, party in ended.owners},
            t_boundary_unix_s=self._ended_unix_s - (ended_s - began_s),
            t_resume_unix_s=self._ended_unix_s,
        )
