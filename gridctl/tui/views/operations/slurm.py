"""Slurm's nodes, jobs and reservations, and the pool of spares that it holds."""

from operator import attrgetter
from typing import Any

from gridctl.actions import slurm
from gridctl.client import routes
from gridctl.client.api import Client
from gridctl.model.cluster.hostlist import compress
from gridctl.model.cluster.slurm import SlurmJob, SlurmRequest
from gridctl.runbook.slurm.allocations import POOL
from gridctl.runbook.slurm.drains import is_ours, reason_in_force
from gridctl.tui.data.times import utc
from gridctl.tui.views.base import Subject
from gridctl.tui.views.columns import several
from gridctl.tui.views.operations.base import DetailedList, column


class _SlurmList(DetailedList):
    neighbours = ("slurm", "queue", "reservations", "pool")
    refresh_s = 30.0  # spares slurmctld
    key = attrgetter("name")
    route: routes.Route[SlurmRequest, Any]

    def cli_command(self) -> str:
        return f"gridctl slurm {self.route.path.rpartition('/')[2]}"

    def fetch(self, client: Client) -> Any:
        return client.request(self.route, SlurmRequest())

    def rows_of(self, answer: Any) -> list[Any]:
        return list(answer[0])

    def warnings(self, answer: Any) -> list[str]:
        return [answer[1]] if answer[1] else []


class SlurmView(_SlurmList):
    """Slurm's nodes, and who drained them."""

    name, kind, route, none = "slurm", slurm.NODE, routes.SLURM_NODES, "Slurm has no nodes."
    shown = (
        column("node", 14, attrgetter("name")),
        column(
            "state",
            18,
            lambda n: "+".join((n.state.base, *n.state.flags)).lower(),
            tone=lambda n: "warn" if reason_in_force(n) else "",
        ),
        column("owner", 10, lambda n: "gridctl" if is_ours(n) else reason_in_force(n) and n.reason_by),
        column("reason", 26, lambda n: "; ".join(filter(None, (reason_in_force(n), n.comment))), share=1),
        column("gres", 14),
        column("block", 8),
    )

    def subjects(self) -> list[Subject]:
        return [Subject(self.kind, name) for name in sorted(self.table.marked)] or super().subjects()


class QueueView(_SlurmList):
    """Slurm's jobs."""

    name, kind, route, none = "queue", slurm.JOB, routes.SLURM_JOBS, "Slurm has no jobs."
    key: Any = staticmethod(lambda job: str(job.id))
    shown = (
        column("id", 9, right=True),
        column("name", 20, share=1),
        column("user", 10),
        column("state", 11, text=str.lower),
        column("nodes", 14, text=compress, share=2),
    )


class ReservationsView(_SlurmList):
    """Slurm's reservations."""

    name, kind, route = "reservations", slurm.RESERVATION, routes.SLURM_RESERVATIONS
    none = "No reservations. :reserve HOSTLIST 2h makes one."
    shown = (
        column("name", 16, share=1),
        column("nodes", 12, text=compress, share=1),
        column("start", 20, attrgetter("start_unix_s"), text=utc),
        column("end", 20, attrgetter("end_unix_s"), text=utc),
        column("flags", 16, text=several),
    )


class PoolView(QueueView):
    """The Slurm jobs that hold spares."""

    name, none = "pool", "Slurm holds no spares. :hold COUNT fills the pool from idle nodes."

    def rows_of(self, answer: Any) -> list[SlurmJob]:
        return [job for job in answer[0] if job.live and job.name.startswith(POOL)]

    def subject(self) -> Subject | None:
        return Subject(slurm.POOL_NODE, job.name.removeprefix(POOL)) if (job := self.row()) else None
