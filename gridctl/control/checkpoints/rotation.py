"""Rotate a tenant's escrow key, and destroy the older ones once nothing depends on them.

Rotation only adds a key, so it is safe at any moment. All care lies in `retire`.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager

import msgspec

from gridagent.common.plural import plural
from gridctl.control.checkpoints.key_audit import audit_key_change
from gridctl.control.fleet.checkpoint_catalog import Catalogs
from gridctl.control.fleet.known import KnownFleet
from gridctl.errors import Refused
from gridctl.model.fleet import ACTIVE_STATES, join_names, ranks_of
from gridctl.model.recovery.checkpoints import Catalog, Checkpoint, CheckpointRequest
from gridctl.runbook.engine import gates
from gridctl.trust.escrow import Escrow


class Rotation:
    """Its methods raise `Refused`."""

    def __init__(self, fleet: KnownFleet, catalogs: Catalogs) -> None:
        self._fleet, self._catalogs = fleet, catalogs
        self._reading: list[str] = []

    @contextmanager
    def reading(self, checkpoint: str) -> Iterator[None]:
        """Keep all keys while a checkpoint is restored or verified."""
        self._reading.append(checkpoint)
        try:
            yield
        finally:
            self._reading.remove(checkpoint)

    async def rotate(self, request: CheckpointRequest) -> list[str]:
        """Add a key, and return the jobs that still use an older one."""
        await self._fleet.poll.survey(set())
        escrow = existing_escrow(self._fleet, request.name)
        old = [*escrow.older(), escrow.public()]
        if gate := request.gate:
            self._fleet.checks.may_start("fleet")
            gates.check_confirmed(escrow.tenant, gate)
            audit_key_change(self._fleet.state, "rotate", escrow.tenant, gate, "a new key", keys=old)
            escrow.rotate()
        return self._jobs_using(old)

    async def retire(self, request: CheckpointRequest) -> list[str]:
        """Destroy the older keys, and return the checkpoints that needed them."""
        fleet, escrow = self._fleet, existing_escrow(self._fleet, request.name)
        old = escrow.older()
        # In the order in which a key travels, so that none slips through: plan, rank, checkpoint.
        self._check_no_action_needs(old)
        nodes = (await fleet.poll.survey(set())).values()
        if old and (
            starting := [n.name for n in nodes if n.reachable and n.status and not n.status.complete]
        ):
            text = f"ranks may still be reconnecting to the restarted agent of {join_names(starting)}"
            raise Refused("busy", f"{text}; try again in a moment")
        if using := self._jobs_using(old):
            raise Refused(
                "not-now",
                f"an older key is still in use by {join_names(using)}; run `gridctl checkpoint start JOB`,"
                " and turn its snapshots off and on again with `gridctl snapshot JOB`",
            )
        catalog = await self._catalogs.of("")
        self._check_no_action_needs(old)
        if old and not request.force and (losses := list(stranded(catalog, old))):
            more = f" (and {len(losses) - 3} more)" if len(losses) > 3 else ""
            text = f"no key was destroyed: {'; '.join(losses[:3])}{more}. To accept that, pass --force"
            raise Refused("not-now", text)
        if gate := request.gate:
            fleet.checks.may_start("fleet")
            gates.check_confirmed(escrow.tenant, gate)
            count = plural(len(old), "key")
            audit_key_change(fleet.state, "retire", escrow.tenant, gate, count, keys=old, force=request.force)
            escrow.retire()
            # Only now, and with any that a crash at this line has left out.
            gone = [key for key, private in escrow.generations.items() if not private]
            audit_key_change(fleet.state, "retired", escrow.tenant, gate, f"{count} destroyed", keys=gone)
        closed = [f"{c.id} ({c.kept or c.state})" for c in catalog.checkpoints if _needs(c, old)]
        return [*closed, *(f"possibly more: {why}" for why in catalog.blind)]

    def _jobs_using(self, keys: Collection[str]) -> list[str]:
        ranks = (rank for node in self._fleet.nodes.values() for rank in ranks_of(node))
        alive = (*ACTIVE_STATES, "frozen")  # in a swap, the source may be the only rank that shows
        return sorted(
            {rank.job for rank in ranks if rank.state in alive and _mentions(rank.protection, keys)}
        )

    def _check_no_action_needs(self, keys: Collection[str]) -> None:
        if not keys:
            return
        state = self._fleet.state
        if self._reading:
            raise Refused("busy", f"{self._reading[0]} is being restored or verified; wait until that ends")
        for run in state.unfinished_runs():
            if _mentions(state.plans[state.runs[run][0]], keys):
                raise Refused("busy", f"run {run} needs an older key until it ends: `gridctl run show {run}`")
        for plan in state.unapplied_plans(self._fleet.clock.unix_s()):
            left_s = plan.expires_unix_s - self._fleet.clock.unix_s()
            if _mentions(plan, keys):
                text = f"plan {plan.id} would give {plan.job} an older key; it expires in {left_s:.0f} s"
                raise Refused("busy", text)


def existing_escrow(fleet: KnownFleet, tenant: str) -> Escrow:
    """Return the escrow of a tenant that has a key. Raises `Refused`."""
    escrow = Escrow(fleet.home.trust, tenant)
    if not escrow.generations:
        raise Refused("unknown-tenant", f"{escrow.path} not found; `gridctl checkpoint start` creates it")
    return escrow


def stranded(catalog: Catalog, keys: Collection[str]) -> Iterator[str]:
    """Say what would be lost with these keys, beyond checkpoints that newer ones have replaced."""
    safe = {
        c.series
        for c in catalog.checkpoints
        if c.state in ("written", "verified") and set(c.tiers) - {"memory"}
        if not (c.abandoned or _needs(c, keys))
    }
    lost = [c for c in catalog.checkpoints if _needs(c, keys) and c.state != "retired"]
    for job in sorted({c.job for c in lost if c.series not in safe}):
        yield f"{job} has no lasting checkpoint under the newest key"
    yield from (f"{c.id} is pinned" for c in lost if c.pinned)
    yield from (f"unknown what else needs the keys, because {why}" for why in catalog.blind)


def _needs(checkpoint: Checkpoint, keys: Collection[str]) -> bool:
    return any(shard.order.escrow in keys for shard in checkpoint.shards)


def _mentions(value: msgspec.Struct, keys: Collection[str]) -> bool:
    """Search all fields, so that a new use of a key cannot be overlooked."""
    encoded = msgspec.json.encode(value)
    return any(key.encode() in encoded for key in keys)
