"""What gridctl asks of a scheduler. One contract test holds Slurm and Kubernetes to it."""

from collections.abc import Collection, Mapping
from typing import Protocol

from gridctl.errors import Refused
from gridctl.model.cluster.scheduler import Allocation, SchedulerNode, Workload
from gridctl.runbook.scheduling import SchedulerView


class Scheduler(Protocol):
    """Every call asks the scheduler itself, never a cache. `about` a node, it may leave out the others.

    Raises:
        NoResponse: its state is unknown, and a change may have been made.
        Refused, ConfigError: nothing was changed.
    """

    name: str
    away_code: str  #: the refusal that stands for its `NoResponse`

    async def view(self, about: str = "") -> SchedulerView:
        """Return all nodes."""

    async def node(self, name: str) -> SchedulerNode | None:
        """Read a node in order to change it; None if there is none. `busy` need not be set."""

    async def workloads(self, about: str = "") -> list[Workload]:
        """Return what holds or awaits nodes."""

    async def allocations(self, ids: Collection[str], known: Mapping[str, Allocation]) -> list[Allocation]:
        """Return those of `ids` that are its own, even if they have ended. `known`: its earlier answers."""

    async def drain(self, node: SchedulerNode, who: str, reason: str) -> None:
        """Keep new work off a node that was just read, unless someone else took it out. Its work goes on."""

    async def resume(self, node: SchedulerNode) -> None:
        """Return a node that was just read to service, if gridctl took it out."""


def refuse_if(objection: str) -> None:
    """Raise `Refused` unless the objection is ""."""
    if objection:
        raise Refused("not-now", f"{objection}; nothing was changed")
