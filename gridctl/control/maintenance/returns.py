"""Test a node that comes back, so that it returns to service or goes to quarantine.

lost -> cordoned -> tested by a maintenance, which lifts the cordon or quarantines the node
           ^
           '-- by an automatic swap, once the fault has cleared

Each step follows from the node's cordon and the journal, so a new controller repeats none.
"""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any

from gridagent.wire import NodeStatus
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.fleet.operations import Operations
from gridctl.control.fleet.polling.inventory import awaits_test
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.maintenance.quarantine import why_repeat_offender
from gridctl.control.maintenance.state import MaintenancePlans, QuarantineRecords
from gridctl.control.runs.cordons import cordon, uncordon
from gridctl.detect.job.findings import STRAGGLER
from gridctl.errors import Refused
from gridctl.journal.state import POLICY, JournalState, close_incident
from gridctl.model.cluster.drains import NODE_DRAINED
from gridctl.model.fleet import Node
from gridctl.model.plans import Gate
from gridctl.model.records import PoolAudit
from gridctl.model.recovery.ladder import NODE_LOST
from gridctl.runbook.pool import Usage, why_not_idle

#: Nodes store its reason with their cordon, and the pool knows its own cordons by it: never reword it.
_GATE = Gate(who=POLICY, reason="it was lost, and is tested before it gets ranks", yes=True)
_CORDON_REASON = f"{_GATE.reason} ({_GATE.who})"
#: Without GPUs there is nothing to warm up.
_CPU_TEST_S = 1.0
#: A node that the pool has cordoned and cannot test for this long goes to quarantine.
_WAIT_S_MAX = 3600.0
#: Detection's verdict is current only while it receives the node's records.
_HEARD_S = 10.0

Action = Callable[[], Awaitable[None]]


def record(state: JournalState, node: str, event: str, text: str, **more: Any) -> None:
    """Journal what the pool does. Raises `Refused`."""
    state.write(PoolAudit(what="pool", node=node, state=event, who=POLICY, text=text, **more))


