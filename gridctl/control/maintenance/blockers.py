"""Check again what blocked a maintenance's nodes when it was planned. For display only."""

import asyncio
import time
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from gridctl.errors import GridctlError
from gridctl.model.maintenance import ACTIVE, Maintenance, MaintenanceEntry
from gridctl.runbook.maintenance import FleetView, reassessed

#: A check queries the schedulers, and a console asks twice a second.
_EVERY_S, _WAIT_S = 5.0, 2.0

Rechecked = dict[str, MaintenanceEntry]


class Blockers:
    """Keeps the latest check of each maintenance that somebody looks at."""

    def __init__(self, scene: Callable[[], Awaitable[FleetView]]) -> None:
        self._scene = scene
        self._checks: dict[str, tuple[float, asyncio.Task[Rechecked]]] = {}  #: with when each began

    async def recheck(self, current: Maintenance) -> Rechecked:
        """Return the nodes that the plan has as blocked, as they are now; none if that is unknown."""
        if current.state not in ("planned", *ACTIVE) or not any(entry.blocked for entry in current.entries):
            return {}
        now_s = time.monotonic()
        self._checks = {
            name: (began_s, task)
            for name, (began_s, task) in self._checks.items()
            if not task.done() or now_s < began_s + _EVERY_S
        }
        if current.id not in self._checks:
            self._checks[current.id] = now_s, asyncio.create_task(self._check(current))
        began_s, task = self._checks[current.id]
        await asyncio.wait([task], timeout=max(0.0, began_s + _WAIT_S - now_s))
        return task.result() if task.done() else {}

    async def close(self) -> None:
        tasks = [task for _, task in self._checks.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _check(self, current: Maintenance) -> Rechecked:
        try:
            return reassessed(current, await self._scene())
        except GridctlError:  # a scheduler does not answer
            return {}


def up_to_date(entry: MaintenanceEntry, rechecked: Rechecked) -> MaintenanceEntry:
    """Return the entry with its present blocker, or else with the old one marked as old."""
    if not entry.blocked:
        return entry
    return rechecked.get(entry.node) or replace(
        entry, why=f"when planned: {entry.why.replace('as of now: ', '')}"
    )
