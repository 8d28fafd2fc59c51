"""Set the tenant of each node, rank and spare as a status arrives, over whatever a process claims."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator

from msgspec.structs import replace

from gridagent.wire import DEFAULT_TENANT, RankStatus, SpareStatus
from gridagent.wire.rehearsal import is_rehearsal
from gridctl.assess.tenancy import Attribution, Runner, by_account, by_namespace, by_user, why_no_guests
from gridctl.common.tasks import cancel_all
from gridctl.config.files import FleetNode
from gridctl.control.fleet.polling.poller import Poll
from gridctl.errors import GridctlError
from gridctl.journal.tenants import TenantRecords
from gridctl.model.cluster.kubernetes import ClusterView, KubePod
from gridctl.model.cluster.slurm import SlurmAccess, SlurmJob
from gridctl.model.fleet import JobIndex, Node, jobs_on
from gridctl.model.policy import Policy
from gridctl.model.security.tenants import REHEARSAL, UNKNOWN, Tenants
from gridctl.ports.slurm import Slurm

#: Between two questions about the same Slurm jobs.
_RETRY_S = 15.0


class Tenancy:
    """Changes nothing while no tenant is defined.

    What a scheduler has confirmed is kept, so that a recovery waits for none and outlives a deleted pod.
    """

    def __init__(
        self,
        poll: Poll,
        records: TenantRecords,
        cluster: ClusterView,
        slurm: Callable[[], SlurmAccess | None],
    ) -> None:
        self.tenants = Tenants()
        self._guests_barred = ""
        self._poll, self._records, self._cluster, self._slurm = poll, records, cluster, slurm
        self._jobs: dict[str, SlurmJob] = {}
        self._pods: dict[tuple[str, str, str], KubePod] = {}  #: by namespace, name and uid
        self._asked: tuple[set[str], float] = (set(), 0.0)
        self._task: asyncio.Task[None] | None = None
        poll.label = self.labelled
        records.tenant_of = lambda job, node: self.of_job(job) if job else self.of_node(node)

    def define(self, tenants: Tenants, policy: Policy) -> None:
        """Use these tenants from now on, also for running jobs."""
        self.tenants, self._guests_barred = tenants, why_no_guests(policy)
        self._poll.relabel()

    def of_job(self, name: str) -> str:
        """Return a job's tenant, or `UNKNOWN`; "" if no tenant is defined."""
        if not self.tenants:
            return ""
        job = JobIndex(self._poll.nodes.values()).get(name)
        return job.tenant if job else UNKNOWN

    def of_node(self, name: str) -> str:
        """Return a node's tenant; "" if it is shared or not of the fleet."""
        return node.tenant if (node := self._poll.nodes.get(name)) else ""

    def labelled(self, member: FleetNode, node: Node) -> Node:
        if not self.tenants:
            return replace(node, tenant="", guests_barred="") if node.tenant else node
        # Here the operator's rack counts first: a node must not move itself into a tenant's domain.
        tenant, status = self.tenants.of_node(node.name, member.rack or node.rack), node.status
        if status:
            ranks = [self._rank(node, rank) for rank in status.ranks]
            spares = [replace(spare, tenant=self._bound_to(node, spare)) for spare in status.spares]
            status = replace(status, ranks=ranks, spares=spares)
        return replace(
            node,
            tenant=tenant,
            guests_barred=tenant and self._guests_barred,
            status=status,
            missed=[self._rank(node, r) for r in node.missed],
        )

    async def tick(self) -> None:
        """Forget what no process refers to, and ask Slurm about new jobs without waiting."""
        if self._pods:
            uids = {process.seat.pod.uid for _, process in self._processes() if process.seat.pod}
            self._pods = {key: pod for key, pod in self._pods.items() if pod.uid in uids}
        if not self.tenants.lists("accounts") or (self._task and not self._task.done()):
            return
        claimed = {self._allocation(node, process) for node, process in self._processes()} - {""}
        self._jobs = {number: job for number, job in self._jobs.items() if number in claimed}
        new, (asked, asked_s) = claimed - self._jobs.keys(), self._asked
        new |= {rank.seat.allocation for rank in self._unattributed()}  # a requeued job has other nodes
        if new and (new - asked or self._poll.clock.monotonic_s() > asked_s + _RETRY_S):
            self._asked, self._task = (
                (new, self._poll.clock.monotonic_s()),
                asyncio.create_task(self._list_jobs()),
            )

    async def settle(self, job: str, node: str = "") -> bool:
        """Ask Slurm now if the tenant of the job, or of one on the node, waits for it. Return if it did."""
        if not self.tenants.lists("accounts"):
            return False
        jobs = jobs_on(self._poll.nodes[node]) if node in self._poll.nodes and not job else {job}
        if waits := any(rank.job in jobs for rank in self._unattributed()):
            await self._list_jobs()
        return waits

    async def close(self) -> None:
        await cancel_all(self._task)

    async def _list_jobs(self) -> None:
        if access := self._slurm():
            with contextlib.suppress(GridctlError):  # the tenant stays unknown, and says where to look
                for job in await Slurm(access).jobs():
                    # A job that shrinks or is requeued leaves ended ranks on its former nodes.
                    before = self._jobs.get(str(job.id), job)
                    self._jobs[str(job.id)] = replace(job, nodes=sorted({*before.nodes, *job.nodes}))
                self._poll.relabel()

    def _processes(self) -> Iterator[tuple[Node, RankStatus | SpareStatus]]:
        for node in self._poll.nodes.values():
            if node.status:
                yield from ((node, rank) for rank in node.status.ranks + node.missed)
                yield from ((node, spare) for spare in node.status.spares)

    def _unattributed(self) -> Iterator[RankStatus]:
        ranks = (process for _, process in self._processes() if isinstance(process, RankStatus))
        return (rank for rank in ranks if rank.connected and rank.protection.tenant == UNKNOWN)

    def _rank(self, node: Node, rank: RankStatus) -> RankStatus:
        tenant, by = self._attribution(node, rank, rank.job)
        return replace(rank, protection=replace(rank.protection, tenant=tenant, tenant_by=by))

    def _bound_to(self, node: Node, spare: SpareStatus) -> str:
        """Return the only tenant that a spare may serve; "" for an unused one of the site's pool."""
        if served := self._records.served.get((node.name, spare.session)):
            return served
        if spare.seat.lent_by and (job := JobIndex(self._poll.nodes.values()).get(spare.seat.lent_to)):
            return job.tenant
        tenant = self._attribution(node, spare, spare.seat.slot_of).tenant
        pooled = (
            tenant == DEFAULT_TENANT or spare.seat.pool or (spare.owner is not None and spare.owner.uid == 0)
        )
        return "" if pooled and not (spare.seat.pod or spare.seat.slot_of) else tenant

    def _allocation(self, node: Node, process: RankStatus | SpareStatus) -> str:
        """A rank keeps the account of the Slurm job in which it began, whoever parked its spare."""
        return self._records.allocations.get((node.name, process.session), process.seat.allocation)

    def _attribution(self, node: Node, process: RankStatus | SpareStatus, job: str) -> Attribution:
        if is_rehearsal(job):
            return Attribution(REHEARSAL, "its name")
        if (owner := process.owner) is None:
            return Attribution(UNKNOWN, f"the agent of {node.name} reports no user: upgrade gridctl-agent")
        runner, session = Runner(owner.uid, owner.user, node.name), (node.name, process.session)
        if self.tenants.lists("namespaces") and (claimed := process.seat.pod):
            if pod := self._cluster.pods.get((claimed.namespace, claimed.name)):
                self._pods[pod.namespace, pod.name, pod.uid] = pod
            pod = self._pods.get((claimed.namespace, claimed.name, claimed.uid))
            return by_namespace(self.tenants, runner, claimed, pod)
        inherited = Attribution(self._records.served.get(session, ""), "the rank that it replaced")
        if not (self.tenants.lists("accounts") and (number := self._allocation(node, process))):
            user, before = by_user(self.tenants, runner), self.tenants.by_name.get(inherited.tenant)
            left_pod = before and before.namespaces and user.tenant == DEFAULT_TENANT
            return inherited if left_pod else user
        if number not in self._jobs and inherited.tenant:  # that Slurm job may have ended
            return inherited
        moved = session in self._records.allocations
        return by_account(self.tenants, runner, number, self._jobs.get(number), moved=moved)
