"""The state machine of one node's maintenance.

waiting -> leaving -> draining -> working -> testing -> returning -> renewed
   |          '----------'           '----------'
   '-> left <- reopening              quarantined, and the maintenance pauses

Each phase starts from the observed state and can be restarted at any point: runs are found again by owner,
operations by id. A refusal means "not yet"; the end of the window bounds every wait.
"""

import asyncio
import logging
from itertools import zip_longest
from typing import Any

import msgspec
from msgspec.structs import replace

from gridagent.common.plural import plural
from gridagent.wire import LoadReport, NodeStatus, RankStatus, ResetReport, SpareStatus
from gridctl.assess import acceptance
from gridctl.control.fleet.polling.streams import NodeStreams
from gridctl.control.fleet.state import FleetState
from gridctl.control.incidents import actions
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.maintenance.node_tests import NodeTests
from gridctl.control.maintenance.purge import purge
from gridctl.control.maintenance.state import MaintenancePlans, QuarantineRecords, is_automatic
from gridctl.control.runs.manager import RunManager
from gridctl.control.scheduler.manager import Schedulers
from gridctl.control.slurm.manager import SlurmManager
from gridctl.errors import GridctlError, Refused
from gridctl.journal.state import close_incident
from gridctl.model.cluster.scheduler import KUBERNETES, SLURM
from gridctl.model.cluster.slurm import SlurmRequest
from gridctl.model.fleet import active_ranks, jobs
from gridctl.model.health.node_tests import FAILED, PASSED, SLOW
from gridctl.model.maintenance import Maintenance, MaintenanceEntry
from gridctl.model.plans import Gate, Request
from gridctl.model.records import IncidentRecord, NodePhaseAudit
from gridctl.model.runs import ENDS, IncidentAction, Run
from gridctl.ports.agents import AgentRefused
from gridctl.runbook.engine import gates
from gridctl.runbook.engine.calls import to_node
from gridctl.runbook.kubernetes_nodes import pods_of
from gridctl.runbook.maintenance import (
    POWERS_OFF,
    FleetView,
    blocking_jobs,
    delays,
    rejoins_pool,
    skip_reason,
)
from gridctl.runbook.swap import preflight
from gridctl.runbook.swap.owners import park_args
from gridctl.runbook.swap.selection import refuse_if_fatal, select, status_of

_POLL_S, _RETRY_S_MAX = 0.2, 30.0
#: An attempt that is due normally fails within this time, if its obstacle is still there.
_RECHECK_S = 10.0
_RENEW_S, _LOAD_OVERHEAD_S = 3600.0, 450.0
#: How long a node may stay silent or refuse once its work has begun; also the limit for its return.
_STUCK_S = 1800.0
#: Swap refusals that waiting does not fix.
_FINAL = (
    "not-possible",
    "no-survivor",
    "shrunk",
    "command-line",
    "state-cannot-move",
    "foreign-group",
    "launcher",
)

log = logging.getLogger("gridctl.control")

#: The next phase, and why.
Next = tuple[str, str]


