"""The controller builds, starts and stops the services of one home."""

import asyncio
import time
from functools import partial

from gridagent.wire import StreamRecord
from gridctl.config import detect_policy
from gridctl.control.archive.signer import JournalSigner
from gridctl.control.archive.taps import Taps
from gridctl.control.archive.telemetry import TelemetryArchiver
from gridctl.control.checkpoints.manager import CheckpointManager
from gridctl.control.fleet.freezes import relay_missed
from gridctl.control.fleet.inventory import journal_facts
from gridctl.control.fleet.peer_probes import PeerProbes
from gridctl.control.fleet.poll_timer import PollTimer
from gridctl.control.fleet.poller import POLL_S
from gridctl.control.fleet.preconnect import Preconnector
from gridctl.control.fleet.state import FleetState
from gridctl.control.fleet.streams import NodeStreams
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.incidents.notifier import Notifier
from gridctl.control.incidents.risk import Assessor
from gridctl.control.maintenance.manager import MaintenanceManager
from gridctl.control.maintenance.node import NodeMaintenance
from gridctl.control.maintenance.quarantine import QuarantineManager
from gridctl.control.maintenance.state import MaintenancePlans, QuarantineRecords
from gridctl.control.runs.autopilot import Autopilot
from gridctl.control.runs.manager import RunManager
from gridctl.control.runs.placement import candidates
from gridctl.control.runs.planner import Planner
from gridctl.control.services import turn_for_ever
from gridctl.control.slurm.manager import SlurmManager
from gridctl.errors import GridctlError
from gridctl.home import Home
from gridctl.journal.state import close_incident


class Controller:
    """One per home. Raises `ConfigError` or `GridctlError` if the home is not usable."""

    def __init__(self, home: Home, *, read_only: bool = False) -> None:
        # The lambdas call back up to services that are built further down.
        self.fleet: FleetState = FleetState(
            home,
            read_only=read_only,
            on_policy=lambda policy: self.monitor.follow(detect_policy(policy)),
            on_lease_lost=lambda code, text: self.runs.halt(code, text),
        )
        fleet = self.fleet
        self.monitor: IncidentMonitor = IncidentMonitor(
            fleet.ledger,
            fleet.steps,
            lambda incident, decision: self.autopilot.propose(incident, decision),
            detect_policy(fleet.policy),
        )
        self.assessor = Assessor(fleet, self.monitor)
        self.notifier = Notifier(fleet)
        self.signer = JournalSigner(home, fleet.ledger)
        self.checkpoint_manager = CheckpointManager(fleet)
        self.alarm = PollTimer(fleet.poll, lambda: self.monitor.nodes_changed(fleet.nodes.values()))
        self.peer_probes = PeerProbes(fleet.agents, self.monitor.unheard_s)
        self.preconnector = Preconnector(fleet.agents)
        self.taps = Taps(self._heard)
        self.keeper = TelemetryArchiver(home, self.taps)
        self.followers = NodeStreams(fleet.agents, self.taps.feed)

        spares = partial(candidates, fleet, self.monitor, self.assessor)
        planner = Planner(fleet, self.monitor, self.assessor, spares)
        self.runs: RunManager = RunManager(fleet, planner, self.monitor)
        self.autopilot: Autopilot = Autopilot(fleet, self.assessor, self.runs)
        self.scheduler = SlurmManager(fleet, spares)

        plans, quarantine = MaintenancePlans(fleet, self.scheduler), QuarantineRecords(fleet)
        node_maintenance = partial(
            NodeMaintenance, fleet, plans, quarantine, self.runs, self.scheduler, self.monitor, self.followers
        )
        self.maintenance_manager = MaintenanceManager(fleet, plans, quarantine, node_maintenance)
        self.quarantine_manager = QuarantineManager(fleet, plans, quarantine)
        self._turning: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Start polling the nodes, wait for the first answers, then start the periodic services."""
        for run, (plan, _) in self.fleet.ledger.runs.items():
            known = self.fleet.ledger.plans[plan]
            self.monitor.expect(known.handover, known.incident, run)
        self.fleet.poll.keep(self.fleet.config.node)
        await self.fleet.poll.first()
        self.keeper.start()
        services = (
            ("following node streams", self._follow),
            ("maintaining certificates", self._tend_trust),
            (
                "relaying freezes",
                lambda: relay_missed(self.fleet.agents, self.fleet.ledger, self.fleet.nodes),
            ),
            ("resuming interrupted runs", self.autopilot.take_up),
            ("running periodic checks", self._let_time_pass),
            ("sending notifications", self.notifier.turn),
            ("signing the journal", self.signer.turn),
            ("managing checkpoints", self.checkpoint_manager.turn),
            ("mirroring cordons to Slurm", self.scheduler.turn),
            ("running maintenances", self.maintenance_manager.turn),
            ("managing quarantines", self.quarantine_manager.turn),
            ("archiving the history", self.keeper.turn),
        )
        self._turning = asyncio.create_task(turn_for_ever(services, POLL_S))

    async def until(self, stop: asyncio.Event) -> None:
        """Wait until `stop` is set. Raises `GridctlError` if the service loop ends first."""
        assert self._turning is not None
        stopped = asyncio.create_task(stop.wait())
        await asyncio.wait([stopped, self._turning], return_when=asyncio.FIRST_COMPLETED)
        stopped.cancel()
        if not stop.is_set():
            raise GridctlError(
                f"the controller's main loop exited; please report this bug: {self._turning!r}"
            )

    async def close(self) -> None:
        """Stop all services. Runs in progress stay unfinished in the journal, i.e. interrupted."""
        if self._turning:
            self._turning.cancel()
        await self.maintenance_manager.close()  # before the runs, which it would resume
        await self.quarantine_manager.close()
        await self.runs.close()
        if self._turning:
            await asyncio.gather(self._turning, return_exceptions=True)
        await self.notifier.close()
        await self.checkpoint_manager.close()
        await self.scheduler.close()
        await self.fleet.poll.close()
        await self.peer_probes.close()
        await self.preconnector.close()
        await self.followers.close()
        await self.alarm.close()
        await self.keeper.close()
        await self.monitor.close()
        await self.fleet.agents.close()
        self.fleet.ledger.close()

    def _heard(self, record: StreamRecord) -> None:
        self.alarm.feed(record)
        self.fleet.devices.feed(record)
        self.monitor.feed(record)

    async def _follow(self) -> None:
        self.fleet.refresh()
        self.monitor.nodes_changed(self.fleet.nodes.values())
        self.followers.keep(self.fleet.nodes)
        if not self.fleet.read_only:
            self.preconnector.turn(self.fleet.nodes)
        journal_facts(self.fleet.ledger, self.fleet.devices, self.fleet.nodes.values())

    async def _tend_trust(self) -> None:
        for action in self.fleet.tls_identity.acts():
            if tuple(action["key"]) not in self.fleet.ledger.said:
                self.fleet.ledger.append("audit", action)
        await self.fleet.tls_identity.turn(
            self.fleet.agents, list(self.fleet.nodes.values()), read_only=bool(self.fleet.read_only)
        )

    async def _let_time_pass(self) -> None:
        self.peer_probes.turn(self.fleet.nodes)
        self.fleet.ledger.settle()
        self.monitor.tick()
        self.assessor.turn()
        for incident in self.fleet.ledger.incidents.forgotten(time.time(), self.fleet.ledger.plans):
            close_incident(self.fleet.ledger, incident.id, "all its plans expired without being applied")
