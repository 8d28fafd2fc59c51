"""What the controller knows of its fleet. A service that also acts is passed the part with which it does."""

from typing import Protocol

from gridagent.job.ports import Clock
from gridctl.config.files import Fleet
from gridctl.control.fleet.checkpoint_catalog import Catalogs
from gridctl.control.fleet.checks import Checks
from gridctl.control.fleet.files import HomeFiles
from gridctl.control.fleet.polling.poller import Poll
from gridctl.control.fleet.role import Role
from gridctl.home import Home
from gridctl.journal.state import JournalState
from gridctl.model.fleet import Node, jobs
from gridctl.model.health.device_cache import DeviceLog
from gridctl.model.policy import Policy
from gridctl.runbook.scheduling import SchedulerView


class KnownFleet(Protocol):
    """The home's files, the journal and the last poll. Nothing here changes a node or a scheduler."""

    clock: Clock
    home: Home
    files: HomeFiles
    state: JournalState
    role: Role
    checks: Checks
    poll: Poll
    devices: DeviceLog
    catalogs: Catalogs

    @property
    def config(self) -> Fleet:
        return self.files.config

    @property
    def policy(self) -> Policy:
        return self.files.policy

    @property
    def read_only(self) -> str:
        return self.checks.read_only

    @property
    def nodes(self) -> dict[str, Node]:
        """Every node of the fleet as the last poll found it."""
        return self.poll.nodes

    @property
    def scheduling(self) -> SchedulerView: ...

    def refresh(self) -> None: ...


def replaced_nodes(fleet: KnownFleet) -> set[str]:
    """Return the lost nodes that a launched job has gone on without. They are not its owner's to repair."""
    if not fleet.home.job or fleet.state.recoveries.open or not (lost := fleet.role.lost_nodes()):
        return set()
    holding = {rank.node for job in jobs(fleet.nodes.values()) for rank in job.ranks}
    return {name for name in lost - holding if name in fleet.nodes and not fleet.nodes[name].reachable}
