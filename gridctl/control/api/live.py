"""Build the live view of the fleet: one `Picture` per second, shared by all consoles."""

import math
import os
import time
from collections.abc import Sequence, Set
from typing import TYPE_CHECKING, NamedTuple

from gridctl import __version__
from gridctl.model.findings import Finding
from gridctl.model.fleet import WAITING, Node, Spare, jobs, spares, state_of
from gridctl.model.live import Health, JobRow, NodeRow
from gridctl.model.live_state import Picture
from gridctl.model.rows import incident_row, job_row, node_row

if TYPE_CHECKING:
    from gridctl.control.controller import Controller

LIVE_S = 1.0
#: Unchanged nodes whose rows are refreshed per picture; the rest wait for a later one. Each row blocks the
#: event loop for 20 us.
ROWS_MAX = 2500
#: Risk is based on hours of data, so it is refreshed slowly. A new finding refreshes it at once.
RISK_S = 60.0
RISKS_MAX = 250
#: Largest share of time spent on job rows: scanning all ranks of 10,000 nodes takes 0.2 s.
JOBS_SHARE = 0.1
#: Ended runs that a console still shows.
RUNS_ENDED_MAX = 20


class _Grounds(NamedTuple):
    """The fields of a node's row whose change refreshes the row at once."""

    state: str
    verdict: str
    findings: list[Finding]
    incident: str
    spare: str


class Pictures:
    """Builds pictures on demand, so it costs nothing while no console is connected."""

    def __init__(self, controller: "Controller") -> None:
        self._controller = controller
        self._made = Picture()
        self._made_s = float("-inf")
        self._grounds: dict[str, _Grounds] = {}
        self._risk: dict[str, tuple[int, float | None, str]] = {}
        self._turns = 0
        self._jobs_due_s = float("-inf")

    def now(self) -> Picture:
        """Return a picture of the fleet that is less than a second old."""
        if time.monotonic() - self._made_s >= LIVE_S / 2:
            self._made = self._make()
            self._made_s = time.monotonic()
        return self._made

    def _make(self) -> Picture:
        controller, ledger = self._controller, self._controller.fleet.ledger
        controller.fleet.refresh()
        now_unix_s = time.time()
        nodes = [controller.fleet.nodes[name] for name in sorted(controller.fleet.nodes)]
        parked = spares(nodes)
        shown = ledger.incidents.recent(now_unix_s)
        unended = set(ledger.unended())
        hidden = set([run for run in ledger.runs if run not in unended][:-RUNS_ENDED_MAX])
        return Picture(
            t_unix_s=now_unix_s,
            health=self._health(),
            nodes=self._rows(nodes, parked, now_unix_s),
            jobs=self._jobs(nodes),
            spares=parked,
            incidents=[incident_row(incident) for incident in shown],
            runs=[ledger.run(run) for run in ledger.runs if run not in hidden],
        )

    def _rows(self, nodes: Sequence[Node], parked: Sequence[Spare], now_unix_s: float) -> dict[str, NodeRow]:
        """Return the node rows. Rebuild those whose `_Grounds` changed, and a rotating share of the rest."""
        monitor, devices = self._controller.monitor, self._controller.fleet.devices
        waiting = {spare.node: spare.state for spare in parked if spare.state in WAITING}
        unclosed = {incident.node: incident.id for incident in self._controller.fleet.ledger.incidents.open()}
        before, self._grounds = self._grounds, {}
        for node in nodes:
            name = node.name
            verdict, findings = monitor.verdict(name), monitor.findings(name)
            incident, spare = unclosed.get(name, ""), waiting.get(name, "")
            self._grounds[name] = _Grounds(state_of(node), verdict, findings, incident, spare)
        changed = {name for name, basis in self._grounds.items() if before.get(name) != basis}
        self._assess(changed)
        due = changed | _share(list(self._grounds), ROWS_MAX, self._turns)
        self._turns += 1
        return {
            node.name: node_row(
                node,
                verdict=basis.verdict,
                findings=basis.findings,
                samples=devices.of(node.name),
                incident=basis.incident,
                spare=basis.spare,
                risk=self._risk.get(node.name),
                now_unix_s=now_unix_s,
            )
            if node.name in due
            else self._made.nodes[node.name]
            for node in nodes
            for basis in (self._grounds[node.name],)
        }

    def _assess(self, changed: Set[str]) -> None:
        """Refresh the risk of new and changed nodes, and of a rotating share of the rest."""
        names = list(self._grounds)
        if time.monotonic() - self._made_s > RISK_S:
            self._risk = {}
        self._risk = {name: self._risk[name] for name in names if name in self._risk and name not in changed}
        unknown = [name for name in names if name not in self._risk][:RISKS_MAX]
        due = _share(names, math.ceil(len(names) * LIVE_S / RISK_S), self._turns)
        self._risk |= self._controller.assessor.glance({*unknown, *due})

    def _jobs(self, nodes: Sequence[Node]) -> list[JobRow]:
        begun_s = time.monotonic()
        if begun_s < self._jobs_due_s:
            return self._made.jobs
        rows = [job_row(job, self._controller.fleet.ledger.saved.get(job.name)) for job in jobs(nodes)]
        self._jobs_due_s = begun_s + (time.monotonic() - begun_s) / JOBS_SHARE
        return rows

    def _health(self) -> Health:
        controller = self._controller
        return Health(
            fleet=controller.fleet.config.fleet.name,
            pid=os.getpid(),
            version=__version__,
            mode="read-only" if controller.fleet.read_only else "acting",
            why_read_only=controller.fleet.read_only,
            holder=controller.fleet.lease.holder,
            lease=controller.fleet.lease.held,
            journal_seq=controller.fleet.ledger.seq,
        )


def _share(names: Sequence[str], most: int, turn: int) -> set[str]:
    """Return up to `most` names, rotating with `turn` so that all are covered in time."""
    first = turn * most % len(names) if len(names) > most else 0
    return {*names[first : first + most], *names[: max(0, first + most - len(names))]}