class NodeMaintenance:
    """`why` is what the node waits for; `tries` counts the retries in this phase."""

    def __init__(
        self,
        fleet: FleetState,
        plans: MaintenancePlans,
        quarantine: QuarantineRecords,
        runs: RunManager,
        schedulers: Schedulers,
        slurm: SlurmManager,
        monitor: IncidentMonitor,
        streams: NodeStreams,
        tests: NodeTests,
        maintenance: str,
        node: str,
    ) -> None:
        self._fleet, self._id, self._name = fleet, maintenance, node
        self._plans, self._quarantine, self._manager = plans, quarantine, runs
        self._schedulers, self._slurm_manager = schedulers, slurm
        self._monitor, self._streams, self._tests = monitor, streams, tests
        self.why, self.tries, self.retry_at_s, self._stuck_s = "", 0, 0.0, 0.0
        self._obstacle = ""  #: why the last attempt failed

    @property
    def is_outdated(self) -> bool:
        """Whether `why` is an obstacle that no recent attempt has met again."""
        return (
            self.why == self._obstacle != ""
            and self._fleet.clock.monotonic_s() > self.retry_at_s + _RECHECK_S
        )

    async def advance(self) -> None:
        """Advance through as many phases as possible now. Never raises."""
        phases = {
            "waiting": self._wait,
            "leaving": self._leave,
            "draining": self._drain,
            "working": self._work,
            "testing": self._test,
            "returning": self._return,
            "reopening": self._reopen,
        }
        try:
            while (phase := self._entry.phase) in phases:
                try:
                    in_fleet = self._name in self._fleet.nodes
                    following = (
                        await phases[phase]() if in_fleet else ("left", "it is no longer in the fleet")
                    )
                except GridctlError as error:
                    if not (instead := self._phase_after_timeout(phase, error)):
                        raise
                    following = instead
                if self._entry.phase == phase:  # otherwise an operator has marked the work as done
                    self.enter_phase(*following)
        except Exception as error:
            if not isinstance(error, GridctlError) and str(error) != self.why:
                log.exception("maintenance of %s failed; retrying", self._name)
            self.why = self._obstacle = str(error)
            self.tries += 1
            frozen = isinstance(error, Refused) and error.code == "frozen"  # not the node's fault
            self._stuck_s = 0.0 if frozen else self._stuck_s or self._fleet.clock.monotonic_s()
            self.retry_at_s = self._fleet.clock.monotonic_s() + min(self.tries / 2, _RETRY_S_MAX)

    def enter_phase(self, phase: str, why: str) -> None:
        """Journal the transition to `phase`. Raises `Refused`."""
        entry = (
            self._with_initial_state()
            if phase == "leaving" and self._entry.phase == "waiting"
            else self._entry
        )
        if phase == "quarantined":
            if entry.work != "evict":
                self._pause(why)
            self._quarantine.enter(self._name, why, self._gate.who)
        entry = replace(
            entry, phase=phase, why=why, at_unix_s=self._fleet.clock.unix_s(), blocked=False, entered=[]
        )
        audit = NodePhaseAudit(what="visit", id=self._id, node=self._name, visit=msgspec.to_builtins(entry))
        self._fleet.state.write(
            replace(audit, incident=entry.incident, state=phase, who=self._gate.who, text=why)
        )
        self.why, self.tries, self.retry_at_s, self._stuck_s = "", 0, 0.0, 0.0

    # ------------------------------------------------------------------------------------------ phases

    async def _wait(self) -> Next:
        view = await self._fleet_view()
        if why := skip_reason(view, self._entry):
            return "left", why
        self._check_may_continue(view, self._maintenance.terms.per_node_s)
        fleet, status = self._fleet, status_of(view.nodes[self._name])
        gates.check_no_other_run(self._name, "", map(fleet.state.run, fleet.state.unfinished_runs()))
        if is_automatic(self._maintenance):  # a stalled job may be waiting for this very node
            return ("leaving", "it has come back") if status.cordoned else ("left", "its cordon was lifted")
        if stalled := [job.name for job in jobs(view.nodes.values()) if job.state == "standing"]:
            raise _not_yet(f"{stalled[0]} is stalled and has priority for spares")
        if any(spare.state not in ("parked", "spent") for spare in status.spares):
            raise _not_yet("it hosts a standby, or a spare that is being claimed")
        for job in self._jobs():
            request = Request(node=self._name, job=job)
            if self._entry.shrinks:
                await self._manager.preview(replace(request, who=self._gate.who))
            else:
                select(request, view.nodes, fleet.policy, fleet.state.claims(fleet.clock.unix_s()))
        return "leaving", "next in the queue"

    async def _leave(self) -> Next:
        while not (failure := await self._follow(self._runs(reset=False))):
            view = await self._fleet_view()
            if why := skip_reason(view, self._entry):
                return "reopening", why
            self._check_may_continue(view, self._maintenance.terms.soak_s)
            if not self._jobs():
                if not (await self._status()).cordoned:
                    await self._operate("node.cordon", {"reason": f"{self._gate.reason} ({self._gate.who})"})
                return "draining", "no ranks left on it"
            if is_automatic(self._maintenance):
                return "left", "it holds ranks again"
            await self._run(Request(node=self._name, job=self._jobs()[0]))
        return "reopening", failure

    async def _drain(self) -> Next:
        fleet, view, entry = self._fleet, await self._fleet_view(), self._entry
        if why := skip_reason(view, entry):
            return "reopening", why
        status = await self._status()
        if not status.cordoned:
            return "left", "its cordon was lifted"
        if self._jobs():
            return "leaving", "a new rank appeared on it"
        if entry.work == "evict":
            return "quarantined", f"{fleet.state.incident(entry.incident).title} ({entry.incident})"
        self._check_may_continue(view, self._maintenance.terms.soak_s)
        for where in (seen.scheduler for seen in view.scheduling.of(self._name) if not seen.closed):
            why = self._schedulers.problem(where) or f"a manual resume in {where} is not overridden"
            raise _not_yet(f"{where} does not show it as drained; {why}")
        for job, why in blocking_jobs(view, entry):
            raise _not_yet(f"it drains at job end: {job.title}, {why}")
        if pods := [job for job in view.jobs_on[self._name] if job.scheduler == KUBERNETES]:
            await self._schedulers.evict_idle(
                self._name, [pod.id for pod in pods], self._gate, entry.incident
            )
            raise _not_yet(f"{pods[0].title} has not ended yet")
        for spare in status.spares:
            await self._operate("spare.end", {"session": spare.session})
        if any(job.pool for job in view.jobs_on[self._name]):
            await self._slurm("release")
        if entry.work in POWERS_OFF and any(
            job.scheduler == SLURM and not job.pool for job in view.jobs_on[self._name]
        ):
            await self._slurm("shrink")
        await self._operate("node.clear", {})
        purged = await self._purge(status.serial) if entry.work in ("repair", "replace") else ""
        return ("testing" if entry.work == "none" else "working"), f"no longer in use{purged}"

    async def _purge(self, serial: str) -> str:
        """Purge the node, or flag it with a ticket. Returns a note to append."""
        try:
            await purge(self._fleet, self._fleet.ops, self._id, self._name, serial, self._gate.who)
        except Refused as error:
            if error.code not in ("step-failed", "unknown-op", "disk-full"):
                raise
            self._quarantine.ticket("not_purged", self._name, f"leaves for repair unpurged: {error.text}")
            return f"; not purged: {error.text}"
        return "; purged"

    async def _work(self) -> Next:
        work = self._entry.work
        if work in ("repair", "replace"):
            if self._fleet.clock.unix_s() > self._maintenance.end_unix_s:
                return "quarantined", "the window ended before the work was marked as done"
            flag = "" if self._fleet.state.exposures.is_purged(self._id, self._name) else ", but NOT PURGED"
            raise Refused(
                "not-confirmed",
                f"ready for manual work{flag}; then run `gridctl maintain done {self._id} {self._name}`",
            )
        if not self._runs(reset=True):
            stale = self.tries or self._fleet.clock.unix_s() - self._entry.at_unix_s > _RETRY_S_MAX
            if (stale or self._maintenance.state != "running") and not await self._was_started("renew"):
                return "draining", "the work has not started: repeating the checks"
            if work == "command" or self._entry.renews:
                ran = msgspec.convert(await self._operate("node.renew", {}, "renew", _RENEW_S), ResetReport)
                outcome = f"renew exited with status {ran.status}: {ran.text[-300:] or 'no output'}"
                if ran.status or work == "command":
                    return ("quarantined" if ran.status else "testing"), outcome
            await self._run(Request(runbook="reset", node=self._name))
        failure = await self._follow(self._runs(reset=True))
        return ("quarantined", failure) if failure else ("testing", "it has booted")

    async def _test(self) -> Next:
        status, soak_s = await self._status(), self._maintenance.terms.soak_s
        if not status.cordoned:
            return "left", "its cordon was lifted before its test finished"
        for tier, seconds in acceptance.tiers(soak_s):
            self.why = f"tier {tier}, {seconds:.0f} s"
            result = await self._operate("node.load", {"seconds": seconds}, tier, seconds + _LOAD_OVERHEAD_S)
            if faults := list(acceptance.faults(report := msgspec.convert(result, LoadReport), status.gpus)):
                return "quarantined", f"it failed its test ({tier}): {'; '.join(faults[:8])}"
        self.why = "the node test"
        (tested,) = await self._tests.test(
            {self._name: list(range(status.gpus))}, self._id, who=self._gate.who
        )
        if tested.verdict in (FAILED, SLOW):
            return "quarantined", f"it failed its test: {tested.why}"
        seq, until_s = (await self._status()).stream_seq, self._fleet.clock.monotonic_s() + _RETRY_S_MAX
        while self._streams.seqs.get(self._name, 0) < seq:
            if self._fleet.clock.monotonic_s() > until_s:
                raise _not_yet("the watchdog has not received all of its records yet")
            await asyncio.sleep(_POLL_S)
        if (verdict := self._monitor.verdict(self._name)) in ("suspect", "faulty"):
            found = [line for finding in self._monitor.findings(self._name) for line in finding.why[:1]]
            return "quarantined", f"the watchdog rated it {verdict} during its test: {'; '.join(found[:8])}"
        compared = f"{plural(acceptance.counters(report), 'error counter')} compared"
        rest = f", {tested.why}" if tested.verdict == PASSED else f"; {tested.why}"
        return "returning", f"passed: {soak_s:g} s of load, {compared}{rest}"

    async def _return(self) -> Next:
        fleet, entry = self._fleet, self._entry
        if (case := fleet.state.maintenance.cases.get(self._name)) and case.test != self._id:
            return "left", f"{entry.why}, but it is in quarantine: {case.reason}"
        self._quarantine.release(self._name, entry.why, self._gate.who)
        close_incident(fleet.state, entry.incident, f"{self._name} was serviced ({self._id})")
        for ticket in list(fleet.state.incidents.open()):
            if (ticket.kind, ticket.node) == ("not_purged", self._name):
                close_incident(fleet.state, ticket.id, f"{self._name} is back from its repair ({self._id})")
        return "renewed", entry.why + await self._return_to_service()

    async def _reopen(self) -> Next:
        fleet, entry = self._fleet, self._entry
        out = entry.cordoned or self._name in fleet.state.maintenance.cases
        if out or self._monitor.verdict(self._name) == "faulty":
            return "left", f"{entry.why}; its cordon is unchanged"
        return "left", entry.why + await self._return_to_service()

    def _phase_after_timeout(self, phase: str, error: GridctlError) -> Next | None:
        """Return the next phase if the node cannot wait for `error` to clear any longer, else None."""
        code, maintenance = error.code if isinstance(error, Refused) else "", self._maintenance
        stuck_s = self._fleet.clock.monotonic_s() - self._stuck_s if self._stuck_s else 0.0
        if phase == "waiting":
            return ("left", str(error)) if code in _FINAL else None
        if phase in ("leaving", "draining"):
            return (
                ("reopening", str(error))
                if maintenance.state == "ending" or code in (*_FINAL, "not-owner")
                else None
            )
        stuck = stuck_s > _STUCK_S or (stuck_s > _RETRY_S_MAX and maintenance.state == "ending")
        if phase in ("working", "testing"):
            over = code == "step-failed" or (stuck and code != "not-confirmed")
            return ("quarantined", f"the outcome of phase {phase} is unknown: {error}") if over else None
        return ("left", f"{self._entry.why}; not back in service yet: {error}") if stuck else None

    # ------------------------------------------------------------------------------------------- parts

    async def _return_to_service(self) -> str:
        """Lift gridctl's cordon and park spares where the node had processes. Returns a note to append."""
        fleet, entry = self._fleet, self._entry
        if (await self._status()).cordon_owner == "gridctl":
            await self._manager.uncordon(
                self._name, self._gate, repaired=entry.cordoned or bool(entry.incident)
            )
        view, status = await self._fleet_view(), await self._status()
        for seen in view.scheduling.of(self._name):
            if fleet.state.drains.get(seen.scheduler, self._name):
                raise _not_yet(f"{seen.scheduler} has not been updated yet")
        if why := view.scheduling.taken(self._name) or status.cordon_reason:
            return "" if why == entry.why else f"; {why}"
        if is_automatic(self._maintenance) and not entry.allocations:
            return ""  # the pool parks them, once it has checked that their GPUs are free
        had = [process.gpus for process in status.spares] + [
            process.gpus for process in active_ranks(view.nodes[self._name])
        ]
        try:
            for number, (gpus, owner) in enumerate(zip_longest(entry.parks, entry.park_owners)):
                if gpus in had:
                    had.remove(gpus)
                else:
                    await self._operate("spare.park", park_args(gpus, owner), f"park-{number}", 300.0)
            if rejoins_pool(view, entry):
                await self._slurm("hold")
        except Refused as error:
            if error.code != "step-failed" and self.tries < 8:  # Slurm takes a moment to show it idle
                raise
            return f"; no spare is parked on it: {error}"
        return ""

    def _check_may_continue(self, view: FleetView, needs_s: float) -> None:
        maintenance = self._maintenance
        self._fleet.checks.may_start("fleet")
        if maintenance.state != "running" or self._fleet.clock.unix_s() + needs_s > maintenance.end_unix_s:
            raise _not_yet(
                "not enough time left in the window" if maintenance.state == "running" else maintenance.why
            )
        refuse_if_fatal(list(preflight.node_blockers(view.nodes[self._name], "", view.policy)))
        for why in delays(
            view, self._entry, maintenance.terms, self._fleet.clock.unix_s(), maintenance.end_unix_s
        ):
            raise Refused("not-owner", why)  # a node that is already out is returned to service

    async def _run(self, request: Request) -> None:
        """Plan and apply. The new incident is acknowledged at once, so that nobody is paged."""
        fleet, gate = self._fleet, self._gate
        gates.check_no_other_run(self._name, request.job, map(fleet.state.run, fleet.state.unfinished_runs()))
        plan = await self._manager.plan(replace(request, who=gate.who))
        if fleet.state.incident(plan.incident).kind == "manual":
            actions.apply_action(
                fleet.state, plan.incident, "ack", IncidentAction(who=gate.who, reason=gate.reason)
            )
        if plan.standing or (plan.moves_job and self._maintenance.state != "running"):
            raise _not_yet(f"{plan.job} is stalled" if plan.standing else self._maintenance.why)
        why = gates.reasons_against_auto(plan, may_restart=True)
        if plan.resize and not self._entry.shrinks:
            why.append(f"{plan.job} would go on with fewer ranks, which the confirmed plan did not say")
        if why:
            if (opened := fleet.state.incident(plan.incident)).kind == "manual" and not opened.plans[1:]:
                close_incident(fleet.state, opened.id, f"{self._id} leaves {self._name} to an operator")
            raise Refused("not-possible", f"its swap needs an operator: {'; '.join(why)}")
        await self._manager.apply(plan.id, replace(gate, digest=plan.digest), next_spare=False)  # it pauses

    async def _follow(self, runs: list[Run]) -> str:
        """Wait for the runs to end. Returns a description of the first failure, or ""."""
        for name in [r.id for r in runs]:
            while (run := self._fleet.state.run(name)).state not in ENDS:
                if run.state == "held":
                    self._alarm(run)
                    raise _not_yet(f"run {name} is held for an operator: {run.text}")
                if run.state == "interrupted":
                    await self._manager.resume(name, self._gate)
                await asyncio.sleep(_POLL_S)
            if run.state != "done":
                self._alarm(run)
                return f"run {name} is {run.state}: {run.text}"
        return ""

    def _pause(self, why: str) -> None:
        """Pause the maintenance, since what failed on one node may fail on all."""
        if self._maintenance.state in ("running", "scheduled"):
            self._plans.record_change(self._maintenance, "paused", f"{self._name}: {why}")

    def _alarm(self, run: Run) -> None:
        """Pause and open a separate, unacknowledged incident, since a failed swap affects a job."""
        state, why = self._fleet.state, f"run {run.id} is {run.state}: {run.text}"
        if ("alarm", run.id) not in state.journaled_keys:
            self._pause(why)
            name, title = self._fleet.state.new_id("i"), f"{self._id}: {why}"
            record = IncidentRecord(incident=name, state="open", kind="maintenance", title=title)
            state.write(replace(record, node=run.node, job=run.job, key=["alarm", run.id]))

    def _with_initial_state(self) -> MaintenanceEntry:
        node = self._fleet.nodes[self._name]
        placed: list[RankStatus | SpareStatus] = [*active_ranks(node), *status_of(node).spares]
        return replace(
            self._entry,
            jobs=self._jobs(),
            ranks=len(active_ranks(node)),
            cordoned=status_of(node).cordoned,
            hardware=self._quarantine.hardware(self._name),
            parks=[p.gpus for p in placed if not p.seat.managed],
            park_owners=[p.owner for p in placed if not p.seat.managed],
            allocations=sorted({p.seat.allocation for p in placed} - {""}),
            pods=sorted(pods_of(status_of(node))),
            pooled=any(spare.seat.allocation and not spare.seat.slot_of for spare in status_of(node).spares),
        )

    async def _operate(
        self, kind: str, args: dict[str, Any], once: str = "", deadline_s: float = 30.0
    ) -> Any:
        """Run an operation on the node. `once` gives it a fixed id, so that it never runs twice."""
        await self._status()
        self._fleet.checks.may_start("fleet")
        call = to_node(self._fleet.nodes[self._name], kind, "", args, deadline_s)
        return await self._fleet.ops.run_leased(call, self._gate.who, once and f"{self._id}.{once}")

    async def _was_started(self, once: str) -> bool:
        await self._status()
        try:
            await self._fleet.agents.op(self._fleet.nodes[self._name].url, f"{self._id}.{once}")
        except AgentRefused as error:
            if error.code != "not-found":
                raise
            return False
        return True

    async def _slurm(self, verb: str) -> None:
        request = SlurmRequest(target=self._name, count=1, incident=self._entry.incident, gate=self._gate)
        await self._slurm_manager.handle(verb, request)

    async def _fleet_view(self) -> FleetView:
        await self._fleet.poll.poll_now({self._name})
        return await self._plans.fleet_view(self._name)

    async def _status(self) -> NodeStatus:
        node = (await self._fleet.poll.poll_now({self._name})).get(self._name)
        if node is None or not node.reachable:
            raise Refused("node-unreachable", f"{self._name} does not answer")
        return status_of(node)

    def _jobs(self) -> list[str]:
        return sorted({rank.job for rank in active_ranks(self._fleet.nodes[self._name])})

    def _runs(self, *, reset: bool) -> list[Run]:
        state, ours = self._fleet.state, (self._gate.who, self._name, reset)
        plans = {run.id: run.plan for run in state.run_outlines.values()}
        return [
            state.run(run) for run, plan in plans.items() if (plan.who, plan.node, plan.traits.resets) == ours
        ]

    @property
    def _maintenance(self) -> Maintenance:
        return self._fleet.state.maintenance.maintenances[self._id]

    @property
    def _entry(self) -> MaintenanceEntry:
        return next(entry for entry in self._maintenance.entries if entry.node == self._name)

    @property
    def _gate(self) -> Gate:
        """The maintenance's confirmation, reused for each of its actions."""
        gate = self._maintenance.gate
        assert gate is not None
        return Gate(who=self._maintenance.actor, reason=gate.reason, yes=True)


def _not_yet(why: str) -> Refused:
    return Refused("not-now", why)
