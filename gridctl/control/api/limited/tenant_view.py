"""What one tenant sees of the running fleet."""

import asyncio
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any, cast

import msgspec
from aiohttp import web
from msgspec.structs import replace

from gridagent.common.journal import Tail
from gridagent.wire import NodeStatus, RankStatus
from gridctl.control.fleet.polling.poller import Poll
from gridctl.control.fleet.tenants.tenancy import Tenancy
from gridctl.detect.job.ended_jobs import listed_jobs
from gridctl.errors import Refused
from gridctl.home import Home
from gridctl.journal.incidents import Incidents
from gridctl.journal.tenant_share import FLEET, TenantShare
from gridctl.model.display.live import FleetPicture, NodeRow
from gridctl.model.display.rows import incident_row, job_row, node_why
from gridctl.model.fleet import WAITING_OR_BARRED, Job, Node, Spare, active_ranks
from gridctl.model.health.findings import Finding
from gridctl.model.recovery.rollout import RolloutStatus
from gridctl.model.runs import Incident
from gridctl.model.security.masking import foreign_names, masked, sees_node, tenant_of_spare
from gridctl.runbook.fixes import FixInputs

#: Records that are read between two turns of the event loop.
BATCH = 100
#: The fields of a status that describe the machine. Others, later ones too, keep their defaults.
_OF_THE_MACHINE = """
    node url serial boot_id version now_unix_s rack nvlink_domain cooling_zone gpus gpu_model driver cordoned
    cordon_reason cordon_owner quarantined fence lease_holder lease_left_s cert_not_after_unix_s attestation
    complete resets power_caps wire gpu_serials sources unmonitored disk
""".split()
#: Where a rule leaves the caller's view for a handler that limits its own answer.
TENANT_VIEW = cast("web.RequestKey[TenantView]", getattr(web, "RequestKey", str)("tenant_view"))


class NotTheirs(Refused):
    """The refusal of a name that is unknown, or another tenant's.

    Its text is not masked: only other tenants' names would be, which would reveal that they exist.
    """


class TenantView:
    """The part of the fleet that one tenant may see.

    That is its own nodes, the shared ones and those that run its ranks, each without others' processes.
    A lookup raises the same `NotTheirs` for what is hidden and for what does not exist.
    """

    def __init__(self, home: Home, poll: Poll, tenancy: Tenancy, tenant: str) -> None:
        self.tenant, self._poll, self._tenancy = tenant, poll, tenancy
        self.share = TenantShare(tenant, tenancy.tenants)
        self.incidents = Incidents()
        self.seq = 0  #: of the newest journal record that the tenant may see
        self._tail, self._reading = Tail(home.journal), asyncio.Lock()

    async def catch_up(self) -> None:
        """Read the new records of the journal; all of them the first time."""
        async with self._reading:
            records = self._tail.new()
            while batch := list(islice(records, BATCH)):
                for shown in filter(None, map(self.share.take, batch)):
                    self.incidents.take(shown)
                    self.seq = shown.seq
                await asyncio.sleep(0)

    def masked(self, value: Any) -> Any:
        """Return JSON data whose sentences name no other tenant, and none of its jobs or nodes."""
        is_foreign = foreign_names(self._poll.nodes, self.tenant, self.share)
        return masked(msgspec.to_builtins(value), is_foreign)

    def sees(self, name: str) -> bool:
        """Return whether the tenant may see the node of this name."""
        return name in self._poll.nodes and sees_node(self._poll.nodes[name], self.tenant)

    def nodes(self, nodes: Iterable[Node] | None = None) -> list[Node]:
        """Return the visible ones of `nodes`, or of the whole fleet, sorted by name."""
        found = sorted(self._poll.nodes.values() if nodes is None else nodes, key=lambda node: node.name)
        return [self._stripped(node) for node in found if self.sees(node.name)]

    def node(self, name: str) -> Node:
        if not self.sees(name):
            raise self.unknown("node", name, "nodes")
        return self._stripped(self._poll.nodes[name])

    def owns_job(self, name: str) -> bool:
        """Return whether the job that the agents report under this name is the tenant's."""
        return self._tenancy.of_job(name) == self.tenant

    def check_job(self, name: str) -> None:
        if not self.owns_job(name):
            raise self.unknown("job", name, "jobs")

    def incident(self, name: str) -> Incident:
        if (found := self.incidents.get(name)) is None:
            raise self.unknown("incident", name, "incidents")
        return found

    def unknown(self, what: str, name: str, command: str) -> Refused:
        """Return the refusal of something that does not exist, or not for this tenant."""
        text = f"tenant {self.tenant} has no {what} {name[:80]!a}: see `gridctl {command}`"
        return NotTheirs(f"unknown-{what}", text)

    def findings(self, found: Iterable[Finding]) -> list[Finding]:
        return [finding for finding in found if not finding.job or self.share.owns_job(finding.job)]

    def rollout(self, status: RolloutStatus) -> RolloutStatus:
        """Return whether `auto` is armed, without the jobs and swaps that decide it."""
        why = status.why if status.state == "off" else status.why and "the site's operators can tell why"
        scope = status.scope if status.stage == "all" else status.scope and "a part of the fleet"
        return RolloutStatus(state=status.state, stage=status.stage, scope=scope, why=why)

    def _own(self, ranks: Iterable[RankStatus]) -> list[RankStatus]:
        return [rank for rank in ranks if rank.protection.tenant == self.tenant]

    def _stripped(self, node: Node) -> Node:
        node = replace(node, missed=self._own(node.missed))
        if (status := node.status) is None:
            return node
        ranks = self._own(status.ranks)
        sessions = {rank.session for rank in ranks + node.missed}
        frozen = [scope for scope in status.frozen if scope == FLEET or self.share.owns_job(scope)]
        shown = NodeStatus(
            **{name: getattr(status, name) for name in _OF_THE_MACHINE},
            ranks=ranks,
            spares=[spare for spare in status.spares if tenant_of_spare(spare) in ("", self.tenant)],
            exits=[end for end in status.exits if end.session in sessions],
            frozen=frozen,
            frozen_by={scope: by for scope, by in status.frozen_by.items() if scope in frozen},
        )
        return replace(node, status=shown)


