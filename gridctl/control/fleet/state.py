"""The state that the controller's services share, and the checks before any of them acts."""

import logging
import secrets
import socket
from collections.abc import Callable, Mapping
from typing import Any

from gridctl.config import load_fleet, load_policy
from gridctl.control.fleet.lease import FleetLease
from gridctl.control.fleet.poller import Poll
from gridctl.control.fleet.step_cache import StepLog
from gridctl.control.fleet.tls import TlsIdentity
from gridctl.errors import ConfigError, Refused
from gridctl.home import Home
from gridctl.journal.state import JournalState
from gridctl.model.device_cache import DeviceLog
from gridctl.model.fleet import Node
from gridctl.model.policy import Policy
from gridctl.ports.agents import Agents
from gridctl.runbook.slurm.drains import Seen
from gridctl.trust import IdentityError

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
    ) -> None:
        self.home = home
        self.config = load_fleet(home)
        self.policy = load_policy(home)
        self._read_only = read_only or self.config.fleet.read_only
        self.tls_identity = TlsIdentity(home.trust)
        self.agents = Agents(self.tls_identity.context, self._check_peer, self.tls_identity.flaw)
        holder = _holder(home)
        self.ledger = JournalState(home, holder)
        self.lease = FleetLease(self.agents, holder, lambda: self.urls, on_lease_lost)
        self.poll = Poll(self.agents)
        self.steps = StepLog()
        self.devices = DeviceLog()
        self.slurm = Seen()  #: what Slurm reported last
        self._on_policy = on_policy
        self._files = _stamps(home)
        self._misread = ""  #: what is wrong with the files since they were read

    @property
    def urls(self) -> dict[str, str]:
        return {node.name: node.url for node in self.config.node}

    @property
    def read_only(self) -> str:
        """Why this controller changes nothing; empty where it acts."""
        return "it is read-only" if self._read_only else self.tls_identity.may_only_look

    @property
    def nodes(self) -> dict[str, Node]:
        """Every node of the fleet as the last poll found it."""
        return self.poll.nodes

    async def look(self, names: set[str]) -> Mapping[str, Node]:
        """Asks these nodes and returns them as they are now."""
        return await self.poll.look(names)

    async def survey(self, names: set[str]) -> Mapping[str, Node]:
        """All nodes; those that ever answered and `names` were asked just now."""
        return await self.poll.survey(names)

    def refresh(self) -> None:
        """Takes up at once what changed in the home's files, e.g. a node that was enrolled a moment ago.

        Waits for nobody: such a node is asked, and known to be not asked yet until then.
        """
        self._reread_files()
        self.poll.keep(self.config.node)

    def may_act(self) -> None:
        """Raises `Refused` where this controller changes nothing."""
        if why := self.read_only:
            raise Refused("read-only", f"this controller changes nothing: {why}")

    def may_begin(self, job: str) -> None:
        """Raises `Refused` where nothing is done to this job, or `ConfigError`."""
        self.may_act()
        self.refuse_unsound()
        self.refuse_frozen(job)

    def refuse_unsound(self) -> None:
        """Nothing begins on files that cannot be read or on a journal that somebody changed."""
        if self._misread:
            raise ConfigError(f"{self._misread}: nothing is planned or begun until that is corrected")
        if self.ledger.damage:
            raise Refused("journal", self.ledger.damage)

    def refuse_frozen(self, job: str) -> None:
        for scope in ("fleet", job):
            if (freeze := self.ledger.freezes.get(scope)) and freeze["what"] == "freeze":
                raise Refused(
                    "frozen",
                    f"{scope} was frozen by {freeze['who']} ({freeze['reason']}) from this home, and not"
                    " thawed from it: `gridctl thaw` ends that",
                )

    async def take_lease(self, user: str) -> None:
        """Steers for `user` until `lease.drop`. Raises `Refused`."""
        highest = max((node.status.fence for node in self.nodes.values() if node.status), default=0)
        await self.lease.take(user, highest)

    def _check_peer(self, url: str, tls: Any) -> None:
        """Raises `AgentRefused` unless the node that fleet.toml has at `url` is at the other end."""
        name = next((name for name, its in self.urls.items() if its == url), "")
        self.tls_identity.check(tls, name)

    def _reread_files(self) -> None:
        """Nodes that were enrolled since, another policy, a renewed certificate; unreadable ones again and
        again."""
        stamps = _stamps(self.home)
        if stamps == self._files:
            return
        before, self._misread = self._misread, ""
        try:
            self.config, self.policy = load_fleet(self.home), load_policy(self.home)
            self._on_policy(self.policy)
            self.tls_identity.reload()
        except ConfigError as error:
            self._misread = str(error)
        except (OSError, IdentityError) as error:  # half of a new pair, perhaps
            self._misread = f"{self.home.trust / 'operator.crt'} and its key: {error}"
        self._files = [] if self._misread else stamps
        if self._misread not in ("", before):
            log.warning("%s; what was read before stays in force", self._misread)


def _holder(home: Home) -> str:
    """The name under which this home's controllers hold leases: the next one takes over from a killed one."""
    try:
        if name := home.holder_file.read_text(encoding="utf-8").strip():
            return name
    except FileNotFoundError:
        pass
    name = f"{socket.gethostname()}-{secrets.token_hex(4)}"
    home.holder_file.write_text(f"{name}\n", encoding="utf-8")
    return name


def _stamps(home: Home) -> list[int]:
    files = (home.fleet_file, home.policy_file, home.trust / "operator.crt")
    return [path.stat().st_mtime_ns if path.exists() else 0 for path in files]
