"""Where each rank has run, and as which tenant's, from the journal's facts."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import inf

from gridagent.journal import Record
from gridctl.model.records import FactsRecord
from gridctl.model.security.tenants import UNKNOWN


@dataclass
class RankStay:
    """The times are those at which the controller noticed."""

    tenant: str
    from_unix_s: float
    until_unix_s: float = inf


class RankStays:
    """Must be given every record, in order."""

    def __init__(self) -> None:
        self.by_job: dict[str, dict[int, dict[str, list[RankStay]]]] = {}  #: by job, rank and node
        self._open: dict[str, dict[tuple[str, int, str], RankStay]] = {}  #: by node

    def take(self, record: Record) -> None:
        if record.kind != "facts":
            return
        facts = FactsRecord.read(record.data)
        node, tenants, jobs = facts.node, facts.job_tenants or {}, facts.jobs or {}
        now = {(job, rank, tenants.get(job, UNKNOWN)) for job, ranks in jobs.items() for rank in ranks}
        stays = self._open.setdefault(node, {})
        for key in stays.keys() - now:
            stays.pop(key).until_unix_s = record.t_unix_s
        for job, rank, tenant in now - stays.keys():
            stay = stays[job, rank, tenant] = RankStay(tenant, record.t_unix_s)
            self.by_job.setdefault(job, {}).setdefault(rank, {}).setdefault(node, []).append(stay)


def tenants_of(stays: Sequence[RankStay], started_unix_s: float, next_unix_s: float) -> set[str]:
    """Return whose a process may be. `next_unix_s`: when the rank's next one started on that node."""
    return {
        stay.tenant for stay in stays if stay.from_unix_s < next_unix_s and started_unix_s < stay.until_unix_s
    } - {UNKNOWN}
