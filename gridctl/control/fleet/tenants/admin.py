"""List the tenants with what they have now, and change tenants.toml."""

import contextlib
import json
import re
from collections.abc import Collection, Iterable, Iterator, Mapping

import msgspec
from msgspec.structs import replace

from gridagent.wire import DEFAULT_TENANT
from gridctl.common import toml_file
from gridctl.config.files import TenantsFile, tenant_warnings
from gridctl.control.fleet.state import FleetState
from gridctl.errors import ConfigError, Refused
from gridctl.home import Home
from gridctl.model.cluster import hostlist
from gridctl.model.fleet import ACTIVE_STATES, Job, Node, jobs, join_names, spares
from gridctl.model.records import Audit
from gridctl.model.security.tenants import (
    LISTS,
    UNKNOWN,
    Tenant,
    TenantRequest,
    TenantRow,
    Tenants,
    conflicts,
)
from gridctl.runbook import tenant_domain
from gridctl.runbook.engine import gates
from gridctl.trust import write_file

#: A table's header, with the comments right above it.
_TABLE = re.compile(r"^(?:[ \t]*#.*\n)*[ \t]*\[\[[ \t]*tenant[ \t]*\]\].*\n", re.MULTILINE)


def rows(fleet: FleetState) -> list[TenantRow]:
    """Return the defined tenants, then the default and the unknown one if they have jobs."""
    if not (defined := fleet.tenancy.tenants.by_name):
        return []
    nodes = fleet.nodes
    live = [job for job in jobs(nodes.values()) if any(r.state in ACTIVE_STATES for r in job.ranks)]
    parked = [spare for spare in spares(nodes.values()) if spare.state == "parked"]
    others = sorted({job.tenant for job in live} & {DEFAULT_TENANT, UNKNOWN} - defined.keys(), reverse=True)
    shared = shared_users(fleet.tenancy.tenants, _users(nodes.values()))

    def row(name: str) -> TenantRow:
        tenant, own = defined.get(name), [job for job in live if job.tenant == name]
        warnings = [text for _, text in tenant_warnings(tenant, fleet.config)] if tenant else []
        usable = (s for s in parked if not any(tenant_domain.spare_blockers(name, [], s, nodes[s.node])))
        return TenantRow(
            name=name,
            **{kind: tenant.members(kind) if tenant else [] for kind in LISTS},
            owns=sorted(node.name for node in nodes.values() if node.tenant == name),
            jobs={job.name: join_names({r.protection.tenant_by for r in job.ranks}) for job in own},
            spares=0 if name == UNKNOWN else len(list(usable)),
            warnings=[
                *warnings,
                *(text for text, loser in shared.items() if loser == name),
                *(text for job in own for text in _job_warnings(job, nodes, fleet.tenancy.tenants)),
            ],
        )

    return [row(name) for name in (*sorted(defined), *others)]


def _users(nodes: Iterable[Node]) -> set[tuple[int, str]]:
    """Return the uid and name of whoever has a rank or a spare."""
    statuses = [node.status for node in nodes if node.status]
    owners = [r.owner for s in statuses for r in s.ranks] + [p.owner for s in statuses for p in s.spares]
    return {(owner.uid, owner.user) for owner in owners if owner}


def shared_users(tenants: Tenants, users: Collection[tuple[int, str]]) -> dict[str, str]:
    """Return a text for each user whom one tenant lists by uid and another by name, and the latter tenant."""
    found = {}
    for uid, name in sorted(users):
        by_uid, by_name = tenants.owner("users", str(uid)), tenants.owner("users", name)
        if by_uid and by_name and by_uid != by_name:
            found[f"user {name} is uid {uid}, and cannot belong to both {by_name} and {by_uid}"] = by_name
    return found


def _job_warnings(job: Job, nodes: Mapping[str, Node], tenants: Tenants) -> Iterator[str]:
    """Yield where a job does not fit its tenant: a scheduler put it there, or the tenants have changed."""
    if why := tenant_domain.why_unknown(job):
        yield why
        return
    copies: dict[str, set[str]] = {"snapshot": set(), "checkpoint start": set()}
    for protection in (rank.protection for rank in job.ranks):
        if protection.replication and protection.replication.cadence.memory_steps:
            copies["snapshot"].add(protection.replication.buddy)
        if saving := protection.saving:
            copies["checkpoint start"].update(h.node for h in (*saving.order.buddy, *saving.order.stripe))
    if foreign := {r.node for r in job.ranks if tenant_domain.is_foreign(job.tenant, nodes[r.node])}:
        yield f"{job.name} runs on {join_names(foreign)}, of another tenant"
    for command, names in copies.items():
        if barred := tenant_domain.barred(job.tenant, names & nodes.keys(), nodes):
            yield f"{job.name} still sends copies to {join_names(barred)}: repeat its `{command}` command"
    if why := tenant_domain.why_no_rollback(tenants, job):
        yield f"{why}; or repeat its `snapshot` command"
    if (order := job.checkpointing) and order.tenant != job.tenant:
        yield f"{job.name} still writes checkpoints for {order.tenant}: repeat its `checkpoint start` command"


