"""The controller builds, starts and stops the services of one home."""

import asyncio
from functools import partial

from gridagent.common.journal import Writer
from gridagent.wire import StreamRecord
from gridagent.wire.rehearsal import is_rehearsal
from gridctl.common.skipping import skip_if_refused
from gridctl.common.tasks import cancel_all
from gridctl.config.files import detect_policy
from gridctl.control.archive.signer import JournalSigner
from gridctl.control.archive.taps import Taps
from gridctl.control.archive.telemetry import TelemetryArchiver
from gridctl.control.checkpoints.manager import CheckpointManager
from gridctl.control.drains.manager import DrainManager
from gridctl.control.drains.notices import Notices
from gridctl.control.drains.situations import is_vacated
from gridctl.control.fleet.freezes import relay_missed
from gridctl.control.fleet.polling.cursors import CursorFile, load_cursors
from gridctl.control.fleet.polling.inventory import journal_facts, journal_lost_paths
from gridctl.control.fleet.polling.peer_probes import PeerProbes
from gridctl.control.fleet.polling.poller import POLL_S, PollTimer
from gridctl.control.fleet.polling.streams import NodeStreams
from gridctl.control.fleet.ports import SYSTEM_PORTS, Ports
from gridctl.control.fleet.preconnect import Preconnector
from gridctl.control.fleet.role import Role
from gridctl.control.fleet.state import FleetState
from gridctl.control.fleet.trust.exposures import ExposureWatch
from gridctl.control.incidents.job_deaths import JobDeaths
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.incidents.notifier import Notifier
from gridctl.control.incidents.risk import Assessor
from gridctl.control.kubernetes.reporter import NodeReporter
from gridctl.control.ladder.growth import Growth
from gridctl.control.ladder.manager import Ladder
from gridctl.control.ladder.observer import FixInputsCache
from gridctl.control.maintenance.manager import MaintenanceManager
from gridctl.control.maintenance.node import NodeMaintenance
from gridctl.control.maintenance.node_tests import NodeTests
from gridctl.control.maintenance.pool import SparePool
from gridctl.control.maintenance.quarantine import QuarantineManager
from gridctl.control.maintenance.state import MaintenancePlans, QuarantineRecords
from gridctl.control.rehearsals.manager import RehearsalManager
from gridctl.control.runs.autopilot import Autopilot
from gridctl.control.runs.diverged_jobs import DivergedJobs
from gridctl.control.runs.loans import Loans
from gridctl.control.runs.manager import RunManager
from gridctl.control.runs.path_probes import PathProbes
from gridctl.control.runs.placement import candidates, leaf_switches
from gridctl.control.runs.planner import Planner
from gridctl.control.runs.proofs import Prover
from gridctl.control.runs.protection import Protector
from gridctl.control.runs.remarks import Remarker
from gridctl.control.runs.repeated_steps import RepeatedSteps
from gridctl.control.runs.replicas import ReplicaKeeper
from gridctl.control.runs.rollout import journal_rollout
from gridctl.control.runs.slow_jobs import SlowJobs
from gridctl.control.scheduler.allocations import Allocations
from gridctl.control.scheduler.manager import Schedulers
from gridctl.control.services import Service, Stage, close_all, periodic, run_forever
from gridctl.control.slurm.manager import SlurmManager
from gridctl.errors import GridctlError
from gridctl.home import Home
from gridctl.journal.state import close_incident
from gridctl.model.health.findings import Decision
from gridctl.model.recovery.rehearsals import without_rehearsals
from gridctl.model.runs import Incident


