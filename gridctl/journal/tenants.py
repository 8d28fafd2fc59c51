"""The tenants in the journal: of jobs, nodes and plans, and of each spare that was given a job's state."""

from collections.abc import Callable, Mapping
from typing import Any

from gridagent.wire import DEFAULT_TENANT
from gridctl.model.plans import Move, Plan
from gridctl.model.records import FactsRecord, IncidentRecord, PlanRecord, RecordData, RunRecord
from gridctl.model.security.tenants import UNKNOWN, Tenants


class TenantRecords:
    """Labels records as they are written, because a job's name or a node may later be another tenant's."""

    #: Given a job and a node. A controller sets it; the default is no attribute, so that this can be saved.
    tenant_of: Callable[[str, str], str] = staticmethod(lambda job, node: "")

    def __init__(self, plans: Mapping[str, Plan]) -> None:
        self._plans = plans
        self.plans: dict[str, str] = {}  #: plan -> its tenant, if it has one
        self.served: dict[tuple[str, str], str] = {}  #: node and session of a spare -> its first tenant
        self.allocations: dict[tuple[str, str], str] = {}  #: likewise -> the Slurm job where its rank began
        self.of_jobs: dict[str, set[str]] = {}  #: job -> the tenants that have ever used this name
        self.of_nodes: dict[str, set[str]] = {}  #: node -> those that have ever owned it, or run on it
        self.unowned_racks: dict[str, set[str]] = {}  #: node -> its racks while it was labelled as nobody's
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
        elif isinstance(record, FactsRecord):
            self._take_facts(record)
        elif isinstance(record, IncidentRecord) and record.job:
            self.of_jobs.setdefault(record.job, {record.tenant or UNKNOWN})

    def _take_facts(self, facts: FactsRecord) -> None:
        users = self.of_nodes.setdefault(facts.node, set())
        if facts.tenant:
            users.add(facts.tenant)
        else:
            self.unowned_racks.setdefault(facts.node, set()).add(facts.rack or "")
        for job in facts.jobs or ():
            tenant = (facts.job_tenants or {}).get(job, UNKNOWN)
            users.add(tenant)
            self.of_jobs.setdefault(job, set()).add(tenant)

    def _take_move(self, plan: Plan, move: Move) -> None:
        spare = (move.target.node, move.target.session)
        if tenant := self.plans.get(plan.id):
            self.served.setdefault(spare, tenant)
        taker, epoch = self._takers.get((plan.job, move.rank, move.origin), ("", 0))
        holder = move.holder or (taker if epoch <= plan.epoch_from else "")  # a plan names no dead process
        self.allocations[spare] = self.allocations.get((move.origin, holder), move.allocation)
        self._takers[plan.job, move.rank, move.target.node] = (move.target.session, plan.epoch_to)


class TenantNames:
    """Tells other tenants' names as `TenantShare` does, without its replay, which would delay a page."""

    def __init__(self, records: TenantRecords, tenants: Tenants, tenant: str) -> None:
        self._records = records
        self._tenants = tenants
        self._tenant = tenant

    def knows_node(self, name: str) -> bool:
        return name in self._records.of_nodes

    def is_foreign(self, word: str) -> bool:
        if self._tenant in self._records.of_jobs.get(word, ()) or self._has_seen_node(word):
            return False
        is_other_tenant = word in self._tenants.by_name and word not in (self._tenant, DEFAULT_TENANT)
        return is_other_tenant or word in self._records.of_jobs or self.knows_node(word)

    def _has_seen_node(self, name: str) -> bool:
        if self._tenant in self._records.of_nodes.get(name, ()):
            return True
        # Facts from before the tenants were defined have no label either.
        racks = self._records.unowned_racks.get(name, ())
        return any(self._tenants.of_node(name, rack) in ("", self._tenant) for rack in racks)
