"""The controller builds, starts and stops the services of one home."""

import asyncio
import time
from functools import partial

from gridagent.wire import StreamRecord
from gridctl.config import detect_policy
from gridctl.control.archive.signer import Notary
from gridctl.control.archive.taps import Taps
from gridctl.control.archive.telemetry import Keeper
from gridctl.control.checkpoints.manager import Curator
from gridctl.control.fleet.freezes import relay_missed
from gridctl.control.fleet.inventory import journal_facts
from gridctl.control.fleet.peer_probes import Witnesses
from gridctl.control.fleet.poll_timer import Alarm
from gridctl.control.fleet.poller import POLL_S
from gridctl.control.fleet.preconnect import Introducer
from gridctl.control.fleet.state import FleetState
from gridctl.control.fleet.streams import Followers
from gridctl.control.incidents.monitor import Sentinel
from gridctl.control.incidents.notifier import Herald
from gridctl.control.incidents.risk import Assessor
from gridctl.control.maintenance.manager import Maintainer
from gridctl.control.maintenance.node import Visitor
from gridctl.control.maintenance.quarantine import Warden
from gridctl.control.maintenance.state import MaintenancePlans, QuarantineRecords
from gridctl.control.runs.autopilot import Autopilot
from gridctl.control.runs.manager import RunManager
from gridctl.control.runs.placement import candidates
from gridctl.control.runs.planner import Planner
from gridctl.control.services import turn_for_ever
from gridctl.control.slurm.manager import Scheduler
from gridctl.errors import GridctlError
from gridctl.home import Home
from gridctl.journal.state import close_incident


class Controller:
    """One for each home. Raises `ConfigError` and `GridctlError` where the home is not usable."""

    def __init__(self, home: Home, *, read_only: bool = False) -> None:
        # The lambdas call back up to services that are built further down.
        self.fleet: FleetState = FleetState(
            home,
            read_only=read_only,
            on_policy=lambda policy: self.sentinel.follow(detect_policy(policy)),
            on_lease_lost=lambda code, text: self.runs.halt(code, text),
        )
        fleet = self.fleet
        self.sentinel: Sentinel = Sentinel(
            fleet.ledger,
            fleet.steps,
            lambda incident, decision: self.autopilot.propose(incident, decision),
            detect_policy(fleet.policy),
        )
        self.assessor = Assessor(fleet, self.sentinel)
        self.herald = Herald(fleet)
        self.notary = Notary(home, fleet.ledger)
        self.curator = Curator(fleet)
        self.alarm = Alarm(fleet.poll, lambda: self.sentinel.nodes_changed(fleet.nodes.values()))
        self.witnesses = Witnesses(fleet.agents, self.sentinel.unheard_s)
        self.introducer = Introducer(fleet.agents)
        self.taps = Taps(self._heard)
        self.keeper = Keeper(home, self.taps)
        self.followers = Followers(fleet.agents, self.taps.feed)

        spares = partial(candidates, fleet, self.sentinel, self.assessor)
        planner = Planner(fleet, self.sentinel, self.assessor, spares)
        self.runs: RunManager = RunManager(fleet, planner, self.sentinel)
        self.autopilot: Autopilot = Autopilot(fleet, self.assessor, self.runs)
        self.scheduler = Scheduler(fleet, spares)

        plans, quarantine = MaintenancePlans(fleet, self.scheduler), QuarantineRecords(fleet)
        visitor = partial(
            Visitor, fleet, plans, quarantine, self.runs, self.scheduler, self.sentinel, self.followers
        )
        self.maintainer = Maintainer(fleet, plans, quarantine, visitor)
        self.warden = Warden(fleet, plans, quarantine)
        self._turning: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Begins to ask the nodes and to follow those that answer; waits for the first answers."""
        for run, (plan, _) in self.fleet.ledger.runs.items():
            known = self.fleet.ledger.plans[plan]
            self.sentinel.expect(known.handover, known.incident, run)
        self.fleet.poll.keep(self.fleet.config.node)
        await self.fleet.poll.first()
        self.keeper.start()
        parts = (
            ("following the nodes", self._follow),
            ("tending the fleet's trust", self._tend_trust),
            (
                "passing a freeze on",
                lambda: relay_missed(self.fleet.agents, self.fleet.ledger, self.fleet.nodes),
            ),
            ("taking up what was interrupted", self.autopilot.take_up),
            ("watching the time", self._let_time_pass),
            ("telling people", self.herald.turn),
            ("signing the journal", self.notary.turn),
            ("looking after checkpoints", self.curator.turn),
            ("telling Slurm of cordons", self.scheduler.turn),
            ("walking maintenances", self.maintainer.turn),
            ("keeping quarantines", self.warden.turn),
            ("keeping the history", self.keeper.turn),
        )
        self._turning = asyncio.create_task(turn_for_ever(parts, POLL_S))

    async def until(self, stop: asyncio.Event) -> None:
        """Returns once `stop` is set. Raises `GridctlError` if the controller's own loop ends before that."""
        assert self._turning is not None
        stopped = asyncio.create_task(stop.wait())
        await asyncio.wait([stopped, self._turning], return_when=asyncio.FIRST_COMPLETED)
        stopped.cancel()
        if not stop.is_set():
            raise GridctlError(f"the controller's loop has ended, please report it: {self._turning!r}")

    async def close(self) -> None:
        """Lets go of everything. Runs in hand stay as they are in the journal: interrupted."""
        if self._turning:
            self._turning.cancel()
        await self.maintainer.close()  # before the runs, which it would take up again
        await self.warden.close()
        await self.runs.close()
        if self._turning:
            await asyncio.gather(self._turning, return_exceptions=True)
        await self.herald.close()
        await self.curator.close()
        await self.scheduler.close()
        await self.fleet.poll.close()
        await self.witnesses.close()
        await self.introducer.close()
        await self.followers.close()
        await self.alarm.close()
        await self.keeper.close()
        await self.sentinel.close()
        await self.fleet.agents.close()
        self.fleet.ledger.close()

    def _heard(self, record: StreamRecord) -> None:
        self.alarm.feed(record)
        self.fleet.devices.feed(record)
        self.sentinel.feed(record)

    async def _follow(self) -> None:
        self.fleet.refresh()
        self.sentinel.nodes_changed(self.fleet.nodes.values())
        self.followers.keep(self.fleet.nodes)
        if not self.fleet.read_only:
            self.introducer.turn(self.fleet.nodes)
        journal_facts(self.fleet.ledger, self.fleet.devices, self.fleet.nodes.values())

    async def _tend_trust(self) -> None:
        for act in self.fleet.trustee.acts():
            if tuple(act["key"]) not in self.fleet.ledger.said:
                self.fleet.ledger.append("audit", act)
        await self.fleet.trustee.turn(
            self.fleet.agents, list(self.fleet.nodes.values()), read_only=bool(self.fleet.read_only)
        )

    async def _let_time_pass(self) -> None:
        self.witnesses.turn(self.fleet.nodes)
        self.fleet.ledger.settle()
        self.sentinel.tick()
        self.assessor.turn()
        for incident in self.fleet.ledger.incidents.forgotten(time.time(), self.fleet.ledger.plans):
            close_incident(self.fleet.ledger, incident.id, "no plan of it was applied, and all have expired")
