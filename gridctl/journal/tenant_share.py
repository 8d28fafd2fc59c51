"""One tenant's share of the journal. Incidents, the log, SQL and reports all show a limited person just this.

A record counts as its job's or node's at the time of writing. One that names nothing of theirs is left out.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from math import inf
from typing import Any

from msgspec.structs import replace

from gridagent.common.journal import Record
from gridagent.wire import DEFAULT_TENANT
from gridctl.journal.incidents import ACTION_TEXTS
from gridctl.model.security.masking import GROUNDS_HIDDEN, masked
from gridctl.model.security.tenants import UNKNOWN, Tenants

#: How much an incident is the tenant's: of a node that it may see; of one that ran only its jobs; its own.
SEEN, AFFECTED, OWN = 1, 2, 3
FLEET = "fleet"  #: the scope of a freeze of all jobs
#: Besides facts, incidents, plans and what belongs to runs.
_KINDS = ("finding", "decision", "checkpoint", "note", "audit")
_Data = dict[str, Any]


@dataclass
class Stay:
    """When a job of the tenant ran on a node."""

    job: str
    node: str
    from_unix_s: float
    until_unix_s: float = inf


class TenantShare:
    """Must be given every record, in order."""

    def __init__(self, tenant: str, tenants: Tenants) -> None:
        self.tenant, self.tenants = tenant, tenants
        self.incidents: dict[str, int] = {}  #: 0: hidden
        self.plans: set[str] = set()
        self.runs: set[str] = set()
        self.stays: list[Stay] = []
        self.node_tenants: dict[str, str] = {}
        self.since_unix_s: dict[str, float] = {}  #: a job's name that was somebody else's -> until when
        self._own_jobs: set[str] = set()  #: names that it has ever used
        self._seen_nodes: set[str] = set()  #: that it has ever been allowed to see
        self._job_tenants: dict[str, str] = {}  #: kept after a job has ended
        self._restores: set[str] = set()  #: the runs that have no plan
        self._incident_jobs: dict[str, str] = {}
        self._running: dict[str, Mapping[str, str]] = {}  #: node -> job -> tenant
        self._foreign_nodes: dict[str, set[str]] = {}  #: job -> where somebody else runs one of this name
        self._open_stays: dict[tuple[str, str], Stay] = {}

    def owns_job(self, job: str) -> bool:
        """Return whether the newest job of this name is the tenant's, and nobody else's."""
        return self._job_tenants.get(job) == self.tenant and not self._foreign_nodes.get(job)

    def knows_node(self, name: str) -> bool:
        return name in self.node_tenants

    def is_foreign(self, word: str) -> bool:
        """Return whether a word names only another tenant, or a job or node of somebody else."""
        if word in self._own_jobs or word in self._seen_nodes:
            return False
        is_other_tenant = word in self.tenants.by_name and word not in (self.tenant, DEFAULT_TENANT)
        return is_other_tenant or word in self._job_tenants or word in self.node_tenants

    def take(self, record: Record) -> Record | None:
        """Return the record as the tenant sees it, without the hashes that would betray the rest; or None."""
        if record.kind == "facts":
            data = self._facts(record.data, record.t_unix_s)
        elif record.kind == "incident":
            data = self._incident(record.data)
        else:
            data = record.data if self._shows(record.kind, record.data) else None
            if data and data.get("type") == "choice" and not self._is_alone(data):
                data = data | GROUNDS_HIDDEN
        return replace(record, data=masked(data, self.is_foreign), prev="", hash="") if data else None

    def _is_alone(self, choice: _Data) -> bool:
        tenants = set(self._running.get(choice.get("node", ""), {}).values())
        name = choice.get("incident", "")
        return name in self._incident_jobs or (
            self.incidents.get(name, 0) > SEEN and tenants <= {self.tenant}
        )

    def _sees_node(self, node: str) -> bool:
        is_guest = self.tenant in self._running.get(node, {}).values()
        return is_guest or self.node_tenants.get(node) in ("", self.tenant)

    def _facts(self, data: _Data, t_unix_s: float) -> _Data | None:
        node, was_seen = data["node"], self._sees_node(data["node"])
        self.node_tenants[node] = data.get("tenant") or self.tenants.of_node(node, data.get("rack", ""))
        now = {job: data.get("job_tenants", {}).get(job, UNKNOWN) for job in data.get("jobs", ())}
        before, self._running[node] = self._running.get(node, {}), now
        for job, _ in before.items() - now.items():
            self._foreign_nodes.get(job, set()).discard(node)
            if stay := self._open_stays.pop((job, node), None):
                stay.until_unix_s = t_unix_s
        for job, tenant in now.items() - before.items():
            self._arrive(job, tenant, node, t_unix_s)
        own = {job: ranks for job, ranks in data.get("jobs", {}).items() if now[job] == self.tenant}
        hidden = ("job_tenants", "spare_tenants", "quorum_jobs")
        shown = {key: value for key, value in data.items() if key not in hidden}
        if self._sees_node(node):
            self._seen_nodes.add(node)
        if data.get("spare"):
            shown["spare"] = self._sees_a_spare(data)
        if quorum_jobs := [job for job in data.get("quorum_jobs", ()) if job in own]:
            shown["quorum_jobs"] = quorum_jobs
        return self._unlabelled(shown) | {"jobs": own} if was_seen or self._sees_node(node) else None

    def _sees_a_spare(self, facts: _Data) -> bool:
        node = facts["node"]
        # Older records do not say whose a spare is. It then counts as the node's owner's, if there is one.
        owners = facts.get("spare_tenants") or [self.node_tenants[node] or UNKNOWN]
        return self._sees_node(node) and any(owner in ("", self.tenant) for owner in owners)

    def _arrive(self, job: str, tenant: str, node: str, t_unix_s: float) -> None:
        if tenant == self.tenant:
            if self._job_tenants.get(job, tenant) != tenant:
                self.since_unix_s[job] = t_unix_s
            # Its first steps come before the record, so reach back if they can be nobody else's.
            self.stays.append(Stay(job, node, t_unix_s if job in self.since_unix_s else -inf))
            self._open_stays[job, node] = self.stays[-1]
            self._own_jobs.add(job)
        else:
            self._foreign_nodes.setdefault(job, set()).add(node)
            self.since_unix_s[job] = t_unix_s
            if any(name == job for name, _ in self._open_stays):
                return  # the name is the tenant's again when the namesake has gone
        self._job_tenants[job] = tenant

    def _incident(self, data: _Data) -> _Data | None:
        name = data["incident"]
        if name not in self.incidents:
            self.incidents[name] = self._stake(data)
            if job := data.get("job"):
                self._job_tenants.setdefault(job, data.get("tenant", UNKNOWN))
                if self.incidents[name]:
                    self._incident_jobs[name] = job
                    self._own_jobs.add(job)
        if not self.incidents[name]:
            return None
        hidden = {
            key for key in ("like", "follows", "merged_into") if not self.incidents.get(data.get(key, ""))
        }
        shown = {key: value for key, value in self._unlabelled(data).items() if key not in hidden}
        if self.incidents[name] == SEEN and "reason" in shown:
            shown["reason"] = ""
        return shown if self._is_own_job(data) else shown | {"job": ""}

    def _stake(self, opening: _Data) -> int:
        node = opening.get("node", "")
        if opening.get("tenant") == self.tenant:
            return OWN
        # A node's first fault may be journaled before its facts.
        is_new = node and node not in self.node_tenants and not opening.get("tenant")
        if opening.get("job") or not (
            self._sees_node(node) or (is_new and not self.tenants.of_node(node, ""))
        ):
            return 0
        alone = set(self._running.get(node, {}).values()) == {self.tenant}
        return AFFECTED if alone and not opening.get("tenant") else SEEN

    def _unlabelled(self, data: _Data) -> _Data:
        return {key: value for key, value in data.items() if key != "tenant" or value == self.tenant}

    def _is_own_job(self, data: _Data) -> bool:
        job = data.get("job", "")
        return self.owns_job(job) or job == self._incident_jobs.get(data.get("incident", ""))

    def _shows(self, kind: str, data: _Data) -> bool:
        if kind == "plan":
            if own := data.get("tenant") == self.tenant:
                self.plans.add(data["plan"]["id"])
            return own
        if kind in ("gate", "run") and data.get("plan") in self.plans:
            self.runs.add(data["run"])
        if kind == "exposure" and not data.get("job"):  # of a node that leaves for repair
            return self._sees_node(data.get("node", ""))
        if kind == "audit" and data.get("run") not in self.runs and self._is_own_checkpoint(data):
            self._restores.update(filter(None, (one.get("run") for one in (data, *data.get("exposes", ())))))
            return True
        if run := data.get("run"):
            return run in self.runs or run in self._restores
        if kind not in _KINDS or "sending" in data or "rehearsal" in data:  # these cover the whole site
            return False
        return self._shows_by_subject(kind, data)

    def _shows_by_subject(self, kind: str, data: _Data) -> bool:
        """Decide a record that belongs to no run by its incident, job or node."""
        stake = self.incidents.get(data.get("incident", ""), 0)
        if data.get("incident") and not stake:
            return False
        if data.get("job"):
            return self._is_own_job(data) and data.get("tenant", self.tenant) in ("", self.tenant)
        if kind in ("finding", "decision"):
            return bool(stake) or self._sees_node(data.get("node", ""))
        if stake:
            return stake == OWN or (
                stake == AFFECTED and (kind == "note" or data.get("what") in ACTION_TEXTS)
            )
        return kind == "audit" and self._shows_action(data)

    def _shows_action(self, audit: _Data) -> bool:
        match audit.get("what", ""):
            case "freeze" | "thaw":
                return bool(audit["scope"] == FLEET) or self.owns_job(audit["scope"])
            case "cordon" | "uncordon":
                return self.node_tenants.get(audit.get("node", "")) == self.tenant
            case "silence":
                return bool(audit["match"].get("tenant") == self.tenant)
        return False

    def _is_own_checkpoint(self, audit: _Data) -> bool:
        if not audit.get("what", "").startswith(("checkpoint-", "key-release")):
            return False
        if "tenant" in audit:
            return bool(audit["tenant"] == self.tenant)
        jobs = {one["job"] for one in audit.get("exposes", ())}  # the job that is restored
        return all(map(self.owns_job, jobs or [audit.get("id", "").partition("@")[0]]))
