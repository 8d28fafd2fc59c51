"""Journal what polls show: each node's inventory, for queries by rack, class and driver, and lost paths."""

from collections.abc import Iterable

from msgspec.structs import replace

from gridagent.wire import NodeStatus
from gridctl.journal.state import JournalState
from gridctl.model.fleet import Node
from gridctl.model.health.device_cache import DeviceLog
from gridctl.model.records import Audit, FactsRecord
from gridctl.model.security.masking import tenant_of_spare
from gridctl.model.security.tenants import UNKNOWN

#: Each write blocks the event loop on the disk, and one switch can take every standby's path.
_WRITES_PER_TICK = 16
#: States of a rank whose job runs on the node.
_ACTIVE_STATES = ("training", "standing")
#: Each write blocks the event loop on the disk, so a large fleet is spread over several ticks.
WRITES_PER_TICK = 64


def awaits_test(state: JournalState, node: str) -> bool:
    """Return whether a node was lost while the pool was on, and has not returned to service since."""
    return 0 < state.maintenance.pool_since_unix_s <= state.record.lost_unix_s(node)


def journal_facts(state: JournalState, devices: DeviceLog, nodes: Iterable[Node]) -> None:
    """Journal the changed inventory of reachable nodes, at most `WRITES_PER_TICK` per call.

    Skips nodes whose agent still waits for sessions, since their jobs are not known yet.
    Raises `Refused` if the journal cannot be written.
    """
    written = 0
    for node in nodes:
        if written < WRITES_PER_TICK and node.reachable and node.status and node.status.complete:
            before = state.facts.get(node.name)
            identities = {**((before and before.devices) or {}), **devices.identities(node.name)}
            now = _facts(node, node.status, identities)
            if now != before:
                state.write(now)
                written += 1


def _facts(node: Node, status: NodeStatus, devices: dict[str, dict[str, str]]) -> FactsRecord:
    jobs: dict[str, list[int]] = {}
    tenants: dict[str, str] = {}
    for rank in status.ranks:
        if rank.state in _ACTIVE_STATES:
            jobs.setdefault(rank.job, []).append(rank.rank)
            tenant = rank.protection.tenant
            if rank.protection.tenant_by and tenants.setdefault(rank.job, tenant) != tenant:
                tenants[rank.job] = UNKNOWN
    quorum_jobs = sorted({r.job for r in status.ranks if r.protection.quorum and r.state in _ACTIVE_STATES})
    has_tenants = node.tenant or tenants
    spare_tenants = sorted({tenant_of_spare(spare) for spare in status.spares if spare.state != "taken"})
    return FactsRecord(
        node=node.name,
        rack=node.rack,
        node_class=f"{status.gpu_model} x {status.gpus}" if status.gpu_model else "",
        nvlink_domain=status.nvlink_domain,
        cooling_zone=status.cooling_zone,
        driver=status.driver,
        gpu_model=status.gpu_model,
        gpus=status.gpus,
        serial=status.serial,
        boot_id=status.boot_id,
        version=status.version,
        spare=bool(spare_tenants),
        spare_tenants=spare_tenants or None,
        jobs={job: sorted(jobs[job]) for job in sorted(jobs)},
        devices=devices,
        quorum_jobs=quorum_jobs or None,
        tenant=node.tenant if has_tenants else None,
        job_tenants=tenants if has_tenants else None,
    )


def journal_lost_paths(state: JournalState, nodes: Iterable[Node]) -> None:
    """Write one record for each process and path. Raises `Refused` if the journal cannot be written."""
    losses = [
        (node.name, rank, path, key)
        for node in nodes
        for rank in (node.status.ranks if node.status else ())
        for path in rank.protection.lost_paths
        if (key := ("path-lost", rank.session, path)) not in state.journaled_keys
    ]
    for name, rank, path, key in losses[:_WRITES_PER_TICK]:
        text = f"rank {rank.rank} of {rank.job} lost the path {path} to its hot standby, and uses the others"
        audit = Audit(what="path-lost", who="gridctl", node=name, job=rank.job, text=text, key=list(key))
        state.write(replace(audit, rest={"path": path}))
