"""The tenants in the journal: of each plan, and of each spare process that a run has given a job's state."""

from collections.abc import Callable, Mapping
from typing import Any

from gridctl.model.plans import Move, Plan
from gridctl.model.records import PlanRecord, RecordData, RunRecord


class TenantRecords:
    """Labels records as they are written, because a job's name or a node may later be another tenant's."""

    #: Given a job and a node. A controller sets it; the default is no attribute, so that this can be saved.
    tenant_of: Callable[[str, str], str] = staticmethod(lambda job, node: "")

    def __init__(self, plans: Mapping[str, Plan]) -> None:
        self._plans = plans
        self.plans: dict[str, str] = {}  #: plan -> its tenant, if it has one
        self.served: dict[tuple[str, str], str] = {}  #: node and session of a spare -> its first tenant
        self.allocations: dict[tuple[str, str], str] = {}  #: likewise -> the Slurm job where its rank began
        #: job, rank and node -> the last spare to take it there, and in which generation
        self._takers: dict[tuple[str, int, str], tuple[str, int]] = {}

    def labelled(self, kind: str, data: dict[str, Any]) -> dict[str, Any]:
        """Return a record's data with the tenant, if it is a plan or opens an incident."""
        if kind != "plan" and (kind, data.get("state")) != ("incident", "open"):
            return data
        about = data["plan"] if kind == "plan" else data
        tenant = self.tenant_of(about.get("job", ""), about.get("node", ""))
        return {"tenant": tenant, **data} if tenant else data

    def take(self, record: RecordData) -> None:
        if isinstance(record, PlanRecord) and record.tenant:
            self.plans[record.plan["id"]] = record.tenant
        elif isinstance(record, RunRecord) and (plan := self._plans.get(record.plan or "")):
            for move in plan.moves:
                self._take_move(plan, move)

    def _take_move(self, plan: Plan, move: Move) -> None:
        spare = (move.target.node, move.target.session)
        if tenant := self.plans.get(plan.id):
            self.served.setdefault(spare, tenant)
        taker, epoch = self._takers.get((plan.job, move.rank, move.origin), ("", 0))
        holder = move.holder or (taker if epoch <= plan.epoch_from else "")  # a plan names no dead process
        self.allocations[spare] = self.allocations.get((move.origin, holder), move.allocation)
        self._takers[plan.job, move.rank, move.target.node] = (move.target.session, plan.epoch_to)
