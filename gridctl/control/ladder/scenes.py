"""Gather what `runbook/fixes.py` recommends from."""

import time
from collections.abc import Callable
from dataclasses import replace

from gridctl.control.fleet.freezes import frozen_scopes
from gridctl.control.fleet.state import FleetState
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.ladder.observer import JobObserver
from gridctl.model.runs import Incident
from gridctl.runbook.fixes import Scene

#: Largest share of time spent on gathering for consoles and notifications, which ask every second.
_SHARE = 0.05


class Scenes:
    """One per controller."""

    def __init__(self, fleet: FleetState, monitor: IncidentMonitor) -> None:
        self._fleet, self._monitor, self._observer = fleet, monitor, JobObserver(fleet, monitor)
        self._last: Scene | None = None
        self._due_s = 0.0

    def now(self, owns: Callable[[str], bool] | None = None) -> Scene:
        """Return the fleet's scene or, with `owns`, that of the tenant whose jobs it admits."""
        if self._last is None or time.monotonic() >= self._due_s:
            began_s = time.monotonic()
            self._last = self._gather()
            self._due_s = began_s + (time.monotonic() - began_s) / _SHARE
        return replace(self._last, owns=owns) if owns else self._last

    def _gather(self) -> Scene:
        fleet, state, monitor = self._fleet, self._fleet.state, self._monitor
        return Scene(
            nodes=dict(fleet.nodes),
            policy=fleet.policy,
            observations={
                name: observed
                for name, observed in self._observer.all()
                if not (observed.job and observed.is_stalled and monitor.is_in_doubt(observed.job))
            },
            incidents=state.incidents.open(),
            runs=[state.run(run) for run in state.unfinished_runs() if not state.gives_way(run)],
            is_faulty=lambda node: monitor.verdict(node) == "faulty",
            frozen=lambda job: frozen_scopes(state, job, fleet.nodes.values()),
            doubts=monitor.warnings,
            failures=self._failures,
        )

    def _failures(self, incident: Incident) -> int:
        state = self._fleet.state
        runs = map(state.run, incident.runs)
        return sum(run.state in ("aborted", "failed") and state.plan(run.plan).has_cutover for run in runs)
