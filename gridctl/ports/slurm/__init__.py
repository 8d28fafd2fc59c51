"""Slurm behind one interface: through slurmrestd where that can and answers, else through the commands."""

from collections.abc import Callable
from typing import Any, TypeVar

from msgspec.structs import replace

from gridctl.model.slurm import Reservation, SlurmAccess, SlurmJob, SlurmNode
from gridctl.ports.slurm import shapes
from gridctl.ports.slurm.commands import Commands
from gridctl.ports.slurm.rest import Rest
from gridctl.ports.slurm.shapes import SlurmAway

T = TypeVar("T")


class Slurm(Commands):
    """Raises as `Commands`. It judges nothing: who may change what is said in `runbook/slurm/drains.py`."""

    def __init__(self, access: SlurmAccess) -> None:
        super().__init__(access)
        self._rest = Rest(access, self.token) if access.rest else None
        self.detour = ""  #: why slurmrestd was given up

    async def nodes(self) -> list[SlurmNode]:
        switches = await self.switches()
        found = await self._listed("nodes", shapes.node)
        return [replace(its, switches=switches.get(its.name, [])) for its in found]

    async def jobs(self) -> list[SlurmJob]:
        """Also those that have ended a moment ago."""
        steps = await self.steps()
        return [replace(its, steps=steps.get(its.id, {})) for its in await self._listed("jobs", shapes.job)]

    async def reservations(self) -> list[Reservation]:
        return await self._listed("reservations", shapes.reservation)

    async def _listed(self, what: str, one: Callable[[dict[str, Any]], T]) -> list[T]:
        if self._rest:
            try:
                return shapes.parsed(await self._rest.read(what), what, one)
            except SlurmAway as error:
                self._rest, self.detour = None, f"{error}; Slurm's commands were used"
        return shapes.parsed(await self.read(what), what, one)
