"""Detection on a standby: it runs as on the leader, and holds back what it would journal."""

import asyncio
import time
from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from gridagent.wire import StreamRecord
from gridctl.common.skipping import skip_if_refused
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.detect.job.dead_ranks import StalledJobs
from gridctl.model.fleet import Job, Node
from gridctl.model.health.findings import Decision, Output, Verdict
from gridctl.model.runs import Incident

#: A leader has journaled within this time whatever it saw too.
LAG_S = 120.0
#: Controllers notice a silence at different moments, each by its own clock.
SKEW_S = 30.0
HELD_MAX = 200_000


class StandbyMonitor(IncidentMonitor):
    """An `IncidentMonitor` that journals nothing before `take_over` and after `stand_down`."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._leads = False
        self._held: deque[tuple[float, Output]] = deque(maxlen=HELD_MAX)
        self._held_records: deque[tuple[float, StreamRecord]] = deque(maxlen=HELD_MAX)
        self._lasting: dict[tuple[str, ...], Output] = {}  #: the newest older output of each kind

    @property
    def holds_back(self) -> bool:
        return not self._leads or bool(self._held or self._held_records)

    def take_over(self) -> None:
        """Journal what no leader has, and take up decisions that were not carried out. Raises `Refused`."""
        self._leads = True
        self._stalls = StalledJobs(self._state.deaths)  # finds those again that still wait
        for incident in self._state.incidents.open():
            self._propose_again(incident)
        outputs = [*filter(self._lasts, self._lasting.values()), *(output for _, output in self._held)]
        records = [record for _, record in self._held_records]
        for held in (self._lasting, self._held, self._held_records):
            held.clear()
        # A standby that started later dates a slow fault differently, but it was dealt with all the same.
        closed_unix_s = {
            (incident.node, found.get("device"), found.get("kind")): incident.closed_unix_s
            for incident in self._state.incidents.recent(time.time())
            if incident.state == "closed"
            for found in (*incident.findings, incident.decision)
        }
        for output in unjournaled(outputs, self._state.journaled_keys):
            if output.t_unix_s > closed_unix_s.get((output.node, output.device, output.kind), -1.0):
                self._handle_output(output)
        for record in records:
            if record.kind == "phase":
                self._phases.append(record)
            else:
                self._checkpoint(record)

    async def stand_down(self) -> None:
        self._leads = False
        await self.close()

    def forget_old(self) -> None:
        """Call while another controller leads. Faults that last are kept: it may not reach their nodes."""
        before_s = time.monotonic() - LAG_S
        while self._held and self._held[0][0] < before_s:
            _, output = self._held.popleft()
            self._lasting[_subject(output)] = output
        while self._held_records and self._held_records[0][0] < before_s:
            self._held_records.popleft()

    def _lasts(self, output: Output) -> bool:
        if isinstance(output, Verdict) or not output.node:
            return False
        return any(found.kind == output.kind for found in self.findings(output.node))

    def _propose_again(self, incident: Incident) -> None:
        found = incident.decision
        # A plan that has waited for a person is not made anew at every election.
        if found.get("decision") != "swap_now" or found.get("whose") or incident.runs:
            return
        if not incident.plans or self._state.open_plan(incident.id, time.time()):
            task = asyncio.ensure_future(self._until_proposed(incident, msgspec.convert(found, Decision)))
            self._proposals.add(task)
            task.add_done_callback(self._proposals.discard)

    def _handle_output(self, output: Output) -> None:
        if self._leads:
            with skip_if_refused("journaling a finding", repeats=True):
                super()._handle_output(output)
                return
        if not output.whose:
            self._held.append((time.monotonic(), self._conditions.correct(output)))

    def _checkpoint(self, record: StreamRecord) -> None:
        if self._leads:
            with skip_if_refused("journaling a checkpoint", repeats=True):
                super()._checkpoint(record)
                return
        self._held_records.append((time.monotonic(), record))

    def _phase(self, record: StreamRecord) -> None:
        if self._leads:
            with skip_if_refused("journaling a phase", repeats=True):
                super()._phase(record)
                return
        self._held_records.append((time.monotonic(), record))

    def _close_resolved(self, known: list[Job], nodes: dict[str, Node]) -> None:
        if self._leads:
            with skip_if_refused("closing resolved incidents", repeats=True):
                super()._close_resolved(known, nodes)

    def close_condition(self, node: str, rule: str, why: str, job: str = "") -> None:
        if self._leads:
            with skip_if_refused("closing a condition", repeats=True):
                super().close_condition(node, rule, why, job)


def unjournaled(outputs: Sequence[Output], keys: Iterable[tuple[Any, ...]]) -> list[Output]:
    """Return the outputs that have no record. Each key stands for one: at its very time, or else near it."""
    subjects = {_subject(output) for output in outputs}
    times: dict[tuple[str, ...], set[float]] = defaultdict(set)
    for key in keys:
        if key[:-1] in subjects and not isinstance(key[-1], str):
            times[key[:-1]].add(key[-1])
    inexact = [output for output in outputs if output.t_unix_s not in times[_subject(output)]]
    for output in outputs:
        times[_subject(output)].discard(output.t_unix_s)
    missing = []
    for output in inexact:
        free = times[_subject(output)]
        if near := [t_unix_s for t_unix_s in free if abs(t_unix_s - output.t_unix_s) <= SKEW_S]:
            free.remove(min(near))
        else:
            missing.append(output)
    return missing


def _subject(output: Output) -> tuple[str, ...]:
    return (str(output.__struct_config__.tag), output.node, output.device, output.kind, output.rule)
