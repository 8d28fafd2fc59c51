"""Slurm as a `Scheduler`."""

from collections.abc import Collection, Mapping

from gridctl.control.scheduler.interface import refuse_if
from gridctl.model.cluster.scheduler import SLURM, Allocation, SchedulerNode, Workload
from gridctl.ports.slurm import Slurm
from gridctl.runbook.slurm.allocations import allocation, workload
from gridctl.runbook.slurm.drains import SlurmView, scheduler_node


class SlurmScheduler:
    """Slurm has no conditional update: a drain set between our read and our write is overwritten."""

    name = SLURM
    away_code = "slurm-away"

    def __init__(self, slurm: Slurm) -> None:
        self._slurm = slurm

    async def view(self, about: str = "") -> SlurmView:
        return SlurmView(await self._slurm.nodes(), await self._slurm.reservations())

    async def node(self, name: str) -> SchedulerNode | None:
        return next((scheduler_node(node) for node in await self._slurm.nodes() if node.name == name), None)

    async def workloads(self, about: str = "") -> list[Workload]:
        return [workload(job) for job in await self._slurm.jobs() if job.live]

    async def allocations(self, ids: Collection[str], known: Mapping[str, Allocation]) -> list[Allocation]:
        numbers = sorted(
            number for number in ids if number.isascii() and number.isdecimal() and len(number) < 10
        )
        rows = await self._slurm.job_rows(numbers) if numbers else {}
        new = {row.partition for number, row in rows.items() if number not in known}
        graces_s = await self._slurm.graces_s(new) if new else {}
        most = await self._slurm.preemptions_max() if new else 0
        return [allocation(number, rows.get(number), known.get(number), graces_s, most) for number in numbers]

    async def drain(self, node: SchedulerNode, who: str, reason: str) -> None:
        refuse_if(node.why_not_drain)
        await self._slurm.drain([node.name], reason)

    async def resume(self, node: SchedulerNode) -> None:
        refuse_if(node.why_not_resume)
        await self._slurm.resume([node.name])