class Controller:
    """The services of one home. Raises `ConfigError` or `GridctlError` if the home is not usable."""

    monitor_type: type[IncidentMonitor] = IncidentMonitor

    def __init__(
        self,
        home: Home,
        *,
        read_only: bool = False,
        role: Role | None = None,
        journal: Writer | None = None,
        ports: Ports = SYSTEM_PORTS,
    ) -> None:
        # The lambdas call back up to services that are built further down.
        self.fleet: FleetState = FleetState(
            home,
            read_only=read_only,
            on_policy=lambda policy: self.monitor.set_policy(detect_policy(policy)),
            on_lease_lost=lambda code, text: self.runs.halt(code, text),
            role=role,
            journal=journal,
            ports=ports,
        )
        fleet = self.fleet
        self.monitor: IncidentMonitor = self.monitor_type(
            fleet.state,
            fleet.steps,
            self._propose,
            detect_policy(fleet.policy),
        )
        self.monitor.switches = partial(leaf_switches, fleet)
        self.assessor = Assessor(fleet, self.monitor)
        self.fix_inputs = FixInputsCache(fleet, self.monitor)
        self.notifier = Notifier(fleet, fleet.tenancy)
        self.notifier.fix_inputs = self.fix_inputs.now
        self.signer = JournalSigner(home, fleet.state)
        self.poll_timer = PollTimer(fleet.poll, self._nodes_changed)
        self.peer_probes = PeerProbes(fleet.agents, self.monitor.silence_s)
        self.path_probes = PathProbes(fleet)
        self.preconnector = Preconnector(fleet.agents, fleet.clock)
        self.taps = Taps(self._on_record)
        self.archiver = TelemetryArchiver(home, self.taps)
        self.monitor.unread_s = lambda: fleet.poll.lag.unread_s
        cursors_file = home.state / "cursors.json"
        self.streams = NodeStreams(
            fleet.agents,
            self._route_record,
            fleet.poll,
            self.monitor,
            load_cursors(cursors_file, fleet.state.seq),
            lambda name, seq, count: self.taps.shed(fleet.nodes[name], seq, count),
        )
        self.cursors = CursorFile(cursors_file, self.streams.cursors, lambda: fleet.state.seq, fleet.clock)
        self._trust_task: asyncio.Task[None] | None = None
        self._service_loop: asyncio.Task[None] | None = None
        self._build_actors()

    def _build_actors(self) -> None:
        """Build the services that act. What they must remember is in the journal."""
        fleet = self.fleet
        self.checkpoint_manager = CheckpointManager(fleet)
        self.exposure_watch = ExposureWatch(fleet, fleet.agents)
        self.node_reporter = NodeReporter(fleet, self.monitor)
        self.job_deaths = JobDeaths(fleet, fleet.catalogs, self.streams.seqs)
        self.monitor.is_undecided = self.job_deaths.is_undecided

        spares = partial(candidates, fleet, self.monitor, self.assessor)
        planner = Planner(fleet, self.monitor, self.assessor, spares)
        self.runs: RunManager = RunManager(fleet, planner, self.monitor)
        self.autopilot: Autopilot = Autopilot(fleet, self.assessor, self.runs)
        self.monitor.may_refusal_pass = self.autopilot.may_refusal_pass
        self.schedulers = Schedulers(fleet)
        self.allocations = Allocations(
            fleet.files, fleet.poll, fleet.allocations, self.schedulers, self._nodes_changed
        )
        self.runs.check_not_over = self.allocations.check_not_over
        self.monitor.is_in_doubt = self.allocations.is_in_doubt
        self.monitor.is_vacated = partial(is_vacated, fleet)
        self.notices = Notices(fleet, self.allocations)
        quarantine = QuarantineRecords(fleet)
        self.node_tests = NodeTests(fleet, fleet.ops, quarantine)
        self.ladder = Ladder(fleet, fleet.ops, self.monitor, self.runs, self.allocations, self.node_tests)
        self.growth = Growth(fleet, self.monitor, planner, self.runs, self.node_tests)
        self.slow_jobs = SlowJobs(fleet, self.monitor, self.runs, self.autopilot)
        self.replica_keeper = ReplicaKeeper(fleet, self.monitor, planner, self.runs)
        self.scheduler = SlurmManager(fleet, self.schedulers, spares)
        self.drain_manager = DrainManager(fleet, self.runs, self.autopilot, self.schedulers, self.notices)
        self.rehearsals = RehearsalManager(fleet, planner, self.runs, self.schedulers)

        plans = MaintenancePlans(fleet, self.schedulers)
        node_maintenance = partial(
            NodeMaintenance,
            fleet,
            plans,
            quarantine,
            self.runs,
            self.schedulers,
            self.scheduler,
            self.monitor,
            self.streams,
            self.node_tests,
        )
        self.maintenance_manager = MaintenanceManager(fleet, plans, quarantine, node_maintenance)
        self.quarantine_manager = QuarantineManager(fleet, fleet.ops, plans, quarantine)
        self.spare_pool = SparePool(fleet, self.monitor, plans, quarantine)
        self.loans = Loans(fleet)
        self.prover = Prover(fleet, fleet.ops, self.monitor, planner, self.runs)
        self.protector = Protector(fleet, self.monitor, self.assessor, planner, self.runs, self.prover.proved)
        self.diverged_jobs = DivergedJobs(fleet, self.monitor, self.runs, self.prover.test_rank)
        self.repeated_steps = RepeatedSteps(fleet, self.monitor, self.runs)
        self.remarker = Remarker(fleet, self.monitor)

    async def start(self) -> None:
        """Start polling the nodes, wait for the first answers, then start the periodic services."""
        self._expect_handovers()
        await self.fleet.kubernetes.tick()
        self.fleet.poll.set_members(self.fleet.config.node)
        await self.fleet.poll.wait_first_poll()
        self.archiver.start()
        self._service_loop = asyncio.create_task(self._run())

    def _expect_handovers(self) -> None:
        for run in self.fleet.state.run_outlines.values():
            self.monitor.expect(run.plan.handover, run.plan.incident, run.id)

    async def _run(self) -> None:
        await run_forever(self._services(), POLL_S)

    def _services(self) -> tuple[Service, ...]:
        """Return every service, in the order of their ticks. `Stage` gives the order in which they close."""
        fleet, allocations, notices = self.fleet, self.allocations, self.notices
        actors, recovery, helpers, watchers = Stage.ACTORS, Stage.RECOVERY, Stage.HELPERS, Stage.WATCHERS
        return (
            Service("following node streams", self._follow),
            Service("watching Kubernetes", fleet.kubernetes.tick),
            Service(
                "following the allocations of jobs",
                lambda: allocations.tick(self.monitor.jobs),
                allocations.close,
                helpers,
            ),
            periodic("finding the tenants of jobs", fleet.tenancy, watchers),
            periodic("attesting nodes", fleet.attestor, watchers),
            periodic("watching for dead jobs", self.job_deaths, helpers),
            Service("maintaining certificates", self._maintain_trust, lambda: cancel_all(self._trust_task)),
            Service("relaying freezes", lambda: relay_missed(fleet.agents, fleet.state, fleet.nodes)),
            Service("resuming interrupted runs", self.autopilot.resume_interrupted),
            periodic("recovering jobs", self.ladder, recovery),
            periodic("replacing the replicas of quorum jobs", self.replica_keeper, recovery),
            Service("running periodic checks", self._run_periodic_checks),
            periodic("sending notifications", self.notifier, watchers),
            Service("storing the streams' cursors", self._store_cursors),
            Service("signing the journal", self.signer.tick),
            periodic("managing checkpoints", self.checkpoint_manager, helpers),
            periodic("mirroring cordons to the scheduler", self.schedulers, helpers),
            periodic("reporting findings to Kubernetes", self.node_reporter, helpers),
            Service(
                "following notices of preemption",
                lambda: notices.tick(self.monitor.jobs),
                notices.close,
                recovery,
            ),
            periodic("following the drains of others", self.drain_manager, actors),
            periodic("running maintenances", self.maintenance_manager, actors),
            periodic("managing quarantines", self.quarantine_manager, actors),
            periodic("refilling the pool of spares", self.spare_pool, actors),
            periodic("testing the nodes of spares", self.node_tests, actors),
            periodic("taking lent spares back", self.loans, actors),
            periodic("growing jobs", self.growth, actors),
            periodic("finding slow ranks", self.slow_jobs, actors),
            periodic("rolling back diverged jobs", self.diverged_jobs, actors),
            periodic("comparing repeated steps", self.repeated_steps, actors),
            Service("noting doubts and divergences", self.remarker.tick),
            periodic("protecting jobs", self.protector, actors),
            periodic("proving jobs", self.prover, actors),
            periodic("confirming the ends of exposures", self.exposure_watch, helpers),
            periodic("cleaning up after rehearsals", self.rehearsals, actors),
            periodic("probing the paths between nodes", self.path_probes, watchers),
            periodic("archiving the history", self.archiver, Stage.SINKS),
            Service("driving runs", None, self.runs.close, Stage.RUNS),
            Service("polling nodes", None, fleet.poll.close),
            Service("probing silent nodes", None, self.peer_probes.close),
            Service("connecting nodes to each other", None, self.preconnector.close),
            Service("reading node streams", None, self.streams.close),
            Service("polling after events", None, self.poll_timer.close),
            Service("detecting incidents", None, self.monitor.close, Stage.SINKS),
        )

    async def catch_up(self, *, is_last: bool) -> None:
        """Bring the verdicts on its jobs up to date now. With `is_last`, their ranks have all exited."""
        if self.fleet.read_only:
            return
        if is_last:
            await self.fleet.poll.poll_now(
                {name for name, node in self.fleet.nodes.items() if node.reachable}
            )
            self._nodes_changed()
        with skip_if_refused("journaling the verdicts on jobs", repeats=True):
            self.repeated_steps.compare(is_last=is_last)
            await self.remarker.tick()

    async def wait_until(self, stop: asyncio.Event) -> None:
        """Wait until `stop` is set. Raises `GridctlError` if the service loop ends first."""
        assert self._service_loop is not None
        stopped = asyncio.create_task(stop.wait())
        await asyncio.wait([stopped, self._service_loop], return_when=asyncio.FIRST_COMPLETED)
        stopped.cancel()
        if not stop.is_set():
            raise GridctlError(
                f"the controller's main loop exited; please report this bug: {self._service_loop!r}"
            )

    async def close(self) -> None:
        """Stop all services. Runs in progress stay unfinished in the journal, i.e. interrupted."""
        if self._service_loop:
            self._service_loop.cancel()
        await self._close_actors()
        if self._service_loop:
            await asyncio.gather(self._service_loop, return_exceptions=True)
        await close_all(service for service in self._services() if service.stage > Stage.HELPERS)
        if self._has_journaled_all():
            self.cursors.save()
        await self.fleet.kubernetes.close()  # the fleet last: every service uses its connections and journal
        await self.fleet.agents.close()
        self.fleet.state.close()

    async def _close_actors(self) -> None:
        """Close what `_build_actors` has built."""
        await close_all(service for service in self._services() if service.stage <= Stage.HELPERS)

    async def _propose(self, incident: Incident, decision: Decision) -> bool:
        return self.ladder.takes(decision) or await self.autopilot.propose(incident, decision)

    def _route_record(self, record: StreamRecord) -> None:
        """Keep a rehearsal's steps and deaths out of detection and history. Its runs watch the steps."""
        if "job" in record.v and record.kind != "phase" and is_rehearsal(record.v["job"]):
            self.fleet.steps.feed(record)
        else:
            self.taps.feed(record)

    def _on_record(self, record: StreamRecord) -> None:
        if record.kind == "sample":
            self.fleet.devices.feed(record)
        else:
            self.poll_timer.feed(record)
            self.ladder.feed(record)
            self.checkpoint_manager.feed(record)
        self.monitor.feed(record)

    def _nodes_changed(self) -> None:
        self.monitor.nodes_changed(without_rehearsals(self.fleet.nodes.values()))

    def _watch_nodes(self) -> None:
        self.fleet.refresh()
        self._nodes_changed()
        self.streams.sync(self.fleet.nodes)

    async def _follow(self) -> None:
        self._watch_nodes()
        if not self.fleet.read_only:
            self.preconnector.tick(self.fleet.nodes)
        journal_facts(self.fleet.state, self.fleet.devices, without_rehearsals(self.fleet.nodes.values()))
        journal_lost_paths(self.fleet.state, self.fleet.nodes.values())

    def _has_journaled_all(self) -> bool:
        return True

    async def _store_cursors(self) -> None:
        if self._has_journaled_all():  # which is what a cursor promises
            await self.cursors.tick()

    async def _maintain_trust(self) -> None:
        for action in self.fleet.tls_identity.audit_records():
            self.fleet.state.write_once(action)
        # Reaching every node of a large fleet takes longer than the other services may wait.
        fleet = self.fleet
        task = self._trust_task = self._trust_task or asyncio.create_task(
            fleet.tls_identity.tick(fleet.agents, list(fleet.nodes.values()), read_only=bool(fleet.read_only))
        )
        await asyncio.wait([task], timeout=POLL_S)
        if task.done():
            self._trust_task = None
            task.result()

    async def _run_periodic_checks(self) -> None:
        self.peer_probes.tick(self.fleet.nodes)
        self.fleet.state.flush_unwritten()
        self.monitor.tick()
        if self.fleet.policy.unattended:  # else somebody has been paged, and decides
            self.monitor.close_ended_silences()
        journal_rollout(self.fleet)
        self.assessor.tick()
        for incident in self.fleet.state.incidents.abandoned(
            self.fleet.clock.unix_s(), self.fleet.state.plans
        ):
            close_incident(self.fleet.state, incident.id, "all its plans expired without being applied")