def _with_remarks(jobs: list[Job], whole: FleetPicture, share: TenantShare) -> list[Job]:
    """The remarks on a name that was somebody else's may be about that job."""
    own = (job for job in whole.jobs if share.owns_job(job.name) and job.name not in share.since_unix_s)
    remarks = {job.name: job.remarks for job in own if job.remarks}
    return [replace(job, remarks=remarks.get(job.name, job.remarks)) for job in jobs]


def limited_picture(
    whole: FleetPicture,
    view: TenantView,
    findings: Callable[[str], list[Finding]],
    inputs: FixInputs,
    spares: Callable[[list[Node]], list[Spare]],
) -> FleetPicture:
    """Return the console's picture for one tenant. Only the machines' readings are taken from `whole`."""
    nodes, share = [node for node in view.nodes() if node.name in whole.nodes], view.share
    saved = {
        job.name: job.saved
        for job in whole.jobs
        if job.saved and share.owns_job(job.name) and job.saved.t_unix_s > share.since_unix_s.get(job.name, 0)
    }
    proved = {job.name: job.proved for job in whole.jobs if share.owns_job(job.name)}
    listed = _with_remarks(listed_jobs(nodes), whole, share)
    health = whole.health
    picture = FleetPicture(
        t_unix_s=whole.t_unix_s,
        health=health
        and replace(health, journal_seq=view.seq, rollout=health.rollout and view.rollout(health.rollout)),
        jobs=[job_row(job, saved.get(job.name), proved.get(job.name)) for job in listed],
        stalls=list(inputs.stalls.values()),
        spares=spares(nodes),
        incidents=[
            incident_row(inputs.with_fix(incident)) for incident in view.incidents.recent(whole.t_unix_s)
        ],
        runs=[run for run in whole.runs if run.id in share.runs],
    )
    whys = [node_why(node, view.findings(findings(node.name))) for node in nodes]
    shown, whys = view.masked((picture, whys))
    waiting = {spare.node: spare.state for spare in picture.spares if spare.state in WAITING_OR_BARRED}
    incidents = {incident.node: incident.id for incident in view.incidents.open()}
    rows: dict[str, NodeRow] = {}
    for node, why in zip(nodes, whys, strict=True):
        ranks = active_ranks(node)
        rows[node.name] = replace(
            whole.nodes[node.name],
            why=why,
            incident=incidents.get(node.name, ""),
            ranks=[f"{rank.job}/{rank.rank}" for rank in ranks],
            spare=waiting.get(node.name, ""),
            step_s=round(max((rank.step_s_median for rank in ranks), default=0.0), 3),
            frozen=node.status.frozen if node.status else [],
        )
    return replace(msgspec.convert(shown, FleetPicture), nodes=rows)
