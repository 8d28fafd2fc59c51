"""One interface to Slurm: slurmrestd for the calls it supports while it responds, else Slurm's commands."""

from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from msgspec.structs import replace

from gridctl.model.cluster.hostlist import Expander
from gridctl.model.cluster.slurm import Reservation, SlurmAccess, SlurmJob, SlurmNode
from gridctl.ports.slurm import shapes
from gridctl.ports.slurm.commands import Commands
from gridctl.ports.slurm.rest import Rest
from gridctl.ports.slurm.shapes import SlurmUnreachable

T = TypeVar("T")


class Slurm(Commands):
    """A Slurm client that raises as `Commands`. Permission checks are in `runbook/slurm/drains.py`."""

    def __init__(self, access: SlurmAccess) -> None:
        super().__init__(access)
        self._rest = Rest(access, self.token) if access.rest else None
        self.fallback_reason = ""  #: why it fell back from slurmrestd to the commands

    async def nodes(self) -> list[SlurmNode]:
        switches, blocks = await self.topology()
        found = await self._list("nodes", shapes.node)
        return [
            replace(node, switches=switches.get(node.name, []), block=blocks.get(node.name, ""))
            for node in found
        ]

    async def jobs(self) -> list[SlurmJob]:
        """Return all jobs, including those that ended recently."""
        steps = await self.steps()
        found = await self._list("jobs", partial(shapes.job, expand=Expander()))
        return [replace(job, steps=steps.get(job.id, {})) for job in found]

    async def reservations(self) -> list[Reservation]:
        return await self._list("reservations", partial(shapes.reservation, expand=Expander()))

    async def _list(self, what: str, parse_item: Callable[[dict[str, Any]], T]) -> list[T]:
        if self._rest:
            try:
                return shapes.parse_list(await self._rest.read(what), what, parse_item)
            except SlurmUnreachable as error:
                self._rest, self.fallback_reason = None, f"{error}; fell back to Slurm's commands"
        return shapes.parse_list(await self.read(what), what, parse_item)