class Returns:
    """Chooses the next step for each node that is out. Its methods and actions raise `Refused`."""

    def __init__(
        self,
        fleet: KnownFleet,
        ops: Operations,
        monitor: IncidentMonitor,
        plans: MaintenancePlans,
        quarantine: QuarantineRecords,
    ) -> None:
        self._fleet, self._ops, self._monitor = fleet, ops, monitor
        self._plans, self._quarantine = plans, quarantine
        self._boots: dict[str, tuple[str, float]] = {}  #: node -> its boot, and when that was first seen
        self._waiting_s: dict[str, float] = {}  #: by node: since when its test is held up

    def next_step(
        self, node: Node, status: NodeStatus, usage: Usage, processes: Mapping[int, float | None]
    ) -> Action | str | None:
        """Return what to do for a node that answers, or what it waits for; None if it is not coming back."""
        state, name = self._fleet.state, node.name
        if self._boots.get(name, ("", 0.0))[0] != status.boot_id:
            self._boots[name] = status.boot_id, self._fleet.clock.monotonic_s()
        waiting_s = self._waiting_s.pop(name, self._fleet.clock.monotonic_s())
        lost_unix_s = state.record.lost_unix_s(name) if awaits_test(state, name) else 0.0
        if node.seen_unix_s < lost_unix_s:
            return "it was lost"
        if lost_unix_s:
            self._close_silences(name, usage)
        own = (status.cordon_owner, status.cordon_reason) == ("gridctl", _CORDON_REASON)
        swapped_unix_s = self._swapped_unix_s(name, status) if status.cordoned and not own else 0.0
        if name in state.maintenance.cases or not (
            own or swapped_unix_s or (lost_unix_s and not status.cordoned)
        ):
            return None
        if name in usage.holding:
            return None if swapped_unix_s else partial(self._keep_in_service, name, cordoned=own)
        if why := self._fleet.scheduling.taken(name):
            return why
        if not status.cordoned:
            return partial(self._cordon, name)
        if status.complete and (why := why_repeat_offender(self._fleet, name)):
            return partial(self._give_up, name, why)
        if why := self._why_test_ended(name, swapped_unix_s or lost_unix_s):
            return partial(self._give_up, name, why)
        if not (why := self._why_not_well(name, status) or why_not_idle(status, processes)):
            return partial(self._start_test, name, status)
        self._waiting_s[name] = waiting_s
        if own and self._fleet.clock.monotonic_s() - waiting_s > _WAIT_S_MAX:
            return partial(self._give_up, name, f"it came back, but cannot be tested: {why}")
        return why

    def _why_test_ended(self, name: str, since_unix_s: float) -> str:
        """Return why the node's test did not finish, if one was begun since then; else ""."""
        records = self._fleet.state.maintenance
        began_unix_s, test_id = records.pool_tests.get(name, (0.0, ""))
        test = records.maintenances.get(test_id)
        if test and test.state == "ended" and began_unix_s > since_unix_s:
            return f"its test did not finish: {test.entries[0].why or test.why}"
        return ""

    def _swapped_unix_s(self, name: str, status: NodeStatus) -> float:
        """Return when the automatic swap began whose cordon the node has; 0 if the cordon is another's."""
        state = self._fleet.state
        if status.cordon_owner != "gridctl" or not status.cordon_reason.endswith(f"({POLICY})"):
            return 0.0
        for run, outline in reversed(state.run_outlines.items()):
            if state.reasons.get(run) == status.cordon_reason and outline.plan.node == name:
                plan = state.plans[outline.plan.id]
                incident, found = state.incidents.get(plan.incident), state.run(run)
                # The test does not measure speed, so a slow node is left to its own trial.
                is_kept = run in state.operator_runs or (
                    incident and incident.kind in (NODE_DRAINED, STRAGGLER)
                )
                return found.started_unix_s if found.who == POLICY and not is_kept else 0.0
        return 0.0

    def _why_not_well(self, name: str, status: NodeStatus) -> str:
        monitor = self._monitor
        if name in monitor.rereading or monitor.silence_s(name) > _HEARD_S:
            return "the watchdog has not received its records yet"
        if (verdict := monitor.verdict(name)) in ("suspect", "faulty"):
            return f"it is {verdict}"
        if (
            status.gpus
            and self._fleet.clock.monotonic_s() - self._boots[name][1] < self._fleet.policy.pool.settle_s
        ):
            return "its GPUs may still be settling after a boot"
        return ""

    def _close_silences(self, name: str, usage: Usage) -> None:
        """Close the incidents about the node's silence, except that of a job which has not recovered."""
        state = self._fleet.state
        for incident in list(state.incidents.index.open_on(name)):
            rules = [found.get("rule", "") for found in incident.findings if found.get("type") == "finding"]
            if incident.kind == NODE_LOST:
                is_over = not incident.job or incident.job in usage.live - usage.troubled
            else:
                is_over = bool(rules) and all(rule.startswith("heartbeat.") for rule in rules)
            if (
                is_over
                and not incident.reopened_by
                and set(incident.runs).isdisjoint(state.unfinished_runs())
            ):
                close_incident(state, incident.id, f"{name} is back")

    async def _cordon(self, name: str) -> None:
        await cordon(self._fleet, self._ops, name, _GATE)

    async def _keep_in_service(self, name: str, *, cordoned: bool) -> None:
        why = "it holds ranks again, so it is not tested"
        if cordoned:
            await uncordon(
                self._fleet, self._ops, name, Gate(who=POLICY, reason=why, yes=True), repaired=False
            )
        record(self._fleet.state, name, "back", why)

    async def _give_up(self, name: str, why: str) -> None:
        self._quarantine.enter(name, why, POLICY)

    async def _start_test(self, name: str, status: NodeStatus) -> None:
        fleet, plans = self._fleet, self._plans
        test = await plans.plan_test(name, fleet.policy.pool.test_s if status.gpus else _CPU_TEST_S)
        now = (await fleet.poll.poll_now({name}))[name].status
        if why := fleet.scheduling.taken(name):
            raise Refused("not-owner", why)
        if now is None or now.cordon_reason != status.cordon_reason:
            raise Refused("not-owner", f"the cordon of {name} has changed")
        record(fleet.state, name, "test", f"it has come back: {test.id} tests it", test=test.id)
        plans.confirm(plans.write(test, POLICY), Gate(who=POLICY, reason=f"{name} has come back", yes=True))
