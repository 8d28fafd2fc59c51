"""Purge a node that leaves for repair. Until it confirms that, its departure is an open exposure."""

import asyncio
from collections import Counter

import msgspec
from msgspec.structs import replace

from gridagent.wire.exposure import Gone, PurgeReport
from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.fleet.operations import Operations
from gridctl.control.fleet.trust.exposures import close_exposures
from gridctl.errors import GridctlError, Refused
from gridctl.journal.state import POLICY
from gridctl.model.fleet import active_ranks, join_names
from gridctl.model.maintenance import QuarantineCase
from gridctl.model.records import ExposureRecord
from gridctl.model.security.exposure import STORED, Exposure, opening
from gridctl.runbook.engine.calls import to_node

_PURGE_S = 120.0
_FAILURES_MAX = 3


async def purge(fleet: KnownFleet, ops: Operations, run: str, name: str, serial: str, who: str) -> None:
    """Purge the machine with this serial, once for `run`. Raises `Refused` unless it is clean afterwards."""
    departure = Exposure(run=run, node=name, holder=serial, holds=STORED, role="repair")
    exposures, node = fleet.state.exposures, fleet.nodes.get(name)
    if exposures.is_purged(run, name):
        return
    if (run, name) not in exposures.departures:
        known = (node and node.status) or fleet.state.facts.get(name)
        record = ExposureRecord(state="open", run=run, node=name, boot_id=(known and known.boot_id) or "")
        text = f"{name} is to leave for repair ({run})"
        fleet.state.write(replace(record, text=text, **opening([departure])))
    fleet.checks.may_start("fleet")
    if not (node and node.reachable and node.status):
        raise Refused("node-unreachable", f"{name} does not answer")
    if serial not in ("", node.status.serial):
        raise Refused("step-failed", f"{name} is another machine now")
    if why := _still_needed(fleet, name, node.status.series):
        raise Refused("not-now", why)
    report = msgspec.convert(await ops.run(to_node(node, "node.purge", "", {}, _PURGE_S), who), PurgeReport)
    if report.left:
        raise Refused("step-failed", f"{name} still has {join_names(report.left)}")
    if exposures.departures[run, name] != node.status.boot_id:
        raise Refused("step-failed", f"{name} is clean now, but was off before that: a disk may have left")
    close_exposures(fleet.state, [departure], [Gone(serial, "purged: no snapshot, key or process is left")])


class QuarantinePurges:
    """Purges each quarantined node once it answers and is idle, unless its repair is already over."""

    def __init__(self, fleet: KnownFleet, ops: Operations) -> None:
        self._fleet, self._ops = fleet, ops
        self._task: asyncio.Task[None] | None = None
        self._why: dict[str, str] = {}  #: by ticket
        self._failures: Counter[str] = Counter()

    def flagged(self, case: QuarantineCase) -> QuarantineCase:
        """Return the case with the state of its purge."""
        purged = self._fleet.state.exposures.is_purged(case.incidents[0], case.node)
        why = "" if purged else self._why.get(case.incidents[0], "")
        return msgspec.structs.replace(case, purged=purged, why_not_purged=why)

    def tick(self) -> None:
        if self._fleet.state.maintenance.cases and (self._task is None or self._task.done()):
            self._task = asyncio.create_task(self._purge_all())

    async def close(self) -> None:
        await cancel_all(self._task)

    async def _purge_all(self) -> None:
        cases = self._fleet.state.maintenance.cases
        for case in filter(None, map(cases.get, list(cases))):
            ticket = case.incidents[0]
            if case.attempts or self._failures[ticket] >= _FAILURES_MAX:
                continue
            try:
                await purge(
                    self._fleet, self._ops, ticket, case.node, case.hardware.get("chassis", ""), POLICY
                )
            except GridctlError as error:
                self._why[ticket] = str(error)
                self._failures[ticket] += isinstance(error, Refused) and error.code == "step-failed"


def _still_needed(fleet: KnownFleet, name: str, series: list[str]) -> str:
    """Return why a recovery may need the node's snapshots, or ""."""
    for node in fleet.nodes.values() if series else ():
        for rank in active_ranks(node):
            if (order := rank.protection.replication) and order.series in series:
                if rank.state == "standing" or order.buddy == name:
                    return f"{rank.job} still relies on its snapshots"
                if any(fleet.state.run(run).job == rank.job for run in fleet.state.unfinished_runs()):
                    return f"a run on {rank.job} may need its snapshots"
    return ""
