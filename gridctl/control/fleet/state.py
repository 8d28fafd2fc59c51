"""The state that the controller's services share, and the checks before any of them acts."""

import contextlib
import logging
from collections.abc import Callable, Mapping
from typing import Any

from gridagent.journal import Writer
from gridctl.assess.path_log import PathLog
from gridctl.config.files import holder_name, load_fleet, load_tenants
from gridctl.control.config_check import config_problems
from gridctl.control.fleet.guarded_agents import GuardedAgents
from gridctl.control.fleet.lease import FleetLease
from gridctl.control.fleet.polling.poller import Poll
from gridctl.control.fleet.polling.step_cache import StepLog
from gridctl.control.fleet.role import Role
from gridctl.control.fleet.tenants.tenancy import Tenancy
from gridctl.control.fleet.trust.attestor import Attestor
from gridctl.control.fleet.trust.tls import TlsIdentity
from gridctl.errors import ConfigError, Refused
from gridctl.finops.price import priced_policy
from gridctl.home import Home
from gridctl.journal.state import JournalState
from gridctl.model.cluster.scheduler import Allocation
from gridctl.model.fleet import Node
from gridctl.model.health.device_cache import DeviceLog
from gridctl.model.policy import Policy
from gridctl.ports.kubernetes.cluster import Cluster
from gridctl.runbook.engine.scope import Scope
from gridctl.runbook.kubernetes_nodes import view_of
from gridctl.runbook.scheduling import SchedulerView
from gridctl.runbook.slurm.drains import SlurmView
from gridctl.trust import IdentityError

_SILENT_NODE_S = 0.5
log = logging.getLogger("gridctl.control")


