"""Journal the signal or exception of a dead rank. Its agent knows that a moment after the job has stalled."""

from collections import deque
from collections.abc import Mapping

from gridctl.detect.job.dead_ranks import EXIT
from gridctl.detect.job.death_report import describe
from gridctl.journal.state import JournalState
from gridctl.model.fleet import Node
from gridctl.model.health.findings import Finding
from gridctl.model.records import Note

#: The exits of a lost node never come; the oldest are given up.
_AWAITED_MAX = 64


class RankExits:
    """Adds a note to the incident of each dead rank, once."""

    def __init__(self, state: JournalState) -> None:
        self._state = state
        self._awaited: deque[tuple[str, Finding]] = deque(maxlen=_AWAITED_MAX)

    def expect(self, incident: str, died: Finding) -> None:
        """Wait for the exit of the process that a finding is about."""
        self._awaited.append((incident, died))

    def update(self, nodes: Mapping[str, Node]) -> None:
        """Journal the exits that have arrived. Raises `Refused` if the journal cannot be written."""
        for incident, died in list(self._awaited):
            status = nodes[died.node].status if died.node in nodes else None
            exits = status.exits if status else []
            if not (ended := next((e for e in exits if died.whose.startswith(f"{e.session}@")), None)):
                continue
            key = ["exit", incident, ended.session]
            how = ": ".join(filter(None, (describe(ended), ended.detail)))
            text = f"{EXIT}rank {ended.rank} on {died.node}: {how}"
            self._state.write_once(Note(incident=incident, job=died.job, node=died.node, text=text, key=key))
            self._awaited.remove((incident, died))
