"""Tell the launcher that a rank of a quorum job lives, so that a dead replica does not end the job."""

import threading
import time

import msgspec

from gridagent.launcher.notices import Contact, Holding, send
from gridagent.launcher.pod.reports import RankReport, keep_reporting
from gridagent.train.context import CONTEXT

_HEARTBEAT_S = 2.0


class ReplicaReporter:
    """`contacts` has each rank's supervisor as JSON, or "". An incarnation stands for a generation."""

    def __init__(self, rank: int, incarnation: int, contacts: list[str]) -> None:
        keep_reporting(lambda: RankReport([rank], incarnation, True, CONTEXT.session_id))
        peers = [msgspec.json.decode(text, type=Contact) for text in contacts] if all(contacts) else []
        self._supervisor = peers[rank] if peers else None
        moved = incarnation > 0
        self._notice = Holding(incarnation, moved, True, peers=[] if moved else peers, quorum=True)
        self._lock = threading.Lock()
        if peers and not self._send():
            threading.Thread(target=self._repeat, name="gridagent-supervisors", daemon=True).start()

    def finish(self, status: int) -> None:
        """Report the exit status, which the supervisor sees only of its own child."""
        self._notice = msgspec.structs.replace(self._notice, status=status)
        self._send()

    def _send(self) -> bool:
        """Return whether the supervisor needs no further notice."""
        with self._lock:
            answer = send(self._supervisor, self._notice) if self._supervisor else None
        return answer is not None and not self._notice.moved

    def _repeat(self) -> None:
        while not self._send():
            time.sleep(_HEARTBEAT_S)
