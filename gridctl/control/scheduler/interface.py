"""What gridctl asks of a scheduler. One contract test holds Slurm and Kubernetes to it."""

from typing import Protocol

from gridctl.errors import Refused
from gridctl.model.scheduler import SchedulerNode, Workload
from gridctl.runbook.scheduling import SchedulerView


class Scheduler(Protocol):
    """Every call asks the scheduler itself, never a cache.

    Raises:
        NoResponse: its state is unknown, and a change may have been made.
        Refused, ConfigError: nothing was changed.
    """

    name: str
    away_code: str  #: the refusal that stands for its `NoResponse`

    async def view(self) -> SchedulerView:
        """Return all nodes."""

    async def node(self, name: str) -> SchedulerNode | None:
        """Return one node, or None if the scheduler has none of that name."""

    async def workloads(self) -> list[Workload]:
        """Return what holds or awaits nodes."""

    async def drain(self, node: SchedulerNode, reason: str) -> None:
        """Keep new work off a node that was just read, unless someone else took it out. Its work goes on."""

    async def resume(self, node: SchedulerNode) -> None:
        """Return a node that was just read to service, if gridctl took it out."""


def refuse_if(objection: str) -> None:
    if objection:
        raise Refused("not-now", f"{objection}; nothing was changed")
