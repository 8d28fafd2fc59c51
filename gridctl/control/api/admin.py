"""Handlers of the routes that change who has access: certificates, tenants and keys."""

import asyncio

from gridctl.client import routes
from gridctl.control.api.call import Call, Handlers
from gridctl.control.fleet.tenants import admin as tenant_admin
from gridctl.control.fleet.trust import admissions
from gridctl.errors import Refused, UsageError
from gridctl.journal.state import ACTOR
from gridctl.model.security.keys import KeyRequest, KeyStatus
from gridctl.model.security.team import TrustChange, TrustRequest
from gridctl.model.security.tenants import TenantRequest, TenantRow
from gridctl.runbook.engine import gates
from gridctl.trust import own_identity

handlers = Handlers()


@handlers.add(routes.CHANGE_TRUST)
async def _change_trust(call: Call[TrustRequest]) -> TrustChange:
    fleet, verb, body = call.fleet, call.verb, await call.body()
    fleet.check_may_act()
    if verb != "enroll":
        gates.check_confirmed(body.name, body.gate)
    own = own_identity(fleet.home.trust)
    is_own = body.name == f"{own.role}/{own.name}" or body.name.lower().lstrip("0") == own.serial
    if verb == "revoke" and is_own and call.caller.remote:
        raise Refused(
            "forbidden", f"the controller steers the fleet as {body.name}: revoke it on its machine"
        )
    try:
        changed = await asyncio.to_thread(admissions.change, fleet.home, verb, body)
    except UsageError as error:
        raise Refused("bad-request", str(error)) from None
    for action in fleet.tls_identity.audit_records():  # now: standbys get the files with the record
        if tuple(action["key"]) not in fleet.state.journaled_keys:
            before = ACTOR.set(action["who"])
            try:
                fleet.state.append("audit", action)
            finally:
                ACTOR.reset(before)
    return changed


@handlers.add(routes.CHANGE_TENANT)
async def _change_tenant(call: Call[TenantRequest]) -> list[TenantRow]:
    body = await call.body()
    call.fleet.refresh()
    return tenant_admin.change(call.fleet, call.verb, body)


@handlers.add(routes.KEY_LOCK, routes.KEY_SPLIT)
async def _change_key(call: Call[KeyRequest]) -> KeyStatus:
    body = await call.body()
    return call.controller.checkpoint_manager.custody.handle(call.verb, body)
