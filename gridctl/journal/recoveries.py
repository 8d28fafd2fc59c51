"""Fold the ladder's notes: which jobs it is recovering, what it has tried, and what failed before. Pure."""

from collections import deque
from dataclasses import dataclass, field

import msgspec

from gridctl.model.records import Note, given
from gridctl.model.recovery.ladder import LadderEvent, Trouble

_EARLIER_MAX = 32


@dataclass
class Recovery:
    """From a job's trouble until it trains again or has ended."""

    incident: str
    trouble: Trouble
    began_unix_s: float
    earlier: list[Trouble]  #: of the same launch, oldest first
    tried: list[tuple[str, str]] = field(default_factory=list)  #: rung and run
    refused: dict[str, str] = field(default_factory=dict)  #: rung -> why, the last time
    gave_up: bool = False


class Recoveries:
    """A controller that starts goes on from here, so no cap begins anew."""

    def __init__(self) -> None:
        self.open: dict[str, Recovery] = {}  #: by job
        self.restarted_unix_s: dict[str, float] = {}  #: job -> when its ranks were last started again
        self._troubles: dict[str, deque[Trouble]] = {}

    def take(self, note: Note, t_unix_s: float) -> None:
        """Fold in one note."""
        if note.ladder is None:
            return
        job, event = given(note.job), msgspec.convert(note.ladder, LadderEvent)
        if event.trouble:
            known = self._troubles.setdefault(job, deque(maxlen=_EARLIER_MAX))
            earlier = [found for found in known if found.launch == event.trouble.launch]
            self.open[job] = Recovery(given(note.incident), event.trouble, t_unix_s, earlier)
            known.append(event.trouble)
        elif (recovery := self.open.get(job)) is None:
            return
        elif event.event == "tried":
            recovery.tried.append((event.rung, event.run))
        elif event.event == "refused":
            recovery.refused[event.rung] = given(note.text)
        elif event.event == "gave-up":
            recovery.gave_up = True
        else:
            del self.open[job]
            if event.event == "recovered" and event.rung == "restart":
                self.restarted_unix_s[job] = recovery.trouble.since_unix_s + event.stalled_s
            if event.event == "ended" and recovery.gave_up:  # whoever starts it again may have fixed it
                del self._troubles[job]