class FleetState:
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
    ) -> None:
        self.home = home
        self.role = role or Role()
        self.config = load_fleet(home)
        self._indexed: tuple[object, dict[str, str], dict[str, str]] | None = None
        self.policy = priced_policy(home)
        tenants = load_tenants(home)
        self._read_only, self._began_read_only = read_only, self.config.fleet.read_only
        self.tls_identity = TlsIdentity(home.trust)
        self.agents = GuardedAgents(
            self.role, self.tls_identity.context, self._check_peer, self.tls_identity.certificate_problem
        )
        holder = holder_name(home)
        self.state = JournalState(home, holder, journal)
        self.lease = FleetLease(self.agents, holder, lambda: self.urls, on_lease_lost)
        self.lease.confirm = self.role.check_leads
        self.steps = StepLog()
        self.devices = DeviceLog()
        self.paths = PathLog()
        self.kubernetes = Cluster(lambda: self.config.kubernetes, home.config)
        self.poll = Poll(self.agents, self.devices, self.kubernetes)
        self.poll.patience_s = self.lease.patience_s = self._patience_s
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
        self._files = _mtimes(home)
        self._checked = ""  #: the home's `config_stamp` at the last check
        self.config_error = ""  #: the error from the last reload of the files, if any

    @property
    def urls(self) -> dict[str, str]:
        return self._addresses()[0]

    def _addresses(self) -> tuple[dict[str, str], dict[str, str]]:
        """Return name -> URL and URL -> name, computed once for each configuration."""
        if self._indexed is None or self._indexed[0] is not self.config:
            urls = {node.name: node.url for node in self.config.node}
            self._indexed = (self.config, urls, {url: name for name, url in reversed(urls.items())})
        return self._indexed[1:]

    @property
    def read_only(self) -> str:
        """Why this controller is read-only; empty if it may act."""
        # Setting it in fleet.toml applies at once; lifting what it started with takes a restart.
        if self._read_only and not self._began_read_only:
            return "it is read-only"
        if self.config.fleet.read_only:
            return f"it is read-only, because {self.home.fleet_file} has read_only = true"
        if self._began_read_only:
            return "it is read-only until it is restarted, because fleet.toml had read_only = true"
        return self.tls_identity.read_only_reason or self.role.problem

    @property
    def nodes(self) -> dict[str, Node]:
        """Every node of the fleet as the last poll found it."""
        return self.poll.nodes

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

    async def poll_now(self, names: set[str]) -> Mapping[str, Node]:
        """Poll these nodes now and return them."""
        return await self.poll.poll_now(names)

    async def survey(self, names: set[str]) -> Mapping[str, Node]:
        """Poll `names` and every node that has ever answered, then return all nodes."""
        return await self.poll.survey(names)

    def refresh(self) -> None:
        """Apply changes in the home's files now, e.g. a node that was just enrolled.

        Does not wait: a new node shows as not yet polled until its first poll returns.
        """
        self._reread_files()
        self._check_files()
        self.attestor.refresh()
        self.poll.set_members(self.config.node)

    def check_may_act(self) -> None:
        """Raise `Refused` if this controller is read-only."""
        if why := self.read_only:
            raise Refused("read-only", f"this controller cannot make changes: {why}")
        self.role.check_leads()

    def check_may_start(self, job: str) -> None:
        """Raise `Refused` or `ConfigError` if no action may start on this job."""
        self.check_may_act()
        self.check_config_and_journal()
        self.refuse_frozen(job)

    def check_config_and_journal(self) -> None:
        """Raise if the config files cannot be read or the journal was altered."""
        if self.config_error:
            raise ConfigError(f"{self.config_error}; nothing can be planned or started until this is fixed")
        if self.state.damage:
            raise Refused("journal", self.state.damage)

    def refuse_frozen(self, job: str) -> None:
        for scope in ("fleet", job):
            if (freeze := self.state.freezes.get(scope)) and freeze.what == "freeze":
                raise Refused(
                    "frozen",
                    f"{scope} was frozen from this home by {freeze.who} ({freeze.reason}) and not"
                    " thawed from it; lift the freeze with `gridctl thaw`",
                )

    async def take_lease(self, user: str, scope: Scope | None = None) -> None:
        """Hold the lease on `scope`, or else the fleet, for `user` until `lease.drop`. Raises `Refused`."""
        highest = max((node.status.fence for node in self.nodes.values() if node.status), default=0)
        await self.lease.take(user, max(highest, self.role.fence_min), scope)

    def _patience_s(self, url: str) -> float | None:
        """A recovery asks a dead node several times, and must not wait out each timeout."""
        node = self.nodes.get(self._addresses()[1].get(url, ""))
        return _SILENT_NODE_S if self.policy.unattended and node and node.error else None

    def _check_peer(self, url: str, tls: Any) -> None:
        """Raise `AgentRefused` unless the peer is the node that fleet.toml lists at `url`."""
        self.tls_identity.check(tls, self._addresses()[1].get(url, ""))

    def _check_files(self) -> None:
        """Log the warnings about files that have changed. If all is well, spare the commands this check."""
        if (stamp := self.home.config_stamp()) == self._checked:
            return
        self._checked, problems = stamp, config_problems(self.home)
        for text in problems.warnings:
            log.warning("%s", text)
        if not (problems.errors or problems.warnings):
            with contextlib.suppress(OSError):
                self.home.checked_file.write_text(stamp, encoding="utf-8")

    def _reread_files(self) -> None:
        """Reload fleet.toml, the policy and the certificate if one changed. Retry while any is unreadable."""
        stamps = _mtimes(self.home)
        if stamps == self._files:
            return
        before, self.config_error = self.config_error, ""
        try:
            self.config, self.policy = load_fleet(self.home), priced_policy(self.home)
            self._on_policy(self.policy)
            self.tenancy.define(load_tenants(self.home), self.policy)
            self.tls_identity.reload()
        except ConfigError as error:
            self.config_error = str(error)
        except (OSError, IdentityError) as error:  # perhaps only half of a new pair is written yet
            self.config_error = f"{self.home.trust / 'operator.crt'} and its key: {error}"
        self._files = [] if self.config_error else stamps
        if self.config_error not in ("", before):
            log.warning("%s; keeping the previous configuration", self.config_error)


def _mtimes(home: Home) -> list[int]:
    files = (
        home.fleet_file,
        home.policy_file,
        home.finops_file,
        home.tenants_file,
        home.trust / "operator.crt",
    )
    return [path.stat().st_mtime_ns if path.exists() else 0 for path in files]
