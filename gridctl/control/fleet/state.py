"""Build the parts that the controller's services share. One that needs only a few of them takes those."""

from collections.abc import Callable
from typing import Any

from gridagent.common.journal import Writer
from gridctl.assess.path_log import PathLog
from gridctl.config.files import holder_name, load_tenants
from gridctl.control.fleet.checkpoint_catalog import Catalogs
from gridctl.control.fleet.checks import Checks
from gridctl.control.fleet.files import HomeFiles
from gridctl.control.fleet.guarded_agents import GuardedAgents
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.fleet.lease import FleetLease
from gridctl.control.fleet.operations import Operations
from gridctl.control.fleet.polling.poller import Poll
from gridctl.control.fleet.polling.step_cache import StepLog
from gridctl.control.fleet.ports import SYSTEM_PORTS, Ports
from gridctl.control.fleet.role import Role
from gridctl.control.fleet.tenants.tenancy import Tenancy
from gridctl.control.fleet.trust.attestor import Attestor
from gridctl.control.fleet.trust.tls import TlsIdentity
from gridctl.home import Home
from gridctl.journal.state import JournalState
from gridctl.model.cluster.scheduler import Allocation
from gridctl.model.health.device_cache import DeviceLog
from gridctl.model.policy import Policy
from gridctl.ports.kubernetes.cluster import Cluster
from gridctl.runbook.kubernetes_nodes import view_of
from gridctl.runbook.scheduling import SchedulerView
from gridctl.runbook.slurm.drains import SlurmView

_SILENT_NODE_S = 0.5


class FleetState(KnownFleet):
    """Configuration, nodes, agents, journal and lease of one home. It knows none of the services.

    Args:
        on_policy: called when policy.toml has been read again.
        on_lease_lost: called with a refusal's code and a text.

    Raises:
        ConfigError, GridctlError: the home is not usable.
    """

    def __init__(
        self,
        home: Home,
        *,
        read_only: bool,
        on_policy: Callable[[Policy], None],
        on_lease_lost: Callable[[str, str], None],
        role: Role | None = None,
        journal: Writer | None = None,
        ports: Ports = SYSTEM_PORTS,
    ) -> None:
        self.clock = ports.clock
        self.home = home
        self.role = role or Role()
        self.files = HomeFiles(home, has_nodes=not (read_only and home.job))  # an ended job's are gone
        tenants = load_tenants(home)
        self.tls_identity = TlsIdentity(home.trust)
        transport = ports.transport(
            self.tls_identity.context, self._check_peer, self.tls_identity.certificate_problem
        )
        self.agents = GuardedAgents(self.role, transport)
        holder = holder_name(home, ports.token_hex)
        self.state = JournalState(home, holder, journal, clock=self.clock, token_hex=ports.token_hex)
        self.checks = Checks(self.files, self.state, self.role, self.tls_identity, read_only=read_only)
        self.lease = FleetLease(self.agents, holder, lambda: self.files.urls, on_lease_lost, self.clock)
        self.lease.confirm = self.role.check_leads
        self.lease.lost_nodes = self.role.lost_nodes
        self.steps = StepLog()
        self.devices = DeviceLog()
        self.paths = PathLog()
        self.kubernetes = Cluster(lambda: self.config.kubernetes, home.config)
        self.poll = Poll(self.agents, self.kubernetes, self.clock, ports.lag_tick_s)
        self.poll.patience_s = self.lease.patience_s = self._patience_s
        self.ops = Operations(
            self.agents,
            self.lease,
            self.poll,
            self.role,
            self.checks,
            self.state.new_id,
            self.state.has_ended,
        )
        self.catalogs = Catalogs(self.agents, self.poll, self.state)
        self.tenancy = Tenancy(self.poll, self.state.tenants, self.kubernetes, lambda: self.config.slurm)
        self.tenancy.define(tenants, self.policy)
        self.attestor = Attestor(
            self.agents, self.poll, self.state, self.role, lambda: self.policy, home.config
        )
        self.slurm = SlurmView()  #: what Slurm reported last
        self.allocations: dict[str, Allocation] = {}  #: of running jobs and spares, as last reported
        self.notices = SchedulerView()  #: the nodes that ranks must leave because they or their spares end
        self._joined: tuple[object, SchedulerView] | None = None
        self._on_policy = on_policy

    @property
    def scheduling(self) -> SchedulerView:
        """What the schedulers reported last, and the notices."""
        if self.config.kubernetes is None and not self.notices.entries:
            return self.slurm
        cluster = self.kubernetes  # changed in place; comparing copies is far quicker than a new view
        sources = (self.slurm, self.notices, dict(cluster.nodes), dict(cluster.pods), cluster.nodes_stale)
        if self._joined is None or self._joined[0] != sources:
            self._joined = sources, SchedulerView.joined([self.slurm, view_of(cluster), self.notices])
        return self._joined[1]

    def refresh(self) -> None:
        """Apply changes in the home's files now, e.g. a node that was just enrolled.

        Does not wait: a new node shows as not yet polled until its first poll returns.
        """
        self.files.reread(self._apply_files)
        self.files.warn()
        self.attestor.refresh()
        self.poll.set_members(self.config.node)

    def _apply_files(self) -> None:
        self._on_policy(self.policy)
        self.tenancy.define(load_tenants(self.home), self.policy)
        self.tls_identity.reload()

    def _patience_s(self, url: str) -> float | None:
        """A recovery asks a dead node several times, and must not wait out each timeout."""
        node = self.nodes.get(self.files.names.get(url, ""))
        return _SILENT_NODE_S if self.policy.unattended and node and node.error else None

    def _check_peer(self, url: str, tls: Any) -> None:
        """Raise `AgentRefused` unless the peer is the node that fleet.toml lists at `url`."""
        self.tls_identity.check(tls, self.files.names.get(url, ""))
