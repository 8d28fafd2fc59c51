"""Build the live view of the fleet: one `FleetPicture` per second, shared by all consoles."""

import math
import os
import time
from collections.abc import Sequence, Set
from typing import TYPE_CHECKING, NamedTuple

from gridctl import __version__
from gridctl.control.fleet.known import replaced_nodes
from gridctl.control.incidents.repairs import awaiting_repair
from gridctl.control.runs.placement import judged_spares
from gridctl.control.runs.rollout import rollout_status
from gridctl.detect.job.ended_jobs import listed_jobs
from gridctl.journal.folded import RECENT_RUNS
from gridctl.model.display.live import FleetPicture, Health, JobRow, NodeRow
from gridctl.model.display.rows import incident_row, job_row, maintenance_rows, node_row
from gridctl.model.fleet import WAITING_OR_BARRED, Node, Spare, state_of
from gridctl.model.health.findings import Finding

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


class _RowKey(NamedTuple):
    """The fields of a node's row whose change refreshes the row at once."""

    state: str
    verdict: str
    findings: list[Finding]
    incident: str
    spare: str


class PictureBuilder:
    """Builds pictures on demand, so it costs nothing while no console is connected."""

    def __init__(self, controller: "Controller") -> None:
        self._controller = controller
        self._picture = FleetPicture()
        self._built_s = float("-inf")
        self._row_keys: dict[str, _RowKey] = {}
        self._risk: dict[str, tuple[int, float | None, str]] = {}
        self._ticks = 0
        self._jobs_due_s = float("-inf")

    def current(self) -> FleetPicture:
        """Return a picture of the fleet that is less than a second old."""
        if time.monotonic() - self._built_s >= LIVE_S / 2:
            self._picture = self._build()
            self._built_s = time.monotonic()
        return self._picture

    def _build(self) -> FleetPicture:
        controller, state = self._controller, self._controller.fleet.state
        controller.fleet.refresh()
        now_unix_s = time.time()
        nodes = [controller.fleet.nodes[name] for name in sorted(controller.fleet.nodes)]
        parked = judged_spares(controller.fleet, nodes)
        recent_incidents = state.incidents.recent(now_unix_s)
        listed = {incident.id for incident in recent_incidents}
        recent_incidents += [i for i in awaiting_repair(controller.fleet).values() if i.id not in listed]
        inputs = controller.fix_inputs.now()
        unended = set(state.unfinished_runs())
        hidden = set([run for run in state.runs if run not in unended][:-RECENT_RUNS])
        replaced = replaced_nodes(controller.fleet)
        return FleetPicture(
            t_unix_s=now_unix_s,
            health=self._health(),
            nodes=self._rows([node for node in nodes if node.name not in replaced], parked, now_unix_s),
            jobs=self._jobs(nodes),
            stalls=list(inputs.stalls.values()),
            spares=parked,
            incidents=[incident_row(inputs.with_fix(incident)) for incident in recent_incidents],
            runs=[state.run(run) for run in state.runs if run not in hidden],
            maintenances=maintenance_rows(state.maintenance.maintenances.values()),
        )

    def _rows(self, nodes: Sequence[Node], parked: Sequence[Spare], now_unix_s: float) -> dict[str, NodeRow]:
        """Return the node rows. Rebuild those whose `_RowKey` changed, and a rotating share of the rest."""
        monitor, devices = self._controller.monitor, self._controller.fleet.devices
        waiting = {spare.node: spare.state for spare in parked if spare.state in WAITING_OR_BARRED}
        open_incidents = {
            incident.node: incident.id for incident in self._controller.fleet.state.incidents.open()
        }
        before, self._row_keys = self._row_keys, {}
        for node in nodes:
            name = node.name
            verdict, findings = monitor.verdict(name), monitor.findings(name)
            incident, spare = open_incidents.get(name, ""), waiting.get(name, "")
            self._row_keys[name] = _RowKey(state_of(node), verdict, findings, incident, spare)
        changed = {name for name, basis in self._row_keys.items() if before.get(name) != basis}
        self._refresh_risk(changed)
        due = changed | _rotating_slice(list(self._row_keys), ROWS_MAX, self._ticks)
        self._ticks += 1
        return {
            node.name: node_row(
                node,
                verdict=basis.verdict,
                findings=basis.findings,
                samples=devices.samples_for(node.name),
                incident=basis.incident,
                spare=basis.spare,
                risk=self._risk.get(node.name),
                tested=self._controller.fleet.state.maintenance.tested(node.name),
                now_unix_s=now_unix_s,
            )
            if node.name in due
            else self._picture.nodes[node.name]
            for node in nodes
            for basis in (self._row_keys[node.name],)
        }

    def _refresh_risk(self, changed: Set[str]) -> None:
        """Refresh the risk of new and changed nodes, and of a rotating share of the rest."""
        names = list(self._row_keys)
        if time.monotonic() - self._built_s > RISK_S:
            self._risk = {}
        self._risk = {name: self._risk[name] for name in names if name in self._risk and name not in changed}
        unknown = [name for name in names if name not in self._risk][:RISKS_MAX]
        due = _rotating_slice(names, math.ceil(len(names) * LIVE_S / RISK_S), self._ticks)
        self._risk |= self._controller.assessor.summaries({*unknown, *due})

    def _jobs(self, nodes: Sequence[Node]) -> list[JobRow]:
        begun_s = time.monotonic()
        if begun_s < self._jobs_due_s:
            return self._picture.jobs
        saved, prover = self._controller.fleet.state.saved, self._controller.prover
        listed = self._controller.fleet.state.remarks.added_to(listed_jobs(nodes))
        rows = [job_row(job, saved.get(job.name), prover.proved(job)) for job in listed]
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
            journal_seq=controller.fleet.state.seq,
            lag_s=controller.fleet.poll.lag.lag_s,
            rollout=rollout_status(controller.fleet),
        )


def _rotating_slice(names: Sequence[str], limit: int, tick: int) -> set[str]:
    """Return up to `limit` names, rotating with `tick` so that all are covered in time."""
    first = tick * limit % len(names) if len(names) > limit else 0
    return {*names[first : first + limit], *names[: max(0, first + limit - len(names))]}