def change(fleet: FleetState, verb: str, request: TenantRequest) -> list[TenantRow]:
    """Add, change or remove a tenant, and return all. Raises `Refused` or `ConfigError`."""
    fleet.checks.may_act()
    fleet.checks.config_and_journal()
    after = changed(fleet.tenancy.tenants, verb, request, _users(fleet.nodes.values()))
    if request.gate is None:
        return rows(fleet)
    gates.check_confirmed(request.name, request.gate)
    tenant, gate = after.by_name.get(request.name), request.gate
    lists = "; ".join(_lines(tenant)[1:]) if tenant else "removed"
    audit = Audit(what=f"tenant-{verb}", id=request.name, who=gate.who, reason=gate.reason)
    text = edited(fleet.home, fleet.tenancy.tenants, after)
    fleet.state.write(replace(audit, text=f"tenant {request.name} ({lists}): {gate.reason}"))
    try:
        write_file(fleet.home.tenants_file, text.encode(), 0o600)
    except OSError as error:
        problem = f"cannot write {fleet.home.tenants_file}: {error.strerror}; no tenant was changed"
        fleet.state.write(replace(audit, state="failed", text=problem))
        raise ConfigError(problem) from error
    fleet.tenancy.define(after, fleet.policy)
    return rows(fleet)


def changed(
    tenants: Tenants, verb: str, request: TenantRequest, users: Collection[tuple[int, str]] = ()
) -> Tenants:
    """Return the tenants after a request. Raises `Refused`."""
    name, found = request.name, dict(tenants.by_name)
    if verb == "add" and name in found:
        raise Refused("bad-request", f"tenant {name} exists: use `gridctl tenant change {name}`")
    if verb != "add" and name not in found:
        raise Refused("unknown-tenant", f"no tenant {name[:80]!a} is defined: see `gridctl tenant list`")
    if verb == "remove":
        del found[name]
        return Tenants(found.values())
    if verb == "change" and not any(request.lists.values()):
        raise Refused("bad-request", "nothing to change: name users, accounts, namespaces, nodes or racks")
    try:
        found[name] = _with_lists(found.get(name) or Tenant(name=name), request)
    except ValueError as error:
        raise Refused("bad-request", str(error)) from None
    after = Tenants(found.values())
    shared = shared_users(after, users).keys() - shared_users(tenants, users)
    for text in (*(text for _, _, text in conflicts(found.values())), *sorted(shared)):
        raise Refused("bad-request", f"{text}: drop it first, with `gridctl tenant change TENANT --drop`")
    return after


def _with_lists(tenant: Tenant, request: TenantRequest) -> Tenant:
    given = msgspec.convert(
        {**request.lists, "name": tenant.name, "nodes": ",".join(request.lists.get("nodes", []))}, Tenant
    )
    for kind in LISTS:
        has, words = set(tenant.members(kind)), set(given.members(kind))
        if request.drop and words - has:
            raise ValueError(f"tenant {tenant.name} does not list {join_names(words - has)} under {kind}")
        if words:
            now = sorted(has - words if request.drop else has | words)
            tenant = replace(tenant, **{kind: hostlist.compress(now) if kind == "nodes" else now})
    return tenant


def edited(home: Home, before: Tenants, after: Tenants) -> str:
    """Return the new tenants.toml. Comments are lost only inside a table that changes."""
    path = home.tenants_file
    text = toml_file.document(path).text.rstrip() + "\n\n" if path.exists() else ""
    top, *bodies = _TABLE.split(text)
    tables = dict(zip(before.by_name, zip(_TABLE.findall(text), bodies, strict=True), strict=False))
    kept, fresh = top, ""
    for name, tenant in after.by_name.items():
        new = "\n".join(_lines(tenant)) + "\n\n"
        header, body = tables.get(name, ("[[tenant]]\n", new))
        kept += header + (body if tenant == before.by_name.get(name) else new)
        fresh += f"[[tenant]]\n{new}"
    with contextlib.suppress(ConfigError):  # the file has another layout, such as inline tables
        if toml_file.checked(toml_file.document(path, kept), TenantsFile)[0].tenant == [
            *after.by_name.values()
        ]:
            return kept.strip() + "\n"
    return fresh.strip() + "\n"


def _lines(tenant: Tenant) -> list[str]:
    """For printable text, JSON is TOML."""
    fields = msgspec.structs.asdict(tenant).items()
    return [f"{key} = {json.dumps(value, ensure_ascii=False)}" for key, value in fields if value]
