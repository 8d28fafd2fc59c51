"""Release the key of a fetched snapshot to the node whose rank will load it."""

from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
from msgspec.structs import replace

from gridagent.wire import Release, Snapshot, SnapshotOffer, Terms, plain
from gridctl.control.fleet.state import FleetState
from gridctl.control.runs import admission
from gridctl.errors import Refused
from gridctl.home import Home
from gridctl.model.fleet import Job
from gridctl.model.plans import Call, Plan
from gridctl.model.records import Audit
from gridctl.model.security.exposure import of_key, opening
from gridctl.trust.escrow import Escrow

#: The rank takes the key after its warm-up. The node drops it sooner if the run ends.
_VALID_S = 3600.0


def check_releasable(home: Home, job: Job, plan: Plan) -> None:
    """Raise `Refused` if the plan needs a snapshot's key that this home cannot release now."""
    if (order := job.replication) and any(step.name == "unlock" for step in plan.steps):
        escrow = Escrow(home.trust, order.tenant)
        known = [key for key in (order.escrow, *order.former_escrows) if key in escrow.generations]
        if not known:
            raise Refused(
                "no-key",
                f"the snapshots of {job.name} use escrow key {order.escrow[:16]}, which is not in"
                f" {escrow.path}: recover from the home that turned them on, or from its newest backup",
            )
        escrow.private_key(known[0], f"a snapshot of {job.name}")


async def unlock(
    fleet: FleetState, call: Call, send: Callable[[Call], Awaitable[Any]], who: str, run: str
) -> None:
    """Carry out a plan's `snapshot.unlock`; `send` runs one operation. Safe to repeat. Raises `Refused`."""
    snapshot, tenant = msgspec.convert(call.args["snapshot"], Snapshot), call.args["tenant"]
    if not (answer := await send(replace(call, kind="snapshot.offer"))):
        return  # it is not encrypted
    try:
        asked = msgspec.convert(answer, SnapshotOffer)
    except msgspec.ValidationError as error:
        raise Refused("version-skew", f"{call.node} sent an invalid offer: {error}") from None
    attestation = await admission.admit_key(
        fleet, call.node, asked.offer, f"the key of {snapshot.name}", {"run": run, "who": who}
    )
    terms = Terms(asked.offer, call.node, tenant, snapshot.name, fleet.clock.unix_s() + _VALID_S, attestation)
    record = Audit.of(terms, what="key-release", rank=snapshot.rank, snapshot=True)
    record = replace(
        record, who=who, reason=fleet.state.reasons.get(run, ""), id=snapshot.name, run=run, job=call.job
    )
    try:
        # By the plan's name for it, so that a node cannot have the key of any other snapshot unwrapped.
        key = replace(asked.key, checkpoint=snapshot.name, rank=snapshot.rank)
        wrapped = Escrow(fleet.home.trust, tenant).release([key], terms)
    except Refused as error:
        fleet.state.write(replace(record, state="refused", text=error.text))
        raise
    text = f"key of {call.job}'s {snapshot.name} (tenant {tenant}) to {call.node} ({attestation})"
    fleet.state.write(replace(record, state="released", text=text, **opening([of_key(run, call.job, terms)])))
    await send(replace(call, args={"release": plain(Release(terms, wrapped, []))}))
